//! What brokers agree on before they delete anything: the time, and the retention limits.
//!
//! Once a second a broker *surveys* each peer: it requests a [`Report`] of the peer's limits, wall clock and *steady
//! clock* (wall time that ignores steps of the system clock). [`Survey`] combines the answers into the [`Agreement`]
//! that all its cores use. An *older* peer, which has only the protocol without our extensions, refuses the request and
//! has no vote.

mod clock;
mod limits;
mod report;
mod survey;

use std::collections::BTreeSet;
use std::sync::Arc;

use felix_uring_protocol::ids::NodeId;

use crate::MonoTime;

pub use clock::Time;
pub use limits::{LimitTable, Limits, NAMES_KEPT_GROUPS, OBEYS_TRIMS, kept_groups_row, stream_key};
pub use report::Report;
pub use survey::{Concern, Survey};

/// The time and retention policy that a broker's cores use. Its monotonic times count from the broker's start.
#[derive(Debug, Clone, Default)]
pub struct Agreement {
    pub time: Time,
    pub policy: Arc<Policy>,
}

/// The part of an `Agreement` that seldom changes: each broker's retention limits, and which peers answer surveys.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Policy {
    pub own: Arc<LimitTable>,
    peers: Vec<Arc<LimitTable>>,
    /// The peers that refuse the survey.
    older_peers: Vec<NodeId>,
    /// The peers that have answered the survey.
    current_peers: Vec<NodeId>,
    /// Those of them that have answered lately.
    responsive_peers: Vec<NodeId>,
    /// A majority of brokers has answered the survey, refused it, or been silent for `grace_us`.
    pub is_informed: bool,
    grace_us: u64,
}

impl Agreement {
    /// The retention limits to pass to storage, which measures age by the steady clock. `own` are the stream's
    /// limits in this broker's catalog, and `defaults` those of its configuration.
    pub fn limits(&self, stream: u64, own: Limits, defaults: Limits, now: MonoTime) -> Limits {
        let mut limits = self.policy.limits(stream, own, defaults);
        let Some(age_us) = limits.age_us.filter(|age| *age > 0) else {
            return limits;
        };
        // After a start, records may look old because the broker was down for long or because its clock is ahead. So
        // the age limit is off until peers confirm the clock, or the uptime reaches that limit or `grace_us`.
        let has_waited = now.as_micros() >= age_us.min(self.policy.grace_us);
        let is_sure = self.may_delete() && (self.time.is_confirmed || has_waited);
        limits.age_us = is_sure.then(|| age_us.saturating_add(self.time.lag_us(age_us, now)));
        limits
    }

    /// Whether enough is known of the peers' limits and clocks for retention to delete records.
    pub fn may_delete(&self) -> bool {
        let is_checked = self.time.is_confirmed || self.time.has_witness;
        self.policy.is_informed && (is_checked || self.policy.peers.is_empty())
    }

    /// Whether some stream has a limit, and nothing may be deleted yet.
    pub fn is_retention_waiting(&self) -> bool {
        self.policy.own.has_limits() && !self.may_delete()
    }

    /// What this broker answers a survey with.
    pub fn report(&self, now: MonoTime, wall_us: u64) -> Report {
        Report {
            wall_us,
            steady_us: self.time.steady_us(now),
            is_confirmed: self.time.is_confirmed,
            // Until a catalog is loaded, `own` is a placeholder, whose `digest` (hash) is 0. Do not send it.
            limits: Some(Arc::clone(&self.policy.own)).filter(|it| it.digest != 0),
        }
    }

    /// Whether the result of [`Self::limits`] can change just because time passes.
    pub fn is_transient(&self, now: MonoTime) -> bool {
        let is_new = now.as_micros() < self.policy.grace_us || !self.policy.peers.is_empty();
        let is_unsure = is_new && !self.time.is_confirmed;
        self.policy.own.has_limits() && (is_unsure || self.time.lag_us(u64::MAX, now) > 0)
    }
}

impl Policy {
    /// The most generous limits that any broker has in force for a stream; unlimited until `is_informed` is set.
    pub fn limits(&self, stream: u64, own: Limits, defaults: Limits) -> Limits {
        let of_peers = self.peers.iter().map(|peer| peer.limits(stream, own));
        match self.is_informed {
            true => of_peers.fold(own.or(defaults), Limits::most_generous),
            false => Limits::default(),
        }
    }

    /// Whether a peer keeps the records of a work queue for other groups than `groups`. It may know of a group whose grace
    /// period began before this broker joined, so this broker must delete nothing.
    pub fn keeps_for_other_groups(&self, queue: u64, groups: &BTreeSet<String>) -> bool {
        let (own, _) = kept_groups_row(queue, groups);
        self.peers
            .iter()
            .any(|peer| peer.has_row(queue) && !peer.has_row(own))
    }

    /// Whether none of a shard's `followers` refuses the survey, and those that have answered the survey form, with
    /// this broker, a majority of its replicas.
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

    /// Whether a shard's `followers` obey head trims. `None` until, with this broker, a majority is known to.
    pub fn obey_trims<'a>(&self, followers: impl Iterator<Item = &'a NodeId>) -> Option<bool> {
        let (mut replicas, mut obeying) = (1, 1);
        for node in followers {
            if self.is_older(node) {
                return Some(false);
            }
            replicas += 1;
            obeying += usize::from(self.responsive_peers.contains(node));
        }
        (2 * obeying > replicas).then_some(true)
    }

    pub fn has_older(&self) -> bool {
        !self.older_peers.is_empty()
    }

    /// Whether `node` refuses the survey. As a leader, such a peer does not tell its followers how far to trim.
    pub fn is_older(&self, node: &NodeId) -> bool {
        self.older_peers.contains(node)
    }
}
