//! Slows commits while they use disk space faster than upkeep returns it.
//!
//! Only a debt that commits have added to counts. One that arises at once, as when a stream is deleted, is paid beside
//! them for as long as the files do not grow.

use std::time::Duration;

use super::CommitMachine;
use crate::disk_share::{DiskShare, FOREGROUND_WEIGHT, Usage, upkeep_weight};
use crate::fair_queue::LONGEST_WAIT;

#[derive(Debug, Default)]
pub(super) struct Backpressure {
    /// The smallest size of the files since upkeep last kept up.
    low_file_bytes: u64,
    /// Set while upkeep outweighs commits.
    share: Option<DiskShare>,
    charged_bytes: u64,
    last_commit: Duration,
    pub is_holding: bool,
    holds: u64,
}

impl CommitMachine {
    /// Decides whether the next commits wait. `upkeep_cost` is the running total of the segment thread's work. Call it
    /// before `poll_action`, and again soon while `is_held_for_upkeep`.
    pub(crate) fn share_disk(&mut self, upkeep_cost: u64, now_us: u64) {
        let weight = self.weight_against_commits();
        let upkeep = Usage {
            total_cost: upkeep_cost,
            is_busy: self.reclaim.leaving.is_some() || self.reclaim.rewriting.is_running(),
        };
        let state = &mut self.backpressure;
        let committed = self.stats.committed_bytes - state.charged_bytes;
        state.charged_bytes = self.stats.committed_bytes;
        let now = Duration::from_micros(now_us);
        if committed > 0 {
            state.last_commit = now;
        }
        if weight <= FOREGROUND_WEIGHT || self.close_requested || self.space.is_exhausted {
            state.share = None;
            state.is_holding = false;
            return;
        }
        let share = state.share.get_or_insert_with(|| DiskShare::new(upkeep));
        share.set_weights(FOREGROUND_WEIGHT, weight);
        share.charge(committed, now);
        let is_holding =
            share.poll_wait(upkeep, now).is_some() && now < state.last_commit + LONGEST_WAIT;
        if is_holding && !state.is_holding {
            state.holds += 1;
        }
        state.is_holding = is_holding;
    }

    pub(crate) fn upkeep_holds(&self) -> u64 {
        self.backpressure.holds
    }

    pub(crate) fn is_held_for_upkeep(&self) -> bool {
        self.backpressure.is_holding && !self.is_idle()
    }

    /// The weight of upkeep, which rises with the growth of the files since upkeep last kept up.
    fn weight_against_commits(&mut self) -> u32 {
        let debt_bytes = self.debt_bytes().min(self.excess_bytes());
        let file_bytes = self.segment_bytes();
        let needed_bytes = file_bytes.saturating_sub(debt_bytes);
        let state = &mut self.backpressure;
        state.low_file_bytes = state.low_file_bytes.clamp(needed_bytes, file_bytes);
        let grown_bytes = file_bytes - state.low_file_bytes;

        // A burst that the append queue can hold is not slowed.
        let burst_bytes = (self.config.max_queued_bytes as u64).min(self.room_bytes());
        let owed_bytes = grown_bytes.saturating_sub(burst_bytes);
        upkeep_weight(owed_bytes, self.config.segment_bytes)
    }
}
