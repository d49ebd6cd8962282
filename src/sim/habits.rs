//! Habits of real clients and clusters that a steady load of unique records would rule out. Each run draws its own.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_machines::cache::Operation;
use felix_uring_protocol::wire::internal::Payloads;

use super::core::{CoreInput, Work};
use super::env::{CoreAt, Env};
use super::features::Feature;
use super::random::Choices;
use super::workload::{RecordMark, Request};

const ALPHABET: [&[u8]; 3] = [b"a", b"b", b""];
/// Added to a request's id when its client sends it again.
const RESENT: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Habits {
    /// Payloads come from a tiny alphabet, and clients resend publishes whose outcome is unknown.
    pub repeats: bool,
    /// Shards get writes only at the start and at the moment of a fault, so nothing overwrites a surplus.
    pub is_idle: bool,
    /// The operator acts again before the last change of leader has settled.
    pub is_hasty: bool,
}

impl Request {
    /// Whether this is a publish whose records do not identify it.
    pub(super) fn is_anonymous(&self) -> bool {
        matches!(&self.work, Work::Publish(all) if all.iter().all(|it| RecordMark::read(it).is_none()))
    }

    /// The payload of a publish's record.
    pub(super) fn payload(&self, index: u64) -> Option<&[u8]> {
        match &self.work {
            Work::Publish(all) => all.iter().nth(index as usize),
            Work::Cache(_) => None,
        }
    }
}

impl Env {
    pub(super) fn draw_habits(&mut self, seed: u64) {
        let mut choices = Choices::new(seed, 43);
        self.habits = Habits {
            repeats: Feature::RepeatedPayloads.is_on(seed),
            is_idle: Feature::IdleShards.is_on(seed),
            is_hasty: Feature::HastyOperator.is_on(seed),
        };
        self.judge.has_resends = self.habits.repeats;
        if self.habits.is_idle {
            self.plan.requests = choices.between(1, 8) as usize;
        }
        if self.habits.is_hasty {
            self.plan.moves += 6;
        }
    }

    /// Replaces the unique payloads of `work`, if this run repeats payloads.
    pub(super) fn with_habits(&mut self, mut work: Work) -> Work {
        let mut letter = || *self.random.workload.pick(&ALPHABET);
        match &mut work {
            _ if !self.habits.repeats => {}
            Work::Publish(all) => {
                *all = Payloads::from_slices(all.iter().map(|_| letter())).expect("they fit")
            }
            Work::Cache(request) => {
                if let Operation::Put { value, .. } = &mut request.operation {
                    *value = Bytes::from_static(letter());
                }
            }
        }
        work
    }

    /// Sends a publish of unknown outcome once more, through a random broker.
    pub(super) fn maybe_resend(&mut self, request: &Request) {
        let is_due = self.habits.repeats && request.is_anonymous() && request.id < RESENT;
        let (Work::Publish(payloads), true) = (&request.work, is_due && self.may_inject) else {
            return;
        };
        let (node, core) = (self.random.workload.index(self.plan.nodes), 0);
        if let Some(incarnation) = self.incarnation[node] {
            let again = Request {
                id: request.id + RESENT,
                work: Work::Publish(payloads.clone()),
                ..*request
            };
            let (at, after_us) = (
                CoreAt {
                    node,
                    core,
                    incarnation,
                },
                self.random.workload.below(500_000),
            );
            self.judge.count("resends", 1);
            self.schedule_input(after_us, at, CoreInput::Request(Arc::new(again)));
        }
    }
}
