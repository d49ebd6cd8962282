//! Which segments are rewritten with their extents grouped by log.
//!
//! A disk block holds small extents of many logs, so a reader of one log must read a whole block for each of that log's
//! extents.
//!
//! Invariants:
//! - a segment is regrouped at most once;
//! - regrouping takes no space on a nearly full disk, and no append waits for regrouping.

use super::CommitMachine;
use crate::format::ALIGN;
use crate::format::piece_order::WINDOW_BYTES;
use crate::rewrite::SHORT_FRAME_BYTES;
use crate::usage::LogUse;

/// A segment is regrouped only if that reduces the bytes needed to read its logs separately by at least this factor.
pub(super) const LEAST_GAIN: u64 = 3;

/// Estimated bytes read from the device if each log of a segment is read separately, before and after regrouping.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReadCost {
    logs: u32,
    pub as_it_is: u64,
    regrouped: u64,
}

impl ReadCost {
    /// Adds the cost of reading one log that still has untrimmed records in the segment. `segment_bytes` is the total
    /// size of the segment's commit groups.
    pub(super) fn add(&mut self, log: LogUse, segment_bytes: u64) {
        let (bytes, extents) = (log.kept_bytes(true, false), u64::from(log.extents));
        let windows = segment_bytes.div_ceil(WINDOW_BYTES).min(extents);
        self.logs += 1;
        self.as_it_is += segment_bytes.min(bytes + extents * ALIGN as u64);
        self.regrouped += bytes + windows * SHORT_FRAME_BYTES as u64;
    }

    fn is_worth_regrouping(&self) -> bool {
        self.logs > 1 && self.as_it_is >= LEAST_GAIN * self.regrouped
    }
}

impl CommitMachine {
    /// Regroups segments once their newest record is `delay_us` old. `None`, the default, turns regrouping off.
    pub(crate) fn regroup_after(&mut self, delay_us: Option<u64>) {
        self.reclaim.regroup_after_us = delay_us;
    }

    /// Whether a segment should be grouped by log when it is rewritten.
    pub(super) fn gains_by_regrouping(&self, segment: u64, cost: ReadCost) -> bool {
        self.reclaim.regroup_after_us.is_some()
            && cost.is_worth_regrouping()
            && !self.segments.is_regrouped(segment)
    }

    /// Whether a segment is old enough to regroup, or its readers demand that. Waiting avoids rewriting records that
    /// retention will remove soon. A time far in the future comes from a wrong clock and also counts as due.
    pub(super) fn is_regrouping_due(&self, segment: u64, newest_us: u64, wall_us: u64) -> bool {
        let has_passed =
            |delay_us| wall_us.abs_diff(newest_us) >= delay_us || self.demand.contains(segment);
        !self.space.is_exhausted && self.reclaim.regroup_after_us.is_some_and(has_passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::LogId;

    /// Whether regrouping pays off for a 64 MiB segment that `logs` logs fill evenly with extents of `extent_bytes`.
    fn is_regrouped(logs: u64, extent_bytes: u64) -> bool {
        let extents = (64 << 20) / logs / (extent_bytes + 72);
        let mut cost = ReadCost::default();
        for log in 0..logs {
            let entry = LogUse {
                log: LogId(log),
                end: 1,
                bytes: extents * extent_bytes,
                extents: extents as u32,
                event_bytes: 0,
            };
            cost.add(entry, 64 << 20);
        }
        cost.is_worth_regrouping()
    }

    #[test]
    fn only_small_extents_of_several_logs_are_worth_the_writes() {
        for (logs, extent_bytes) in [(4, 216), (64, 216), (1000, 216), (256, 1040)] {
            assert!(is_regrouped(logs, extent_bytes), "{logs} x {extent_bytes}");
        }
        for (logs, extent_bytes) in [(1, 216), (2, 216), (256, 4096), (20_000, 216)] {
            assert!(!is_regrouped(logs, extent_bytes), "{logs} x {extent_bytes}");
        }
    }
}
