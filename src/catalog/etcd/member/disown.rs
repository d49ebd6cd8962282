//! Withdrawing replicas whose logs were deleted by hand, before the broker registers.
//!
//! The catalog identifies a replica by the storage id of its directory. A deleted log must neither lead nor be
//! promoted, so the broker leaves the shard's in-sync set and, if it is the leader, stores a different storage id in
//! the shard state, as if that shard's disk had been replaced.

use std::collections::BTreeSet;

use felix_uring_protocol::ids::ShardId;

use super::Member;
use crate::etcd::key::Key;
use crate::etcd::shard::{Replica, ShardState};
use crate::etcd::store::Step;
use crate::etcd::values::Id;

impl Member {
    /// Withdraws this broker's replicas of `shards`. Call it before the first `Member::poll`. Once the broker has
    /// registered, the withdrawals are stored in etcd and need not be repeated after a restart.
    pub fn disown(&mut self, shards: BTreeSet<ShardId>) {
        self.disowned = shards;
    }

    /// The etcd writes for the `disowned` shards that still name this broker's disk as leader or in-sync replica.
    pub(super) fn withdrawals(&self) -> Vec<Step> {
        let is_mine = |it: &Replica| {
            it.node == self.config.me && it.storage.is_none_or(|id| id == self.config.storage)
        };
        let withdraw = |id: &ShardId| {
            let state = self.view.shards.get(id)?;
            let is_relied_on = is_mine(&state.leader) || state.in_sync.iter().any(is_mine);
            if !is_relied_on || state.holders().count() == 1 {
                return None;
            }
            // Raise the generation, so that a leader's report in flight cannot list this replica as in sync again.
            let mut next: ShardState = state.next_generation();
            next.in_sync.retain(|it| !is_mine(it));
            if is_mine(&next.leader) {
                next.leader.storage = Some(Id(!self.config.storage.0));
            }
            Some(Step::put(&Key::Shard(id.clone()), state.revision, &next))
        };
        let pending = self.disowned.iter().filter(|_| !self.has_registered());
        pending.filter_map(withdraw).collect()
    }
}
