//! Loads the caches of the shards that this core has begun to lead, before a request needs them.
//!
//! Bounds: [`MAX_PRELOADS`] at a time, and only while their tenant has room in half of the memory for keys. The other
//! caches are loaded by their first request.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use felix_uring_machines::cache::CacheLog;
use felix_uring_machines::shares::Tenant;
use felix_uring_protocol::ids::{ShardId, ShardKind};
use storage_uring::LogRef;

use super::load::log_kind;
use super::standby::Standby;
use super::{CacheKey, Caches};
use crate::event_loop::context::{Context, log_name};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::Leading;

pub(super) const MAX_PRELOADS: usize = 2;

#[derive(Default)]
pub(super) struct Preloads {
    /// The shards that this core leads. Each is preloaded once for as long as that lasts.
    led: BTreeSet<Arc<ShardId>>,
    unopened: Vec<CacheKey>,
    queued: VecDeque<CacheKey>,
    /// The loads in progress that no request has asked for.
    pub running: Vec<LogRef>,
    /// [`Leading::openings`] when `unopened` was last looked at. Housekeeping clears it.
    pub openings: Option<u64>,
}

impl Caches {
    /// Lists the stored logs of the shards that the catalog has newly assigned to this core.
    pub(crate) fn plan_preloads(&mut self, cx: &Context<impl Host>) {
        let routes = cx.routes.shards_on(cx.index).filter(|it| it.is_local);
        let shards = routes
            .map(|it| &it.shard_id)
            .filter(|it| it.kind == ShardKind::Cache);
        let (led, preloads) = (BTreeSet::from_iter(shards.cloned()), &mut self.preloads);
        preloads.unopened.retain(|it| led.contains(&it.0));
        preloads.queued.retain(|it| led.contains(&it.0));
        for shard in led.difference(&preloads.led) {
            let kinds = [CacheLog::Values, CacheLog::Counters].into_iter();
            let stored = kinds.filter(|it| cx.storage.holds(&log_name(shard, log_kind(*it))));
            preloads
                .unopened
                .extend(stored.map(|it| (Arc::clone(shard), it)));
        }
        (preloads.led, preloads.openings) = (led, None);
    }

    pub(super) fn has_room_to_preload(&self, cx: &Context<impl Host>, tenant: Tenant) -> bool {
        let cap = cx.cap(cx.limits.cache_index_bytes / 2);
        self.memory.index_bytes.has_room(tenant, cap)
    }

    /// Once a turn: starts the next loads of shards that are open.
    pub(crate) fn preload(&mut self, cx: &mut Leading<impl Host>) {
        let Preloads {
            unopened,
            queued,
            openings,
            ..
        } = &mut self.preloads;
        if !unopened.is_empty() && openings.replace(cx.openings()) != Some(cx.openings()) {
            queued.extend(unopened.extract_if(.., |it| cx.open_generation(&it.0).is_some()));
        }
        while self.preloads.running.len() < MAX_PRELOADS && !cx.is_draining {
            let Some(key) = self.preloads.queued.pop_front() else {
                return;
            };
            if cx.open_generation(&key.0).is_none() {
                self.preloads.unopened.push(key);
            } else if self.standbys.get(&key).is_some_and(Standby::is_loaded) {
                // What is left of its load needs little memory. A failure is reported to the requests that meet it.
                let _ = self.open(cx, &key);
            } else if !self.by_key.contains_key(&key)
                && self.has_room_to_preload(cx, cx.tenant(&key.0.tenant))
            {
                // A failure is reported to the requests that meet it.
                let opened = self.open(cx, &key).ok();
                let loading = opened
                    .filter(|(_, cache)| cache.loading.is_some())
                    .map(|it| it.0);
                self.preloads.running.extend(loading);
            } else {
                self.discard_standby(&key);
            }
        }
    }
}
