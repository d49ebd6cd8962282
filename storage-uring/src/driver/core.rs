//! The state of one core's storage, and its `turn`, which processes I/O results and starts new I/O.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::ahead::ReadsAhead;
use super::device_queue::ReadShare;
use super::opener::{Opener, OpenerRequest};
use super::reading::Reading;
use super::repaired::RepairRecorder;
use super::retired::RetiredCores;
use super::rewriting::PendingRewrite;
use super::ring::{Done, Op, ReadOp, Ring, ring_bell};
use crate::config::{StorageConfig, SyncMethod};
use crate::disk_share::OPERATION_BYTES;
use crate::error::{LogError, StorageError};
use crate::fair_queue::LATENCY_GOAL;
use crate::faults::{FaultEffect, FaultOp, FaultState};
use crate::machine::{Action, CommitMachine, LogRef, ReadySegment};
use crate::name::LogName;
use crate::recovery::RecoveredSet;
use crate::segment_index::scrub::{ScrubGauges, Scrubber};
use crate::segment_pool::{OldContent, PoolEvent, SegmentPool};
use crate::stats::StorageStats;

/// How many empty segments the segment thread is asked to have ready before they are needed.
const SEGMENTS_AHEAD: usize = 2;
/// How long appends may wait for a segment on a full disk. Chosen so that they fail within a second.
const SPACE_WAIT_US: u64 = 400_000;
/// How many (log, segment) pairs the sweep examines per call of `reclaim`, normally and when space is short. Each takes
/// tens of nanoseconds.
const RECLAIM_ENTRIES: usize = 4096;
const RECLAIM_ENTRIES_URGENT: usize = 32_768;

/// A segment that is freed once the reads that may use it have ended.
struct PendingFree {
    segment: u64,
    record: Vec<u8>,
    /// Reads are numbered as they begin; those below this number may use the segment.
    reads_before: u64,
}

pub(super) struct Core {
    pub machine: CommitMachine,
    pub(super) config: StorageConfig,
    pub(super) ring: Ring,
    pub(super) pool: SegmentPool,
    pub(super) scrubber: Scrubber,
    pub(super) scrub: Arc<ScrubGauges>,
    pub(super) recovered: Arc<RecoveredSet>,
    faults: Option<FaultState>,
    /// Segments that may still be written to.
    pub(super) files: HashMap<u64, Rc<File>>,
    pub(super) reading: Reading,
    pub ahead: ReadsAhead,
    /// Damage that reads have found.
    pub(super) met: super::damage::FoundDamage,
    pub(super) recorder: RepairRecorder,
    retired: Option<RetiredCores>,
    requested: usize,
    pub(super) has_pool_event: bool,
    done: Vec<Done>,
    /// Results that an injected fault holds back, with the time they are due.
    delayed: Vec<(Instant, Done)>,
    delays: HashMap<usize, Duration>,
    origin: Instant,
    /// The wall time for retention that `set_retention_time` gave, and the monotonic time of that call, in
    /// microseconds.
    retention_time: Option<(u64, u64)>,
    timer_armed: bool,
    pub(super) stopped: bool,
    leaving: Option<PendingFree>,
    pub(super) rewriting: PendingRewrite,
    /// Serial numbers of the reads in flight.
    pub(super) reads_in_flight: BTreeSet<u64>,
    pub(super) next_read: u64,
    pub reads: u64,
    pub reads_ahead: u64,
    read_failures: u64,
    pub read_bytes: u64,
}

impl Core {
    pub(super) fn open(
        config: StorageConfig,
        recovered: Arc<RecoveredSet>,
    ) -> Result<Self, StorageError> {
        let dir_of = |core| recovered.data_dir.layout.core(core);
        let all_dirs = (0..config.core_count).map(dir_of);
        let read_share = ReadShare::of_core(&dir_of(config.core_index), all_dirs);
        let ring = Ring::new(config.queue_depth, read_share).map_err(StorageError::Ring)?;
        let bell = ring.clone_eventfd().map_err(StorageError::Ring)?;
        let (machine, pool) =
            recovered.resume_core(&config, OldContent::Overwritten, move || ring_bell(&bell))?;
        let bell = ring.clone_eventfd().map_err(StorageError::Ring)?;
        let opener = Opener::start(&recovered, config.faults.clone(), move || ring_bell(&bell))?;
        let scrub = Arc::default();
        Ok(Self {
            retired: RetiredCores::start(&recovered, &config, &scrub)?,
            scrubber: recovered.start_scrub(&config, Arc::clone(&scrub), &pool)?,
            scrub,
            met: Default::default(),
            recorder: RepairRecorder::new(config.core_index, config.core_count),
            machine,
            ring,
            pool,
            recovered,
            faults: config.faults.clone().map(FaultState::new),
            files: HashMap::new(),
            reading: Reading::new(opener),
            ahead: ReadsAhead::default(),
            requested: 0,
            has_pool_event: false,
            done: Vec::new(),
            delayed: Vec::new(),
            delays: HashMap::new(),
            origin: Instant::now(),
            retention_time: None,
            timer_armed: false,
            stopped: false,
            leaving: None,
            rewriting: PendingRewrite::default(),
            reads_in_flight: BTreeSet::new(),
            next_read: 0,
            reads: 0,
            reads_ahead: 0,
            read_failures: 0,
            read_bytes: 0,
            config,
        })
    }

    /// The monotonic time for an append. Only `commit_max_delay_us` needs it, so if that is 0 the clock is not read.
    pub(super) fn append_time_us(&self) -> u64 {
        if self.config.commit_max_delay_us == 0 {
            return 0;
        }
        self.now_us()
    }

    /// Whether to write a commit group now, without waiting for `Storage::kick`: enough bytes are queued, and
    /// `commits_in_flight` allows another write, or may do so once the waiting I/O results are processed.
    pub(super) fn has_early_commit(&mut self) -> bool {
        self.machine.has_early_commit()
            && (self.machine.has_free_slot() || self.ring.has_completions())
    }

    pub(super) fn now_us(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn stop(&mut self) {
        self.stopped = true;
        self.ring.ring_bell();
    }

    pub(super) fn open_log(&mut self, name: &LogName) -> Result<LogRef, LogError> {
        if let Some(log) = self.machine.find_log(name)? {
            return Ok(log);
        }
        if !name.fits() {
            return Err(LogError::too_long(name));
        }
        let is_new = self.recorder.has_all_known_logs && !self.recovered.knows(name);
        let seed =
            self.recovered
                .take(name, self.config.core_index, Some(self.config.core_count))?;
        let log = self.machine.add_log(name, seed)?;
        if is_new {
            self.machine.reopen(log, 0);
        }
        let elsewhere = self
            .recovered
            .take_elsewhere(name.id(), self.config.core_index);
        self.machine.adopt_elsewhere(log, elsewhere);
        Ok(log)
    }

    /// Opens the recovered logs that belong to this core: a segment can be freed only when every log in it is open.
    pub(super) fn adopt_logs(&mut self) {
        let (core, count) = (self.config.core_index, self.config.core_count);
        for name in self.recovered.logs_at_home(core, count) {
            match self.open_log(&name) {
                Ok(log) if self.recovered.is_removed(&name) && self.machine.try_close_log(log) => {
                    self.recovered.forget(name.id());
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%name, %error, "a log cannot be opened; its segments are not freed");
                }
            }
        }
    }

    pub(super) fn close_log(&mut self, log: LogRef, time_us: u64) -> bool {
        let id = self.machine.log_state(log).id;
        let is_done = self.machine.close_log(log, time_us, self.now_us());
        if self.machine.log_state(log).handle != log {
            self.recovered.forget(id);
        }
        is_done
    }

    /// Processes I/O results and events of the helper threads, then starts the machine's actions.
    pub(super) fn turn(&mut self) {
        self.take_results();
        self.scrubber.take_sealed(&mut self.machine);
        while let Some((seq, fingerprints)) = self.machine.poll_fingerprints() {
            self.pool.on_sealed(seq, fingerprints);
        }
        self.take_pool_events();
        self.reading.take_opened();
        self.start_actions();
        self.give_back();
        self.end_rewriting();
        self.ask_for_segments();
        self.update_pool_gauges();
        self.submit();
        if let Some(slab) = self.machine.poll_unfaulted() {
            self.reading.opener.request(OpenerRequest::FaultIn(slab));
        }
    }

    pub(super) fn submit(&mut self) {
        if let Err(error) = self.ring.submit(self.faults.as_mut()) {
            self.machine
                .fail(format!("io_uring does not take submissions: {error}"));
        }
    }

    pub(super) fn update_pool_gauges(&self) {
        let (stats, gauges) = (self.machine.stats(), &self.pool.gauges);
        let is_waiting = self.machine.waiting_for_segment_since_us().is_some();
        gauges.commits.store(stats.commits, Ordering::Relaxed);
        let bytes = stats.committed_bytes;
        gauges.committed_bytes.store(bytes, Ordering::Relaxed);
        gauges
            .commit_time_us
            .store(stats.commit_us_sum, Ordering::Relaxed);
        gauges.note_durable(&self.machine);
        gauges.is_waited_for.store(is_waiting, Ordering::Relaxed);
        let debt_bytes = self.machine.debt_bytes();
        gauges.debt_bytes.store(debt_bytes, Ordering::Relaxed);
        let cost = bytes + self.read_bytes + (stats.commits + self.reads) * OPERATION_BYTES;
        gauges.foreground.total_cost.store(cost, Ordering::Relaxed);
        let is_busy = self.machine.oldest_segment_in_flight().is_some();
        gauges.foreground.is_busy.store(is_busy, Ordering::Relaxed);
        let has_demand = self.machine.has_read_demand();
        gauges.has_read_demand.store(has_demand, Ordering::Relaxed);
        let needs_reserve = self.machine.needs_reserve_segment();
        gauges.needs_reserve.store(needs_reserve, Ordering::Relaxed);
    }

    pub(super) fn set_retention_time(&mut self, time_us: u64) {
        self.retention_time = Some((time_us, self.now_us()));
    }

    /// Does a part of the trimming and freeing that is due, and with `sweeps` a part of the sweep; larger parts when
    /// space is short. Returns true if that work has ended or cannot go on now.
    pub(super) fn reclaim(&mut self, sweeps: bool) -> bool {
        let gauges = &self.pool.gauges;
        let is_urgent =
            gauges.no_space.load(Ordering::Relaxed) || gauges.low_space.load(Ordering::Relaxed);
        let free_bytes = gauges.free_bytes.load(Ordering::Relaxed);
        let cores = u64::from(self.config.core_count);
        self.machine.on_space(is_urgent, free_bytes / cores);
        let entries = if is_urgent {
            RECLAIM_ENTRIES_URGENT
        } else {
            RECLAIM_ENTRIES
        };
        let now_us = self.now_us();
        let wall_us = match self.retention_time {
            Some((time_us, at_us)) => time_us.saturating_add(now_us - at_us),
            None => {
                let wall = SystemTime::now().duration_since(UNIX_EPOCH);
                wall.map_or(0, |it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX))
            }
        };
        if sweeps {
            self.machine.expire_elsewhere(wall_us, now_us);
            self.machine.exchange_releases(&self.recovered.releases);
            self.machine.expire_newest_segment(wall_us, now_us);
        }
        self.machine.reclaim_with(wall_us, now_us, entries, sweeps)
    }

    /// Asks the `SegmentPool` thread to free the segment in `leaving`, once no read can be using that segment.
    fn give_back(&mut self) {
        let reads = &self.reads_in_flight;
        let is_unread = |it: &mut PendingFree| reads.first().is_none_or(|n| *n >= it.reads_before);
        let Some(leaving) = self.leaving.take_if(is_unread) else {
            return;
        };
        let (core, segment) = (self.config.core_index, leaving.segment);
        self.reading.forget(core, segment);
        self.files.remove(&segment);
        if !self.pool.request_free(segment, leaving.record) {
            self.machine.on_free_failed();
        }
    }

    /// Registers a read until `end_read`, and returns its serial; `None` if `max_reads` are in flight.
    pub(super) fn begin_read(&mut self) -> Option<u64> {
        if self.reads_in_flight.len() >= self.config.max_reads {
            return None;
        }
        self.next_read += 1;
        self.reads_in_flight.insert(self.next_read);
        Some(self.next_read)
    }

    pub(super) fn end_read(&mut self, serial: u64) {
        self.reads_in_flight.remove(&serial);
    }

    /// The delay after which the caller must run `turn` again, for a held-back I/O result, a delayed commit group or a
    /// resubmission. `None` if there is no need, or a timer is already running.
    pub(super) fn wanted_timer(&mut self) -> Option<Duration> {
        if self.timer_armed {
            return None;
        }
        let by_delay = self
            .delayed
            .iter()
            .map(|(due, _)| due.saturating_duration_since(Instant::now()))
            .min();
        let is_held = self.machine.is_held_for_upkeep();
        let due_us = if self.config.commit_max_delay_us > 0 {
            self.machine.next_deadline_us()
        } else {
            self.machine.paced_until_us()
        };
        // Without a free slot, the end of a write or the poll below brings the next turn.
        let by_policy = due_us
            .filter(|_| self.machine.has_free_slot())
            .map(|due| Duration::from_micros(due.saturating_sub(self.now_us())));
        let is_refused = self.ring.has_unsubmitted() && self.machine.failure().is_none();
        let polls = is_refused || is_held;
        let wanted = [by_delay, by_policy, polls.then_some(LATENCY_GOAL)]
            .into_iter()
            .flatten()
            .min();
        self.timer_armed = wanted.is_some();
        wanted
    }

    pub(super) fn on_timer(&mut self) {
        self.timer_armed = false;
    }

    fn take_results(&mut self) {
        if !self.delayed.is_empty() {
            let now = Instant::now();
            let due = Vec::from_iter(self.delayed.extract_if(.., |(due, _)| *due <= now));
            for (_, done) in due {
                self.take_result(done);
            }
        }
        if !self.ring.has_completions() {
            return;
        }
        let mut done = std::mem::take(&mut self.done);
        self.ring.reap(&mut done);
        for done in done.drain(..) {
            match self.delay_of(&done.op) {
                Some(delay) => self.delayed.push((Instant::now() + delay, done)),
                None => self.take_result(done),
            }
        }
        self.done = done;
    }

    fn delay_of(&mut self, op: &Op) -> Option<Duration> {
        if self.delays.is_empty() {
            return None;
        }
        self.delays.remove(&op_key(op))
    }

    fn take_result(&mut self, done: Done) {
        let now = self.now_us();
        let result = usize::try_from(done.result).map_err(|_| -done.result);
        match done.op {
            Op::Write { action, .. } => {
                let Action::Write { id, .. } = action else {
                    return;
                };
                self.machine.on_write_done(id, &action, result, now);
            }
            Op::Flush { id, .. } => self.machine.on_flush_done(id, result.map(drop), now),
            Op::Read(ReadOp { draft, slot, .. }) => {
                let result = result.map_err(std::io::Error::from_raw_os_error);
                self.read_failures += u64::from(result.is_err());
                slot.borrow_mut().fill((draft, result));
            }
        }
    }

    fn take_pool_events(&mut self) {
        while let Some(mut event) = self.pool.poll_event() {
            self.has_pool_event = true;
            self.scrubber.on_pool_event(&mut event);
            match event {
                PoolEvent::Segment {
                    seq,
                    file,
                    from_reserve,
                } => {
                    self.requested = self.requested.saturating_sub(1);
                    self.files.insert(seq, Rc::new(file));
                    self.machine
                        .on_fingerprints(seq, self.pool.take_fingerprints());
                    let ready = ReadySegment { seq };
                    if from_reserve {
                        self.machine.on_reserve_segment(ready);
                        let allocated = &self.pool.gauges.reserve_allocated_bytes;
                        self.machine
                            .on_reserve_allocated(allocated.load(Ordering::Relaxed));
                    } else {
                        self.machine.on_segment_ready(ready);
                    }
                }
                PoolEvent::NoSpace => self.on_no_space(),
                PoolEvent::Freed { seq } => {
                    self.machine.on_segment_freed(seq);
                    // Segments are freed one at a time, so look for the next now instead of at the next periodic sweep.
                    self.reclaim(true);
                }
                PoolEvent::NotFreed => self.machine.on_free_failed(),
                PoolEvent::Rewritten(rewritten) => self.rewriting.done = Some(rewritten),
                PoolEvent::NotRewritten { seq, fault } => {
                    self.machine.on_rewrite_failed(seq, fault)
                }
                PoolEvent::Failed(reason) => self.machine.fail(reason),
            }
        }
    }

    /// Sweeps to free space, and fails the appends that have waited `SPACE_WAIT_US` for a segment. Called repeatedly
    /// while the segment thread has no space for a requested segment.
    fn on_no_space(&mut self) {
        self.machine.on_no_space();
        let free_bytes = self.pool.gauges.free_bytes.load(Ordering::Relaxed);
        self.machine.on_free_bytes(free_bytes);
        // Sweep twice: the current sweep may already have passed a segment that has since become unneeded.
        for _ in 0..2 {
            if !self.machine.may_give_back() || !self.reclaim(true) {
                break;
            }
        }
        let now = self.now_us();
        let since = self.machine.waiting_for_segment_since_us();
        if since.is_some_and(|since| now.saturating_sub(since) >= SPACE_WAIT_US) {
            self.machine.give_up_waiting_for_space();
        }
    }

    fn start_actions(&mut self) {
        let now = self.now_us();
        let upkeep_cost = self.pool.gauges.upkeep_cost.load(Ordering::Relaxed);
        self.machine.share_disk(upkeep_cost, now);
        while let Some(action) = self.machine.poll_action(now) {
            match action {
                Action::Write { segment, .. } => self.start_write(action, segment),
                Action::Flush { id, segment } => {
                    let Some(file) = self.files.get(&segment).cloned() else {
                        self.machine
                            .fail(format!("segment {segment} is not open for a flush"));
                        continue;
                    };
                    let fault = self.next_fault(FaultOp::Flush, false);
                    self.start(Op::Flush { id, file }, fault);
                }
                Action::Free { segment, record } => {
                    self.leaving = Some(PendingFree {
                        segment,
                        record,
                        reads_before: self.next_read + 1,
                    });
                }
                Action::Rewrite { plan } => self.start_rewriting(plan),
                Action::SegmentDone { segment } => {
                    // Keep the files of groups in flight, which may still need a flush or a repeated write.
                    let oldest = self.machine.oldest_segment_in_flight().unwrap_or(segment);
                    self.files.retain(|seq, _| *seq >= oldest);
                }
            }
        }
    }

    fn start_write(&mut self, action: Action, segment: u64) {
        let Action::Write { data, .. } = &action else {
            return;
        };
        let mut len = data.len();

        let Some(file) = self.files.get(&segment).cloned() else {
            self.machine
                .fail(format!("segment {segment} is not open for a write"));
            return;
        };
        let syncs = self.config.sync == SyncMethod::ODsync;
        let fault = self.next_fault(FaultOp::Write, syncs);
        if let Some(FaultEffect::Short(bytes)) = fault {
            len = bytes.min(len);
        }
        self.start(Op::Write { action, file, len }, fault);
    }

    /// Hands an operation to the kernel, unless an injected fault supplies its result.
    pub(super) fn start(&mut self, op: Op, fault: Option<FaultEffect>) {
        match fault {
            Some(FaultEffect::Error(errno)) => self.answer_later(op, -errno),
            Some(FaultEffect::Short(0)) => self.answer_later(op, 0),
            Some(FaultEffect::DelayMs(ms)) => {
                self.delays.insert(op_key(&op), Duration::from_millis(ms));
                self.ring.push(op);
            }
            Some(FaultEffect::Short(_)) | None => self.ring.push(op),
        }
    }

    fn answer_later(&mut self, op: Op, result: i32) {
        self.delayed.push((Instant::now(), Done { op, result }));
        self.ring.ring_bell();
    }

    /// Queues a disk read of records that are no longer in memory. It starts with the next `submit`.
    pub(super) fn start_read(&mut self, read: ReadOp) {
        let fault = self.next_fault(FaultOp::Read, false);
        self.reads += 1;
        self.read_bytes += read.len as u64;
        self.start(Op::Read(read), fault);
    }

    /// The file position below which the blocks of `segment` no longer change.
    pub(super) fn written_end(&self, core: u16, segment: u64) -> u64 {
        match core == self.config.core_index {
            true => self.machine.written_end(segment),
            // A log's extents in another core's directory are from earlier runs, so they cannot change.
            false => u64::MAX,
        }
    }

    fn next_fault(&mut self, op: FaultOp, syncs: bool) -> Option<FaultEffect> {
        self.faults.as_mut()?.next(op, syncs)
    }

    fn ask_for_segments(&mut self) {
        while self.machine.ready_segments() + self.requested < SEGMENTS_AHEAD
            && self.pool.request_next()
        {
            self.requested += 1;
        }
    }

    pub(super) fn stats(&self) -> StorageStats {
        let logs = self.machine.each_log();
        StorageStats {
            index_entries: logs.map(|log| log.index.len() as u64).sum(),
            ..self.quick_stats()
        }
    }

    pub(super) fn quick_stats(&self) -> StorageStats {
        let [segments, segment_bytes, held_bytes] =
            self.retired.as_ref().map_or([0; 3], RetiredCores::totals);
        let gauges = &self.pool.gauges;
        StorageStats {
            core: self.config.core_index,
            machine: self.machine.stats().clone(),
            queued_bytes: self.machine.queued_bytes() as u64,
            ready_segments: self.machine.ready_segments() as u64,
            spare_segments: gauges.spares.load(Ordering::Relaxed),
            segments_made: gauges.segments_made.load(Ordering::Relaxed),
            segments_allocated: gauges.segments_allocated.load(Ordering::Relaxed),
            segment_sync_failures: gauges.sync_failures.load(Ordering::Relaxed),
            segments_recycled: gauges.segments_recycled.load(Ordering::Relaxed),
            free_failures: gauges.free_failures.load(Ordering::Relaxed),
            rewrite_failures: gauges.rewrite_failures.load(Ordering::Relaxed),
            segments: self.machine.segment_count() as u64 + segments,
            segment_bytes: self.machine.segment_bytes() + segment_bytes,
            held_bytes: self.machine.held_bytes() + held_bytes,
            free_bytes: gauges.free_bytes.load(Ordering::Relaxed),
            low_space: gauges.low_space.load(Ordering::Relaxed),
            no_space: gauges.no_space.load(Ordering::Relaxed),
            reads: self.reads,
            reads_ahead: self.reads_ahead,
            read_failures: self.read_failures,
            read_bytes: self.read_bytes,
            active_reads: self.reads_in_flight.len() as u64,
            waits: self.ring.waits,
            logs: self.machine.log_count() as u64,
            index_entries: 0,
            failure: self.machine.failure().map(str::to_owned),
            failed_logs: self.failed_logs(),
        }
    }

    fn failed_logs(&self) -> Vec<String> {
        match self.machine.failure() {
            Some(_) => self
                .machine
                .each_log()
                .map(|log| log.name.to_string())
                .collect(),
            None => self
                .damaged_logs()
                .iter()
                .map(|(name, _)| name.to_string())
                .collect(),
        }
    }
}

/// Identifies an operation while it is in the kernel, by the memory or file it works on.
fn op_key(op: &Op) -> usize {
    match op {
        Op::Write { action, .. } => action.as_write().map_or(0, |(.., it)| it.as_ptr() as usize),
        Op::Flush { file, .. } => Rc::as_ptr(file) as usize,
        Op::Read(read) => Rc::as_ptr(&read.slot) as usize,
    }
}
