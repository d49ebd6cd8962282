//! `status` and `plan`: the cluster as etcd has it.

use std::io::Write;

use clap::Args;
use serde::Serialize;
use serde_json::{json, Value};

use super::brokers::{has_gone_back, text, Admins};
use super::moves::count;
use super::session::{
    cluster_of, expect_state, listing, names, seconds, shard_id, shard_name, state_of, Access,
    Store,
};
use super::Result;
use crate::catalog::engine::member::Trouble;
use crate::catalog::engine::shard::{min_in_sync, ShardState};
use crate::catalog::engine::store::StoreError;
use crate::catalog::engine::values::{ClusterState, Intent, Node};
use crate::catalog::engine::view::View;
use crate::cli::exit::Exit;
use crate::cli::status::table;
use crate::ids::{NodeId, ShardId};

#[derive(Debug, Args)]
pub(in crate::cli) struct Status {
    /// Show one shard, and what its brokers hold: stream/TENANT/NAMESPACE/NAME/SHARD
    #[arg(long, value_parser = shard_id, conflicts_with_all = ["check", "wait"])]
    shard: Option<ShardId>,
    /// Exit with 1 if anything needs attention
    #[arg(long)]
    check: bool,
    /// Like --check, after waiting until no broker or shard needs attention
    #[arg(long)]
    wait: bool,
    /// How long --wait waits
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = seconds)]
    timeout: u64,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    access: Access,
}

#[derive(Default, Serialize)]
struct Attention {
    shard: Option<String>,
    cause: &'static str,
    last_leader: Option<NodeId>,
    in_sync: Vec<NodeId>,
    detail: String,
    remedy: String,
}

impl Attention {
    fn new(cause: &'static str, detail: String, remedy: &str) -> Self {
        Self {
            cause,
            detail,
            remedy: remedy.to_owned(),
            ..Self::default()
        }
    }

    /// From a message of the form "cause; remedy".
    fn told(cause: &'static str, message: &dyn ToString) -> Self {
        let message = message.to_string();
        let (detail, remedy) = message
            .split_once("; ")
            .unwrap_or((&message, "check that member"));
        Self::new(cause, detail.to_owned(), remedy)
    }

    fn line(&self) -> String {
        let shard = self
            .shard
            .as_ref()
            .map_or(String::new(), |shard| format!("{shard}: "));
        format!("{shard}{}; {}", self.detail, self.remedy)
    }
}

fn has_leader(view: &View, state: &ShardState) -> bool {
    let is_unchecked = !view.is_running()
        || (state.leader.storage.is_none() && !view.is_absent(&state.leader.node));
    state.refused.is_none() && (is_unchecked || view.is_present(&state.leader))
}

fn shard_attention(view: &View, id: &ShardId, state: &ShardState) -> Option<Attention> {
    const LOOK: &str = "if it lasts, see `felix-uring status` on the leader";
    let leader = &state.leader.node;
    let in_sync: Vec<_> = state.in_sync.iter().map(|it| it.node.clone()).collect();
    let absent: Vec<_> = state
        .replicas
        .iter()
        .filter(|node| view.is_absent(node))
        .collect();
    let (ready, needed) = (
        state
            .in_sync
            .iter()
            .filter(|it| view.is_present(it))
            .count(),
        min_in_sync(state.replicas.len()),
    );
    let fault = match &state.refused {
        Some(why) => format!("{leader} refuses to lead ({why})"),
        None if view.is_absent(leader) => format!("its leader {leader} is gone"),
        None => format!("its leader {leader} has another data directory"),
    };
    let found = if !has_leader(view, state) && ready == 0 {
        let either = names([leader].into_iter().chain(&in_sync)).replace(", ", " or ");
        Attention::new(
            "no_live_in_sync_replica",
            format!("{fault}, and no in-sync replica runs"),
            &format!("start {either} with its data, or see `felix-uring cluster promote`"),
        )
    } else if state.replicas.len() - absent.len() <= needed {
        Attention::new(
            "no_majority",
            format!("no majority without {}", names(&absent)),
            "start them",
        )
    } else if !has_leader(view, state) {
        Attention::new(
            "failing_over",
            fault,
            "an in-sync replica is about to take over",
        )
    } else if !state.is_open() {
        Attention::new("opening", format!("{leader} has not opened it yet"), LOOK)
    } else if view.awaits_second_replica(id) {
        Attention::new(
            "quorum_pending",
            format!("only {leader} holds it, so its quorum writes wait"),
            "wait for the copy, start more brokers, or set its consistency to leader",
        )
    } else if ready < needed {
        Attention::new(
            "too_few_in_sync",
            format!("{ready} of {needed} followers of {leader} are in sync"),
            LOOK,
        )
    } else {
        return None;
    };
    Some(Attention {
        shard: Some(shard_name(id)),
        last_leader: Some(leader.clone()),
        in_sync,
        ..found
    })
}

fn attention(view: &View) -> Vec<Attention> {
    if let Err(error) = expect_state(view, ClusterState::Running) {
        return vec![Attention::told("not_running", &error)];
    }
    let mut all: Vec<_> = view
        .shards
        .iter()
        .filter_map(|(id, state)| shard_attention(view, id, state))
        .collect();
    all.sort_by_key(|it| !it.cause.starts_with("no_"));
    for id in view.nodes.keys() {
        let Some(live) = view.live.get(id) else {
            all.push(Attention::new(
                "broker_gone",
                format!("{id} is gone"),
                "start it, or see `felix-uring cluster replace`",
            ));
            continue;
        };
        if !live.suspects.is_empty() {
            all.push(Attention::new(
                "broker_unreachable",
                format!("{id} cannot reach {}", names(live.suspects.keys())),
                "check the network and the peer certificates",
            ));
        }
    }
    all.extend(super::removal::waits(view).map(|it| Attention::told("removal_pending", &it)));
    for (name, spec) in &view.specs {
        let whole = view
            .shards_of(name)
            .filter(|(_, state)| state.replicas.len() >= spec.replicas.into())
            .count();
        if whole < spec.shards as usize {
            all.push(Attention::new(
                "too_few_replicas",
                format!(
                    "{whole} of the {} shards of {name} have {} replicas",
                    spec.shards, spec.replicas
                ),
                "wait for the copies, or start more brokers",
            ));
        }
    }
    all.extend(
        view.unreadable
            .iter()
            .map(|(key, why)| Attention::told("unreadable", &format!("the key {key} {why}"))),
    );
    all
}

fn broker(view: &View, id: &NodeId, node: &Node) -> Value {
    let live = view.live.get(id);
    let state = match (live, node.intent) {
        (None, _) if !view.is_running() => "unregistered",
        (None, _) => "gone",
        (Some(live), _) if live.stopping => "stopping",
        (_, Intent::Active) => "live",
        (_, Intent::Draining) => "draining",
        (_, Intent::Leaving) => "leaving",
    };
    let now_s = std::time::UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_secs());
    json!({
        "node": id, "zone": node.zone, "rack": node.rack, "weight": node.weight, "state": state,
        "client": node.client, "admin": node.admin,
        "leads": count(view, |it| it.leader.node == *id),
        "in_sync": count(view, |it| it.is_in_sync(id)),
        "holds": count(view, |it| it.holders().any(|node| node == id)),
        "uptime_s": live.map(|live| now_s.saturating_sub(live.started_s)),
    })
}

fn etcd(store: &Store, attention: &mut Vec<Attention>) -> Value {
    let members = store.0.health();
    let healthy = || {
        members
            .iter()
            .filter_map(|(_, health)| health.as_ref().ok())
    };
    let mut up = members.len();
    for (endpoint, health) in &members {
        if let Err(error @ StoreError::Unavailable(_)) = health {
            up -= 1;
            attention.push(Attention::told(
                "etcd_member_down",
                &format!("{endpoint}: {error}"),
            ));
        }
    }
    if healthy().any(|it| it.is_full) {
        attention.insert(0, Attention::told("catalog_full", &StoreError::Full));
    }
    json!({ "up": up, "endpoints": members.len(), "used_bytes": healthy().map(|it| it.used_bytes).max() })
}

impl Status {
    pub fn run(&self, out: &mut dyn Write) -> Result<Exit> {
        let store = self.access.open()?;
        if self.wait {
            // What is left is reported below.
            let _ = store.wait(self.timeout, |view| attention(view).len());
        }
        let view = store.load()?;
        let cluster = cluster_of(&view)?;
        if let Some(id) = &self.shard {
            return self.shard(&view, id, out).map(|()| Exit::Done);
        }
        let mut attention = attention(&view);
        if has_gone_back(&view) {
            attention.insert(0, Attention::told("went_back", &Trouble::WentBack));
        }
        let etcd = etcd(&store, &mut attention);
        let brokers: Vec<_> = view
            .nodes
            .iter()
            .map(|(id, node)| broker(&view, id, node))
            .collect();
        let declared = view.specs.iter().map(|(name, spec)| {
            let mut row = json!(*spec.value);
            row["name"] = name.to_string().into();
            let is_ready =
                |it: &ShardState| it.is_open() && it.replicas.len() >= spec.replicas.into();
            let ready = view.shards_of(name).filter(|(_, it)| is_ready(it)).count();
            row["pending"] = (spec.shards as usize).saturating_sub(ready).into();
            row
        });
        let declared: Vec<_> = declared.collect();
        let total = view.shards.len();
        let leaderless = count(&view, |it| !has_leader(&view, it));
        let open = count(&view, |it| has_leader(&view, it) && it.is_open());
        let opening = total - open - leaderless;
        let degraded = count(&view, |it| {
            it.replicas.iter().any(|node| view.is_absent(node))
        });
        let moving = count(&view, |it| next_step(it).is_some());
        let planner = view.planner().map(|holder| &holder.node);
        let json = json!({
            "cluster": *cluster.value, "revision": view.revision, "etcd": etcd, "planner": planner,
            "brokers": brokers, "declared": declared, "attention": attention,
            "shards": {
                "total": total, "open": open, "opening": opening, "without_leader": leaderless,
                "replica_missing": degraded, "moving": moving,
            },
        });
        let name = cluster
            .name
            .clone()
            .unwrap_or_else(|| cluster.id.to_string());
        let planner = planner.map_or("none", NodeId::as_str);
        let mut parts = vec![
            format!("cluster {name}: {}; etcd {} of {} up; planner {planner}", text(&json["cluster"]["state"]), etcd["up"], etcd["endpoints"]),
            table(&["node", "zone", "state", "leads", "in_sync", "holds", "uptime_s"], &brokers),
            table(&["name", "shards", "replicas", "consistency", "pending"], &declared),
            format!("{total} shards: {open} open, {opening} opening, {leaderless} without a leader; {degraded} with a replica missing; {moving} moving"),
        ];
        if !attention.is_empty() {
            parts.push(listing(
                "needs attention:",
                &attention.iter().map(Attention::line).collect::<Vec<_>>(),
            ));
        }
        self.access.print(out, &json, &parts.join("\n\n"))?;
        let has_failed = (self.check || self.wait) && !attention.is_empty();
        Ok(if has_failed { Exit::Failed } else { Exit::Done })
    }

    fn shard(&self, view: &View, id: &ShardId, out: &mut dyn Write) -> Result<()> {
        let state = state_of(view, id)?;
        let (logs, mut lines) = self.admins.logs_of(view, id);
        let attention = shard_attention(view, id, state);
        lines.extend(
            next_step(state)
                .into_iter()
                .chain(attention.as_ref().map(Attention::line)),
        );
        let (name, in_sync) = (
            shard_name(id),
            names(state.in_sync.iter().map(|it| &it.node)),
        );
        let heading = format!(
            "{name}: generation {}, leader {}, replicas [{}], in sync [{in_sync}]",
            state.generation,
            state.leader.node,
            names(&state.replicas)
        );
        let json =
            json!({ "shard": name, "state": *state.value, "logs": logs, "attention": attention });
        self.access.print(out, &json, &listing(&heading, &lines))
    }
}

fn next_step(state: &ShardState) -> Option<String> {
    match (&state.successor, state.joining.first()) {
        (Some(node), _) => Some(format!("handing over to {node}")),
        (_, Some(node)) => Some(format!("copying to {node}")),
        _ => state.goal.as_ref().map(|_| "waiting".to_owned()),
    }
}

pub(super) fn plan(access: &Access, out: &mut dyn Write) -> Result<()> {
    let view = access.open()?.load()?;
    cluster_of(&view)?;
    let moves = view
        .shards
        .iter()
        .filter_map(|(id, state)| Some((next_step(state)?, shard_name(id), state)));
    let mut moves: Vec<_> = moves.collect();
    moves.sort_by(|a, b| a.0.cmp(&b.0));
    let (json, lines): (Vec<_>, Vec<_>) = (moves.iter())
        .map(|(step, shard, state)| {
            let line = format!("{shard}: {} -> {}; {step}", names(&state.replicas), names(state.target()));
            (json!({ "shard": shard, "from": state.replicas, "to": state.target(), "step": step }), line)
        })
        .unzip();
    access.print(
        out,
        &json!({ "moves": json }),
        &listing(&format!("{} shards are moving", lines.len()), &lines),
    )
}
