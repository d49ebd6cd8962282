//! A simulated disk (the *device*), to which the real commit machine writes.
//!
//! Synchronous and in memory. A write that was started and not finished survives a power cut in any subset of its
//! 512-byte sectors; without O_DSYNC that also holds for finished writes no flush covers.
//!
//! It has no directory and no file names, and creates segments as soon as they are needed.

use std::collections::{BTreeMap, VecDeque};

use super::losses::since;
use super::recovered::{FREED, Images, Recovered, read_images, recover_since, walk_images};
use super::reuse::NewFiles;
use super::violation::{broken, holds};
use super::{SEGMENT_BYTES, UUID, name};
use crate::end_marker::EndMarker;
use crate::error::ReadError;
use crate::format::SECTOR;
use crate::format::segment::SegmentHeader;
use crate::machine::{
    Action, Append, CommitMachine, Completion, IoId, LogRef, LogSeed, MachineConfig, ReadBatch,
    ReadySegment,
};
use crate::recovery::images::rewrite_image_for;
use crate::rewrite::{RewriteFault, RewritePlan};
use crate::segment_index::file::Stamp;
use crate::walk::ReadWalk;

/// A write or flush in flight.
#[derive(Debug)]
pub struct Pending {
    /// The write or flush that the commit machine requested.
    pub action: Action,
    /// The write has completed, but is not durable until a flush covers it.
    pub written: bool,
}

/// The expected content of one log.
#[derive(Debug, Clone, Default)]
pub struct Shadow {
    /// Payloads by offset, as appended.
    pub submitted: Vec<Vec<u8>>,
    /// One past the last record that was acknowledged.
    pub acknowledged: u64,
}

/// A commit machine and the simulated disk that it writes to.
pub struct Sim {
    /// The core's commit machine.
    pub machine: CommitMachine,
    /// The durable content of the device.
    pub durable: Images,
    /// Operations that are not durable yet, oldest first.
    pub pending: Vec<Pending>,
    /// The expected content of each log, by shard.
    pub shadows: BTreeMap<u32, Shadow>,
    /// Logs that are open, by shard.
    pub logs: BTreeMap<u32, LogRef>,
    /// Completions that the caller has not taken yet.
    pub completions: Vec<Completion>,
    /// Whether `pump` gives the commit machine empty segments whenever it has fewer than two ready.
    pub give_segments: bool,
    /// Whether `collect` records acknowledgements in `shadows`.
    pub keeps_shadows: bool,
    /// Sequence of the next segment.
    pub next_segment: u64,
    /// Segments that are being freed, each with the encoded list of freed segments (the `freed` file) that includes it.
    pub leaving: VecDeque<(u64, Vec<u8>)>,
    /// Segments to be rewritten.
    pub rewriting: VecDeque<Box<RewritePlan>>,
    /// The end marker, which advances with each new segment, as in a real broker.
    pub(crate) marker: EndMarker,
    /// Segment index files, by segment number. None is removed, so a rewritten segment keeps the index of its old file
    /// until the next start.
    pub(crate) indexes: Images,
    pub(crate) new_files: NewFiles,
    epoch: u64,
    options: SimOptions,
    /// The simulated clock, which advances by 10 µs with each finished operation.
    pub now_us: u64,
}

/// How the commit machine writes to the device.
#[derive(Debug, Clone, Copy)]
pub struct SimOptions {
    /// Whether a write needs a flush to be durable.
    pub flush: bool,
    /// Most groups in flight.
    pub commits_in_flight: usize,
    /// Largest single write.
    pub max_transfer_bytes: usize,
}

impl Default for SimOptions {
    fn default() -> Self {
        Self {
            flush: false,
            commits_in_flight: 2,
            max_transfer_bytes: 8192,
        }
    }
}

impl Sim {
    /// Starts on an empty device.
    pub fn new(options: SimOptions) -> Self {
        Self::start(options, Recovered::empty(), 1)
    }

    /// Starts on the result of a recovery.
    pub fn start(options: SimOptions, recovered: Recovered, epoch: u64) -> Self {
        let machine = CommitMachine::new(machine_config(options, &recovered, epoch));
        let mut sim = Self {
            indexes: Images::new(),
            new_files: NewFiles::default(),
            machine,
            durable: recovered.images,
            pending: Vec::new(),
            shadows: BTreeMap::new(),
            logs: BTreeMap::new(),
            completions: Vec::new(),
            give_segments: true,
            keeps_shadows: true,
            next_segment: recovered.next_segment,
            marker: recovered.marker,
            leaving: VecDeque::new(),
            rewriting: VecDeque::new(),
            epoch,
            options,
            now_us: 0,
        };
        // Let the sweep examine only two of a segment's logs at a time, so that other operations run in between.
        sim.machine.step_entries = 2;
        sim.machine
            .adopt_segments(recovered.segments, recovered.freed);
        for (shard, (seed, records)) in recovered.logs {
            let shadow = Shadow {
                acknowledged: seed.tail,
                submitted: records,
            };
            sim.shadows.insert(shard, shadow);
            let log = sim.machine.add_log(&name(shard), seed).expect("a new log");
            sim.logs.insert(shard, log);
        }
        sim
    }

    /// The log of a shard, opened if it is not yet.
    pub fn log(&mut self, shard: u32) -> LogRef {
        if let Some(log) = self.logs.get(&shard) {
            return *log;
        }
        let log = self
            .machine
            .add_log(&name(shard), LogSeed::default())
            .expect("a new log");
        self.logs.insert(shard, log);
        log
    }

    /// Appends one batch, and adds it to the log's expected content.
    pub fn append(&mut self, shard: u32, payloads: &[Vec<u8>]) {
        let log = self.log(shard);
        let token = u64::from(shard);
        let range = self
            .machine
            .append(
                Append::new(log, 1, 7, payloads.iter().map(Vec::as_slice), token),
                self.now_us,
            )
            .expect("is taken");
        let shadow = self.shadows.entry(shard).or_default();
        let tail = shadow.submitted.len() as u64;
        holds!(1, range.start == tail, "{range:?} is given after {tail}");
        shadow.submitted.extend_from_slice(payloads);
    }

    /// The end marker that an orderly stop would write now.
    pub(crate) fn newest_marker(&self) -> EndMarker {
        self.marker.advanced(
            self.next_segment,
            self.machine.needed_group(),
            self.machine.durable_segment(),
        )
    }

    /// Gives the commit machine empty segments, and queues the writes, flushes, rewrites and frees that it requests.
    pub fn pump(&mut self) {
        loop {
            while self.give_segments && self.machine.ready_segments() < 2 {
                let seq = self.next_segment;
                self.next_segment += 1;
                self.marker = self.newest_marker();
                let file = self.new_file(seq, self.epoch);
                self.durable.insert(seq, file);
                self.machine.on_segment_ready(ReadySegment { seq });
            }
            match self.machine.poll_action(self.now_us) {
                Some(Action::SegmentDone { .. }) => {}
                Some(Action::Free { segment, record }) => self.leaving.push_back((segment, record)),
                Some(Action::Rewrite { mut plan }) => {
                    // The machine rarely regroups segments this small, so force regrouping for odd-numbered segments,
                    // by setting `max_bytes` above the file size.
                    if plan.segment % 2 == 1 {
                        plan.max_bytes = plan.max_bytes.max(plan.file_bytes + 1);
                    }
                    self.rewriting.push_back(plan);
                }
                Some(action) => self.pending.push(Pending {
                    action,
                    written: false,
                }),
                None => break,
            }
        }
    }

    /// Finishes one pending operation.
    pub fn finish(&mut self, at: usize) {
        self.now_us += 10;
        let Pending { action, .. } = self.pending.remove(at);
        if let Action::Write { id, data, .. } = &action {
            self.machine
                .on_write_done(*id, &action, Ok(data.len()), self.now_us);
            let written = true;
            match self.options.flush {
                true => self.pending.insert(at, Pending { action, written }),
                false => self.store(&action),
            }
        } else {
            let Action::Flush { id, segment } = action else {
                return;
            };
            let is_covered = |it: &mut Pending| it.written && segment_of(&it.action) == segment;
            let covered = Vec::from_iter(self.pending.extract_if(.., is_covered));
            for pending in covered {
                self.store(&pending.action);
            }
            self.machine.on_flush_done(id, Ok(()), self.now_us);
        }
        self.collect();
    }

    /// Carries out rewrites until the machine requests no more. Returns how many succeeded.
    #[cfg(test)]
    pub(crate) fn rewrite_waiting(&mut self) -> u64 {
        let rewrites = std::iter::from_fn(|| self.rewrite_next());
        rewrites.map(u64::from).sum()
    }

    /// Carries out the oldest pending rewrite, if any, and returns whether it succeeded. The old file is durably
    /// replaced before the machine is notified.
    pub(crate) fn rewrite_next(&mut self) -> Option<bool> {
        let plan = self.rewriting.pop_front()?;
        let job = self.machine.rewrite_job(plan.clone());
        let rewritten = rewrite_image_for(&UUID, 0, &self.durable[&plan.segment], &job);
        let is_done = rewritten.is_ok();
        match rewritten {
            Ok((file, totals)) => {
                self.forget_undone_writes(plan.segment);
                self.durable.insert(plan.segment, file);
                self.machine.on_segment_rewritten(plan.segment, &totals);
            }
            Err(fault) => {
                let is_whole = fault == RewriteFault::NotWorth;
                holds!(4, is_whole, "segment {}: {fault:?}", plan.segment);
                self.machine.on_rewrite_failed(plan.segment, Some(fault));
            }
        }
        self.pump();
        Some(is_done)
    }

    /// Frees the next pending segment, if any: stores the `freed` list, then removes the file.
    pub(crate) fn free_next(&mut self) -> Option<u64> {
        let (segment, record) = self.leaving.pop_front()?;
        self.forget_undone_writes(segment);
        self.durable.insert(FREED, record);
        self.durable.remove(&segment);
        self.machine.on_segment_freed(segment);
        self.pump();
        Some(segment)
    }

    /// Forgets the unflushed writes of undone groups to a segment whose file is removed or replaced.
    fn forget_undone_writes(&mut self, segment: u64) {
        let is_of = |pending: &Pending| segment_of(&pending.action) == segment;
        let in_use = (self.pending.iter()).any(|pending| is_of(pending) && !pending.written);
        holds!(4, !in_use, "segment {segment} goes while it is written to");
        self.pending.retain(|pending| !is_of(pending));
    }

    /// The images after a power cut while `segment` is being freed. `steps` says how far freeing got: 0, the `freed`
    /// list is stored; 1, the segment's file is also zeroed; more, the file is removed.
    pub fn freeing(&self, segment: u64, record: &[u8], steps: u64) -> Images {
        let mut images = self.durable.clone();
        images.insert(FREED, record.to_vec());
        match steps {
            0 => {}
            1 => {
                if let Some(image) = images.get_mut(&segment) {
                    image.fill(0);
                }
            }
            _ => {
                images.remove(&segment);
            }
        }
        images
    }

    /// The indexes in `pending` of the operations that have not completed yet.
    pub(crate) fn finishable(&self) -> Vec<usize> {
        (0..self.pending.len())
            .filter(|at| !self.pending[*at].written)
            .collect()
    }

    /// Runs until nothing is pending.
    pub fn settle(&mut self) {
        loop {
            self.pump();
            match self.finishable().first() {
                Some(at) => self.finish(*at),
                None => break,
            }
        }
    }

    /// Takes the commit machine's completions, and the indexes of the segments that it has sealed.
    pub fn collect(&mut self) {
        self.collect_fingerprints();
        while let Some((seq, index)) = self.machine.poll_sealed() {
            self.indexes.insert(seq, index.encode(Stamp::default()));
        }
        while let Some(done) = self.machine.poll_completion() {
            let shard = done.token as u32;
            if self.keeps_shadows
                && done.result.is_ok()
                && !done.range.is_empty()
                && let Some(shadow) = self.shadows.get_mut(&shard)
            {
                let acked = shadow.acknowledged;
                holds!(26, done.range.start == acked, "{done:?} after {acked}");
                shadow.acknowledged = done.range.end;
            }
            self.completions.push(done);
        }
    }

    /// Makes the bytes of a write durable.
    pub fn store(&mut self, action: &Action) {
        if let Some((segment, position, data)) = action.as_write() {
            store_bytes(&mut self.durable, segment, position, data.as_ref());
        }
    }

    /// The images after a power cut. `survives(write, sector)` decides which sectors of pending writes are stored.
    pub fn cut_power(&self, survives: impl FnMut(usize, usize) -> bool) -> Images {
        self.with_sectors(self.durable.clone(), survives)
    }

    /// Cuts the power as [`Self::cut_power`] does, recovers, and starts a new machine.
    pub fn restart(&mut self, survives: impl FnMut(usize, usize) -> bool) {
        let images = std::mem::take(&mut self.durable);
        let images = self.with_sectors(images, survives);
        let recovered = recover_since(images, since(self.epoch, self.marker));
        *self = Self::start(self.options, recovered, self.epoch + 1);
    }

    /// Reads durable records from the device through the log's offset index; `None` when there are none.
    pub fn read_device(&self, shard: u32, from: u64, max_bytes: usize) -> Option<ReadBatch> {
        let log = *self.logs.get(&shard)?;
        let durable = self.machine.durable_tail(log);
        if from >= durable {
            return None;
        }
        let state = self.machine.log_state(log);
        let interval = state.index.interval(from, durable)?;
        let read = read_images(&self.durable, &state.name, interval, from, max_bytes);
        match read.and_then(|batch| self.check_located(log, max_bytes, &batch).map(|()| batch)) {
            Ok(batch) => Some(batch),
            Err(error) => broken(5, format_args!("shard {shard} at {from}: {error}")),
        }
    }

    /// Repeats the read that has returned `batch` through the locations of its extents, if those are known. The two may
    /// end at different records, and the second may meet damage beyond the end of the first.
    pub(super) fn check_located(
        &self,
        log: LogRef,
        max_bytes: usize,
        batch: &ReadBatch,
    ) -> Result<(), ReadError> {
        let (state, from) = (self.machine.log_state(log), batch.first_offset);
        let located = self.machine.locate(log, from, max_bytes, |_| u32::MAX);
        let Some(mut walk) = ReadWalk::of_located(state.id, from, max_bytes, located) else {
            return Ok(());
        };
        let again = walk_images(&self.durable, &state.name, &mut walk)?;
        let mut pairs = again.records.iter().zip(&batch.records);
        if again.records.is_empty() || pairs.any(|(one, other)| one != other) {
            broken(
                5,
                format_args!("{} is located wrongly at {from}", state.name),
            );
        }
        Ok(())
    }

    fn with_sectors(
        &self,
        mut images: Images,
        mut survives: impl FnMut(usize, usize) -> bool,
    ) -> Images {
        for (at, pending) in self.pending.iter().enumerate() {
            let Some((segment, position, data)) = pending.action.as_write() else {
                continue;
            };
            for (i, sector) in data.as_ref().chunks(SECTOR).enumerate() {
                if survives(at, i) {
                    store_bytes(&mut images, segment, position + (i * SECTOR) as u64, sector);
                }
            }
        }
        images
    }
}

pub(super) fn machine_config(
    options: SimOptions,
    recovered: &Recovered,
    epoch: u64,
) -> MachineConfig {
    MachineConfig {
        uuid: UUID,
        core: 0,
        boot_epoch: epoch,
        segment_bytes: SEGMENT_BYTES,
        commit_max_bytes: 16 * 1024,
        early_commit_bytes: usize::MAX,
        commit_max_delay_us: 0,
        commits_in_flight: options.commits_in_flight,
        max_transfer_bytes: options.max_transfer_bytes,
        max_queued_bytes: 1 << 20,
        recent_bytes: 64 * 1024,
        flush_after_write: options.flush,
        next_group: recovered.next_group,
        log_end: recovered.end,
    }
}

pub(crate) fn segment_of(action: &Action) -> u64 {
    match action {
        Action::Write { segment, .. }
        | Action::Flush { segment, .. }
        | Action::SegmentDone { segment }
        | Action::Free { segment, .. } => *segment,
        Action::Rewrite { plan } => plan.segment,
    }
}

pub(crate) fn store_bytes(images: &mut Images, segment: u64, position: u64, bytes: &[u8]) {
    let image = images.get_mut(&segment).expect("the segment exists");
    let at = position as usize;
    image[at..at + bytes.len()].copy_from_slice(bytes);
}

pub(crate) fn blank_segment(seq: u64, epoch: u64) -> Vec<u8> {
    let header = SegmentHeader {
        uuid: UUID,
        core: 0,
        core_count: 1,
        seq,
        boot_epoch: epoch,
        segment_bytes: SEGMENT_BYTES,
        rewritten: None,
    };
    let (header, mut image) = (header.encode(), vec![0; SEGMENT_BYTES as usize]);
    image[..header.len()].copy_from_slice(&header);
    image
}

/// The id of a write or flush, for tests that report its result to the commit machine directly instead of through
/// `finish`.
pub fn write_id(action: &Action) -> IoId {
    match action {
        Action::Write { id, .. } | Action::Flush { id, .. } => *id,
        Action::SegmentDone { .. } | Action::Free { .. } | Action::Rewrite { .. } => {
            panic!("no id")
        }
    }
}
