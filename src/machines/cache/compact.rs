//! Compacts a log whose state is in memory: live records are appended again at the tail, then the
//! old part is trimmed. Offsets never change.
//!
//! ```text
//! base ............ cut ............ tail
//!  | read in order,  | copies of what was
//!  | copy what is    | live, writes that
//!  | still live      | came meanwhile
//! ```
//!
//! The *cut* is the offset of the next record to apply when a pass begins. The records below it are
//! read in order, and each one that still holds its key's value is appended again. When no live
//! record is left below the cut, the base is raised to it in one durable step. A crash before that
//! step leaves redundant copies; after it, a log that starts at the cut.
//!
//! The base is raised only once every replica that could be promoted holds the copies and writes that replace the
//! trimmed records; holding the log up to the cut is not enough. A follower may be rebuilt from the cut, and if it were
//! promoted without the copies it would have lost every key.
//!
//! Cost: a pass begins when the log exceeds both a minimum size and [`CompactionLimits::ratio`]
//! times its live bytes. With a ratio of 4, one byte is copied for every three written: a write
//! amplification of 4/3. The log takes at most five times its live bytes, plus what is written
//! during the pass. Memory is one read ([`CompactionLimits::read_bytes`]) and one batch of copies.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use crate::MonoTime;

/// The storage overhead of a record, beyond its payload.
const STORED_OVERHEAD_BYTES: u64 = 32;
/// How long a pass waits for writes in flight, or after a refused append or trim.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What compaction does with a record below the cut.
#[derive(Debug)]
pub enum Copy<S> {
    /// The record no longer holds its key's value.
    Dead,
    /// A write to the key is in flight, and may make the record dead.
    Busy,
    /// The copy to append.
    Staged(S),
}

impl<S> Copy<S> {
    /// Converts the staged copy, if there is one.
    pub fn map<T>(self, to: impl FnOnce(S) -> T) -> Copy<T> {
        match self {
            Self::Dead => Copy::Dead,
            Self::Busy => Copy::Busy,
            Self::Staged(copy) => Copy::Staged(to(copy)),
        }
    }
}

/// The size of a log, and how much of it is live.
#[derive(Debug, Clone, Default)]
pub struct LogUse {
    log_bytes: u64,
    live_bytes: u64,
    cut: Option<Cut>,
}

#[derive(Debug, Clone)]
struct Cut {
    at: u64,
    /// How many keys have their live record below the cut.
    below: usize,
    /// The bytes of the log at or past the cut.
    bytes: u64,
}

impl LogUse {
    /// The bytes of all records, including storage overhead.
    pub fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    /// The bytes of the records that hold a key's current value.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// By how much the log exceeds the size at which it is compacted.
    pub fn excess_bytes(&self, limits: &CompactionLimits) -> u64 {
        let bound = limits.floor_bytes.max(limits.ratio * self.live_bytes);
        self.log_bytes.saturating_sub(bound)
    }

    /// How many keys have their live record below the cut. `None` if no pass is running, or if the in-memory state was
    /// reloaded from the log during the pass.
    pub fn live_below_cut(&self) -> Option<usize> {
        self.cut.as_ref().map(|cut| cut.below)
    }

    /// Whether the log has enough dead records to start a compaction pass.
    pub fn wants_compaction(&self, limits: &CompactionLimits) -> bool {
        self.cut.is_none() && self.excess_bytes(limits) > 0
    }

    pub(super) fn is_below_cut(&self, offset: u64) -> bool {
        self.cut.as_ref().is_some_and(|cut| offset < cut.at)
    }

    pub(super) fn begin(&mut self, at: u64, below: usize) {
        self.cut = Some(Cut {
            at,
            below,
            bytes: 0,
        });
    }

    pub(super) fn end(&mut self, raised: bool) {
        if let Some(cut) = self.cut.take().filter(|_| raised) {
            self.log_bytes = cut.bytes;
        }
    }

    /// Adds the record at `offset` to the log's size.
    pub(super) fn appended(&mut self, offset: u64, bytes: usize) {
        let bytes = bytes as u64 + STORED_OVERHEAD_BYTES;
        self.log_bytes += bytes;
        if let Some(cut) = self.cut.as_mut().filter(|cut| offset >= cut.at) {
            cut.bytes += bytes;
        }
    }

    /// Counts a record as live.
    pub(super) fn added(&mut self, bytes: usize) {
        self.live_bytes += bytes as u64 + STORED_OVERHEAD_BYTES;
    }

    /// Counts more bytes of a live value.
    pub(super) fn grown(&mut self, bytes: u32) {
        self.live_bytes += u64::from(bytes);
    }

    /// Stops counting the record at `offset` as live.
    pub(super) fn removed(&mut self, offset: u64, bytes: usize) {
        self.live_bytes -= bytes as u64 + STORED_OVERHEAD_BYTES;
        self.moved(offset);
    }

    /// Updates the count of live records below the cut when the record at `offset` is replaced. `live_bytes` is
    /// unchanged.
    pub(super) fn moved(&mut self, offset: u64) {
        if let Some(cut) = self.cut.as_mut().filter(|cut| offset < cut.at) {
            cut.below -= 1;
        }
    }
}

/// When a log is compacted, and how fast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactionLimits {
    /// A pass begins when the log is larger than this many times its live bytes.
    pub ratio: u64,
    /// A log of at most this size is not compacted.
    pub floor_bytes: u64,
    /// The most copies in flight at once.
    pub batch: usize,
    /// The most bytes of one read.
    pub read_bytes: usize,
    /// The read rate limit, in bytes per second.
    pub bytes_per_s: u64,
    /// The most times that a pass returns to records that it skipped because their keys had writes in flight.
    pub rounds: u32,
    /// How many appends and trims may fail before the pass is abandoned.
    pub failures: u32,
}

impl CompactionLimits {
    /// The limits for a cache's log of puts and deletes.
    pub const VALUES: Self = Self {
        ratio: 4,
        floor_bytes: 1 << 20,
        batch: 64,
        read_bytes: 256 << 10,
        bytes_per_s: u64::MAX,
        rounds: 3,
        failures: 100,
    };

    /// For counters and the logs of consumer groups.
    pub const COUNTERS: Self = Self {
        floor_bytes: 64 << 10,
        ..Self::VALUES
    };
}

/// What the driver must do next for a compaction pass.
#[derive(Debug)]
pub enum CompactionStep<S> {
    /// Read records from offset `from` and pass them to [`Compaction::on_records`].
    Read { from: u64, max_bytes: usize },
    /// Append these copies, and pass the result of each to [`Compaction::on_written`].
    Append(Vec<S>),
    /// Poll again at this time, or after the next input.
    Wait { until: MonoTime },
    /// A read, append or trim is in flight.
    Busy,
    /// Trim the log to `base`, once every replica that could be promoted holds the records below `held`.
    Raise { base: u64, held: u64 },
    /// The pass is over; with `raised` the log starts at the cut.
    Done { raised: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Copying,
    Reading,
    Raising,
    Over { raised: bool },
}

/// One pass over one log.
#[derive(Debug)]
pub struct Compaction {
    limits: CompactionLimits,
    cut: u64,
    phase: Phase,
    /// The next record to read.
    scan: u64,
    /// The offsets of the records that were live when the pass began, ascending; empty if they are not known.
    live: Vec<u64>,
    /// Records that have been read but not examined yet.
    pending: VecDeque<(u64, Bytes)>,
    in_flight: usize,
    /// The original offset of the first record in the batch in flight.
    batch_from: u64,
    has_failed: bool,
    failures: u32,
    rounds: u32,
    lowest_busy: Option<u64>,
    /// The log's tail at the moment that no live record was left below the cut. The trim waits until every replica that
    /// could be promoted has reached this offset.
    held: Option<u64>,
    resume_at: MonoTime,
}

impl Compaction {
    /// A pass over `base..cut`.
    pub fn new(limits: CompactionLimits, base: u64, cut: u64) -> Self {
        Self {
            limits,
            cut,
            phase: Phase::Copying,
            scan: base,
            live: Vec::new(),
            pending: VecDeque::new(),
            in_flight: 0,
            batch_from: base,
            has_failed: false,
            failures: 0,
            rounds: 0,
            lowest_busy: None,
            held: None,
            resume_at: MonoTime::ZERO,
        }
    }

    /// Lets each read begin at one of the offsets `live`, so that runs of dead records are skipped.
    pub fn read_only(&mut self, mut live: Vec<u64>) {
        live.sort_unstable();
        self.live = live;
    }

    /// The next step. `live_below` counts the live records below the cut, `applied` is the offset after the last
    /// applied record, and `stage` copies a record if it is live. If `live_below` is `None` the in-memory state was
    /// reloaded since the pass began, and the pass ends without trimming.
    pub fn poll<S, E>(
        &mut self,
        now: MonoTime,
        live_below: Option<usize>,
        applied: u64,
        mut stage: impl FnMut(u64, &Bytes) -> Result<Copy<S>, E>,
    ) -> Result<CompactionStep<S>, E> {
        match self.phase {
            Phase::Over { raised } => return Ok(CompactionStep::Done { raised }),
            Phase::Reading | Phase::Raising => return Ok(CompactionStep::Busy),
            Phase::Copying if self.in_flight > 0 => return Ok(CompactionStep::Busy),
            Phase::Copying => {}
        }
        let Some(live_below) = live_below else {
            return Ok(self.abandon());
        };
        if now < self.resume_at {
            let until = self.resume_at;
            return Ok(CompactionStep::Wait { until });
        }
        let mut copies = Vec::new();
        while let Some((offset, record)) = self.pending.pop_front() {
            match stage(offset, &record)? {
                Copy::Dead => continue,
                Copy::Busy => {
                    self.lowest_busy = Some(self.lowest_busy.map_or(offset, |at| at.min(offset)));
                }
                Copy::Staged(copy) => {
                    if copies.is_empty() {
                        self.batch_from = offset;
                    }
                    copies.push(copy);
                }
            }
            if copies.len() >= self.limits.batch {
                break;
            }
        }
        if !copies.is_empty() {
            self.in_flight = copies.len();
            return Ok(CompactionStep::Append(copies));
        }
        Ok(self.next_stretch(now, live_below, applied))
    }

    fn next_stretch<S>(
        &mut self,
        now: MonoTime,
        live_below: usize,
        applied: u64,
    ) -> CompactionStep<S> {
        if live_below == 0 {
            self.phase = Phase::Raising;
            let held = *self.held.get_or_insert(applied);
            return CompactionStep::Raise {
                base: self.cut,
                held,
            };
        }
        if !self.live.is_empty() {
            let next = self.live.partition_point(|offset| *offset < self.scan);
            self.scan = self.live.get(next).copied().unwrap_or(self.cut);
        }
        if self.scan < self.cut {
            self.phase = Phase::Reading;
            let (from, max_bytes) = (self.scan, self.limits.read_bytes);
            return CompactionStep::Read { from, max_bytes };
        }
        // The scan has reached the cut. The remaining live records were skipped because of writes
        // in flight.
        match self.lowest_busy.take() {
            Some(offset) if self.rounds < self.limits.rounds => {
                self.rounds += 1;
                self.scan = offset;
                self.resume_at = now + RETRY_DELAY;
                let until = self.resume_at;
                CompactionStep::Wait { until }
            }
            Some(_) | None => self.abandon(),
        }
    }

    fn abandon<S>(&mut self) -> CompactionStep<S> {
        self.phase = Phase::Over { raised: false };
        CompactionStep::Done { raised: false }
    }

    /// Completes a [`CompactionStep::Read`].
    pub fn on_records(&mut self, now: MonoTime, first_offset: u64, records: Vec<Bytes>) {
        if self.phase != Phase::Reading {
            return;
        }
        if records.is_empty() || first_offset != self.scan {
            return self.phase = Phase::Over { raised: false };
        }
        self.phase = Phase::Copying;
        self.scan += records.len() as u64;
        let bytes: u64 = records.iter().map(|record| record.len() as u64).sum();
        let pause_us = (bytes + STORED_OVERHEAD_BYTES * records.len() as u64) * 1_000_000
            / self.limits.bytes_per_s.max(1);
        self.resume_at = now + Duration::from_micros(pause_us);
        let below = (first_offset..self.cut).zip(records);
        self.pending.extend(below);
    }

    /// The log cannot be read: the pass is over.
    pub fn on_read_failed(&mut self) {
        self.phase = Phase::Over { raised: false };
    }

    /// Reports whether one copy was written.
    pub fn on_written(&mut self, now: MonoTime, ok: bool) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.has_failed |= !ok;
        if self.in_flight > 0 || !std::mem::take(&mut self.has_failed) {
            return;
        }
        // A copy failed, so read the records again later, from the start of this batch.
        self.pending.clear();
        self.scan = self.batch_from;
        self.resume_at = now + RETRY_DELAY;
        self.count_failure();
    }

    /// The trim is not allowed yet, or has failed. This counts towards [`CompactionLimits::failures`], so that a stuck
    /// pass ends: a core compacts only a few logs at a time.
    pub fn on_raise_refused(&mut self, now: MonoTime) {
        self.phase = Phase::Copying;
        self.resume_at = now + RETRY_DELAY;
        self.count_failure();
    }

    fn count_failure(&mut self) {
        self.failures += 1;
        if self.failures > self.limits.failures {
            self.phase = Phase::Over { raised: false };
        }
    }

    /// The log starts at the cut, durably.
    pub fn on_raised(&mut self) {
        self.phase = Phase::Over { raised: true };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_skips_runs_of_dead_records() {
        let mut pass = Compaction::new(CompactionLimits::VALUES, 0, 100_000);
        pass.read_only(vec![99_000, 7, 8, 50_000]);
        let mut reads = Vec::new();
        let stage = |_, _: &Bytes| Ok::<_, ()>(Copy::<()>::Dead);
        while let Ok(CompactionStep::Read { from, .. }) =
            pass.poll(MonoTime::ZERO, Some(1), 0, stage)
        {
            reads.push(from);
            pass.on_records(MonoTime::ZERO, from, vec![Bytes::new(); 10]);
        }
        assert_eq!(reads, [7, 50_000, 99_000]);
    }
}
