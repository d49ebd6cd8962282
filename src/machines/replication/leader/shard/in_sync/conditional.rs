//! Decides when conditional writes and clients' atomic commits may be acknowledged. They must survive a failover even
//! with `leader` consistency, or two clients could both acquire a lock that is built on such writes.
//!
//! With three or more replicas they wait for the commit offset. With two, a majority needs both, so with `leader`
//! consistency the leader acknowledges alone once its follower has left the in-sync set. That follower cannot be
//! promoted, and rejoins the in-sync set only when it holds every such write that was acknowledged meanwhile.

use super::super::ShardLeader;
use super::{Follower, InSync};

impl InSync {
    pub(super) fn counted(&self) -> impl Iterator<Item = &Follower> {
        self.followers.iter().filter(|it| !it.facts.is_joining)
    }
}

impl ShardLeader {
    /// Advances and returns the promised offset: every replica that may be promoted, now or later, holds the
    /// main log below it.
    pub fn promise(&mut self) -> u64 {
        let (synced, is_open) = (self.logs[0].synced, self.is_open());
        let Some(set) = self.in_sync.as_mut().filter(|_| is_open) else {
            return 0;
        };
        let held = |it: &Follower| it.progress.held.filter(|_| !it.is_lost).map(|held| held[0]);
        let reached = set
            .named()
            .try_fold(synced, |end, it| Some(end.min(held(it)?)));
        if let (Some(reached), false) = (reached, set.is_held) {
            set.promised = set.promised.max(reached);
        }
        set.promised
    }

    /// Whether a conditional write waits only for the offset from [`Self::promise`], not for the commit offset.
    pub fn may_go_on_alone(&self) -> bool {
        let set = self.in_sync.as_ref();
        !self.spec.is_quorum && set.is_some_and(|set| set.counted().count() == 1)
    }

    /// Whether so many followers are out of disk space that a `quorum` publish could not be committed.
    /// Accepting it would only lengthen the uncommitted tail, which a later leader must replicate before the
    /// shard can be read.
    pub fn lacks_room(&self) -> bool {
        let Some(set) = self.in_sync.as_ref().filter(|_| self.spec.is_quorum) else {
            return false;
        };
        let (mut full, mut able) = (0, 0);
        for (follower, cursor) in set.followers.iter().zip(&self.logs[0].cursors) {
            let facts = &follower.facts;
            match facts.is_full || cursor.storage_failed {
                _ if facts.is_joining || facts.is_absent => {}
                true => full += 1,
                false => able += 1,
            }
        }
        full > 0 && able < set.minimum
    }

    /// Whether so many followers are unregistered, halted or out of disk space that a conditional write could never
    /// reach a majority.
    pub fn lacks_majority(&self) -> bool {
        let is_able = |it: &&Follower| !it.facts.is_absent && !it.progress.is_failing;
        let is_lacking =
            |set: &InSync| set.is_short && set.counted().filter(is_able).count() < set.minimum;
        !self.may_go_on_alone() && self.in_sync.as_deref().is_some_and(is_lacking)
    }
}
