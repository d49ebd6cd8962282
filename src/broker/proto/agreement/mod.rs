//! What brokers agree on before they delete anything: the time, and the retention limits.
//!
//! A broker asks its peers for a [`Report`] once a second. [`Survey`] takes the answers and yields the
//! [`Agreement`] that all cores of the broker go by. Peers of older releases refuse the question and have no say.

mod clock;
mod limits;
mod report;
mod survey;

use std::sync::Arc;

use crate::ids::NodeId;
use crate::proto::MonoTime;

pub(crate) use clock::Time;
pub(crate) use limits::{stream_key, LimitTable, Limits};
pub(crate) use report::Report;
pub(crate) use survey::{Concern, Survey};

/// What the cores of a broker go by. Its monotonic times count from the broker's start.
#[derive(Debug, Clone, Default)]
pub(crate) struct Agreement {
    pub time: Time,
    pub policy: Arc<Policy>,
}

/// The part of an agreement that seldom changes.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Policy {
    pub own: Arc<LimitTable>,
    peers: Vec<Arc<LimitTable>>,
    /// The peers that refuse the question.
    older_peers: Vec<NodeId>,
    /// Those that have answered it.
    current_peers: Vec<NodeId>,
    /// A majority has answered, or has been silent for the grace period.
    pub is_informed: bool,
    grace_us: u64,
}

impl Agreement {
    /// The limits of a stream for a storage that goes by the steady clock. `own` are those of this broker's catalog,
    /// and `defaults` those of its settings.
    pub fn limits(&self, stream: u64, own: Limits, defaults: Limits, now: MonoTime) -> Limits {
        let mut limits = self.policy.limits(stream, own, defaults);
        let Some(age_us) = limits.age_us.filter(|age| *age > 0) else {
            return limits;
        };
        // After a start, a clock that is ahead looks like a long time without a process.
        let has_waited = now.as_micros() >= age_us.min(self.policy.grace_us);
        let is_sure = self.may_delete() && (self.time.is_confirmed || has_waited);
        limits.age_us = is_sure.then(|| age_us.saturating_add(self.time.lag_us(age_us, now)));
        limits
    }

    /// Whether the peers have had their say on the limits and on the time.
    pub fn may_delete(&self) -> bool {
        let is_checked = self.time.is_confirmed || self.time.has_witness;
        self.policy.is_informed && (is_checked || self.policy.peers.is_empty())
    }

    /// What this broker answers a survey with.
    pub fn report(&self, now: MonoTime, wall_us: u64) -> Report {
        Report {
            wall_us,
            steady_us: self.time.steady_us(now),
            is_confirmed: self.time.is_confirmed,
            // An empty table that was never made has no digest, and says nothing.
            limits: Some(Arc::clone(&self.policy.own)).filter(|it| it.digest != 0),
        }
    }

    /// Whether [`Self::limits`] changes with time alone.
    pub fn is_transient(&self, now: MonoTime) -> bool {
        let is_new = now.as_micros() < self.policy.grace_us || !self.policy.peers.is_empty();
        let is_unsure = is_new && !self.time.is_confirmed;
        self.policy.own.has_limits() && (is_unsure || self.time.lag_us(u64::MAX, now) > 0)
    }
}

impl Policy {
    /// The most generous limits that any broker has in force for a stream; none until enough are known.
    pub fn limits(&self, stream: u64, own: Limits, defaults: Limits) -> Limits {
        let of_peers = self.peers.iter().map(|peer| peer.limits(stream, own));
        match self.is_informed {
            true => of_peers.fold(own.or(defaults), Limits::most_generous),
            false => Limits::default(),
        }
    }

    /// Whether none of these followers is of an older release, and enough for a majority are known not to be.
    pub fn are_current<'a>(&self, followers: impl Iterator<Item = &'a NodeId>) -> bool {
        let (mut replicas, mut current) = (1, 1);
        for node in followers {
            if self.is_older(node) {
                return false;
            }
            replicas += 1;
            current += usize::from(self.current_peers.contains(node));
        }
        2 * current > replicas
    }

    pub fn has_older(&self) -> bool {
        !self.older_peers.is_empty()
    }

    /// Whether that broker is of a release that does not tell its followers how far to trim.
    pub fn is_older(&self, node: &NodeId) -> bool {
        self.older_peers.contains(node)
    }
}
