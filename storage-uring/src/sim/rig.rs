//! The commit machine on the simulated device, together with the reference model of every log. Each operation is
//! submitted to both, and each completion updates the model. `super::checks` compares the two.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use super::Rng;
use super::device::{Sim, SimOptions, segment_of};
use super::plain::{Op, PlainLog, Tracked};
use super::recovered::Recovered;
use super::reuse::is_unwritten;
use super::violation::holds;
use crate::error::{AppendError, CommitError};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::machine::{Action, Append, ControlEvent, LogSeed, ReadBatch};

/// The machine, the device, and what its logs should hold.
pub struct Rig {
    /// The commit machine and its simulated device.
    pub sim: Sim,
    /// The expected state of each log, by shard.
    pub logs: BTreeMap<u32, Tracked>,
    /// How the commit machine writes to the device.
    pub options: SimOptions,
    pub(super) epoch: u64,
    /// Segments in which groups were undone on a full disk during this run.
    pub(super) undone: BTreeSet<u64>,
    /// The appends and events that await their completion, by token: the shard, and the number of records or events to
    /// be written.
    waiting: HashMap<u64, (u32, usize)>,
    next_token: u64,
    last_answered: u64,
}

/// The node ids that *begin* events can name as a generation's leader.
pub const LEADERS: [&str; 3] = ["a", "broker-2", "broker-with-a-longer-name-3"];

fn leader(found: &str) -> &'static str {
    let known = LEADERS.into_iter().find(|leader| *leader == found);
    known.expect("a leader of these tests")
}

/// A recovered log, or the empty one when nothing of it was found.
pub(super) fn found(recovered: &Recovered, shard: u32) -> (LogSeed, &[Vec<u8>]) {
    match recovered.logs.get(&shard) {
        Some((seed, records)) => (seed.clone(), records),
        None => (LogSeed::default(), &[]),
    }
}

impl Rig {
    /// Starts on an empty directory.
    pub fn new(options: SimOptions) -> Self {
        Self::start(options, Recovered::empty(), 1)
    }

    /// Starts on the result of a recovery, which also becomes the expected state of the logs.
    pub fn start(options: SimOptions, recovered: Recovered, epoch: u64) -> Self {
        let mut logs = BTreeMap::new();
        for (shard, (seed, records)) in &recovered.logs {
            let log = PlainLog {
                base: seed.base,
                records: records.iter().map(|record| Rc::from(&record[..])).collect(),
                accepted: seed.control.accepted,
                history: (seed.control.history.iter())
                    .map(|entry| (entry.generation, entry.start, leader(&entry.leader)))
                    .collect(),
            };
            let (tail, read) = (seed.tail, log.tail());
            holds!(
                1,
                read == tail,
                "shard {shard} ends at {tail} and is read to {read}"
            );
            let tracked = Tracked {
                acked: log.clone(),
                submitted: log,
                ..Tracked::default()
            };
            logs.insert(*shard, tracked);
        }
        let indexes = super::recovered::indexes_of(&recovered.images, &recovered.segments);
        let mut sim = Sim::start(options, recovered, epoch);
        sim.indexes = indexes;
        sim.keeps_shadows = false;
        Self {
            sim,
            logs,
            options,
            epoch,
            undone: BTreeSet::new(),
            waiting: HashMap::new(),
            next_token: 1,
            last_answered: 0,
        }
    }

    /// Appends a batch. If the commit machine's queue is full, first completes all pending writes.
    pub fn append(&mut self, shard: u32, batch: &[Vec<u8>]) {
        let log = self.sim.log(shard);
        let (token, payloads) = (self.next_token, || batch.iter().map(Vec::as_slice));
        let append = |sim: &mut Sim| {
            sim.machine
                .append(Append::new(log, 1, 7, payloads(), token), sim.now_us)
        };
        let mut taken = append(&mut self.sim);
        if taken == Err(AppendError::Overloaded) {
            self.settle();
            taken = append(&mut self.sim);
        }
        let range = taken.expect("is taken");
        let tracked = self.logs.entry(shard).or_default();
        let tail = tracked.submitted.tail();
        holds!(1, range.start == tail, "{range:?} does not start at {tail}");
        for payload in batch {
            tracked.submit(Op::Record(Rc::from(&payload[..])));
        }
        let tail = tracked.submitted.tail();
        holds!(1, range.end == tail, "{range:?} does not end at {tail}");
        self.wait(shard, batch.len());
    }

    /// Submits an event, which must be valid after the operations submitted so far.
    pub fn control(&mut self, shard: u32, op: Op) {
        let log = self.sim.log(shard);
        let event = match op {
            Op::Record(_) => panic!("an append"),
            Op::Truncate(to) => ControlEvent::Truncate(to),
            Op::Place(at) => ControlEvent::Place(at),
            Op::Base(to) => ControlEvent::Base(to),
            Op::Accept(generation) => ControlEvent::Accept(generation),
            Op::Begin(generation, leader) => ControlEvent::Begin { generation, leader },
        };
        let (token, now_us) = (self.next_token, self.sim.now_us);
        let taken = self.sim.machine.push_control(log, event, 9, now_us, token);
        if taken == Err(AppendError::Overloaded) {
            self.settle();
            return self.control(shard, op);
        }
        taken.expect("is taken");
        let tracked = self.logs.entry(shard).or_default();
        if matches!(op, Op::Accept(generation) if generation == tracked.submitted.accepted) {
            // The generation is already accepted, so nothing is written. The event completes after the commit groups
            // queued before it.
            return self.wait(shard, 0);
        }
        tracked.submit(op);
        self.wait(shard, 1);
    }

    fn wait(&mut self, shard: u32, ops: usize) {
        self.waiting.insert(self.next_token, (shard, ops));
        self.next_token += 1;
        self.collect();
    }

    /// Starts a new list in each log's model, for the operations that are about to fail. Call it before failing a write
    /// or flush with an I/O error.
    pub(crate) fn begin_failure(&mut self) {
        self.logs.values_mut().for_each(Tracked::begin_refusal);
    }

    /// Call this before the write `failing` gets ENOSPC. Runs `begin_failure`, and adds to `undone` that write's
    /// segment and all later segments with finished or pending writes.
    pub(crate) fn begin_refusal(&mut self, failing: &Action) {
        self.begin_failure();
        let is_begun = |image: &Vec<u8>| !is_unwritten(image, SEGMENT_HEADER_BYTES);
        let from = segment_of(failing);
        let begun = self.sim.durable.range(from..);
        let begun = begun.filter(|(_, image)| is_begun(image));
        self.undone.extend(begun.map(|(segment, _)| *segment));
        let pending = self.sim.pending.iter();
        let pending = pending.map(|pending| segment_of(&pending.action));
        self.undone
            .extend(pending.filter(|segment| *segment >= from));
        self.undone.insert(from);
    }

    /// Completes the write or flush at index `at` of `sim.pending`.
    pub fn finish(&mut self, at: usize) {
        self.sim.finish(at);
        self.collect();
    }

    /// Runs until nothing is pending.
    pub fn settle(&mut self) {
        self.sim.settle();
        self.collect();
    }

    /// Applies completions to the reference model, and checks that they come in order and once each.
    pub fn collect(&mut self) {
        self.sim.collect();
        let mut refused = BTreeSet::new();
        for done in std::mem::take(&mut self.sim.completions) {
            let last = self.last_answered;
            holds!(26, done.token > last, "{done:?} completes after {last}");
            self.last_answered = done.token;
            let (shard, ops) = self.waiting.remove(&done.token).expect("answered once");
            let is_durable = done.result.is_ok();
            let tail = self.sim.machine.tail(self.sim.logs[&shard]);
            let tracked = self.logs.get_mut(&shard).expect("exists");
            if !is_durable {
                refused.insert(shard);
            }
            match done.result {
                Ok(()) => tracked.acknowledge(ops),
                Err(CommitError::DiskFull) => tracked.refuse(ops, 0),
                Err(CommitError::StorageFailed) if self.sim.machine.failure().is_some() => {
                    tracked.refuse(ops, 0);
                }
                Err(CommitError::StorageFailed) => {
                    let stored = tail - done.range.start;
                    let is_first_part = 0 < stored && tail < done.range.end;
                    holds!(26, is_first_part, "{done:?} of a log up to {tail}");
                    tracked.refuse(ops, stored as usize);
                }
            }
            if is_durable && ops > 0 {
                // A new commit group is durable. Its link makes recovery skip the groups that were undone before it, so
                // their operations (`refused`) can no longer reappear.
                self.logs.values_mut().for_each(|log| log.refused.clear());
            }
        }
        for shard in refused {
            self.logs.get_mut(&shard).expect("exists").end_refusal();
        }
    }

    /// Reads from the commit machine's memory, or else from the device, as a broker does; `None` if there is nothing.
    pub fn read(&mut self, shard: u32, from: u64, max_bytes: usize) -> Option<ReadBatch> {
        let log = self.sim.log(shard);
        let recent = self.sim.machine.read_recent(log, from, max_bytes);
        recent.or_else(|| self.sim.read_device(shard, from, max_bytes))
    }

    /// Cuts the power, keeping each unfinished sector with a chance of `keep_of_16` in 16, and restarts.
    pub fn crash(self, rng: &mut Rng, keep_of_16: u64) -> Self {
        self.check_indexes();
        let images = self.sim.cut_power(|_, _| rng.below(16) < keep_of_16);
        let recovered = self.check_cut(images, rng);
        self.next_run(recovered)
    }

    /// Restarts after all writes have finished, and checks that recovery cuts nothing.
    pub fn restart(mut self, rng: &mut Rng) -> Self {
        self.settle();
        let recovered = self.check_cut(self.sim.durable.clone(), rng);
        self.check_whole(&recovered);
        self.next_run(recovered)
    }

    /// Starts on the result of a recovery of this run's device.
    pub(crate) fn next_run(&self, recovered: Recovered) -> Self {
        let mut next = Self::start(self.options, recovered, self.epoch + 1);
        next.sim.new_files = self.sim.new_files.clone();
        next
    }
}
