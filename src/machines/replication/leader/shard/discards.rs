//! Keeps a replica from being discarded while it may hold the last good copy of a record (FIX-3).

use std::time::Duration;

use felix_uring_protocol::ids::NodeId;
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::{FollowerIdx, ShardLeader};
use crate::MonoTime;
use crate::replication::leader::halt::HaltReason;
use crate::replication::leader::status::Heard;

/// For how long after the leader has read a whole log replicas of it may be discarded.
const PROOF_LASTS: Duration = Duration::from_secs(30);

/// A halted replica that waits for the driver.
#[derive(Debug)]
pub struct Stuck {
    pub log: ReplicaLog,
    pub node: NodeId,
    /// The follower has said that the log is closed because of damage.
    pub is_closed: bool,
    /// The leader does not rely on the follower, which cannot be promoted either.
    pub is_dispensable: bool,
}

impl ShardLeader {
    /// From now on a replica with records is discarded only after [`Self::on_log_read`].
    pub fn guard_discards(&mut self) {
        for shipped in self.logs.iter_mut() {
            shipped.readable_until = Some(MonoTime::ZERO);
        }
    }

    /// The driver has read every record of the log from its disk.
    pub fn on_log_read(&mut self, log: ReplicaLog, now: MonoTime) {
        for shipped in self.logs.iter_mut().filter(|it| it.log == log) {
            shipped.readable_until = Some(now + PROOF_LASTS);
        }
    }

    /// Whether the leader is known to be able to read all its records that the replica may hold too.
    pub(super) fn can_refill(&self, at: usize, place: usize, now: MonoTime) -> bool {
        let shipped = &self.logs[at];
        let cursor = &shipped.cursors[place];
        let has_diverged = cursor
            .halt
            .is_some_and(|it| it.reason == HaltReason::Diverged);
        let shares_none = cursor.exchange.status().is_some_and(|it| {
            // A follower that took batches may have stored some whose answers were lost.
            let stored = match has_diverged && (cursor.position.is_some() || it.tail == 0) {
                true => cursor.shipped,
                false => cursor.position.unwrap_or(0),
            };
            it.tail.max(stored) <= it.base.max(shipped.base)
        });
        shares_none || shipped.readable_until.is_none_or(|until| now < until)
    }

    /// The replicas that are closed, or that would be rebuilt once the leader has read its log.
    pub fn stuck(&self, now: MonoTime) -> impl Iterator<Item = Stuck> + '_ {
        let places = move |at| (0..self.spec.followers.len()).map(move |place| (at, place));
        (0..self.logs.len())
            .flat_map(places)
            .filter_map(move |(at, place)| {
                let cursor = &self.logs[at].cursors[place];
                cursor
                    .halt
                    .filter(|it| it.reason.is_rebuildable() && !it.is_asked)?;
                let is_closed = cursor.exchange.heard == Some(Heard::Damaged);
                let is_dispensable = if self.is_open() {
                    !self.is_named(FollowerIdx(place as u16))
                } else {
                    is_closed && self.has_won_vote_before()
                };
                let is_due = is_closed || (is_dispensable && self.may_discard(at, place));
                (is_due && !self.can_refill(at, place, now)).then(|| Stuck {
                    log: self.logs[at].log,
                    node: self.spec.followers[place].clone(),
                    is_closed,
                    is_dispensable,
                })
            })
    }

    /// With a catalog file: whether this leader won its vote before a restart. It ships only what it has synced, so it
    /// holds every committed record that a follower may have lost.
    fn has_won_vote_before(&self) -> bool {
        let has_led = self
            .logs
            .iter()
            .all(|shipped| shipped.own.has_led(self.spec.generation));
        has_led && self.in_sync.is_none() && self.dispute.is_none()
    }

    /// A follower has reopened a log that was closed.
    pub fn on_reopened(&mut self, node: &NodeId) {
        if let Some(place) = self.spec.followers.iter().position(|it| it == node) {
            self.ask_again(place);
        }
    }
}
