//! The members of consumer groups, which poll, ack, nack, dead-letter, redrive and discard.
//!
//! Members connect to their shard's leader, as the protocol requires. Once the simulator stops injecting faults, they
//! poll and ack until no records are left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_uring_machines::group::{GroupOp, GroupRefusal, GroupReply, Poll};

use super::core::CoreInput;
use super::env::{CoreAt, Env};
use super::random::Choices;
use super::world::World;

/// Groups of each stream shard.
pub(super) const GROUPS: [&str; 2] = ["g0", "g1"];

/// One group of one stream shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupAt {
    pub shard: usize,
    pub group: usize,
}

impl GroupAt {
    pub(super) fn named(shard: usize, name: &str) -> Self {
        let group = usize::from(name != GROUPS[0]);
        Self { shard, group }
    }
}

pub(crate) fn group_name(group: usize) -> &'static str {
    GROUPS[group]
}

/// The offsets that the members of one group have claimed, and the dead letters that they know of.
#[derive(Debug, Default)]
struct Members {
    held: BTreeSet<u64>,
    dead: BTreeSet<u64>,
}

/// The members of all groups.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    members: BTreeMap<GroupAt, Members>,
    asked: BTreeMap<u64, GroupOp>,
    last_ticket: u64,
    /// The replies by ticket, if a script plays the members. A refusal has none.
    replies: Option<Vec<(u64, Option<GroupReply>)>>,
}

impl Consumers {
    pub(super) fn collect_replies(&mut self) {
        self.replies = Some(Vec::new());
    }

    pub(super) fn is_scripted(&self) -> bool {
        self.replies.is_some()
    }

    pub(super) fn take_replies(&mut self) -> Vec<(u64, Option<GroupReply>)> {
        self.replies
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }

    fn next_op(&mut self, at: GroupAt, choices: &mut Choices) -> GroupOp {
        let members = self.members.entry(at).or_default();
        let one = |of: &BTreeSet<u64>, choices: &mut Choices| {
            let index = choices.index(of.len().max(1));
            of.iter().nth(index).copied()
        };
        let held = one(&members.held, choices);
        let dead = one(&members.dead, choices);
        match (choices.below(100), held, dead) {
            (0..=39, Some(offset), _) => GroupOp::Ack { offset },
            (40..=51, Some(offset), _) => GroupOp::Nack {
                offset,
                delay: Duration::from_millis(choices.below(3) * 50),
                attempts: 0,
            },
            (52..=56, Some(offset), _) => GroupOp::DeadLetter { offset },
            (57..=59, Some(offset), _) => GroupOp::Extend {
                offset,
                attempts: 1,
                by: Duration::from_millis(300),
            },
            (60..=69, _, Some(offset)) => GroupOp::Redrive { offset },
            (70..=74, _, Some(offset)) => GroupOp::Discard { offset },
            (75..=80, ..) => GroupOp::ListDead,
            (81, ..) => GroupOp::Describe,
            _ => poll(choices.between(1, 5) as usize, choices.below(4) * 200),
        }
    }
}

pub(super) fn poll(max_records: usize, wait_ms: u64) -> GroupOp {
    GroupOp::Poll(Poll {
        max_records,
        wait: Duration::from_millis(wait_ms),
        ..Poll::default()
    })
}

impl World {
    /// Sends a random request to a random group.
    pub(super) fn ask_a_group(&mut self) {
        let streams = self.env.streams_with_groups();
        if streams.is_empty() {
            return;
        }
        let shard = *self.env.random.upkeep.pick(&streams);
        let group = self.env.random.upkeep.index(GROUPS.len());
        let at = GroupAt { shard, group };
        let op = self.env.consumers.next_op(at, &mut self.env.random.upkeep);
        self.ask_group_of_owner(at, op);
    }

    /// Starts polling every group until it has no records left.
    pub(super) fn drain_groups(&mut self) {
        for shard in self.env.streams_with_groups() {
            for group in 0..GROUPS.len() {
                let at = GroupAt { shard, group };
                self.ask_group_of_owner(at, GroupOp::Describe);
                self.ask_group_of_owner(at, GroupOp::ListDead);
                self.ask_group_of_owner(at, poll(4, 0));
            }
        }
    }

    pub(super) fn ask_group_of_owner(&mut self, at: GroupAt, op: GroupOp) {
        let node = self.env.catalog.current(at.shard).leader;
        if let Some(first) = self.core_at(node, 0) {
            let core = self.env.random.upkeep.index(self.nodes[node].len());
            self.env.ask_group(CoreAt { core, ..first }, at, op);
        }
    }
}

impl Env {
    pub(super) fn streams_with_groups(&self) -> Vec<usize> {
        let shards = 0..self.catalog.shards.len();
        shards
            .filter(|shard| self.plan.group_requests > 0 && !self.catalog.shards[*shard].is_cache())
            .collect()
    }

    /// Returns the request's ticket.
    pub(super) fn ask_group(&mut self, owner: CoreAt, at: GroupAt, op: GroupOp) -> u64 {
        let ticket = self.note_request(owner, at, &op);
        self.schedule_input(1, owner, CoreInput::Group { at, ticket, op });
        ticket
    }

    /// Sends acks in one request. The checkers hold each to the rules of a single ack, under consecutive tickets.
    pub(super) fn ack_all(&mut self, owner: CoreAt, at: GroupAt, offsets: Vec<u64>) {
        let ticket = self.consumers.last_ticket + 1;
        for &offset in &offsets {
            self.note_request(owner, at, &GroupOp::Ack { offset });
        }
        self.judge.count("batched_acks", offsets.len() as u64);
        let op = GroupOp::AckAll(offsets);
        self.schedule_input(1, owner, CoreInput::Group { at, ticket, op });
    }

    fn note_request(&mut self, owner: CoreAt, at: GroupAt, op: &GroupOp) -> u64 {
        self.consumers.last_ticket += 1;
        let ticket = self.consumers.last_ticket;
        self.judge.on_group_ask(owner, at, ticket, op);
        let now_us = self.clock_us(owner.node);
        self.judge
            .on_queue_request(owner.node, at, ticket, op, now_us);
        self.consumers.asked.insert(ticket, op.clone());
        ticket
    }

    /// Handles the answer to a member's request.
    pub(crate) fn hear_group(
        &mut self,
        owner: CoreAt,
        at: GroupAt,
        ticket: u64,
        result: Result<GroupReply, GroupRefusal>,
    ) {
        let Some(op) = self.consumers.asked.remove(&ticket) else {
            return;
        };
        self.note(|| format!("{at:?} {op:?}: {result:?}"));
        let now_us = self.clock_us(owner.node);
        self.judge
            .on_queue_answer(ticket, &op, result.is_ok(), now_us);
        if let (GroupOp::Ack { offset }, Ok(_)) = (&op, &result) {
            self.judge.on_ack_confirmed(owner.node, at, *offset);
        }
        if let Some(replies) = &mut self.consumers.replies {
            return replies.push((ticket, result.ok()));
        }
        if let (Ok(reply), true) = (&result, self.may_inject) {
            self.work_on_queue(owner, at, &op, reply);
        }
        let members = self.consumers.members.entry(at).or_default();
        match (&op, &result) {
            (GroupOp::Poll(_), Ok(GroupReply::Records(records))) => {
                let offsets = records.iter().map(|record| record.offset);
                members.held.extend(offsets.clone());
                if !self.may_inject {
                    self.drain_on(owner, at, offsets.collect());
                }
            }
            (GroupOp::DeadLetter { offset }, told) if !self.may_inject => {
                let offset = *offset;
                let next = match told {
                    Ok(_) => GroupOp::Discard { offset },
                    Err(_) => GroupOp::Ack { offset },
                };
                self.ask_group(owner, at, next);
            }
            (GroupOp::Describe, Ok(GroupReply::Info(info))) if !self.may_inject => {
                self.judge.on_queue_described(at, info);
                let is_drained = info.in_flight == 0
                    && info.owed == 0
                    && info.committed.unwrap_or(0) >= info.tail;
                if is_drained {
                    self.judge.on_group_drained(owner.node, at, info.tail);
                }
            }
            (GroupOp::ListDead, Ok(GroupReply::DeadLetters(offsets))) => {
                members.dead = offsets.iter().copied().collect();
                if !self.may_inject {
                    for offset in offsets.clone() {
                        self.ask_group(owner, at, GroupOp::Discard { offset });
                    }
                }
            }
            (GroupOp::Ack { offset } | GroupOp::DeadLetter { offset }, Ok(_)) => {
                members.held.remove(offset);
            }
            (GroupOp::Redrive { offset } | GroupOp::Discard { offset }, _) => {
                members.dead.remove(offset);
            }
            _ => {}
        }
    }

    /// After faults have stopped: acks or dead-letters the delivered records, and polls for more.
    fn drain_on(&mut self, owner: CoreAt, at: GroupAt, offsets: Vec<u64>) {
        if offsets.is_empty() {
            return;
        }
        // Dead-letter the first record, so that the dead-letter log, too, is written to after faults have stopped.
        for (nth, offset) in offsets.into_iter().enumerate() {
            let op = match nth {
                0 => GroupOp::DeadLetter { offset },
                _ => GroupOp::Ack { offset },
            };
            self.ask_group(owner, at, op);
        }
        // An ordered group has nothing more until those requests are done.
        let wait_ms = if self.work_queues.is_some() { 500 } else { 0 };
        self.ask_group(owner, at, poll(4, wait_ms));
    }
}
