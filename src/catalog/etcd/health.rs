//! Derives from the catalog a list of the cluster's problems that need an operator's attention.
//!
//! `cluster status`, each broker's `/status` and its gauges all report this one list.

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

use super::removal::Fence;
use super::shard::{Replica, ShardState, min_in_sync};
use super::values::{ClusterState, Intent};
use super::view::View;

/// The causes that [`View::attention`] can give, the gravest first.
pub const CAUSES: [&str; 16] = [
    "not_running",
    "no_live_in_sync_replica",
    "no_majority",
    "failing_over",
    "opening",
    "quorum_pending",
    "too_few_in_sync",
    "disk_stalled",
    "disk_full",
    "damaged",
    "broker_gone",
    "broker_unreachable",
    "removal_pending",
    "too_few_replicas",
    "one_failure_domain",
    "unreadable",
];

/// One problem, and what to do about it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Attention {
    pub shard: Option<String>,
    pub cause: Cow<'static, str>,
    pub last_leader: Option<NodeId>,
    pub in_sync: Vec<NodeId>,
    pub detail: String,
    pub remedy: String,
}

impl Attention {
    pub fn new(cause: &'static str, detail: String, remedy: &str) -> Self {
        Self {
            cause: cause.into(),
            detail,
            remedy: remedy.to_owned(),
            ..Self::default()
        }
    }

    /// Builds an `Attention` by splitting `message`, of the form "detail; remedy", into those two fields.
    pub fn told(cause: &'static str, message: &dyn ToString) -> Self {
        let message = message.to_string();
        let (detail, remedy) = message
            .split_once("; ")
            .unwrap_or((&message, "check that member"));
        Self::new(cause, detail.to_owned(), remedy)
    }

    pub fn line(&self) -> String {
        let shard = self.shard.as_ref();
        let shard = shard.map_or(String::new(), |shard| format!("{shard}: "));
        format!("{shard}{}; {}", self.detail, self.remedy)
    }
}

/// Joins the names with commas.
pub fn names<T: ToString>(all: impl IntoIterator<Item = T>) -> String {
    Vec::from_iter(all.into_iter().map(|it| it.to_string())).join(", ")
}

impl ClusterState {
    /// The error message, as "cause; remedy", of a command that cannot run while the cluster is in this state.
    pub fn objection(self) -> &'static str {
        match self {
            Self::Running => "the cluster is running on etcd; no migration is in progress",
            Self::Importing => {
                "the cluster is being imported; first run `felix-uring cluster import --finish`"
            }
            Self::Frozen => {
                "the cluster was exported; first run `felix-uring cluster export --undo`"
            }
            Self::Recovering => "an import or a recovery has not finished; run it again",
        }
    }
}

impl Fence {
    /// Describes the pending removal of `name`, as "cause; remedy".
    pub fn describe(&self, name: &Name) -> String {
        format!(
            "the removal of {name} waits for {}, which may still serve it; start or reconnect them, or if they are stopped run `felix-uring cluster remove {name} --accept-loss`",
            names(&self.holders)
        )
    }
}

impl View {
    pub fn has_leader(&self, state: &ShardState) -> bool {
        let is_unchecked = !self.is_running()
            || (state.leader.storage.is_none() && !self.is_absent(&state.leader.node));
        state.refused.is_none() && (is_unchecked || self.is_present(&state.leader))
    }

    /// Whether an in-sync replica runs, and has not itself stepped down from leading the shard with a damaged disk.
    pub fn can_take_over(&self, state: &ShardState, replica: &Replica) -> bool {
        // A registration lists only the first damaged shards, so any of them counts.
        let live = self.live.get(&replica.node);
        let has_damage = live.is_some_and(|live| !live.disks.damaged.is_empty());
        self.is_present(replica) && !(has_damage && state.stepped_down.contains(&replica.node))
    }

    /// Everything that needs attention, the gravest first. Empty in a healthy cluster.
    pub fn attention(&self) -> Vec<Attention> {
        if let Some(cluster) = self.cluster.as_ref().filter(|_| !self.is_running()) {
            return vec![Attention::told("not_running", &cluster.state.objection())];
        }
        let shards = self.served_shards();
        let mut all: Vec<_> = shards
            .filter_map(|(id, state)| self.shard_attention(id, state))
            .collect();
        for id in self.nodes.keys() {
            self.add_broker_attention(id, &mut all);
        }
        for (name, _, fence) in self.fences() {
            all.push(Attention::told("removal_pending", &fence.describe(name)));
        }
        for (name, spec) in &self.specs {
            let (shards, replicas) = (spec.shards as usize, usize::from(spec.replicas));
            let states = self.shards_of(name);
            let whole = states
                .filter(|(_, it)| it.replicas.len() >= replicas)
                .count();
            if whole < shards && !self.is_dormant(name) {
                all.push(Attention::new(
                    "too_few_replicas",
                    format!("{whole} of the {shards} shards of {name} have {replicas} replicas"),
                    "wait for the copies, or start more brokers",
                ));
            }
        }
        for (key, why) in &self.unreadable {
            all.push(Attention::told(
                "unreadable",
                &format!("the key {key} {why}"),
            ));
        }
        all.sort_by_key(|it| CAUSES.iter().position(|cause| *cause == it.cause));
        all
    }

    fn add_broker_attention(&self, id: &NodeId, all: &mut Vec<Attention>) {
        let Some(live) = self.live.get(id) else {
            let remedy = "start it, or see `felix-uring cluster replace`";
            return all.push(Attention::new(
                "broker_gone",
                format!("{id} is gone"),
                remedy,
            ));
        };
        if !live.suspects.is_empty() {
            all.push(Attention::new(
                "broker_unreachable",
                format!("{id} cannot reach {}", names(live.suspects.keys())),
                "check the network and the peer certificates",
            ));
        }
        if !live.disks.stalled_cores.is_empty() {
            all.push(Attention::new(
                "disk_stalled",
                format!("a disk of {id} is stalled"),
                "check that device; in-sync replicas on working disks take over its shards",
            ));
        }
        if !live.disks.full_cores.is_empty() {
            all.push(Attention::new(
                "disk_full",
                format!("a disk of {id} is full"),
                "lower retention, remove a stream, or add a broker and rebalance",
            ));
        }
        all.extend(live.disks.damaged.iter().map(|shard| Attention {
            shard: Some(shard.clone()),
            ..Attention::new(
                "damaged",
                format!("its replica on {id} is damaged"),
                self.remedy_for_damage(id, shard),
            )
        }));
    }

    fn remedy_for_damage(&self, node: &NodeId, shard: &str) -> &'static str {
        let state = Name::parse_shard(shard).and_then(|id| self.shards.get(&id));
        let is_left_behind = state.is_some_and(|state| {
            state.accepted_loss.is_some() && !state.holders().any(|holder| holder == node)
        });
        if is_left_behind {
            "it is kept only for records that were given up; save them with `felix-uring log dump`, stop that broker and run `felix-uring log delete` there"
        } else {
            "it is repaired from another replica; if there is none, see `felix-uring status` on that broker"
        }
    }

    pub fn shard_attention(&self, id: &ShardId, state: &ShardState) -> Option<Attention> {
        let found = self.shard_problem(id, state)?;
        Some(Attention {
            shard: Some(id.to_string()),
            last_leader: Some(state.leader.node.clone()),
            in_sync: state.in_sync.iter().map(|it| it.node.clone()).collect(),
            ..found
        })
    }

    fn remedy_without_leader(&self, id: &ShardId, state: &ShardState) -> String {
        let promote = format!("see `felix-uring cluster promote {id} --accept-loss --dry-run`");
        let in_sync = [&state.leader].into_iter().chain(&state.in_sync);
        let mut missing: Vec<_> = in_sync
            .filter(|replica| !self.is_present(replica))
            .map(|replica| &replica.node)
            .collect();
        if missing.is_empty() {
            // A leader with a damaged log waits for the answers of all replicas.
            missing.extend(state.holders().filter(|node| self.is_absent(node)));
        }
        if missing.is_empty() {
            return promote;
        }
        let either = names(missing).replace(", ", " or ");
        format!("start {either} with its data, or {promote}")
    }

    fn shard_problem(&self, id: &ShardId, state: &ShardState) -> Option<Attention> {
        const LOOK: &str = "if it lasts, see `felix-uring status` on the leader";
        let (leader, has_leader) = (&state.leader.node, self.has_leader(state));
        let absent = || state.replicas.iter().filter(|node| self.is_absent(node));
        let ready = state
            .in_sync
            .iter()
            .filter(|replica| self.can_take_over(state, replica))
            .count();
        let needed = min_in_sync(state.replicas.len());
        let fault = || match &state.refused {
            Some(why) => format!("{leader} refuses to lead ({why})"),
            None if self.is_absent(leader) => format!("its leader {leader} is gone"),
            None => format!("its leader {leader} has another data directory"),
        };
        Some(if !has_leader && ready == 0 {
            Attention::new(
                "no_live_in_sync_replica",
                format!("{}, and no in-sync replica can take over", fault()),
                &self.remedy_without_leader(id, state),
            )
        } else if state.replicas.len() - absent().count() <= needed {
            let detail = format!("no majority without {}", names(absent()));
            Attention::new("no_majority", detail, "start them")
        } else if !has_leader {
            let remedy = "an in-sync replica is about to take over";
            Attention::new("failing_over", fault(), remedy)
        } else if !state.is_open() {
            Attention::new("opening", format!("{leader} has not opened it yet"), LOOK)
        } else if self.awaits_second_replica(id) {
            Attention::new(
                "quorum_pending",
                format!("only {leader} holds it, so its quorum writes wait"),
                "wait for the copy, start more brokers, or set its consistency to leader",
            )
        } else if ready < needed {
            let detail = format!("{ready} of {needed} followers of {leader} are in sync");
            Attention::new("too_few_in_sync", detail, LOOK)
        } else {
            let stays = |node: &NodeId| self.nodes[node].intent != Intent::Leaving;
            self.better_spread(id, &state.replicas, leader, stays)?;
            Attention::new(
                "one_failure_domain",
                format!(
                    "most of its replicas ({}) share a zone or rack",
                    names(&state.replicas)
                ),
                "the planner moves one as soon as a broker elsewhere is active and has room",
            )
        })
    }
}
