//! I15, I22: a replication request that a follower refuses for its generation, sender, recipient or checksum changes
//! nothing.
//!
//! The checker decides by itself which requests must be refused, and compares the follower's state machine with a clone
//! from before the request. So it notices a machine that changes its state before it refuses.

use felix_uring_machines::replication::ReplicaView;
use felix_uring_machines::replication::follower::{FollowerAction, FollowerLog, FollowerRequest};
use felix_uring_protocol::ids::{Generation, NodeId};

use super::Judge;
use crate::disk::LogKey;

/// Why a follower must refuse a request without any effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefusedFor {
    OldGeneration,
    OtherGeneration,
    NotTheLeader,
    NotAFollower,
    Checksum,
}

/// Why the request must be refused, or `None` if it must be processed. `accepted` is the log's accepted generation.
pub(crate) fn refused_for(
    me: &NodeId,
    view: Option<&ReplicaView>,
    accepted: Generation,
    request: &FollowerRequest,
) -> Option<RefusedFor> {
    if request.generation < accepted {
        return Some(RefusedFor::OldGeneration);
    }
    let Some(view) = view.filter(|view| view.generation == request.generation) else {
        return Some(RefusedFor::OtherGeneration);
    };
    if view.leader.as_str() != &*request.sender {
        return Some(RefusedFor::NotTheLeader);
    }
    if !view.is_follower(me) {
        return Some(RefusedFor::NotAFollower);
    }
    let (_, checksum, payloads) = request.body.batch()?;
    (payloads.batch_checksum() != checksum).then_some(RefusedFor::Checksum)
}

impl Judge {
    /// Checks that a follower with no other work pending only answered a request that it must refuse, and kept its
    /// state.
    pub(crate) fn on_refused_request(
        &mut self,
        (node, key): (usize, LogKey),
        why: RefusedFor,
        (before, after): (&FollowerLog, &FollowerLog),
        actions: &[FollowerAction],
    ) {
        self.replication.counts.refused_requests += 1;
        let invariant = if why == RefusedFor::Checksum { 22 } else { 15 };
        let (was, is) = (before.state(), after.state());
        if !matches!(actions, [FollowerAction::Answer { .. }]) {
            let seen =
                format!("n{node} {key:?}: a request to refuse ({why:?}) leads to {actions:?}");
            self.fail(invariant, seen);
        } else if before != after {
            let seen =
                format!("n{node} {key:?}: a refused request ({why:?}) changes {was:?} to {is:?}");
            self.fail(invariant, seen);
        }
    }
}
