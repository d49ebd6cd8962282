use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_catalog::queue::QueueSettings;
use felix_uring_protocol::ids::Generation;

use super::entry::{KnownEnds, dead_key, restore};
use super::progress::Progress;
use super::*;
use crate::MonoTime;
use crate::cache::{CacheIndex, CacheLog, Copy, LogIndex, StagedWrite};

fn wall_ms(now: MonoTime) -> u64 {
    1_800_000_000_000 + now.since(MonoTime::ZERO).as_millis() as u64
}

/// A cursor log with the one group `g`, and its index.
pub(super) struct CursorLog {
    pub index: CacheIndex,
    pub records: Vec<Bytes>,
    base: u64,
    /// The bytes of all records that were ever appended.
    pub appended_bytes: usize,
}

impl CursorLog {
    /// The log that starts with `records`, as a broker loads it.
    pub(super) fn of(records: Vec<Bytes>) -> Self {
        let LogIndex::Values(mut index) = LogIndex::new(CacheLog::Cursors, 0) else {
            unreachable!()
        };
        for (offset, record) in (0..).zip(&records) {
            index.replay(offset, record).unwrap();
        }
        Self {
            index,
            records,
            base: 0,
            appended_bytes: 0,
        }
    }

    /// Appends a value or a delete. A compaction pass may begin while that write is in flight.
    fn write(&mut self, value: Option<Bytes>, is_compacted: bool) {
        let key = Arc::from("g");
        let write = match value {
            Some(value) => Some(self.index.stage_put(&key, &value, None, 0)),
            None => self.index.stage_delete(&key, 0),
        };
        if is_compacted {
            self.compact(write);
        } else if let Some(write) = write {
            self.append(write);
        }
    }

    pub(super) fn compact(&mut self, in_flight: Option<StagedWrite>) {
        let cut = self.index.begin_compaction();
        // The second round is for a record that the first has found busy.
        for in_flight in [in_flight, None] {
            let mut writes = Vec::from_iter(in_flight);
            for (offset, record) in (self.base..cut).zip(&self.records) {
                if let Copy::Staged(copy) = self.index.stage_copy(offset, record).unwrap() {
                    writes.push(copy);
                }
            }
            for write in writes {
                self.append(write);
            }
        }
        assert_eq!(self.index.log_use().live_below_cut(), Some(0));
        self.index.end_compaction(true);
        self.records.drain(..(cut - self.base) as usize);
        self.base = cut;
    }

    fn append(&mut self, write: StagedWrite) {
        self.appended_bytes += write.record().len();
        self.records.push(write.record().clone());
        self.index.applied(write, self.index.next_offset(), 0);
    }
}

/// A consumer group's machine, with a fake storage that completes every read and write immediately.
pub(super) struct Rig {
    pub group: Group,
    pub log: CursorLog,
    pub letters: BTreeMap<u64, DeadEntry>,
    /// After so many writes, the others are lost, as in a crash.
    pub writes_left: usize,
    /// The next write of the position meets a compaction pass.
    pub compacts: bool,
    pub now: MonoTime,
    pub base: u64,
    pub tail: u64,
    pub settings: QueueSettings,
    cursor_writes: usize,
    /// The most records that a read has wanted.
    most_wanted: usize,
}

/// The default limits, but a nack has no delay unless a test sets one.
pub(super) fn limits_without_delays() -> GroupLimits {
    GroupLimits {
        retry_delays: &[Duration::ZERO],
        ..GroupLimits::default()
    }
}

impl Rig {
    pub(super) fn new(tail: u64) -> Self {
        let (now, limits) = (MonoTime::ZERO, limits_without_delays());
        Self {
            group: Group::new(limits, now, Default::default(), 0, tail),
            log: CursorLog::of(Vec::new()),
            letters: BTreeMap::new(),
            writes_left: usize::MAX,
            compacts: false,
            now,
            base: 0,
            tail,
            settings: QueueSettings::default(),
            cursor_writes: 0,
            most_wanted: 0,
        }
    }

    /// The group's whole value in the cursor log.
    pub(super) fn cursor(&self) -> Option<Bytes> {
        self.log.index.resident("g").cloned()
    }

    pub(super) fn restart(&mut self) {
        self.writes_left = usize::MAX;
        self.log = CursorLog::of(std::mem::take(&mut self.log.records));
        let stored = self.cursor();
        let (ends, cursor) = (KnownEnds::default(), stored.as_deref());
        let letters = self.letters.iter();
        let letters = letters.map(|(at, entry)| (dead_key("g", *at), entry.value(Generation(1))));
        let letters = Vec::from_iter(letters);
        let letters = letters.iter().map(|(key, value)| (&**key, Some(value)));
        let restored = restore("g", &ends, cursor, letters).unwrap();
        let (progress, limits) = (Progress::decode(cursor, &ends), limits_without_delays());
        self.group = Group::resume(limits, self.now, restored, progress, self.base, self.tail);
        let (value, wall_ms) = (cursor.unwrap_or_default(), wall_ms(self.now));
        self.group.configure(self.now, limits, &self.settings);
        self.group.restore_lost(value);
        self.group.restore_claims(self.now, wall_ms, value, &ends);
        self.run();
    }

    pub(super) fn run(&mut self) -> Option<GroupReply> {
        let (group, now, mut reply) = (&mut self.group, self.now, None);
        while let Some(action) = group.poll_action() {
            match action {
                GroupAction::Read { from, .. } => {
                    self.most_wanted = self.most_wanted.max(group.records_wanted());
                    let count = (self.tail - from).min(2000) as usize;
                    group.on_records(now, from, vec![Bytes::new(); count])
                }
                GroupAction::Answer { result, .. } => reply = Some(result.unwrap()),
                GroupAction::WriteCursor { .. } | GroupAction::WriteEntry { .. }
                    if self.writes_left == 0 => {}
                GroupAction::WriteCursor { position } => {
                    self.writes_left -= 1;
                    self.cursor_writes += 1;
                    let value = position.map(|at| group.cursor_value(at, Generation(1)));
                    self.log.write(value, std::mem::take(&mut self.compacts));
                    group.on_cursor_written(now, Ok(()));
                }
                GroupAction::WriteEntry { offset, entry } => {
                    self.writes_left -= 1;
                    self.letters.remove(&offset);
                    self.letters.extend(entry.map(|entry| (offset, entry)));
                    group.on_entry_written(now, offset, Ok(()))
                }
            }
        }
        reply
    }

    pub(super) fn ask(&mut self, op: GroupOp) -> GroupReply {
        self.group.on_bounds(self.now, self.base, self.tail);
        self.group.on_request(self.now, 1, op);
        self.run().expect("an answer")
    }

    /// Polls, and returns each record's offset, delivery attempts, and the number of offsets skipped just before it.
    pub(super) fn poll(&mut self, max_records: usize) -> Vec<(u64, u32, u64)> {
        let poll = Poll {
            max_records,
            ..Poll::default()
        };
        let GroupReply::Records(records) = self.ask(GroupOp::Poll(poll)) else {
            panic!("no records");
        };
        let facts = records.iter();
        Vec::from_iter(facts.map(|it| (it.offset, it.attempts, it.skipped_before)))
    }

    /// Probes, and returns the record's offset and delivery attempts.
    pub(super) fn probe(&mut self, probe: Probe) -> Option<(u64, u32)> {
        let visibility = Duration::ZERO;
        self.group
            .on_request(self.now, 1, GroupOp::Probe { probe, visibility });
        let Some(GroupReply::Records(records)) = self.run() else {
            panic!("no records");
        };
        assert!(records.len() <= 1);
        records
            .first()
            .map(|record| (record.offset, record.attempts))
    }

    pub(super) fn offsets(&mut self) -> Vec<u64> {
        self.poll(1000).into_iter().map(|it| it.0).collect()
    }

    pub(super) fn ack(&mut self, offsets: impl IntoIterator<Item = u64>) {
        for offset in offsets {
            self.ask(GroupOp::Ack { offset });
        }
    }

    /// Stops in order, and starts again after `ms`.
    pub(super) fn hand_over(&mut self, ms: u64) {
        self.group.save_claims(self.now, wall_ms(self.now));
        self.run();
        self.now = self.now + Duration::from_millis(ms);
        self.restart();
    }

    pub(super) fn nack(&mut self, offset: u64, attempts: u32, delay_s: u64) {
        let delay = Duration::from_secs(delay_s);
        self.ask(GroupOp::Nack {
            offset,
            delay,
            attempts,
        });
    }

    pub(super) fn pass(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        while let Some(at) = self.group.next_deadline().filter(|at| *at <= end) {
            self.now = at;
            self.group.on_time(at);
            self.run();
        }
        self.now = end;
    }
}

#[test]
fn claims_and_delays_outlast_two_hand_overs() {
    let mut rig = Rig::new(6);
    rig.poll(5);
    rig.ack([1]);
    rig.nack(2, 1, 100);
    rig.nack(3, 1, 0);
    rig.hand_over(2_000);
    rig.hand_over(2_000);
    assert_eq!(rig.poll(9), [(3, 2, 0), (5, 1, 0)]);
    rig.ack([0, 3, 5]);
    rig.pass(25_000);
    assert_eq!(rig.poll(9), [], "the claim of 4 lasts 30 s in all");
    rig.pass(2_000);
    assert_eq!(rig.poll(9), [(4, 2, 0)]);
    rig.ack([4]);
    rig.pass(68_000);
    assert_eq!(rig.poll(9), []);
    rig.pass(2_000);
    assert_eq!(rig.poll(9), [(2, 2, 0)]);
}

#[test]
fn a_claim_that_ran_out_without_a_leader_can_still_be_extended() {
    let mut rig = Rig::new(1);
    rig.poll(1);
    rig.hand_over(600_000);
    assert_eq!(rig.poll(1), []);
    rig.ask(GroupOp::Extend {
        offset: 0,
        attempts: 1,
        by: Duration::from_secs(60),
    });
    rig.pass(59_000);
    assert_eq!(rig.poll(1), []);
}

#[test]
fn only_its_own_member_reclaims_a_restored_claim() {
    let mut rig = Rig::new(1);
    let poll_as = |rig: &mut Rig, name: &str| {
        let reply = rig.ask(GroupOp::Poll(Poll {
            max_records: 1,
            member: Some(Member {
                name: name.into(),
                session: 1,
            }),
            reclaim: true,
            ..Poll::default()
        }));
        matches!(reply, GroupReply::Records(records) if !records.is_empty())
    };
    assert!(poll_as(&mut rig, "ann"));
    rig.hand_over(0);
    rig.hand_over(0);
    assert!(!poll_as(&mut rig, "bob"));
    assert!(poll_as(&mut rig, "ann"));
}

/// `Progress::decode` is all that an earlier release reads.
#[test]
fn stored_claims_change_no_progress() {
    let mut rig = Rig::new(9);
    rig.poll(9);
    rig.ack([0, 3, 4]);
    rig.nack(7, 1, 5);
    rig.pass(1_000);
    let plain = rig.cursor();
    rig.hand_over(0);
    assert_ne!(rig.cursor(), plain);
    let decode = |value: &Option<Bytes>| Progress::decode(value.as_deref(), &KnownEnds::default());
    assert_eq!(decode(&rig.cursor()), decode(&plain));
}

#[test]
fn a_record_that_ends_its_member_takes_no_neighbour_along() {
    let mut rig = Rig::new(32);
    for _ in 0..20 {
        // The member dies of the record 3 before it has acknowledged anything of that poll.
        while let batch @ [_, ..] = &rig.offsets()[..] {
            if batch.contains(&3) {
                break;
            }
            rig.ack(batch.iter().copied());
        }
        rig.pass(31_000);
    }
    assert_eq!(Vec::from_iter(&rig.group.dead), [&3]);
    assert_eq!(rig.group.describe().committed, Some(32));
}

#[test]
fn deferred_acks_share_a_write_within_a_second() {
    let mut rig = Rig::new(17);
    rig.group.defer_acks();
    rig.poll(16);
    rig.pass(1_000);
    rig.cursor_writes = 0;
    rig.ack(0..16);
    assert_eq!(rig.cursor_writes, 0);
    rig.pass(1_000);
    assert_eq!(rig.cursor_writes, 1);
    rig.restart();
    assert_eq!(rig.offsets(), [16]);
}

#[test]
fn a_read_wants_no_more_than_its_poll() {
    let mut rig = Rig::new(100_000);
    assert_eq!(rig.poll(32).len(), 32);
    assert_eq!(rig.most_wanted, 32);
}

#[test]
fn a_wait_ends_with_new_or_due_records_and_claims_none() {
    let mut rig = Rig::new(0);
    let (wait, nothing) = (Duration::from_secs(10), GroupReply::Records(Vec::new()));
    rig.group.on_request(rig.now, 7, GroupOp::Wait(wait));
    assert_eq!(rig.run(), None);
    rig.tail = 1;
    rig.group.on_bounds(rig.now, 0, 1);
    assert_eq!(rig.run(), Some(nothing));
    assert_eq!(rig.poll(1), [(0, 1, 0)]);

    rig.nack(0, 1, 3);
    rig.group.on_request(rig.now, 8, GroupOp::Wait(wait));
    rig.pass(2_000);
    assert!(rig.group.is_awaited());
    rig.pass(2_000);
    assert!(!rig.group.is_awaited());
    assert_eq!(rig.poll(1), [(0, 2, 0)]);

    rig.group.on_request(rig.now, 9, GroupOp::Wait(wait));
    rig.pass(10_000);
    assert!(!rig.group.is_awaited());
}

#[test]
fn a_released_claim_does_not_return_from_the_log() {
    let mut rig = Rig::new(1);
    rig.poll(1);
    rig.hand_over(0);
    rig.group.on_request(
        rig.now,
        1,
        GroupOp::Release {
            offset: 0,
            attempts: 1,
        },
    );
    assert_eq!(rig.run(), Some(GroupReply::Settled));
    assert_eq!(rig.group.unused_since(), None, "evicted before the write");
    rig.pass(1_000);
    rig.restart();
    assert_eq!(rig.poll(1), [(0, 1, 0)]);
}

#[test]
fn a_full_list_of_dead_letters_refuses_no_redrive() {
    let mut rig = Rig::new(9);
    rig.group.limits.attempts = 1;
    rig.group.limits.unsettled = 2;
    rig.group.limits.dead_letters = 4;
    while !rig.offsets().is_empty() {
        rig.pass(31_000);
    }
    let stuck = rig.group.describe();
    assert_eq!((stuck.dead_letters, stuck.owed), (4, 2));
    for offset in 0..4 {
        rig.ask(GroupOp::Redrive { offset });
    }
    rig.pass(1_000);
    assert_eq!(Vec::from_iter(&rig.group.dead), [&4, &5]);
    let mut delivered = Vec::new();
    while let batch @ [_, ..] = &rig.offsets()[..] {
        rig.ack(batch.iter().copied());
        delivered.extend_from_slice(batch);
    }
    assert_eq!(delivered, [0, 1, 2, 3, 6, 7, 8]);
}

#[test]
fn a_probe_takes_the_record_that_has_failed_least() {
    let mut rig = Rig::new(4);
    rig.poll(3);
    rig.nack(0, 1, 0);
    rig.poll(1);
    rig.nack(0, 2, 0);
    rig.nack(1, 1, 0);
    rig.ask(GroupOp::DeadLetter { offset: 2 });
    rig.ask(GroupOp::Redrive { offset: 2 });
    assert_eq!(rig.probe(Probe::Untried), Some((2, 1)));
    assert_eq!(rig.probe(Probe::LeastFailed), Some((3, 1)));
    assert_eq!(rig.probe(Probe::Untried), None);
    assert_eq!(rig.probe(Probe::LeastFailed), Some((1, 2)));
    assert_eq!(rig.probe(Probe::LeastFailed), Some((0, 3)));
    assert_eq!(rig.probe(Probe::LeastFailed), None);
}

#[test]
fn a_probe_passes_the_records_that_failed_before_a_restart() {
    let mut rig = Rig::new(3);
    rig.poll(2);
    rig.nack(0, 1, 0);
    rig.nack(1, 1, 0);
    rig.pass(1_000);
    rig.restart();
    assert_eq!(rig.probe(Probe::Untried), Some((2, 1)));
    assert_eq!(rig.probe(Probe::Untried), None);
    assert_eq!(rig.poll(9), [(0, 2, 0), (1, 2, 0)]);
}

#[test]
fn a_probe_for_an_untried_record_risks_no_last_attempt() {
    let mut rig = Rig::new(1);
    rig.group.limits.attempts = 1;
    assert_eq!(rig.probe(Probe::Untried), None);
    assert_eq!(rig.probe(Probe::LeastFailed), Some((0, 1)));
}
