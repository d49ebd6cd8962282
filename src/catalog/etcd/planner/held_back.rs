//! Says why a running broker does not lead the shards of which it is the preferred leader. Nothing is decided here.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_protocol::ids::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

use super::{Facts, Planner};
use crate::etcd::shard::ShardState;

const AFTER_FAULTS: &str = "has lost them by faults";

/// A broker that waits, for one reason, to lead some of its shards again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldBack {
    pub node: NodeId,
    pub shards: usize,
    /// Completes "because it".
    pub reason: Cow<'static, str>,
    /// The longest time left in seconds, if the reason ends by itself.
    pub left_s: Option<u64>,
}

impl Planner {
    pub(in crate::etcd) fn held_back(&self) -> &[HeldBack] {
        &self.held_back
    }

    pub(super) fn find_held_back(&mut self, facts: Facts<'_>) {
        let mut found: BTreeMap<(&NodeId, &str), HeldBack> = BTreeMap::new();
        for (id, state) in facts.view.served_shards() {
            let node = &state.target()[0];
            // A broker that is away is no surprise, and a move tells of its own waits.
            if *node == state.leader.node || state.goal.is_some() || !facts.view.is_active(node) {
                continue;
            }
            let (reason, left) = self.why_held_back(facts, id, state, node);
            let entry = found.entry((node, reason)).or_insert_with(|| HeldBack {
                node: node.clone(),
                shards: 0,
                reason: reason.into(),
                left_s: None,
            });
            entry.shards += 1;
            entry.left_s = entry.left_s.max(left.map(|left| left.as_secs() + 1));
        }
        for new in found.values().filter(|it| it.reason == AFTER_FAULTS) {
            let is_same = |old: &HeldBack| old.node == new.node && old.reason == new.reason;
            if !self.held_back.iter().any(is_same) {
                tracing::info!(node = %new.node, new.shards, new.left_s, "a broker is held back from leading shards that it has lost by faults");
            }
        }
        self.held_back = found.into_values().collect();
    }

    fn why_held_back(
        &self,
        facts: Facts<'_>,
        id: &ShardId,
        state: &ShardState,
        node: &NodeId,
    ) -> (&'static str, Option<Duration>) {
        let Facts {
            view,
            presence,
            now,
        } = facts;
        if let Some(obstacle) = view.obstacle(id, state, node) {
            return (obstacle, None);
        }
        if view
            .live
            .get(node)
            .is_some_and(|live| live.disks.has_wrong_clock)
        {
            return ("has a wrong clock", None);
        }
        if view.is_slow(node, id) {
            return ("has a slow disk", None);
        }
        let Some(return_after) = view.return_after() else {
            return ("is not given leaders back with --return-after 0s", None);
        };
        let started_at = presence.registered_at(node).unwrap_or(now);
        let after_start = (started_at + return_after).since(now);
        let after_faults = self.leaders.backoff_left(id, node, return_after, now);
        if after_faults > after_start {
            (AFTER_FAULTS, Some(after_faults))
        } else if !after_start.is_zero() {
            ("has run for less than --return-after", Some(after_start))
        } else if view.nodes.keys().any(|other| view.is_away(other)) {
            (
                "has yet to catch up, or would lead too many while another broker is away",
                None,
            )
        } else {
            ("has yet to catch up, or to get its turn", None)
        }
    }
}
