//! Hands a shard's leadership over to the successor that the shard state names.
//!
//! Invariant I63: once the leader has *proposed* the hand-over (sent it to etcd), etcd may store it at any time, so the
//! shard serves nothing until a later report of in-sync replicas is stored, which cancels the hand-over.

use std::time::Duration;

use super::super::{ReportGate, ShardLeader};
use super::InSync;
use crate::catalog::etcd::notice::Proposed;
use crate::machines::MonoTime;

/// How long a hand-over attempt may take, and the pause before the next attempt.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Idle,
    /// New client requests for the shard wait while those in progress finish.
    Draining,
    Proposed,
    Withdrawing,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct HandOver {
    step: Step,
    /// When the current attempt times out, or the pause between attempts ends.
    until: MonoTime,
}

impl HandOver {
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.step == Step::Idle
    }
}

impl InSync {
    /// The successor's index, once it is in the stored in-sync set and nearly caught up.
    fn ready_successor(&self) -> Option<usize> {
        let place = self.followers.iter().position(|it| it.facts.is_successor)?;
        let successor = &self.followers[place];
        let is_ready = self.pending.is_none()
            && !self.is_catalog_away
            && !self.is_short
            && successor.is_named
            && successor.progress.is_near
            && !successor.facts.is_unreachable;
        is_ready.then_some(place)
    }

    #[inline]
    pub(super) fn review_hand_over(&mut self, is_open: bool, now: MonoTime) {
        let HandOver { step, until } = self.hand_over;
        let is_asked = self.followers.iter().any(|it| it.facts.is_successor);
        let step = match step {
            Step::Idle if is_open && self.ready_successor().is_some() => {
                // A pause would waste the moment for which the writers were slowed.
                let is_caught_up = self.lag_limit.as_ref().is_some_and(|it| it.is_caught_up());
                let pause_ends = if is_caught_up { now } else { until };
                // The successor will serve at once, so earlier leaders' leases must have expired first.
                if !self.is_due(pause_ends.max(self.spec.serves_from), now) {
                    return;
                }
                self.is_due(now + TIMEOUT, now);
                Step::Draining
            }
            Step::Draining if !is_asked || self.is_due(until, now) => Step::Idle,
            Step::Proposed if !is_asked || self.is_due(until, now) => {
                self.must_report = true;
                Step::Withdrawing
            }
            Step::Withdrawing if self.pending.is_none() => Step::Idle,
            Step::Idle | Step::Draining | Step::Proposed | Step::Withdrawing => return,
        };
        let until = now + TIMEOUT;
        self.hand_over = HandOver { step, until };
    }
}

impl<G: ReportGate> ShardLeader<G> {
    fn hand_over_step(&self) -> Step {
        self.in_sync
            .as_ref()
            .map_or(Step::Idle, |set| set.hand_over.step)
    }

    /// Whether new client requests may start: the shard is open, and no hand-over is in progress.
    pub fn takes_requests(&self) -> bool {
        self.is_open() && self.hand_over_step() == Step::Idle
    }

    /// Whether client requests that have already started may write, which they may until a hand-over is proposed.
    pub fn takes_writes(&self) -> bool {
        self.is_open() && matches!(self.hand_over_step(), Step::Idle | Step::Draining)
    }

    /// Whether a hand-over is waiting for [`Self::on_drained`].
    pub fn is_draining(&self) -> bool {
        self.is_open() && self.hand_over_step() == Step::Draining
    }

    /// Call when no write is in progress. Proposes the hand-over if all the shard's logs are fully committed.
    pub fn on_drained(&mut self) {
        let (synced, is_draining) = (self.offsets(|log| log.synced), self.is_draining());
        let Some(set) = self.in_sync.as_mut().filter(|_| is_draining) else {
            return;
        };
        if let Some(place) = set
            .ready_successor()
            .filter(|_| set.committed == Some(synced))
        {
            set.hand_over.step = Step::Proposed;
            set.propose(Proposed::HandOver(self.spec.followers[place].clone()));
        }
    }
}
