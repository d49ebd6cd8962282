//! Tracks which segments have writes in flight.
//!
//! A commit group that was dropped because the disk is full may still have writes in flight. Until the last of them
//! completes, the segment's file may still change.

use super::{Action, CommitMachine};

#[derive(Debug, Default)]
pub(super) struct WritesInFlight {
    /// The number of writes in flight for each segment. A list suffices: few segments are written at once.
    by_segment: Vec<(u64, u32)>,
    ended: u64,
}

impl CommitMachine {
    /// How many write operations the device has answered.
    pub fn device_writes(&self) -> u64 {
        self.writes_out.ended
    }
}

impl WritesInFlight {
    /// Counts a write action as in flight.
    pub(super) fn begin(&mut self, action: &Action) {
        let Action::Write { segment, .. } = action else {
            return;
        };
        match self.by_segment.iter_mut().find(|(seq, _)| seq == segment) {
            Some((_, count)) => *count += 1,
            None => self.by_segment.push((*segment, 1)),
        }
    }

    /// Counts a write action as completed.
    pub(super) fn end(&mut self, action: &Action) {
        let Action::Write { segment, .. } = action else {
            return;
        };
        self.ended += 1;
        if let Some(at) = self.by_segment.iter().position(|(seq, _)| seq == segment) {
            self.by_segment[at].1 -= 1;
            if self.by_segment[at].1 == 0 {
                self.by_segment.swap_remove(at);
            }
        }
    }

    /// Whether a write may still change this segment.
    pub(super) fn reach(&self, segment: u64) -> bool {
        self.by_segment.iter().any(|(seq, _)| *seq == segment)
    }
}
