//! The members of the queue's groups, and the way by which all requests reach a group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_uring_machines::group::{Delivered, GroupOp, GroupReply};

use super::{Run, STREAM, group_at};
use crate::consumers::{GROUPS, poll};
use crate::env::CoreAt;
use crate::random::Choices;

/// Longer than a pause and a quorum's timeout together.
const ANSWER_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Workers {
    /// How often each group polls in a step.
    pub per_mille: [u64; GROUPS.len()],
    failures_per_mille: u64,
    /// The unanswered requests, by ticket.
    asked: BTreeMap<u64, Asked>,
    /// The ticket for which [`Run::ask`] waits, and then its reply.
    awaited: Option<u64>,
    reply: Option<GroupReply>,
    /// The connection and the offset of the operator's unanswered skip.
    pub skipping: Option<(u32, u64)>,
    /// Redriven jobs, by group. They may lie far below the others.
    pub redriven: BTreeSet<(usize, u64)>,
}

struct Asked {
    core: CoreAt,
    group: usize,
    op: GroupOp,
    /// [`Run::changes`] when it was sent, if the cluster was calm and kept the group's jobs.
    calm_at: Option<u64>,
}

impl Workers {
    pub(super) fn draw_pace(&mut self, choices: &mut Choices) {
        self.per_mille
            .fill_with(|| *choices.pick(&[0, 0, 100, 1000, 1000]));
        self.failures_per_mille = *choices.pick(&[0, 0, 30, 200]);
    }

    pub(super) fn finish_everything(&mut self) {
        self.per_mille.fill(1000);
        self.failures_per_mille = 0;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.asked.is_empty()
    }

    /// The lowest job that an unanswered request is finishing. It may be finished on the leader's disk alone.
    pub(super) fn lowest_in_flight(&self) -> u64 {
        let offsets = self.asked.values().filter_map(|asked| match asked.op {
            GroupOp::Ack { offset } | GroupOp::Discard { offset } => Some(offset),
            _ => None,
        });
        let skipped = self.skipping.map(|(_, offset)| offset);
        offsets.chain(skipped).min().unwrap_or(u64::MAX)
    }

    /// The offsets of the group's unanswered acks.
    pub(super) fn acks_in_flight(&self, group: usize) -> BTreeSet<u64> {
        let own = self.asked.values().filter(|asked| asked.group == group);
        own.filter_map(|asked| match asked.op {
            GroupOp::Ack { offset } => Some(offset),
            _ => None,
        })
        .collect()
    }
}

impl Run<'_> {
    /// Sends a request to the leader, if it is up. Returns its ticket.
    fn send(&mut self, group: usize, op: GroupOp) -> Option<u64> {
        let core = self.world.core_at(self.world.leader(STREAM), 0)?;
        if let GroupOp::Ack { offset } = op {
            self.ledger.on_finishing(group, offset..offset + 1);
        }
        let ticket = self.world.env.ask_group(core, group_at(group), op.clone());
        let asked = Asked {
            core,
            group,
            op,
            calm_at: self.calm_at(group),
        };
        self.workers.asked.insert(ticket, asked);
        Some(ticket)
    }

    fn calm_at(&self, group: usize) -> Option<u64> {
        let is_calm = self.is_calm && !self.may_be_rewinding && self.is_kept_by_all(group);
        is_calm.then_some(self.changes)
    }

    /// Sends a request and waits for its reply. `None` if it is refused, or its broker dies.
    pub(super) fn ask(&mut self, group: usize, op: GroupOp) -> Option<GroupReply> {
        let ticket = self.send(group, op)?;
        self.workers.awaited = Some(ticket);
        let is_over = self.within(ANSWER_MS, |run| !run.workers.asked.contains_key(&ticket));
        assert!(is_over, "I40: the group request {ticket} is not answered");
        self.workers.reply.take()
    }

    pub(super) fn send_polls(&mut self) {
        for group in 0..GROUPS.len() {
            let mut asked = self.workers.asked.iter();
            let is_busy = asked.any(|(ticket, asked)| {
                asked.group == group && self.workers.awaited != Some(*ticket)
            });
            if !is_busy && self.choices.chance(self.workers.per_mille[group]) {
                self.send(group, poll(4, 200));
            }
        }
    }

    pub(super) fn hear_groups(&mut self) {
        for (ticket, reply) in self.world.env.consumers.take_replies() {
            let asked = self.workers.asked.remove(&ticket);
            let asked = asked.expect("a request is answered once");
            if self.workers.awaited == Some(ticket) {
                self.workers.reply = reply;
            } else if let Some(GroupReply::Records(jobs)) = reply {
                self.run_jobs(&asked, &jobs);
            }
        }
        let world = &self.world;
        let is_up = |core: CoreAt| world.core_at(core.node, 0) == Some(core);
        self.workers.asked.retain(|_, asked| is_up(asked.core));
    }

    fn run_jobs(&mut self, poll: &Asked, jobs: &[Delivered]) {
        let group = poll.group;
        // No answer says where an added or deleted group begins. But a healthy queue keeps what it has delivered.
        let is_promise = poll.calm_at.is_some() && poll.calm_at == self.calm_at(group);
        for &Delivered { offset, .. } in jobs {
            if is_promise && !self.workers.redriven.contains(&(group, offset)) {
                self.ledger.promise(group, offset);
            }
            if !self.choices.chance(self.workers.failures_per_mille) {
                self.send(group, GroupOp::Ack { offset });
                continue;
            }
            let nack = GroupOp::Nack {
                offset,
                delay: Duration::ZERO,
                attempts: 0,
            };
            match self.choices.below(3) {
                0 => self.send(group, nack),
                1 => self.send(group, GroupOp::DeadLetter { offset }),
                // The worker dies with the rest of its batch.
                _ => return,
            };
        }
    }
}
