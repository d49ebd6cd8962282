//! Checks a consumer group against a model of its claimed, acked and dead-lettered records, in random histories of
//! polls, acks, nacks, expired claims, redrives, seeks, trims and failed writes, cut by crashes that keep a random
//! prefix of the writes in flight.
//!
//! `FELIX_GROUP_HISTORIES` is the number of histories (400 unless set), `FELIX_GROUP_SEED` the
//! first seed. A failure names its seed.

mod answers;
mod steps;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::Failure;
use crate::MonoTime;
use crate::group::{
    DeadEntry, Delivered, Group, GroupAction, GroupLimits, GroupOp, GroupRefusal, GroupReply, Poll,
    Restored, SeekTo,
};
use bytes::Bytes;
use storage_uring::sim;

const LIMITS: GroupLimits = GroupLimits {
    claim: Duration::from_secs(30),
    longest_claim: Duration::from_secs(100),
    attempts: 3,
    retry_delays: &[Duration::ZERO],
    longest_wait: Duration::from_secs(30),
    poll_records: 8,
    poll_bytes: 24,
    poll_reads: 16,
    unsettled: 12,
    dead_letters: 6,
    waiting_polls: 4,
    idle: Duration::from_secs(600),
    write_retry: Duration::from_secs(1),
};

/// A small random number generator, so that a seed gives the same history everywhere.
struct Rng(sim::Rng);

impl Rng {
    fn new(seed: u64) -> Self {
        let mut rng = sim::Rng(seed ^ 0x9E37_79B9_7F4A_7C15);
        rng.next_u64();
        Self(rng)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        let at = self.below(from.len() as u64) as usize;
        from.get(at).copied()
    }
}

/// A write in flight: the group's position, or an offset's dead-letter entry (dead or redriven). `None` deletes it.
#[derive(Debug, Clone, Copy)]
enum Write {
    Cursor(Option<u64>),
    Entry(u64, Option<DeadEntry>),
}

/// The group's durable state: its position and its dead-letter entries.
#[derive(Debug, Default, Clone)]
struct Disk {
    position: Option<u64>,
    entries: BTreeMap<u64, DeadEntry>,
}

impl Disk {
    fn apply(&mut self, write: Write) {
        match write {
            Write::Cursor(position) => self.position = position,
            Write::Entry(offset, Some(entry)) => drop(self.entries.insert(offset, entry)),
            Write::Entry(offset, None) => drop(self.entries.remove(&offset)),
        }
    }

    fn restored(&self) -> Restored {
        Restored {
            position: self.position,
            entries: self.entries.iter().map(|(at, e)| (*at, *e)).collect(),
            stale: Vec::new(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asked {
    Poll,
    Ack(u64),
    Nack(u64),
    Extend(u64),
    DeadLetter(u64),
    List,
    Redrive(u64),
    Discard(u64),
    Seek(Option<u64>),
    Describe,
    Delete,
}

/// One group, with its simulated disk and the model that checks it.
struct World {
    rng: Rng,
    now: MonoTime,
    base: u64,
    tail: u64,
    group: Group,
    disk: Disk,
    writes: VecDeque<Write>,
    read: Option<(u64, usize)>,
    asked: BTreeMap<u64, Asked>,
    next_ticket: u64,
    /// The offsets that were acked, or skipped by a seek. Seeking back or deleting the group removes them.
    acked: BTreeSet<u64>,
    /// Records that were ever durably dead-lettered, including discarded ones.
    dead_lettered: BTreeSet<u64>,
    /// Dead letters that a client has asked to discard. A seek back may leave them out.
    discarded: BTreeSet<u64>,
    /// The offsets of dead letters that were redriven, and that have not been finished since.
    redriven: BTreeSet<u64>,
    /// The active claims, with their expiry and delivery attempt.
    claims: BTreeMap<u64, (MonoTime, u32)>,
    /// The number of deliveries of each offset. A crash, a seek or a redrive can reset it.
    attempts: BTreeMap<u64, u32>,
    /// The group is told that its core is near its limit, which bounds the records that wait for a retry.
    is_crowded: bool,
    crashes: u32,
    answers: u64,
}

fn payload(offset: u64) -> Bytes {
    Bytes::from(format!("r{offset}"))
}

fn count(name: &str, default: u64) -> u64 {
    let set = std::env::var(name).ok();
    set.map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn no_history_loses_a_record_or_breaks_a_bound() {
    let first = count("FELIX_GROUP_SEED", 1);
    let histories = count("FELIX_GROUP_HISTORIES", 400);
    let (mut crashes, mut answers, mut dead_lettered) = (0, 0, 0);
    for seed in first..first + histories {
        let run = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            for _ in 0..60 + world.rng.below(240) {
                world.step();
            }
            world.heal();
            (world.crashes, world.answers, world.dead_lettered.len())
        });
        let Ok(done) = run else {
            panic!("seed {seed}: run again with FELIX_GROUP_SEED={seed} FELIX_GROUP_HISTORIES=1");
        };
        crashes += done.0;
        answers += done.1;
        dead_lettered += done.2;
    }
    // Check that the random histories really include crashes, answered requests and dead letters.
    assert!(u64::from(crashes) > histories / 2, "{crashes} crashes");
    assert!(answers > 10 * histories, "{answers} answers");
    assert!(
        dead_lettered as u64 > histories / 4,
        "{dead_lettered} dead letters"
    );
}

/// The two logs are committed independently, so an entry's removal can outrun the position that has passed it.
#[test]
fn a_dead_letter_is_finished_only_once_the_position_past_it_is_durable() {
    let now = MonoTime::ZERO;
    let offset = 0;
    let is_answered = |group: &mut Group| {
        let actions = Vec::from_iter(std::iter::from_fn(|| group.poll_action()));
        actions.contains(&GroupAction::Answer {
            ticket: 9,
            result: Ok(GroupReply::Settled),
        })
    };
    let deliver = |group: &mut Group, ticket| {
        let poll = Poll {
            max_records: 1,
            wait: Duration::ZERO,
            visibility: None,
            member: None,
            reclaim: false,
        };
        group.on_request(now, ticket, GroupOp::Poll(poll));
        group.on_records(now, offset, vec![payload(offset)]);
    };
    for finish in [GroupOp::Discard { offset }, GroupOp::Ack { offset }] {
        let mut group = Group::new(LIMITS, now, Restored::default(), 0, 1);
        deliver(&mut group, 1);
        group.on_request(now, 2, GroupOp::DeadLetter { offset });
        group.on_entry_written(now, offset, Ok(()));
        if matches!(finish, GroupOp::Ack { .. }) {
            group.on_request(now, 3, GroupOp::Redrive { offset });
            group.on_entry_written(now, offset, Ok(()));
            deliver(&mut group, 4);
        }
        let is_discard = matches!(finish, GroupOp::Discard { .. });
        group.on_request(now, 9, finish);
        group.on_entry_written(now, offset, Ok(()));
        assert!(!is_answered(&mut group));
        group.on_cursor_written(now, Ok(()));
        if is_discard {
            // The write that was in flight does not have the discard yet.
            assert!(!is_answered(&mut group));
            group.on_cursor_written(now, Ok(()));
        }
        assert!(is_answered(&mut group));
    }
}
