//! Runs the real commit machine and recovery on an in-memory device. The parent module's `Journal` wraps this disk, and
//! keeps a *model* of each log: its expected content, as a `LogImage`.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use felix_uring_protocol::ids::ShardId;
use storage_uring::sim::device::{Sim, SimOptions, write_id};
use storage_uring::{
    Append, AppendError, CommitError, Completion, ControlEvent, HistoryEntry, LogRef, Loss,
    ReadBatch, ReadError,
};

use super::seam::KINDS;
use super::{Began, Change, LogImage, LogKey, Operation, TRIM_TOKEN};
use crate::catalog::{UNKNOWN_NODE, node_index};
use crate::cost::Steps;

/// The leader in the event that `Disk::corrupt` appends and then damages.
const ROTTING: usize = 987_654_321;

/// Disk activity that the `Journal` has yet to process. It applies writes to its models, and checks reads against them.
pub(super) enum Observed {
    Queued(Operation),
    /// The oldest queued operation has ended.
    Ended(Result<(), CommitError>),
    Read(LogKey, ReadBatch),
}

/// One core's storage. Clones are the same storage.
#[derive(Clone)]
pub(crate) struct SimStorage(Rc<RefCell<Disk>>);

impl SimStorage {
    pub(crate) fn key(&self, log: LogRef) -> LogKey {
        self.disk().key(log)
    }

    /// The number of queued changes that the `Journal` has not applied to its models of the logs yet.
    pub(crate) fn submitted_len(&self) -> usize {
        self.disk()
            .observed
            .iter()
            .filter(|step| matches!(step, Observed::Queued(_)))
            .count()
    }

    pub(crate) fn count_work_in(&self, steps: Steps) {
        self.disk().steps = steps;
    }

    pub(super) fn disk(&self) -> RefMut<'_, Disk> {
        self.0.borrow_mut()
    }
}

impl Default for SimStorage {
    fn default() -> Self {
        Self(Rc::new(RefCell::new(Disk::new())))
    }
}

impl fmt::Debug for SimStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimStorage")
    }
}

pub(super) struct Disk {
    pub sim: Sim,
    pub shards: Vec<ShardId>,
    /// The work that the event loop does through this storage.
    pub steps: Steps,
    pub observed: VecDeque<Observed>,
    /// Reads in flight: log, offset, byte limit, and the id of the read.
    pub reads: Vec<(LogRef, u64, usize, u64)>,
    pub finished_reads: VecDeque<(u64, Result<ReadBatch, ReadError>)>,
    /// The difference between retention's clock, as the event loop last set it, and the simulator's virtual time.
    pub retention_origin_us: u64,
    /// For each log, the highest offset to which the retention limits have allowed a trim since the last restart.
    pub due: BTreeMap<LogRef, u64>,
    pub is_full: bool,
    pub is_writing: bool,
    /// Completions that the event loop has not polled.
    pub completions: Vec<Completion>,
    /// The number of records in operations that have completed successfully.
    completed_records: u64,
    /// The tokens of the patches in flight, which change no model.
    pub patches: BTreeSet<u64>,
    /// The segment and position of each byte that was flipped in a record, and the logs of those records.
    pub flipped: Vec<(u64, usize)>,
    pub rotten: BTreeSet<LogKey>,
    /// For each damaged extent, by segment and position, the offsets from which the event loop has failed to read it.
    pub failed_reads: BTreeMap<(u64, u64), BTreeSet<u64>>,
    /// The log whose patches are refused.
    pub unpatchable: Option<LogKey>,
}

/// The number under which the device knows a log.
pub(super) fn number(key: LogKey) -> u32 {
    (key.shard * KINDS.len() + key.log as usize) as u32
}

pub(super) fn key_of(number: u32) -> LogKey {
    let number = number as usize;
    LogKey {
        shard: number / KINDS.len(),
        log: KINDS[number % KINDS.len()].log,
    }
}

impl Disk {
    fn new() -> Self {
        let mut sim = Sim::new(SimOptions::default());
        sim.keeps_shadows = false;
        Self {
            sim,
            shards: Vec::new(),
            steps: Steps::default(),
            observed: VecDeque::new(),
            reads: Vec::new(),
            finished_reads: VecDeque::new(),
            retention_origin_us: 0,
            due: BTreeMap::new(),
            is_full: false,
            is_writing: false,

            completions: Vec::new(),
            completed_records: 0,
            patches: BTreeSet::new(),
            flipped: Vec::new(),
            rotten: BTreeSet::new(),
            failed_reads: BTreeMap::new(),
            unpatchable: None,
        }
    }

    pub(super) fn find(&self, key: LogKey) -> Option<LogRef> {
        self.sim.logs.get(&number(key)).copied()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.sim.machine.failure().is_some()
    }

    /// A log's durable base, accepted generation and generation history, without its records.
    pub(super) fn state(&self, key: LogKey) -> LogImage {
        let view = self
            .find(key)
            .map(|log| self.sim.machine.view(log))
            .unwrap_or_default();
        let began = |entry: &HistoryEntry| Began {
            generation: entry.generation,
            start: entry.start,
            leader: node_index(&entry.leader),
        };
        LogImage {
            base: view.base,
            accepted: view.accepted,
            history: view.history.iter().map(began).collect(),
            ..LogImage::default()
        }
    }

    /// Returns a log's content as the last recovery read it, and what it has lost if recovery refused it. Only the
    /// first call gets the records.
    pub(super) fn recovered(&mut self, key: LogKey) -> (LogImage, Option<Loss>) {
        let read = self.sim.shadows.remove(&number(key)).unwrap_or_default();
        let mut image = self.state(key);
        image.records = read.submitted.into_iter().map(Bytes::from).collect();
        (
            image,
            self.find(key).and_then(|log| self.sim.machine.loss(log)),
        )
    }

    pub(super) fn submit(&mut self, operation: Operation) -> Result<(), AppendError> {
        if self.is_full && !self.has_failed() && matches!(operation.change, Change::Append { .. }) {
            return Err(AppendError::DiskFull);
        }
        self.queue(&operation)?;
        self.observed.push_back(Observed::Queued(operation));
        Ok(())
    }

    pub(super) fn queue(&mut self, operation: &Operation) -> Result<(), AppendError> {
        let (log, token) = (self.sim.log(number(operation.key)), operation.token);
        let (machine, now_us) = (&mut self.sim.machine, self.sim.now_us);
        let name;
        let event = match operation.change {
            Change::Append {
                generation,
                ref records,
                ..
            } => {
                let payloads = records.iter().map(Bytes::as_ref);
                // Default to a timestamp far in the future. Retention then measures the records' age from the first
                // sweep that examines them.
                let time_us = operation.time_us.unwrap_or(1 << 60);
                let labels =
                    &Vec::from_iter(operation.labels.iter().map(|(at, it)| (*at, &it[..])));
                let mut append = Append::new(log, generation, time_us, payloads, token);
                append.labels = labels;
                return machine.append(append, now_us).map(drop);
            }
            Change::Truncate { to } => ControlEvent::Truncate(to),
            Change::Accept { generation } => ControlEvent::Accept(generation),
            Change::Place { base } => ControlEvent::Place(base),
            Change::RaiseBase { base } => ControlEvent::Base(base),
            Change::Begin { generation, leader } => {
                name = match leader {
                    UNKNOWN_NODE => HistoryEntry::UNKNOWN_LEADER.to_owned(),
                    _ => format!("n{leader}"),
                };
                ControlEvent::Begin {
                    generation,
                    leader: &name,
                }
            }
        };
        machine.push_control(log, event, now_us, now_us, token)
    }

    pub(super) fn start_writes(&mut self) -> bool {
        let machine = &self.sim.machine;
        if self.is_writing || (machine.is_idle() && !machine.has_completions()) {
            return false;
        }
        if self.paced_for_us().is_some() && !machine.has_completions() {
            return false;
        }
        self.sim.pump();
        self.is_writing = true;
        true
    }

    /// How much longer the commit interval holds the next commit group back.
    pub(super) fn paced_for_us(&self) -> Option<u64> {
        let due_us = self.sim.machine.paced_until_us()?;
        due_us.checked_sub(self.sim.now_us).filter(|left| *left > 0)
    }

    /// Completes the writes in flight, newest first. With `is_short`, the newest reports 0 bytes written and is
    /// retried.
    pub(super) fn finish_writes(&mut self, is_short: bool) {
        self.is_writing = false;
        if self.has_failed() {
            return self.collect();
        }
        if let Some(write) = is_short.then(|| self.sim.pending.pop()).flatten() {
            let (id, now_us) = (write_id(&write.action), self.sim.now_us);
            self.sim
                .machine
                .on_write_done(id, &write.action, Ok(0), now_us);
            self.sim.pump();
        }
        loop {
            while let Some(newest) = self.sim.pending.len().checked_sub(1) {
                self.sim.finish(newest);
            }
            self.collect();
            // The `Journal`'s models apply a batch atomically, so keep writing until no batch is only partly on the
            // disk.
            if self.sim.machine.stats().records == self.completed_records
                || self.sim.machine.is_idle()
            {
                return;
            }
            self.sim.pump();
        }
    }

    /// Fails the writes in flight. Unless `errno` is `ENOSPC`, their sectors may still reach the disk.
    pub(super) fn fail_writes(&mut self, errno: i32) {
        self.is_writing = false;
        let sim = &mut self.sim;
        for write in &sim.pending {
            sim.machine.on_write_done(
                write_id(&write.action),
                &write.action,
                Err(errno),
                sim.now_us,
            );
        }
        if errno == libc::ENOSPC {
            sim.pending.clear();
        }
        self.collect();
    }

    pub(super) fn collect(&mut self) {
        self.sim.collect();
        for done in self.sim.completions.drain(..) {
            if !self.patches.remove(&done.token) {
                self.observed.push_back(Observed::Ended(done.result));
            }
            if done.result.is_ok() {
                self.completed_records += done.range.end - done.range.start;
            }
            if done.token != TRIM_TOKEN {
                self.completions.push(done);
            }
        }
    }

    pub(super) fn restart(&mut self, mut sector_survives: impl FnMut() -> bool) {
        self.sim.restart(|_, _| sector_survives());
        self.sim.keeps_shadows = false;
        self.is_writing = false;
        self.completions.clear();
        self.due.clear();
        self.patches.clear();
        self.failed_reads.clear();
        self.unpatchable = None;
        self.reads.clear();
        self.finished_reads.clear();
        self.completed_records = 0;
    }

    /// Makes a log's state unknown: appends an event and a record, and flips a bit in the event.
    pub(super) fn corrupt(&mut self, key: LogKey) {
        let log = self.sim.log(number(key));
        self.sim.machine.reopen(log, 0);
        let (generation, leader) = (self.state(key).accepted, ROTTING);
        let record = Change::Append {
            generation: 0,
            first: 0,
            records: vec![Bytes::new()],
        };
        for change in [Change::Begin { generation, leader }, record] {
            if self.queue(&Operation::new(key, change, 0)) == Err(AppendError::Damaged) {
                return;
            }
        }
        self.sim.settle();
        self.flip_bit(ROTTING.to_string().as_bytes());
    }

    pub(super) fn flip_bit(&mut self, within: &[u8]) {
        for image in self.sim.durable.values_mut().rev() {
            if let Some(at) = image
                .windows(within.len())
                .position(|bytes| bytes == within)
            {
                image[at] ^= 1;
                return;
            }
        }
    }

    /// The labels of the records that a change appends.
    fn labels_of(&mut self, key: LogKey, change: &Change) -> Vec<(usize, Vec<u8>)> {
        let Change::Append { first, records, .. } = change else {
            return Vec::new();
        };
        self.sim.log(number(key));
        let read = |at| self.sim.read_device(number(key), at, 1)?.stamps.pop();
        let stamps = (*first..).take(records.len()).map_while(read);
        stamps.map(|it| it.label.to_vec()).enumerate().collect()
    }

    /// Simulates restoring the log `replaced` from a backup, by writing all of `logs` to a new device. The other logs
    /// keep their commit offsets and, unless they are damaged, their labels.
    pub(super) fn restore(
        &mut self,
        logs: &BTreeMap<LogKey, LogImage>,
        replaced: LogKey,
        damaged: &BTreeSet<LogKey>,
    ) {
        self.undo_rot();
        let mut old = std::mem::replace(self, Self::new());
        let mut logs: Vec<_> = logs.iter().filter(|(_, image)| image.exists).collect();
        for (key, image) in &logs {
            for change in image.changes() {
                let mut operation = Operation::new(**key, change, 0);
                if **key != replaced && !damaged.contains(key) {
                    operation.labels = old.labels_of(**key, &operation.change);
                }
                self.queue(&operation).expect("an image is a valid log");
            }
            self.sim.settle();
        }
        logs.retain(|(key, _)| **key != replaced);
        for (key, _) in logs {
            let commit = old.find(*key).map(|log| old.sim.machine.commit_offset(log));
            let log = self.sim.log(number(*key));
            self.sim.machine.note_commit(log, commit.unwrap_or(0));
        }
        self.sim.machine.request_close();
        self.sim.settle();
        self.restart(|| false);
    }
}
