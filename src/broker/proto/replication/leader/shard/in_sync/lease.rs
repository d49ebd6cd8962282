//! The leader's lease: the right to answer without asking the in-sync replicas.
//!
//! Invariant I56: an answer of a follower grants a lease from when the request was sent, and a
//! promoted follower waits a third longer from when it arrived. So two leases never overlap
//! while clock rates differ by less than 25 %.

use std::time::Duration;

use super::super::{FollowerIdx, ReportGate, ShardLeader};
use crate::proto::replication::leader::status::Heard;
use crate::proto::MonoTime;

/// The leases of older releases last so many times as long.
const OLDER_LEASES: u32 = 4;

/// How long a promoted follower waits for the leases of earlier leaders, which may have run an older release.
pub(crate) fn takeover_wait(lease: Duration, may_be_older: bool) -> Duration {
    lease * if may_be_older { OLDER_LEASES } else { 1 } * 4 / 3
}

impl<G: ReportGate> ShardLeader<G> {
    /// A follower has accepted a request about the main log that was sent at that time.
    pub(crate) fn on_granted(&mut self, follower: FollowerIdx, sent_at: MonoTime) {
        if let Some(set) = &mut self.in_sync {
            let until = &mut set.followers[usize::from(follower.0)].lease_until;
            *until = (sent_at + set.spec.lease).max(*until);
        }
    }

    /// Whether that follower could take over and has granted nothing beyond `at`.
    fn lacks_grant(&self, place: usize, at: MonoTime) -> bool {
        let follower = self.in_sync.as_ref().map(|set| &set.followers[place]);
        // A release that does not know the question cannot read etcd either.
        follower.is_some_and(|it| it.is_named && it.lease_until <= at)
            && self.logs[0].cursors[place].exchange.heard != Some(Heard::Unsupported)
    }

    /// Whether no later leader can be serving at `now`, on the clock of [`Self::on_granted`].
    pub(crate) fn has_lease(&self, now: MonoTime) -> bool {
        self.takes_writes()
            && !(0..self.spec.followers.len()).any(|place| self.lacks_grant(place, now))
    }

    /// The lease is in use, so it is renewed once half has passed. True if there is something to send for it.
    pub(crate) fn renew_lease(&mut self, now: MonoTime) -> bool {
        let soon = self
            .in_sync
            .as_ref()
            .map_or(now, |set| now + set.spec.lease / 2);
        let mut asks = false;
        for place in 0..self.spec.followers.len() {
            if self.lacks_grant(place, soon) {
                let cursor = &mut self.logs[0].cursors[place];
                asks |= cursor.in_flight() == 0
                    && !std::mem::replace(&mut cursor.exchange.must_ask, true);
            }
        }
        asks
    }
}
