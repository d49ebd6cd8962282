//! Tracks which segments have writes in flight.
//!
//! A commit group that was dropped because the disk is full may still have writes in flight. Until the last of them
//! completes, the segment's file may still change.

use super::Action;

/// The number of writes in flight for each segment. A list suffices: few segments are written at once.
#[derive(Debug, Default)]
pub(super) struct WritesInFlight(Vec<(u64, u32)>);

impl WritesInFlight {
    /// Counts a write action as in flight.
    pub(super) fn begin(&mut self, action: &Action) {
        let Action::Write { segment, .. } = action else {
            return;
        };
        match self.0.iter_mut().find(|(seq, _)| seq == segment) {
            Some((_, count)) => *count += 1,
            None => self.0.push((*segment, 1)),
        }
    }

    /// Counts a write action as completed.
    pub(super) fn end(&mut self, action: &Action) {
        let Action::Write { segment, .. } = action else {
            return;
        };
        if let Some(at) = self.0.iter().position(|(seq, _)| seq == segment) {
            self.0[at].1 -= 1;
            if self.0[at].1 == 0 {
                self.0.swap_remove(at);
            }
        }
    }

    /// Whether a write may still change this segment.
    pub(super) fn reach(&self, segment: u64) -> bool {
        self.0.iter().any(|(seq, _)| *seq == segment)
    }
}
