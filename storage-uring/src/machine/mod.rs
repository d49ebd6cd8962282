//! The commit machine of one core: appends in, device actions out.
//!
//! Sans-IO: no file, no clock, no waiting. A driver feeds it segments, time and results, and carries out the actions it
//! returns. The same machine runs over io_uring and over the simulated disk of the tests.
//!
//! Invariants:
//! - INV-S1: completions leave in the order of the appends, and a successful one only after every byte of its group and
//!   of all earlier groups is durable.
//! - INV-S2: after the first failed sync nothing is ever acknowledged again.
//! - INV-S3: positions in a segment are used at most once; undoing groups abandons the rest of the segment.
//! - INV-S4: bytes queued and in flight never exceed `max_queued_bytes` by more than one append.

mod append;
mod backpressure;
mod batch;
mod closed;
mod commit;
mod commit_offsets;
pub(crate) mod control;
mod damaged_segment;
mod expiry;
mod fingerprints;
pub(crate) mod group;
pub(crate) mod invariants;
mod locations;
pub(crate) mod logs;
pub(crate) mod moved;
mod pacing;
mod read_demand;
mod recent;
mod reclaim;
mod reduce;
mod regrouping;
mod relink;
pub(crate) mod repair;
mod reserve;
mod reset;
mod rewriting;
mod trimming;
mod writes;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

pub use append::Append;
pub use batch::{ReadBatch, Stamp};
pub use control::{Control, ControlEvent, HistoryEntry, LogView};
pub use expiry::Trim;
pub use logs::{Intact, LogRef, LogSeed, Retention};
pub use recent::RecentRecord;
pub use repair::Loss;
pub(crate) use reserve::RESERVE_FLOOR_BYTES;
pub use reserve::ReserveUse;

use crate::error::{CommitError, LogError};
use crate::format::DataUuid;
use crate::format::reuse::Fingerprints;
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::name::LogName;
use crate::rewrite::RewritePlan;
use crate::segment_index::SegmentIndex;
use crate::slab::{Region, SlabPool, SlabWriter};
use crate::usage::SegmentTable;
use group::{ClosedGroup, Flight, GroupLists, OpenGroup};
use logs::LogTable;
use recent::RecentRing;

/// The parameters of a [`CommitMachine`], and the end of its core log as recovery found it.
#[derive(Debug, Clone)]
pub struct MachineConfig {
    /// The data directory's uuid, which seeds the header checksums.
    pub uuid: DataUuid,
    /// Number of the core directory that is written to.
    pub core: u16,
    /// Boot epoch of this run of the broker.
    pub boot_epoch: u64,
    /// Size of every segment file, in bytes.
    pub segment_bytes: u64,
    /// Size in bytes at which a commit group takes no further record.
    pub commit_max_bytes: usize,
    /// Queued bytes at which a commit starts without waiting for the caller to finish appending.
    pub early_commit_bytes: usize,
    /// How long a group may wait for more appends.
    pub commit_max_delay_us: u32,
    /// Most groups that may be in flight to the device at once.
    pub commits_in_flight: usize,
    /// Largest single write, in bytes. A larger group is written in parts.
    pub max_transfer_bytes: usize,
    /// Most bytes that may be queued or in flight.
    pub max_queued_bytes: usize,
    /// Bytes of the newest durable groups that stay in memory for readers.
    pub recent_bytes: usize,
    /// Whether writes need an `fdatasync` to be durable, because segments are not opened with `O_DSYNC`.
    pub flush_after_write: bool,
    /// Number of the next commit group.
    pub next_group: u64,
    /// Segment and byte position at which the core log ended before this run.
    pub log_end: (u64, u64),
}

/// A segment file that is synced and has its final name, ready for commit groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadySegment {
    /// The segment's sequence number.
    pub seq: u64,
}

/// Identifies one write or flush of one commit group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct IoId {
    serial: u64,
    part: u32,
}

/// I/O that the commit machine asks its driver to carry out.
#[derive(Debug)]
pub enum Action {
    /// Write `data` at `position` of `segment`; synced unless `flush_after_write` is set.
    Write {
        /// Pass this to [`CommitMachine::on_write_done`].
        id: IoId,
        /// Sequence of the segment.
        segment: u64,
        /// Byte position in the segment, a multiple of 4096.
        position: u64,
        /// The bytes to write; their length is a multiple of 4096.
        data: Region,
    },
    /// Make the completed writes to `segment` durable (`fdatasync`).
    Flush {
        /// Pass this to `CommitMachine::on_flush_done`.
        id: IoId,
        /// Sequence of the segment.
        segment: u64,
    },
    /// No further write goes to `segment`.
    SegmentDone {
        /// Sequence of the segment.
        segment: u64,
    },
    /// Nothing in `segment` is needed any more: store the list of freed segments, then remove or recycle the file.
    Free {
        /// Sequence of the segment.
        segment: u64,
        /// The new content of the file `freed`, which lists the freed segments, now including this one.
        record: Vec<u8>,
    },
    /// Little of a segment is still needed: copy that part into a new file, which replaces the old one.
    Rewrite {
        /// The segment, and what to keep of it.
        plan: Box<RewritePlan>,
    },
}

impl Action {
    /// The segment, position and bytes of a write.
    pub(crate) fn as_write(&self) -> Option<(u64, u64, &Region)> {
        match self {
            Self::Write {
                segment,
                position,
                data,
                ..
            } => Some((*segment, *position, data)),
            _ => None,
        }
    }
}

/// The outcome of one append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Completion {
    /// The id that the caller gave the append, to match it with this completion.
    pub token: u64,
    /// The log to which the records were appended.
    pub log: LogRef,
    /// Offsets the append was given.
    pub range: Range<u64>,
    /// `Ok` if the records are durable.
    pub result: Result<(), CommitError>,
}

/// Counters of one core log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineStats {
    /// Groups that became durable.
    pub commits: u64,
    /// Bytes of the durable groups, padding included.
    pub committed_bytes: u64,
    /// Payload bytes of durable records.
    pub payload_bytes: u64,
    /// Durable records.
    pub records: u64,
    /// Microseconds from the start of a commit group's write until it was durable, summed over all groups.
    pub commit_us_sum: u64,
    /// Longest time from write to durability of any group, in microseconds.
    pub commit_us_max: u64,
    /// Writes or flushes whose error made the core log fail. Writes that found the disk full are not counted.
    pub flush_failures: u64,
    /// Writes that stored fewer bytes than requested.
    pub short_writes: u64,
    /// Appends refused because the queue was full.
    pub refused_overloaded: u64,
    /// Times that queued appends were undone because the disk was full. Rises before their completions are returned.
    pub undos: u64,
    /// Appends refused or undone because the disk was full.
    pub refused_disk_full: u64,
    /// Times a group had to wait for a segment.
    pub segment_waits: u64,
    /// Segments freed.
    pub segments_freed: u64,
    /// State extents written. Each restates a log's state, so that its earlier events can be dropped.
    pub restatements: u64,
    /// Times that retention raised a log's base.
    pub retention_raises: u64,
    /// Segments rewritten, to drop obsolete data or to regroup them by log.
    pub segments_rewritten: u64,
    /// Times that readers made a segment due for regrouping.
    pub segments_demanded: u64,
    /// Bytes written by segment rewrites.
    pub rewrite_copied_bytes: u64,
    /// Disk space that segment rewrites freed, in bytes.
    pub rewrite_returned_bytes: u64,
}

#[derive(Clone, Copy)]
struct CurrentSegment {
    seq: u64,
    ordinal: u64,
}

/// Batches the appends of all logs of one core into commit groups, and reports when they are durable. See the [module
/// documentation](self).
pub struct CommitMachine {
    config: MachineConfig,
    /// Why the core log refuses writes until a restart.
    failure: Option<String>,
    logs: LogTable,
    closed_logs: closed::ClosedLogs,
    /// Closed logs that are open only for a state extent. Nobody else has their handles.
    reopened: std::collections::BTreeSet<LogRef>,
    pool: SlabPool,
    writer: SlabWriter,
    open: Option<OpenGroup>,
    queue: VecDeque<ClosedGroup>,
    flights: VecDeque<Flight>,
    ready: VecDeque<ReadySegment>,
    current: Option<CurrentSegment>,
    /// Segment ordinal and position at which the next group opens. Ordinals count this run's segments from 1, so a
    /// group can be placed before its segment file exists.
    plan: (u64, u64),
    /// Segment ordinal and position just past the newest sealed group; after an undo, the start of the next segment.
    sealed_plan: (u64, u64),
    /// The segment's sequence number (not its ordinal) and the byte position at which the newest sealed group ends.
    /// Undone groups do not count.
    sealed_end: (u64, u64),
    next_group: u64,
    next_serial: u64,
    durable_group: u64,
    /// Segment that holds `durable_group`; 0 when there is none.
    durable_segment: u64,
    /// Byte position just past `durable_group`.
    durable_end: u64,
    queued_bytes: usize,
    /// Bytes of the open group that `queued_bytes` already counts.
    open_counted: usize,
    space: reserve::Space,
    waiting_for_segment_since_us: Option<u64>,
    close_requested: bool,
    closed: bool,
    outbox: VecDeque<Action>,
    writes_out: writes::WritesInFlight,
    /// What the files of the ready and the unfinished segments hold, once the writes in flight have ended.
    fingerprints: BTreeMap<u64, Fingerprints>,
    /// See `expect_reuse`.
    expects_reuse: bool,
    completions: VecDeque<Completion>,
    /// Logs whose base rose and that `poll_raised` has not returned yet, each listed once.
    raised: VecDeque<LogRef>,
    spare_lists: Vec<GroupLists>,
    recent: RecentRing,
    locations: locations::Locations,
    segments: SegmentTable,
    /// The segment index that is being built for the newest segment. It covers the groups that are durable.
    index: SegmentIndex,
    /// Indexes of recently sealed segments, until the driver takes them.
    sealed: VecDeque<(u64, SegmentIndex)>,
    reclaim: reclaim::Reclaim,
    demand: read_demand::ReadDemand,
    backpressure: backpressure::Backpressure,
    pacing: pacing::Pacing,
    trims: trimming::TrimQueue,
    /// The offsets of `pin_retention`. Few logs have one, so it is no part of their state.
    pins: BTreeMap<LogRef, u64>,
    repairs: repair::Repairs,
    moved: moved::MovedLogs,
    /// Where `expire_newest_segment` resumes checking age limits: an index into the newest segment's list of logs.
    newest_entry: usize,
    commit_offsets: commit_offsets::CommitOffsets,
    /// The most logs in one segment that the sweep examines before it yields to other work.
    pub(crate) step_entries: usize,
    stats: MachineStats,
    /// Called with the duration of each commit, in microseconds.
    pub(crate) commit_observer: Option<Box<dyn Fn(u64) + Send + Sync>>,
}

impl CommitMachine {
    /// A machine that has no segment yet.
    pub fn new(config: MachineConfig) -> Self {
        let least = config.segment_bytes.min(256 * 1024) as usize;
        let slab_bytes = (config.commit_max_bytes * 2).clamp(least, 8 << 20);
        let keep = (config.max_queued_bytes + config.recent_bytes) / slab_bytes + 2;
        let mut pool = SlabPool::new(slab_bytes, keep);
        let writer = pool.take();
        Self {
            failure: None,
            logs: LogTable::default(),
            closed_logs: Default::default(),
            reopened: Default::default(),
            pool,
            writer,
            open: None,
            queue: VecDeque::new(),
            flights: VecDeque::with_capacity(config.commits_in_flight),
            ready: VecDeque::new(),
            current: None,
            plan: (1, SEGMENT_HEADER_BYTES),
            sealed_plan: (1, SEGMENT_HEADER_BYTES),
            sealed_end: config.log_end,
            next_group: config.next_group,
            next_serial: 1,
            durable_group: config.next_group - 1,
            durable_segment: config.log_end.0,
            durable_end: config.log_end.1,
            queued_bytes: 0,
            open_counted: 0,
            space: reserve::Space::default(),
            waiting_for_segment_since_us: None,
            close_requested: false,
            closed: false,
            outbox: VecDeque::new(),
            writes_out: writes::WritesInFlight::default(),
            fingerprints: BTreeMap::new(),
            expects_reuse: false,
            completions: VecDeque::new(),
            raised: VecDeque::new(),
            spare_lists: Vec::new(),
            recent: RecentRing::new(config.recent_bytes),
            locations: Default::default(),
            segments: SegmentTable::default(),
            index: SegmentIndex::default(),
            sealed: VecDeque::new(),
            reclaim: reclaim::Reclaim::default(),
            demand: Default::default(),
            backpressure: backpressure::Backpressure::default(),
            pacing: pacing::Pacing::default(),
            trims: trimming::TrimQueue::default(),
            pins: BTreeMap::new(),
            repairs: repair::Repairs::default(),
            moved: moved::MovedLogs::default(),
            newest_entry: 0,
            commit_offsets: commit_offsets::CommitOffsets::default(),
            step_entries: reclaim::STEP_ENTRIES,
            stats: MachineStats::default(),
            commit_observer: None,
            config,
        }
    }

    /// The log with this name, if it is open on this core.
    pub fn find_log(&self, name: &LogName) -> Result<Option<LogRef>, LogError> {
        let found = self.logs.find(name)?;
        Ok(found.filter(|log| !self.reopened.contains(log)))
    }

    /// The name of a log.
    pub fn log_name(&self, log: LogRef) -> &LogName {
        &self.logs.get(log).name
    }

    /// The damage, found by recovery or a read, for which the log is refused; `None` if the log is usable.
    pub fn damage(&self, log: LogRef) -> Option<&str> {
        self.logs.get(log).damage.as_deref()
    }

    /// Bytes of a log's records on disk. Retention lowers it a segment at a time.
    pub fn stored_bytes(&self, log: LogRef) -> u64 {
        self.logs.get(log).held_bytes + self.moved.bytes_above(log, self.logs.get(log).base)
    }

    /// One past the last appended record, durable or not.
    pub fn tail(&self, log: LogRef) -> u64 {
        self.logs.get(log).tail
    }

    /// The log start offset: the first offset that is not trimmed.
    pub fn base(&self, log: LogRef) -> u64 {
        self.logs.get(log).base
    }

    /// One past the last durable record, leaving out records that a pending truncation is about to drop.
    pub fn durable_tail(&self, log: LogRef) -> u64 {
        self.logs.get(log).settled_tail()
    }

    /// Whether the log has no pending records or events, so that its state in memory equals the durable state.
    pub fn is_settled(&self, log: LogRef) -> bool {
        let state = self.logs.get(log);
        state.settled_tail() == state.tail && !state.is_in_flux()
    }

    /// Highest accepted generation that is durable.
    #[cfg(test)]
    pub(crate) fn accepted(&self, log: LogRef) -> u64 {
        self.logs.get(log).control.accepted
    }

    /// A snapshot of the log's offsets, accepted generation and generation history.
    pub fn view(&self, log: LogRef) -> LogView {
        let state = self.logs.get(log);
        LogView {
            base: state.base,
            tail: state.tail,
            durable_tail: self.durable_tail(log),
            generation: state.generation,
            accepted: state.control.accepted,
            commit: self.commit_offset(log),
            history: state.control.history.clone(),
        }
    }

    pub(crate) fn log_state(&self, log: LogRef) -> &logs::LogState {
        self.logs.get(log)
    }

    pub(crate) fn each_log(&self) -> impl Iterator<Item = &logs::LogState> {
        self.logs.iter()
    }

    /// Number of open logs.
    pub(crate) fn log_count(&self) -> usize {
        self.logs.len()
    }

    #[cfg(test)]
    pub(crate) fn closed_log_count(&self) -> usize {
        self.closed_logs.len()
    }

    /// The counters of this core log.
    pub fn stats(&self) -> &MachineStats {
        &self.stats
    }

    /// Bytes that may be queued and in flight.
    pub fn max_queued_bytes(&self) -> usize {
        self.config.max_queued_bytes
    }

    /// Bytes queued and in flight.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Number of segment files that are ready and not yet in use.
    pub fn ready_segments(&self) -> usize {
        self.ready.len()
    }

    /// Highest group that is durable.
    pub(crate) fn durable_group(&self) -> u64 {
        self.durable_group
    }

    /// For the end marker: the highest group that the next recovery must find; 0 if this run wrote none. The closing
    /// group holds no data and does not count.
    pub(crate) fn needed_group(&self) -> u64 {
        match self.stats.commits {
            0 => 0,
            _ => self.durable_group - u64::from(self.closed),
        }
    }

    /// Segment of the newest durable group.
    pub(crate) fn durable_segment(&self) -> u64 {
        self.durable_segment
    }

    /// The byte position below which `segment`, one of this core's, no longer changes.
    pub(crate) fn written_end(&self, segment: u64) -> u64 {
        match segment.cmp(&self.durable_segment) {
            std::cmp::Ordering::Less => u64::MAX,
            std::cmp::Ordering::Equal => self.durable_end,
            std::cmp::Ordering::Greater => 0,
        }
    }

    /// Why the core log failed, if it did.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(crate) fn oldest_segment_in_flight(&self) -> Option<u64> {
        self.flights.front().map(|flight| flight.segment)
    }

    /// Whether no commit group is open, queued or in flight.
    pub fn is_idle(&self) -> bool {
        self.open.is_none() && self.queue.is_empty() && self.flights.is_empty()
    }

    /// Whether the closing group of an orderly stop is durable, or will never be written.
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether enough is queued that a commit should start as soon as the device can take one.
    pub(crate) fn has_early_commit(&self) -> bool {
        self.config.commit_max_delay_us == 0
            && self.waiting_for_segment_since_us.is_none()
            && (!self.queue.is_empty()
                || self
                    .open
                    .as_ref()
                    .is_some_and(|open| open.used >= self.config.early_commit_bytes))
    }

    /// Whether another group may be handed to the device.
    pub fn has_free_slot(&self) -> bool {
        if self.backpressure.is_holding {
            return false;
        }
        self.flights.len() < self.config.commits_in_flight
    }

    /// When the open group's commit delay ends, and `poll_action` should be called again.
    pub(crate) fn next_deadline_us(&self) -> Option<u64> {
        let open = self.open.as_ref()?;
        Some(open.opened_us + u64::from(self.config.commit_max_delay_us))
    }

    /// Opens a log, with `seed` as the state that recovery found for it.
    pub fn add_log(&mut self, name: &LogName, seed: LogSeed) -> Result<LogRef, LogError> {
        self.open_or_reopen(name, seed)
    }

    /// The next completion, in the order of the appends.
    pub fn poll_completion(&mut self) -> Option<Completion> {
        self.completions.pop_front()
    }

    /// Moves all completions to the end of `out`.
    pub fn take_completions(&mut self, out: &mut Vec<Completion>) {
        out.extend(self.completions.drain(..));
    }

    /// The next log whose base has risen since this method last returned it.
    pub fn poll_raised(&mut self) -> Option<LogRef> {
        let log = self.raised.pop_front()?;
        self.logs.get_mut(log).base_rise_is_unpolled = false;
        Some(log)
    }

    /// Takes the sequence number and segment index of the oldest sealed segment that this method has not yet returned.
    pub(crate) fn poll_sealed(&mut self) -> Option<(u64, SegmentIndex)> {
        self.sealed.pop_front()
    }

    /// The next slab whose pages should be faulted in before groups are built in it.
    pub(crate) fn poll_unfaulted(&mut self) -> Option<crate::slab::Unfaulted> {
        self.pool.poll_unfaulted()
    }

    /// Whether completions are waiting to be polled.
    pub fn has_completions(&self) -> bool {
        !self.completions.is_empty()
    }

    /// Reads durable records from memory, starting at `from`. `None` if that record is no longer in memory, or not yet
    /// durable.
    pub fn read_recent(&self, log: LogRef, from: u64, max_bytes: usize) -> Option<ReadBatch> {
        self.read_recent_range(log, from..u64::MAX, max_bytes)
    }

    /// [`Self::read_recent`] that returns no record beyond `offsets`.
    pub fn read_recent_range(
        &self,
        log: LogRef,
        offsets: Range<u64>,
        max_bytes: usize,
    ) -> Option<ReadBatch> {
        let state = self.logs.get(log);
        let end = offsets.end.min(state.settled_tail());
        if state.damage.is_some() || !(state.base..end).contains(&offsets.start) {
            return None;
        }
        self.recent.read(state, offsets.start, end, max_bytes)
    }

    /// Passes the durable records from `from` on to `each`, without a copy, and returns the durable tail.
    ///
    /// It serves a reader that keeps up. The result is `None` unless `from` was once the durable tail, and the records
    /// are in memory and take at most `max_bytes` there. Some of them may then have been passed on.
    #[inline]
    pub fn visit_newest(
        &self,
        log: LogRef,
        from: u64,
        max_bytes: usize,
        each: impl FnMut(RecentRecord<'_>),
    ) -> Option<u64> {
        let state = self.logs.get(log);
        let tail = state.settled_tail();
        if state.damage.is_some() || from < state.base || from >= tail {
            return None;
        }
        self.recent
            .visit_newest(state, from..tail, max_bytes, each)?;
        Some(tail)
    }

    /// Whether the durable records from `from` on are in memory, and their commits take at most `max_bytes` there for this
    /// log. It reads no record.
    #[inline]
    pub fn is_newest_within(&self, log: LogRef, from: u64, max_bytes: usize) -> bool {
        let extents = &self.logs.get(log).recent;
        extents.find_within(from, max_bytes).is_some()
    }
}
