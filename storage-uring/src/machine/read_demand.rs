//! Lets readers decide that a segment is regrouped now, however young it is.
//!
//! The device reads far more than readers use when they take the logs of an interleaved segment one after another. Once
//! that waste is a good part of what regrouping costs, the segment is *demanded*: it is sealed if it is still being written,
//! and regrouped next. Bulk readers wait for that, since they would otherwise waste more in the meantime. But a few
//! readers read less than regrouping does, so they demand nothing until another one comes, and never wait.
//!
//! Invariants: a segment that nobody reads is never demanded; readers wait for at most [`PATIENCE_US`] after a demand.

use std::collections::BTreeMap;

use super::CommitMachine;
use super::regrouping::{LEAST_GAIN, ReadCost};
use crate::name::LogId;
use crate::survey::SegmentId;

/// A segment is demanded once the device has read its size divided by this. The first of many readers that move through a
/// segment together reads for them all, which must not count as waste.
const WASTED_PARTS: u64 = 4;
/// Long enough to regroup a segment on a busy disk.
const PATIENCE_US: u64 = 5_000_000;

/// The reads of one segment since it was last judged.
#[derive(Debug, Default)]
struct Reads {
    device_bytes: u64,
    used_bytes: u64,
    /// The few logs whose readers have wasted enough for a demand. A reader of any other log makes it.
    wasteful: Vec<LogId>,
}

#[derive(Debug)]
struct Demand {
    since_us: u64,
    /// The logs whose readers do not wait.
    exempt: Vec<LogId>,
}

#[derive(Debug, Default)]
pub(super) struct ReadDemand {
    /// By segment; only those of this core that are not regrouped.
    reads: BTreeMap<u64, Reads>,
    /// When each log was last read from such a segment, if that was within [`PATIENCE_US`].
    readers: BTreeMap<LogId, u64>,
    /// By segment.
    demanded: BTreeMap<u64, Demand>,
    /// The ordinal of the last segment that was to be sealed for its readers.
    pub seals_ordinal: u64,
}

impl ReadDemand {
    pub(super) fn contains(&self, segment: u64) -> bool {
        self.demanded.contains_key(&segment)
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = u64> + '_ {
        self.demanded.keys().copied()
    }

    pub(super) fn cancel(&mut self, segment: u64) {
        self.demanded.remove(&segment);
    }

    /// Call it when a segment is freed, and when its rewrite has ended in any way.
    pub(super) fn forget(&mut self, segment: u64) {
        self.reads.remove(&segment);
        self.cancel(segment);
    }
}

impl CommitMachine {
    /// Counts bytes that the device has read from a segment for readers.
    pub(crate) fn on_device_read(&mut self, (core, segment): SegmentId, bytes: u64) {
        let may_regroup = core == self.config.core
            && self.reclaim.regroup_after_us.is_some()
            && self.segments.get(segment).is_some()
            && !self.segments.is_regrouped(segment);
        if may_regroup {
            self.demand.reads.entry(segment).or_default().device_bytes += bytes;
        }
    }

    /// Counts the bytes of the extents that a finished read has used.
    pub(crate) fn on_read_used(
        &mut self,
        log: LogId,
        (core, segment): SegmentId,
        bytes: u64,
        now_us: u64,
    ) {
        let reads = self.demand.reads.get_mut(&segment);
        let Some(reads) = reads.filter(|_| core == self.config.core) else {
            return;
        };
        reads.used_bytes += bytes;
        self.demand.readers.insert(log, now_us);
        if reads.device_bytes < self.config.segment_bytes / WASTED_PARTS
            || reads.wasteful.contains(&log)
        {
            return;
        }
        let is_wasteful = reads.device_bytes >= LEAST_GAIN * reads.used_bytes;
        let Some(mut reads) = self.demand.reads.remove(&segment) else {
            return;
        };
        if !is_wasteful || self.demand.contains(segment) || !self.may_demand(segment) {
            return;
        }
        if reads.wasteful.is_empty() {
            reads.wasteful = self.few_readers(segment);
            if !reads.wasteful.is_empty() {
                self.demand.reads.insert(segment, reads);
                return;
            }
        }
        let demand = Demand {
            since_us: now_us,
            exempt: reads.wasteful,
        };
        self.demand.demanded.insert(segment, demand);
        self.stats.segments_demanded += 1;
        if segment < self.durable_segment {
            self.reclaim.examine_again(segment);
        } else if let Some(current) = self.current.filter(|current| current.seq == segment) {
            self.demand.seals_ordinal = current.ordinal;
        }
    }

    fn may_demand(&self, segment: u64) -> bool {
        let Some(found) = self.segments.get(segment) else {
            return false;
        };
        let mut cost = ReadCost::default();
        for entry in found.logs.iter().filter(|entry| entry.bytes > 0) {
            cost.add(*entry, found.end);
        }
        self.gains_by_regrouping(segment, cost) && !found.is_damaged && !self.is_short_of_space()
    }

    /// The logs of a segment that are being read, if reading them one by one takes less than reading all of it.
    fn few_readers(&self, segment: u64) -> Vec<LogId> {
        let Some(found) = self.segments.get(segment) else {
            return Vec::new();
        };
        let mut cost = ReadCost::default();
        let mut logs = Vec::new();
        for entry in found.logs.iter() {
            if self.demand.readers.contains_key(&entry.log) {
                cost.add(*entry, found.end);
                logs.push(entry.log);
            }
            if cost.as_it_is >= found.end {
                return Vec::new();
            }
        }
        logs
    }

    /// Whether a bulk read of a log should wait until the segment is regrouped.
    pub(crate) fn awaits_regrouping(
        &self,
        log: LogId,
        (core, segment): SegmentId,
        now_us: u64,
    ) -> bool {
        let holds = |it: &Demand| now_us < it.since_us + PATIENCE_US && !it.exempt.contains(&log);
        core == self.config.core
            && self.demand.demanded.get(&segment).is_some_and(holds)
            && !self.reclaim.rewriting.is_paused()
            && !self.is_ending()
    }

    /// Whether readers need a rewrite, which then gets their share of the disk.
    pub(crate) fn has_read_demand(&self) -> bool {
        !self.demand.demanded.is_empty()
    }

    /// Seals a demanded segment that is still being written, and drops the demands that have come to nothing.
    pub(super) fn follow_demand(&mut self, wall_us: u64, now_us: u64) {
        let rewriting = &self.reclaim.rewriting;
        self.demand.demanded.retain(|segment, demand| {
            now_us < demand.since_us + PATIENCE_US || rewriting.has_candidate(*segment)
        });
        self.demand
            .readers
            .retain(|_, last_us| now_us < *last_us + PATIENCE_US);
        if !self.demand.contains(self.durable_segment) || !self.is_idle() || self.is_ending() {
            return;
        }
        // A segment is sealed by the first durable group of a later one. Without appends, a state extent makes that group.
        let is_next_ready =
            self.must_seal_early() || self.current.is_none() && !self.ready.is_empty();
        let newest = self.segments.get(self.durable_segment);
        let mut logs = newest.into_iter().flat_map(|found| &found.logs);
        if is_next_ready && let Some(log) = logs.find_map(|entry| self.logs.by_id(entry.log)) {
            self.restate(log, wall_us, now_us);
        }
    }
}
