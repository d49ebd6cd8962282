//! Forgetting the logs of streams and caches that were removed for good, unless a new use of the name has their shards.
//!
//! An emptied log still refuses the leaders of the removed name, by its accepted generation. That is no longer needed
//! once the data directory has a catalog that shows the removal: no later start has a route on which to follow them.

use std::ops::Range;
use std::sync::Arc;

use felix_uring_catalog::Catalog;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, ShardId};
use storage_uring::LogRef;

use super::held_logs;
use crate::event_loop::EventLoop;
use crate::event_loop::host::{Host, Storage};

/// Logs that are closed in one round of housekeeping.
const LOGS_A_ROUND: usize = 4096;

/// A removed name of which this core holds no records.
pub(super) struct Emptied {
    /// The first generation of the name's next use.
    pub below: Generation,
    pub is_forgotten: bool,
}

impl<H: Host> EventLoop<H> {
    /// Call it in each round of housekeeping.
    pub(in super::super) fn forget_removed(&mut self) {
        let catalog = self.reused.whole.clone();
        let Some(view) = catalog.as_deref().and_then(Catalog::view) else {
            return;
        };
        let saved = self.cx.state.saved_revision();
        let state = (view.revision, saved);
        if self.reused.forgotten_at == Some(state) {
            return;
        }
        let unforgotten = self
            .reused
            .emptied
            .iter()
            .filter(|(_, it)| !it.is_forgotten);
        let due = Vec::from_iter(unforgotten.filter_map(|(name, emptied)| {
            let (shards, below) = view.deleted_for_good(name, saved)?;
            (below == emptied.below).then(|| (name.clone(), shards, below))
        }));
        let mut budget = LOGS_A_ROUND;
        let mut is_done = !self.reused.is_waiting;
        for (name, shards, below) in due {
            let is_forgotten = self.forget_name(&name, shards, below, &mut budget);
            is_done &= is_forgotten;
            let emptied = Emptied {
                below,
                is_forgotten,
            };
            self.reused.emptied.insert(name, emptied);
        }
        self.reused.forgotten_at = is_done.then_some(state);
    }

    /// Closes at most `budget` of the logs of those shards. Returns whether none is left.
    fn forget_name(
        &mut self,
        name: &Name,
        shards: Range<u32>,
        below: Generation,
        budget: &mut usize,
    ) -> bool {
        if *budget == 0 {
            return false;
        }
        let mut is_done = true;
        for (shard, log) in held_logs(&self.cx, name, shards.end) {
            if shard.shard < shards.start {
                continue;
            }
            // A peer has told of a later removal, which this catalog does not show yet.
            if self.cx.storage.state(log).accepted >= below.0 {
                continue;
            }
            if *budget == 0 {
                return false;
            }
            *budget -= 1;
            is_done &= self.close_log(&shard, log);
        }
        is_done
    }

    fn close_log(&mut self, shard: &Arc<ShardId>, log: LogRef) -> bool {
        let is_in_use = self.follower.is_closing(shard)
            || self.caches.has_index(log)
            || self.cx.is_reading(log);
        if is_in_use || !self.cx.storage.close_log(log, self.cx.wall_us) {
            return false;
        }
        self.leader.forget_log(log);
        self.cx.forget_log(shard, log);
        true
    }
}
