//! Spreads the visits that housekeeping and the status report pay to every shard over several turns.
//!
//! In each housekeeping period, a *sweep* visits every shard of which the core holds a log, a *slice* of them in a
//! turn. Its last slice is due together with the next round of housekeeping. So the totals of a sweep are fresh for
//! that round, and a core whose shards fit one slice wakes no more often for them.

use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_protocol::ids::ShardId;
use storage_uring::LogRef;

use super::Context;
use crate::event_loop::host::Host;

/// The time between two slices, unless a sweep would then take more than half of its period. It leaves a busy core time
/// to serve what has queued up, while a longer gap would make the status older.
const SLICE_GAP: Duration = Duration::from_millis(12);

/// The shards that one turn visits.
pub(crate) struct Slice {
    pub shards: Vec<Arc<ShardId>>,
    pub is_first: bool,
    pub is_last: bool,
}

pub(crate) struct Sweep {
    /// The last shard that this sweep has visited, and how many it has.
    position: Option<Arc<ShardId>>,
    visited: usize,
    /// When the next slice is due, and the last.
    due_at: Instant,
    ends_at: Instant,
}

impl Sweep {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            position: None,
            visited: 0,
            due_at: now,
            ends_at: now,
        }
    }

    pub(crate) fn due_at(&self) -> Instant {
        self.due_at
    }

    /// Takes the next slice. If that ends the sweep, the next sweep is planned to end at `next_round`.
    pub(crate) fn take_slice(&mut self, cx: &Context<impl Host>, next_round: Instant) -> Slice {
        let is_first = self.position.is_none();
        let after = self
            .position
            .take()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = cx.held.in_order.range((after, Bound::Unbounded));
        let shards = Vec::from_iter(rest.by_ref().take(cx.limits.slice_shards).cloned());
        let is_last = rest.next().is_none();
        if is_last {
            self.visited = 0;
            self.ends_at = next_round;
        } else {
            self.visited += shards.len();
            self.position = shards.last().cloned();
        }
        self.plan_next_slice(cx);
        Slice {
            shards,
            is_first,
            is_last,
        }
    }

    fn plan_next_slice(&mut self, cx: &Context<impl Host>) {
        let slices_of = |shards: usize| shards.div_ceil(cx.limits.slice_shards).max(1) as u32;
        let held = cx.held.in_order.len();
        let gap = SLICE_GAP.min(cx.limits.housekeeping_period / 2 / slices_of(held));
        let later_slices = slices_of(held.saturating_sub(self.visited)) - 1;
        let planned = self.ends_at.checked_sub(gap * later_slices);
        // A sweep that is late, as after many shards were created, catches up at twice the pace and not in one burst.
        let earliest = cx.now + gap / 2;
        self.due_at = planned.map_or(earliest, |planned| planned.max(earliest));
    }
}

impl<H: Host> Context<H> {
    /// All logs that this core holds of these shards.
    pub(crate) fn logs_of_shards(&self, shards: &[Arc<ShardId>]) -> Vec<LogRef> {
        let logs = shards.iter().flat_map(|shard| self.held_logs(shard));
        logs.copied().collect()
    }
}
