//! Checkpoints and skip hints, with the real commit machine on the model device.

use std::collections::BTreeMap;

use storage_uring::sim::device::{Sim, SimOptions};
use storage_uring::{Append, AppendError, ControlEvent};

use super::*;
use crate::MonoTime;

/// The default limits, scaled down like the segments of the model device.
const CHUNK_BYTES: usize = 1 << 10;
fn limits() -> IndexLimits {
    IndexLimits {
        first_range: 2,
        hint_bytes: 1 << 10,
        checkpoint_bytes: IndexLimits::default().checkpoint_bytes >> 10,
        ..IndexLimits::default()
    }
}

fn device() -> Sim {
    let mut sim = Sim::new(SimOptions::default());
    sim.keeps_shadows = false;
    sim
}

/// One log's leader. It does what `event_loop::logs` does.
struct Leader {
    shard: u32,
    run: PlainTail,
    index: StreamIndex,
    carry: Carry,
    reads: u64,
    read_bytes: u64,
}

impl Leader {
    fn open(sim: &mut Sim, shard: u32, limits: IndexLimits) -> Self {
        let log = sim.log(shard);
        Self {
            shard,
            run: PlainTail::default(),
            index: StreamIndex::new(sim.machine.tail(log), limits),
            carry: Carry::default(),
            reads: 0,
            read_bytes: 0,
        }
    }

    fn view(&self, sim: &mut Sim, due: u64) -> CarryView {
        let log = sim.log(self.shard);
        let tail = sim.machine.tail(log);
        CarryView {
            base: sim.machine.view(log).base,
            due,
            tail,
            readable: tail,
            replicated: tail,
            now: MonoTime::from_micros(sim.now_us),
            wall_us: 0,
        }
    }

    fn append(&mut self, sim: &mut Sim, records: &[&[u8]], labels: &[(usize, &[u8])]) -> u64 {
        let log = sim.log(self.shard);
        let (tail, records) = (sim.machine.tail(log), records.iter().copied());
        let (run, hint_bytes) = (&mut self.run, self.index.limits.hint_bytes);
        while let Err(error) = run.append((tail, 0), hint_bytes, records.clone(), labels, |it| {
            let mut append = Append::new(log, 1, 0, records.clone(), 0);
            append.labels = it;
            sim.machine.append(append, 0)
        }) {
            assert_eq!(error, AppendError::Overloaded);
            settle(sim);
        }
        self.index.add_backlog(self.run.take_backlog());
        tail
    }

    fn append_marked(&mut self, sim: &mut Sim, records: &[&[u8]], mark: Mark<'_>) -> u64 {
        let mut labels = Labels::default();
        labels.push(0, mark, None);
        self.append(sim, records, &labels.runs())
    }

    fn read(&mut self, sim: &mut Sim, from: u64, max_bytes: usize) -> ReadBatch {
        let log = sim.log(self.shard);
        if sim.machine.durable_tail(log) < sim.machine.tail(log) {
            settle(sim);
        }
        let batch = sim.read_device(self.shard, from, max_bytes).unwrap();
        self.reads += 1;
        self.read_bytes += batch.records.iter().map(|it| it.len() as u64).sum::<u64>();
        batch
    }

    fn scan(&mut self, sim: &mut Sim) {
        let from = self.index.next_read(self.view(sim, 0).base).unwrap();
        let batch = self.read(sim, from, self.index.read_bytes(CHUNK_BYTES));
        self.index.on_records(&batch, false);
    }

    /// Runs at most `steps` steps of `Carry`.
    fn carry(&mut self, sim: &mut Sim, due: u64, steps: usize) {
        for _ in 0..steps {
            let view = self.view(sim, due);
            match self.carry.poll(&mut self.index, &view, true) {
                CarryStep::Wait => return,
                CarryStep::Scan => self.scan(sim),
                CarryStep::Read(from) => {
                    let batch = self.read(sim, from, CHUNK_BYTES);
                    self.carry
                        .on_records(&mut self.index, view.base, batch, false);
                }
                CarryStep::Append(copies) => {
                    let records = Vec::from_iter(copies.iter().map(Vec::as_slice));
                    self.append_marked(sim, &records, COPY_MARK);
                    self.carry.on_appended(&mut self.index, &view, &copies);
                }
            }
        }
    }

    fn before_write(&mut self, sim: &mut Sim, steps: usize) {
        let base = self.view(sim, 0).base;
        if self.carry.before_write(&self.index, base) || self.carry.is_copying() {
            self.carry(sim, 0, steps);
        }
    }

    fn publish(&mut self, sim: &mut Sim, records: &[&[u8]]) -> u64 {
        self.append_marked(sim, records, Mark::default())
    }

    fn commit(&mut self, sim: &mut Sim, event: &[u8], key: u64, value: Option<u64>) -> u64 {
        let key = key.to_string();
        let change = match value.map(|it| Blob(it.to_string().into())) {
            Some(value) => StateChange::Put { key, value },
            None => StateChange::Delete { key },
        };
        let record = CommitRecord::encode(event, &[change]);
        let (role, publisher) = (RecordRole::Commit, None);
        let at = self.append_marked(sim, &[&record], Mark { role, publisher });
        self.index.on_commit(at, &record, self.view(sim, 0).base);
        self.carry.on_needed(at);
        at
    }

    fn produce(&mut self, sim: &mut Sim, producer: u64, sequence: u64, record: &[u8]) -> Produced {
        let of = Sequenced {
            producer,
            first_sequence: sequence,
            batches: vec![Payloads::from_slices([record]).unwrap()],
        };
        let CarryView { base, tail, .. } = self.view(sim, 0);
        let plan = loop {
            match self.index.plan(&of, "p", base, 0) {
                Some(plan) => break plan,
                None => self.scan(sim),
            }
        };
        if plan.records > 0 {
            self.append(sim, &plan.payloads(&of), &plan.labels.runs());
            self.index.on_appended(&of, &plan, tail, 0);
            self.carry.on_needed(tail);
        }
        plan.outcomes(&of, tail).pop().unwrap()
    }

    /// The version and the value of a key.
    fn get(&mut self, sim: &mut Sim, key: u64) -> Option<(u64, u64)> {
        let (key, base) = (key.to_string(), self.view(sim, 0).base);
        let found = loop {
            match self.index.state(&key, base).unwrap() {
                Some(found) => break found,
                None => self.scan(sim),
            }
        };
        let batch = self.read(sim, found.held_at?, 1);
        let value = CommitRecord::read(&batch.records[0])
            .value_of(&key)
            .unwrap();
        let value = std::str::from_utf8(value).unwrap().parse().unwrap();
        Some((found.version.unwrap(), value))
    }
}

fn settle(sim: &mut Sim) {
    sim.settle();
    sim.completions.clear();
}

fn control(sim: &mut Sim, event: ControlEvent<'_>) {
    settle(sim);
    let log = sim.log(0);
    sim.machine.push_control(log, event, 0, 0, 0).unwrap();
    settle(sim);
}

const KINDS: [&str; 4] = ["plain", "one commit", "commits", "producer"];
const ABSENT: u64 = u64::MAX;

/// Fills `segments` with 1,000 logs, of which 100 get three quarters of the writes. Returns for each of `KINDS` the mean
/// number of reads and of bytes in which a busy log's new leader finds that a key is absent and that a producer is new.
///
/// With even shares, a log in 100 of the model's small segments would have 6 records: too few for any checkpoint.
fn work_to_open(segments: u64) -> [[u64; 2]; 4] {
    const LOGS: usize = 1000;
    const BUSY: usize = 100;
    let sim = &mut device();
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let open = |sim: &mut Sim, shard| Leader::open(sim, shard as u32, limits());
    let mut leaders = Vec::from_iter((0..LOGS).map(|shard| (open(sim, shard), 0)));
    let event = &[7; 700][..];
    while sim.next_segment < segments {
        let shard = match random.random_bool(0.75) {
            true => random.random_range(0..BUSY),
            false => BUSY + random.random_range(0..LOGS - BUSY),
        };
        let (leader, writes) = &mut leaders[shard];
        leader.before_write(sim, usize::MAX);
        match (shard % KINDS.len(), *writes) {
            (1, 0) | (2, _) => _ = leader.commit(sim, event, *writes % 4, Some(*writes)),
            (3, _) => _ = leader.produce(sim, 1, *writes, event).unwrap(),
            _ => _ = leader.publish(sim, &[event]),
        }
        *writes += 1;
        if random.random_bool(0.01) {
            settle(sim);
        }
    }
    let mut work = [[0; 2]; 4];
    for (shard, (_, writes)) in leaders.into_iter().enumerate().take(BUSY) {
        let (mut leader, kind) = (open(sim, shard), shard % KINDS.len());
        if kind < 2 {
            assert_eq!(
                leader.view(sim, 0).tail,
                writes,
                "plain records cause no checkpoint"
            );
        }
        assert_eq!(leader.get(sim, ABSENT), None);
        leader.produce(sim, 2, 0, event).unwrap();
        work[kind][0] += leader.reads;
        work[kind][1] += leader.read_bytes;
    }
    work.map(|it| it.map(|sum| sum.div_ceil((BUSY / KINDS.len()) as u64)))
}

fn assert_work_is_bounded(segments: u64) {
    let work = work_to_open(100).into_iter().zip(work_to_open(segments));
    let work = Vec::from_iter(KINDS.into_iter().zip(work));
    println!("[reads, bytes] with 100 and {segments} segments: {work:?}");
    for (kind, (few, many)) in work {
        assert!(many[0] <= 2 * few[0] && many[1] <= 2 * few[1], "{kind}");
    }
}

#[test]
fn the_work_to_open_a_leader_is_within_twice_between_100_and_1_000_segments() {
    assert_work_is_bounded(1000);
}

#[test]
#[ignore = "takes 700 MB of memory"]
fn the_work_to_open_a_leader_is_within_twice_between_100_and_10_000_segments() {
    assert_work_is_bounded(10_000);
}

#[derive(Clone, Copy)]
enum Write {
    Commit(u64, Option<u64>),
    Batch(u64),
}

fn assert_knows(leader: &mut Leader, sim: &mut Sim, writes: &[(u64, Write)], seed: u64) {
    let (mut state, mut sequences) = (BTreeMap::new(), [0; 2]);
    for &(at, write) in writes {
        match write {
            Write::Commit(key, value) => _ = state.insert(key, value.map(|it| (at, it))),
            Write::Batch(id) => {
                let again = leader.produce(sim, id, sequences[id as usize], b"batch");
                assert_eq!(again, Ok(Some(at)), "seed {seed}");
                sequences[id as usize] += 1;
            }
        }
    }
    for key in 0..6 {
        let wanted = state.get(&key).copied().flatten();
        assert_eq!(leader.get(sim, key), wanted, "seed {seed}");
    }
}

#[test]
fn keys_and_producers_survive_truncations_trims_and_restarts_amid_checkpoints() {
    let limits = IndexLimits {
        hint_bytes: 40,
        checkpoint_bytes: 100,
        copy_bytes: 40,
        ..limits()
    };
    let mut checkpoints = 0;
    for seed in 0..60 {
        let sim = &mut device();
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut leader = Leader::open(sim, 0, limits);
        let (mut writes, mut replicated) = (Vec::new(), 0);
        for step in 0..200 {
            let was_checkpointing = leader.carry.is_checkpointing();
            leader.before_write(sim, random.random_range(0..8));
            checkpoints += usize::from(was_checkpointing && !leader.carry.is_checkpointing());
            let tail = leader.view(sim, 0).tail;
            match random.random_range(0..20) {
                0..8 => {
                    let (key, value) = (
                        random.random_range(0..6),
                        random.random_bool(0.8).then_some(step),
                    );
                    let at = leader.commit(sim, &[0; 400], key, value);
                    writes.push((at, Write::Commit(key, value)));
                }
                8..11 => {
                    let id: u64 = random.random_range(0..2);
                    let sent = writes
                        .iter()
                        .filter(|it| matches!(it.1, Write::Batch(by) if by == id));
                    let at = leader.produce(sim, id, sent.count() as u64, b"batch");
                    writes.push((at.unwrap().unwrap(), Write::Batch(id)));
                }
                11..17 => _ = leader.publish(sim, &[&b"plain"[..]; 4][random.random_range(0..4)..]),
                17 if seed % 2 == 0 => {
                    let due = random.random_range(0..tail + 1);
                    leader
                        .carry
                        .on_tick(MonoTime::from_micros(step * 1_000_000), 0);
                    leader.carry(sim, due, usize::MAX);
                    let view = leader.view(sim, 0);
                    let base = due.min(leader.carry.hold());
                    if base > view.base {
                        control(sim, ControlEvent::Base(base));
                        replicated = view.tail;
                    }
                }
                _ => {
                    let kept = tail
                        .saturating_sub(random.random_range(0..6))
                        .max(replicated);
                    if kept < tail {
                        control(sim, ControlEvent::Truncate(kept));
                    }
                    writes.retain(|it| it.0 < kept);
                    assert_knows(&mut Leader::open(sim, 0, limits), sim, &writes, seed);
                    let old = std::mem::replace(&mut leader, Leader::open(sim, 0, limits));
                    // The same process leads again, or a new one.
                    if random.random_bool(0.7) {
                        leader.run = old.run;
                    }
                }
            }
        }
        assert_knows(&mut Leader::open(sim, 0, limits), sim, &writes, seed);
    }
    assert!(checkpoints > 100, "{checkpoints}");
}

#[test]
fn checkpoints_add_at_most_a_quarter_to_the_writes_and_a_new_leader_knows_their_size() {
    let sim = &mut device();
    let mut leader = Leader::open(sim, 0, limits());
    // A state of about four times the least backlog.
    for write in 0..10_000 {
        leader.before_write(sim, usize::MAX);
        leader.commit(sim, &[0; 100], write % 600, Some(write));
    }
    let (mut bytes, mut from) = ([0, 0], 0);
    while from < leader.view(sim, 0).tail {
        let batch = leader.read(sim, from, 1 << 20);
        for (record, label) in batch.records.iter().zip(Label::of_each(&batch)) {
            bytes[usize::from(label.is_copy())] += 16 + record.len() as u64;
        }
        from = batch.next_offset;
    }
    let [written, copied] = bytes;
    assert!(written / 10 < copied && copied < written / 4, "{bytes:?}");
    let mut next = Leader::open(sim, 0, limits());
    assert_eq!(next.get(sim, ABSENT), None);
    assert!(next.read_bytes < written / 5, "{}", next.read_bytes);
    assert!(next.index.copied_bytes(0) >= copied);
    assert_eq!(next.index.copied_bytes(from), 0);
}

#[test]
fn a_log_that_holds_little_but_current_values_gets_no_checkpoint() {
    let sim = &mut device();
    for keys in [0..1000, 1000..2000] {
        let mut leader = Leader::open(sim, 0, limits());
        for key in keys {
            leader.before_write(sim, usize::MAX);
            assert_eq!(leader.commit(sim, b"event", key, Some(key)), key);
        }
    }
}

#[test]
fn retention_reads_little_of_an_inherited_plain_log() {
    let sim = &mut device();
    let mut leader = Leader::open(sim, 0, limits());
    (0..1000).for_each(|_| _ = leader.publish(sim, &[&[0; 500]]));
    let mut leader = Leader::open(sim, 0, limits());
    leader.carry(sim, 900, usize::MAX);
    assert_eq!(leader.carry.hold(), u64::MAX);
    assert!(leader.read_bytes < 5000, "{}", leader.read_bytes);
}

#[test]
fn a_log_without_hints_is_read_whole_only_once() {
    let sim = &mut device();
    (0..200).for_each(|_| sim.append(0, &[vec![0; 500]]));
    for bytes in [100_000..200_000, 0..5000] {
        let mut leader = Leader::open(sim, 0, limits());
        assert_eq!(leader.get(sim, ABSENT), None);
        assert!(bytes.contains(&leader.read_bytes), "{}", leader.read_bytes);
        leader.carry(sim, 0, usize::MAX);
        assert_eq!(leader.index.is_next(200, 0, 201), Some(true));
    }
}

#[test]
fn a_checkpoint_that_has_lost_a_copy_is_not_trusted() {
    let mut shard = Shard::new();
    shard.commit(&[("key", Some("1"))]);
    shard.publish(100);
    shard.index.add_backlog(1 << 30);
    shard.tick(0, 0, None);
    assert_eq!(shard.tail(), 103, "a copy and the checkpoint");
    shard.fail_over(0);
    shard.records_read = 0;
    assert_eq!(shard.version("absent"), Ok(None));
    assert!(shard.records_read < 10);
    shard.log[101].0 = empty_copy(101).into();
    shard.fail_over(0);
    assert_eq!(shard.version("key"), Ok(Some(0)));
}

#[test]
fn a_refused_checkpoint_is_no_obstacle_and_goes_on_at_the_next_tick() {
    let mut shard = Shard::new();
    shard.commit(&[("key", Some("1"))]);
    shard.index.add_backlog(1 << 30);
    shard.tick(0, 0, Some(Obstacle::OldFollower));
    assert_eq!((shard.tail(), shard.carry.obstacle()), (1, None));
    shard.tick(0, 0, None);
    assert_eq!(shard.tail(), 3);
}

#[test]
fn a_hint_changes_neither_the_mark_nor_the_time_of_a_label() {
    for time_us in [None, Some(1 << 56)] {
        let mut labels = Labels::default();
        labels.push(0, Mark::default(), time_us);
        let stamp = Stamp {
            first_offset: 9,
            time_us: 5,
            label: label::with_hint(labels.runs()[0].1, 3).into(),
        };
        let read = Label::of(&stamp);
        assert_eq!(
            (read.mark, read.time_us),
            (Mark::default(), time_us.unwrap_or(5))
        );
        assert_eq!(read.is_replicated, time_us.is_some());
        assert_eq!(label::hint_of(&stamp.label), Some(3));
        assert_eq!(label::hint_of(labels.runs()[0].1), None);
    }
}
