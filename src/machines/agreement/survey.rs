//! Asks the peers for their clocks and retention limits (a *report*), and derives the *agreement*: the limits that this
//! broker applies, and its *steady clock*, a wall time that ignores steps of the system clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::NodeId;

use super::clock::Clock;
use super::{Agreement, LimitTable, Limits, Policy, Report, Time};
use crate::MonoTime;

/// The least time between requests to a peer. It is just under the one-second housekeeping interval, so that every tick
/// sends one.
const PERIOD: Duration = Duration::from_millis(900);
/// If a broker's wall clock is behind the steady clock, the records that it stamps look too old, so the lag is added to
/// retention's age limits. The lag is remembered at least this long, in case an age limit is configured later.
const LEAST_MEMORY_US: u64 = 3_600_000_000;

/// A mismatch of clocks or default retention limits, which an operator should correct.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Concern {
    /// A wall clock is this many seconds ahead of the steady clock. `None` stands for this broker.
    Clock(Option<NodeId>, i64),
    /// A peer's default retention limits differ from this broker's.
    Defaults(NodeId, Limits),
}

#[derive(Debug, Default)]
struct Peer {
    /// When the peer last answered, or was added to the survey.
    heard_at: MonoTime,
    asked_at: Option<MonoTime>,
    is_in_flight: bool,
    is_older: bool,
    limits: Option<Arc<LimitTable>>,
}

#[derive(Debug)]
pub struct Survey {
    clock: Clock,
    peers: BTreeMap<NodeId, Peer>,
    grace: Duration,
    own: Arc<LimitTable>,
    memory_us: u64,
    policy: Arc<Policy>,
}

impl Survey {
    /// `grace` is how long retention waits for a silent peer to report its limits, before going on without an answer.
    pub fn new(time: Time, grace: Duration) -> Self {
        Self {
            clock: Clock::new(time),
            peers: BTreeMap::new(),
            grace,
            own: Arc::default(),
            memory_us: LEAST_MEMORY_US,
            policy: Arc::default(),
        }
    }

    /// Updates this broker's limits and the set of peers to survey.
    pub fn on_catalog(&mut self, own: LimitTable, peers: Vec<NodeId>, now: MonoTime) {
        self.memory_us = own.longest_age_us().max(LEAST_MEMORY_US);
        if *self.own != own {
            self.own = Arc::new(own);
        }
        let mut known = std::mem::take(&mut self.peers);
        for node in peers {
            let new = || Peer {
                heard_at: now,
                ..Peer::default()
            };
            let peer = known.remove(&node).unwrap_or_else(new);
            self.peers.insert(node, peer);
        }
    }

    /// The peers that are due a request. Each request must end in one call of [`Self::on_report`],
    /// [`Self::on_refused`] or [`Self::on_lost`].
    pub fn take_due(&mut self, now: MonoTime) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (node, peer) in &mut self.peers {
            let is_due = peer.asked_at.is_none_or(|at| now.since(at) >= PERIOD);
            if is_due && !peer.is_in_flight && !peer.is_older {
                peer.is_in_flight = true;
                due.push(node.clone());
            }
        }
        due
    }

    /// Records that the request is being sent. Returns the digest of the peer's cached limits, or 0.
    pub fn on_sent(&mut self, node: &NodeId, now: MonoTime) -> u64 {
        let Some(peer) = self.peers.get_mut(node) else {
            return 0;
        };
        peer.asked_at = Some(now);
        peer.limits.as_ref().map_or(0, |it| it.digest)
    }

    pub fn on_report(&mut self, node: &NodeId, report: Report, now: MonoTime) {
        let Some(peer) = self.peers.get_mut(node) else {
            return;
        };
        if let Some(asked_at) = peer.asked_at {
            self.clock.on_report(node, &report, asked_at, now);
        }
        (peer.is_in_flight, peer.heard_at) = (false, now);
        peer.limits = report.limits.or(peer.limits.take());
    }

    pub fn on_refused(&mut self, node: &NodeId) {
        if let Some(peer) = self.peers.get_mut(node) {
            (peer.is_in_flight, peer.is_older, peer.limits) = (false, true, None);
        }
    }

    pub fn on_lost(&mut self, node: &NodeId) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.is_in_flight = false;
        }
    }

    /// The connection to `node` has ended. If the peer refused the survey as an older release (`is_older`), it may come
    /// back upgraded, so it is surveyed again.
    pub fn on_disconnected(&mut self, node: &NodeId, now: MonoTime) {
        if let Some(peer) = self.peers.get_mut(node).filter(|it| it.is_older) {
            (peer.is_older, peer.heard_at) = (false, now);
        }
    }

    /// The current agreement. Its `policy`, which holds all brokers' retention limits, keeps its `Arc` if unchanged, so
    /// callers can compare pointers.
    pub fn conclude(&mut self, now: MonoTime, wall_us: u64) -> Agreement {
        self.clock.update(now, wall_us, self.memory_us);
        let mut policy = Policy {
            own: Arc::clone(&self.own),
            grace_us: self.grace.as_micros() as u64,
            ..Policy::default()
        };
        let mut settled = 1;
        for (node, peer) in &mut self.peers {
            let is_silent = now.since(peer.heard_at) >= self.grace.max(5 * PERIOD);
            // Retention applies the most generous limit of any broker, so drop a silent peer's stale per-stream limits,
            // which would prevent any limit from being lowered.
            if let Some(table) = peer.limits.as_mut()
                && is_silent
                && !table.streams.is_empty()
            {
                *table = Arc::new(LimitTable::new(table.defaults, Vec::new()));
            }
            settled += usize::from(is_silent || peer.is_older || peer.limits.is_some());
            policy.peers.extend(peer.limits.clone());
            if peer.limits.is_some() && !is_silent {
                policy.responsive_peers.push(node.clone());
            }
            let is_current = peer.limits.is_some();
            policy
                .current_peers
                .extend(is_current.then(|| node.clone()));
            policy
                .older_peers
                .extend(peer.is_older.then(|| node.clone()));
        }
        policy.is_informed = 2 * settled > 1 + self.peers.len();
        if *self.policy != policy {
            self.policy = Arc::new(policy);
        }
        Agreement {
            time: self.clock.time.clone(),
            policy: Arc::clone(&self.policy),
        }
    }

    pub fn concerns(&self) -> Vec<Concern> {
        let clocks = self.clock.offsets();
        let clocks = clocks.map(|(node, seconds)| Concern::Clock(node.cloned(), seconds));
        let defaults = self.peers.iter().filter_map(|(node, peer)| {
            let theirs = peer.limits.as_ref()?.defaults;
            (theirs != self.own.defaults).then(|| Concern::Defaults(node.clone(), theirs))
        });
        clocks.chain(defaults).collect()
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
