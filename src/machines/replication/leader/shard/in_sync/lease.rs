//! The leader's lease, during which it may answer clients without contacting the in-sync replicas.
//!
//! Invariant I56: by accepting a replication request, a follower grants the leader a lease that runs from when the
//! leader sent the request. A promoted follower serves nothing for 4/3 of the lease time from when that request
//! arrived. So two leases never overlap while clock rates differ by less than 25 %.

use std::time::Duration;

use super::super::{FollowerIdx, ShardLeader};
use crate::MonoTime;
use crate::replication::leader::status::Heard;

/// How long a promoted follower waits for the leases of earlier leaders.
pub fn takeover_wait(lease: Duration) -> Duration {
    lease * 4 / 3
}

impl ShardLeader {
    /// Extends the lease that `follower` grants this leader: it has accepted a main-log request sent at `sent_at`.
    pub fn on_granted(&mut self, follower: FollowerIdx, sent_at: MonoTime) {
        if let Some(set) = &mut self.in_sync {
            let until = &mut set.followers[usize::from(follower.0)].lease_until;
            *until = (sent_at + set.spec.lease).max(*until);
        }
    }

    /// Whether the follower at index `place` could be promoted and its lease grant has expired by `at`.
    fn lacks_grant(&self, place: usize, at: MonoTime) -> bool {
        let follower = self.in_sync.as_ref().map(|set| &set.followers[place]);
        // A follower that is too old to support status requests also predates etcd support. It is never promoted, so
        // its grant is not needed.
        follower.is_some_and(|it| it.is_named && it.lease_until <= at)
            && self.logs[0].cursors[place].exchange.heard != Some(Heard::Unsupported)
    }

    /// Whether no later leader can be serving at `now`. `now` must come from the same clock as `sent_at` in
    /// [`Self::on_granted`].
    pub fn has_lease(&self, now: MonoTime) -> bool {
        self.takes_writes()
            && !(0..self.spec.followers.len()).any(|place| self.lacks_grant(place, now))
    }

    /// Called when a client's request needs the lease: requests a status from each follower whose grant is half over.
    /// Returns true if there is a new status request to send.
    pub fn renew_lease(&mut self, now: MonoTime) -> bool {
        let soon = self
            .in_sync
            .as_ref()
            .map_or(now, |set| now + set.spec.lease / 2);
        let mut asks = false;
        for place in 0..self.spec.followers.len() {
            // A batch renews the lease too. It would wait behind a status, and forever where an answer takes half a
            // lease, since the next status is due as soon as one is answered.
            let (main, cursor) = (&self.logs[0], &self.logs[0].cursors[place]);
            let has_batch =
                || cursor.next < main.synced && cursor.is_streaming(main, self.spec.generation);
            if self.lacks_grant(place, soon) && !has_batch() {
                let cursor = &mut self.logs[0].cursors[place];
                asks |= cursor.in_flight() == 0
                    && !std::mem::replace(&mut cursor.exchange.must_ask, true);
            }
        }
        asks
    }
}
