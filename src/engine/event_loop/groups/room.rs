//! Which groups stay in memory. A group without claims or pending work can be read from its logs again, so it gives way
//! to one that is needed.

use std::sync::Arc;

use felix_uring_machines::cache::CacheLog;
use felix_uring_machines::shares::Tenant;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::limits::{Limit, MAX_GROUP_HELD_PER_CORE, MAX_GROUPS_PER_CORE};

use super::{Caches, Context, GroupKey, Groups, Host};

/// The fewest groups that are dropped together, since finding them takes a look at all.
const DROPPED_AT_ONCE: usize = MAX_GROUPS_PER_CORE / 8;
/// From so many records on, a core's groups count as near their limit.
const CROWDED_RECORDS: usize = MAX_GROUP_HELD_PER_CORE / 10 * 9;

impl Groups {
    /// Whether the groups of the tenant are near their share of the core's limit.
    pub(super) fn is_crowded(&self, cx: &Context<impl Host>, (shard, _): &GroupKey) -> bool {
        let cap = cx.cap(CROWDED_RECORDS);
        !self.held.has_room(cx.tenant(&shard.tenant), cap)
    }

    /// Whether the tenant may have one more group in memory.
    pub(super) fn check_room(
        &mut self,
        cx: &mut Context<impl Host>,
        caches: &Caches,
        key @ (shard, group): &GroupKey,
    ) -> Result<Tenant, Limit> {
        let tenant = cx.tenant(&shard.tenant);
        let cursors = caches.index(&(Arc::clone(shard), CacheLog::Cursors));
        let is_stored = cursors
            .and_then(|it| it.values())
            .is_some_and(|it| it.contains(group));
        // Publishers depend on the groups that a stream keeps its records for, so those are never locked out.
        let is_kept = cx.queue_settings(shard).keep_for.contains(&**group);
        let places = cx.cap(MAX_GROUPS_PER_CORE);
        // Twice what stops polls, so that a group can still be restored to have its records settled.
        let records = cx.cap(2 * MAX_GROUP_HELD_PER_CORE);
        if !self.make_room(cx, key, |groups| groups.running.has_room(tenant, places)) {
            Err(Limit::Groups)
        } else if !self.make_room(cx, key, |groups| groups.held.has_room(tenant, records)) {
            Err(Limit::GroupRecords)
        } else if !is_stored && !is_kept && !caches.has_room_for_group(cx, tenant) {
            Err(Limit::StoredGroups)
        } else {
            Ok(tenant)
        }
    }

    /// Drops unused groups until there is room for `needed`: its own tenant's first, and the longest unused first.
    /// Returns whether there is room.
    pub(super) fn make_room(
        &mut self,
        cx: &mut Context<impl Host>,
        needed: &GroupKey,
        has_room: impl Fn(&Self) -> bool,
    ) -> bool {
        if !has_room(self) && !self.are_all_in_use {
            self.drop_unused(cx, needed, &has_room);
            self.are_all_in_use = !has_room(self);
        }
        if has_room(self) {
            return true;
        }
        // A group that is in memory needs room only for a poll.
        self.drive(
            cx,
            needed,
            felix_uring_machines::group::Group::on_poll_refused,
        );
        false
    }

    fn drop_unused(
        &mut self,
        cx: &mut Context<impl Host>,
        needed: &GroupKey,
        has_room: impl Fn(&Self) -> bool,
    ) {
        let mut unused = Vec::new();
        for (shard, groups) in &self.shards {
            let is_foreign = shard.tenant != needed.0.tenant;
            for (group, running) in groups {
                let since = running.machine.unused_since();
                let key = || (Arc::clone(shard), Arc::clone(group));
                unused.extend(since.map(|since| (is_foreign, since, key())));
            }
        }
        unused.retain(|(.., key)| key != needed);
        unused.sort_unstable();
        for (dropped, (is_foreign, _, key)) in unused.iter().enumerate() {
            if has_room(self) && (*is_foreign || dropped >= DROPPED_AT_ONCE) {
                break;
            }
            self.end(cx, key);
        }
    }

    /// Drops the groups of `shards` that are idle or do not exist, and the records that slow ones have read ahead.
    pub(crate) fn drop_idle(&mut self, cx: &mut Context<impl Host>, shards: &[Arc<ShardId>]) {
        for shard in shards {
            let mut idle = Vec::new();
            for (group, running) in self.shards.get_mut(shard).into_iter().flatten() {
                self.kept_bytes -= running.ahead.kept_bytes();
                running.ahead.expire(cx.mono);
                self.kept_bytes += running.ahead.kept_bytes();
                if running.machine.is_idle(cx.mono) {
                    idle.push((Arc::clone(shard), Arc::clone(group)));
                }
            }
            for key in &idle {
                self.end(cx, key);
            }
        }
        cx.metrics.groups.set(self.running.total() as u64);
        cx.metrics.group_held.set(self.held.total() as u64);
    }
}
