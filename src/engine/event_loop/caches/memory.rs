//! The memory of a core's caches, by tenant.

use felix_uring_machines::cache::CacheLog;
use felix_uring_machines::shares::{Pool, Tenant};
use felix_uring_protocol::limits::MAX_STORED_GROUPS_PER_CORE;
use storage_uring::LogRef;

use super::{Cache, Caches};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

/// Finding another tenant's cache to evict from looks at all caches, so this part of the limit is freed at once.
const EVICTED_PART: usize = 256;

/// What one cache holds.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Memory {
    keys: usize,
    index_bytes: usize,
    value_bytes: usize,
}

#[derive(Default)]
pub(super) struct Totals {
    pub keys: usize,
    /// With the few bytes of the groups' records, which are never evicted: groups are restored from memory.
    pub index_bytes: Pool,
    pub value_bytes: Pool,
    stored_groups: Pool,
}

impl Totals {
    pub(super) fn replace(&mut self, cache: &mut Cache, new: Memory) {
        let (old, tenant) = (std::mem::replace(&mut cache.memory, new), cache.tenant);
        self.keys = self.keys - old.keys + new.keys;
        self.index_bytes
            .replace(tenant, old.index_bytes, new.index_bytes);
        self.value_bytes
            .replace(tenant, old.value_bytes, new.value_bytes);
        if cache.kind == CacheLog::Cursors {
            self.stored_groups.replace(tenant, old.keys, new.keys);
        }
    }

    fn recount(&mut self, cache: &mut Cache) {
        let (index, resident) = (&cache.index, cache.index.resident_bytes());
        let value_bytes = if cache.kind == CacheLog::Values {
            resident
        } else {
            0
        };
        let new = Memory {
            keys: index.keys(),
            index_bytes: index.index_bytes() + resident - value_bytes,
            value_bytes,
        };
        self.replace(cache, new);
    }

    /// Counts a standby, whose values get only the room that the caches in use leave.
    pub(super) fn fit(&mut self, cache: &mut Cache, max_value_bytes: usize) {
        self.recount(cache);
        self.evict(
            cache,
            self.value_bytes.total().saturating_sub(max_value_bytes),
        );
    }

    fn evict(&mut self, cache: &mut Cache, bytes: usize) {
        if let (CacheLog::Values, Some(index)) = (cache.kind, cache.index.values_mut()) {
            index.evict(bytes);
            self.recount(cache);
        }
    }
}

impl Caches {
    /// Whether the tenant may add no key to a log of this kind. What groups write has limits of its own.
    pub(super) fn is_full(&self, cx: &Context<impl Host>, tenant: Tenant, kind: CacheLog) -> bool {
        let cap = cx.cap(cx.limits.cache_index_bytes);
        let cap = match kind {
            CacheLog::Values | CacheLog::Counters => cap,
            // Room that no cache can take.
            CacheLog::DeadLetters => cx.cap(cap.max + cap.max / 4),
            CacheLog::Cursors => return false,
        };
        !self.memory.index_bytes.has_room(tenant, cap)
    }

    pub(crate) fn has_room_for_group(&self, cx: &Context<impl Host>, tenant: Tenant) -> bool {
        let cap = cx.cap(MAX_STORED_GROUPS_PER_CORE);
        self.memory.stored_groups.has_room(tenant, cap)
    }

    /// Whether a group that has finished nothing may be stored. Those get half of the places, so that throwaway groups
    /// leave room for the others.
    pub(crate) fn has_room_for_new_group(&self, cx: &Context<impl Host>, tenant: Tenant) -> bool {
        let cap = cx.cap(MAX_STORED_GROUPS_PER_CORE / 2);
        self.memory.stored_groups.has_room(tenant, cap)
    }

    /// Updates the totals. Values beyond their bound are evicted from the tenant that holds most.
    pub(super) fn account(&mut self, cx: &Context<impl Host>, log: LogRef) {
        let (Some(cache), totals) = (self.caches.get_mut(&log), &mut self.memory) else {
            return;
        };
        totals.recount(cache);
        self.compactions.on_log_changed(cx, log, cache);
        let max = cx.limits.cache_value_bytes;
        if totals.value_bytes.total() <= max {
            return;
        }
        let largest = totals.value_bytes.largest();
        if largest != cache.tenant {
            let theirs = self.caches.values_mut().filter(|it| it.tenant == largest);
            if let Some(cache) = theirs.max_by_key(|it| it.memory.value_bytes) {
                totals.evict(cache, totals.value_bytes.total() - max + max / EVICTED_PART);
            }
        }
        let excess = totals.value_bytes.total().saturating_sub(max);
        if let Some(cache) = self.caches.get_mut(&log).filter(|_| excess > 0) {
            totals.evict(cache, excess);
        }
    }
}
