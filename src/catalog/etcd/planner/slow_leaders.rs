//! Replaces leaders that are registered and reachable but make no progress: their disk is stalled, or they do not open
//! their shard. A promotion costs a pause, so it is made only where it can help.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::time::MonoTime;

use super::Facts;
use crate::Consistency;
use crate::etcd::shard::{ShardState, min_in_sync};
use crate::etcd::store::Step;
use crate::etcd::values::Spec;
use crate::etcd::view::Versioned;

/// How long a leader has to open its shard while a majority runs. It is multiplied by `View::scale`.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stalled leader keeps its shard if the only replicas that could take over have slow disks.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// For this long, no timeout gives a shard back to a broker that has lost it by a timeout. If the cause is not with the
/// leader, each replica is therefore tried once.
const RETRY_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct SlowLeaders {
    /// Since when each shard has been waiting for its leader, as found by this round of planning and by the last one.
    waiting: BTreeMap<(ShardId, Generation), MonoTime>,
    earlier: BTreeMap<(ShardId, Generation), MonoTime>,
    timed_out: BTreeMap<(ShardId, NodeId), MonoTime>,
}

impl SlowLeaders {
    pub(super) fn begin_round(&mut self, now: MonoTime) {
        self.earlier = std::mem::take(&mut self.waiting);
        self.timed_out.retain(|_, at| now.since(*at) < RETRY_AFTER);
    }

    /// The promotion that the shard needs, if any, and its reason.
    pub(super) fn replace(
        &mut self,
        facts: Facts<'_>,
        id: &ShardId,
        state: &Versioned<ShardState>,
        spec: &Spec,
    ) -> Option<(Step, &'static str)> {
        let (Facts { view, now, .. }, leader) = (facts, &state.leader.node);
        let is_stalled = view.is_stalled(leader, id);
        let (reason, timeout) = match is_stalled {
            true => ("its disk is stalled", STALL_TIMEOUT),
            false if state.is_open() => return None,
            false => ("it does not open the shard", OPEN_TIMEOUT * view.scale()),
        };
        let writes = |node: &NodeId| view.live.contains_key(node) && !view.is_stalled(node, id);
        let is_quick = |node: &NodeId| writes(node) && !view.is_slow(node, id);
        let promote_among = |counts: &dyn Fn(&NodeId) -> bool, leads: &dyn Fn(&NodeId) -> bool| {
            let count = state.replicas.iter().filter(|it| counts(it)).count();
            let helps = spec.consistency == Consistency::Leader
                || count > min_in_sync(state.replicas.len());
            facts.promote(id, state, |node| helps && counts(node) && leads(node))
        };
        if is_stalled && let Some(step) = promote_among(&is_quick, &|_| true) {
            return Some((step, reason));
        }
        let is_untried = |node: &NodeId| !self.timed_out.contains_key(&(id.clone(), node.clone()));
        let step = promote_among(&writes, &is_untried)?;
        let key = (id.clone(), state.generation);
        let since = self.earlier.get(&key).copied().unwrap_or(now);
        let since = since.max(facts.presence.registered_at(leader)?);
        self.waiting.insert(key, since);
        // No leader can open a shard during an outage of etcd.
        if now < (since + timeout).max(facts.presence.trusted_from) {
            return None;
        }
        self.timed_out.insert((id.clone(), leader.clone()), now);
        Some((step, reason))
    }
}
