//! `status` and `plan`: the cluster as etcd has it.

use std::cell::Cell;
use std::io::Write;
use std::sync::Once;
use std::time::{Duration, Instant};

use clap::Args;
use felix_uring_catalog::etcd::health::Attention;
use felix_uring_catalog::etcd::member::Trouble;
use felix_uring_catalog::etcd::planner::HeldBack;
use felix_uring_catalog::etcd::shard::ShardState;
use felix_uring_catalog::etcd::store::StoreError;
use felix_uring_catalog::etcd::values::{Intent, Node};
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::exit::Exit;
use felix_uring_protocol::ids::{NodeId, ShardId};
use felix_uring_server::admin::BrokerStatus;
use felix_uring_server::admin::health::own_problems;
use felix_uring_server::tls::served::{ClientTrust, ServedCertificate};
use serde_json::{Value, json};

use super::brokers::{Admins, has_gone_back, text};
use super::list::describe_dormant;
use super::moves::{count, describe};
use super::session::{Access, Store, cluster_of, listing, names, seconds, shard_id, state_of};
use super::{Result, client_ports};
use crate::client_trust::{FITS_NONE, RENEWAL_PATIENCE, TrustArgs};
use crate::status::{await_fresh_reports, table};

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Show one shard, and what its brokers hold: stream/TENANT/NAMESPACE/NAME/SHARD
    #[arg(long, value_parser = shard_id, conflicts_with_all = ["check", "wait"])]
    shard: Option<ShardId>,
    /// Exit with 1 if anything needs attention, clients cannot reach or verify a broker, or no broker can be asked
    #[arg(long)]
    check: bool,
    /// Like --check, after waiting until no broker or shard needs attention
    #[arg(long)]
    wait: bool,
    /// How long --wait waits
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = seconds)]
    timeout: u64,
    /// Do not try the brokers' client ports, which --check and --wait otherwise do
    #[arg(long)]
    skip_client_ports: bool,
    /// Do not ask the brokers on their admin ports; problems that only a broker knows of then go unnoticed
    #[arg(long, conflicts_with_all = ["admin", "shard"])]
    skip_admin_ports: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    trust: TrustArgs,
}

/// One look at the cluster.
struct Findings {
    attention: Vec<Attention>,
    /// `/status` of the brokers that have answered.
    statuses: Vec<BrokerStatus>,
    /// The clients' settings that this command was given fit no broker.
    is_wait_futile: bool,
}

/// How long `--check` gives the brokers' own reports, which are a second old, to clear.
const REPORTS_CLEAR_S: u64 = 3;

/// What the catalog shows, and what the brokers say of themselves.
fn attention(view: &View, statuses: &[BrokerStatus]) -> Vec<Attention> {
    let mut all = view.attention();
    if has_gone_back(statuses) {
        all.insert(0, Attention::told("went_back", &Trouble::WentBack));
    }
    for status in statuses {
        let remedy = "see `felix-uring status` on that broker";
        let found = |problem| {
            Attention::new(
                "broker_problem",
                format!("{}: {problem}", status.node_id),
                remedy,
            )
        };
        all.extend(own_problems(status).into_iter().map(found));
    }
    all
}

fn broker(view: &View, id: &NodeId, node: &Node, statuses: &[BrokerStatus]) -> Value {
    let status = statuses.iter().find(|status| status.node_id == id.as_str());
    let cores = status.map(|status| status.cores.len() as u64);
    let live = view.live.get(id);
    let state = match (live, node.intent) {
        (None, _) if !view.is_running() => "unregistered",
        (None, _) => "gone",
        (Some(live), _) if live.stopping => "stopping",
        (_, Intent::Active) => "live",
        (_, Intent::Draining) => "draining",
        (_, Intent::Leaving) => "leaving",
    };
    json!({
        "node": id, "zone": node.zone, "rack": node.rack, "weight": node.weight, "state": state,
        "client": node.client, "admin": node.admin,
        "leads": count(view, |it| it.leader.node == *id),
        "in_sync": count(view, |it| it.is_in_sync(id)),
        "holds": count(view, |it| it.holders().any(|node| node == id)),
        "used_percent": live.map(|live| live.disks.used_percent),
        "uptime_s": live.map(|live| crate::now_s().saturating_sub(live.started_s)),
        "version": status.map(|status| &status.version),
        "cores": cores.or(node.cores.map(u64::from)),
        "restart_for_cores": status.map(|status| status.restart_for_cores),
    })
}

/// No problem, or a rolling restart that waits for a healthy cluster would stop after its first broker.
fn describe_owed_restarts(brokers: &[Value]) -> Option<String> {
    let owing = (brokers.iter()).filter(|broker| broker["restart_for_cores"] == true);
    let nodes = Vec::from_iter(owing.map(|broker| text(&broker["node"])));
    (!nodes.is_empty()).then(|| {
        format!(
            "restart in turn, so that shards get the cores that a rebalance has chosen: {}",
            nodes.join(", ")
        )
    })
}

/// A line for an entry of the planner's `held_back`.
fn describe_held_back(broker: &HeldBack) -> String {
    let time_left = broker
        .left_s
        .map(|seconds| format!(", for up to {seconds} s more"));
    format!(
        "{} is held back from leading {} of its shards because it {}{}",
        broker.node,
        broker.shards,
        broker.reason,
        time_left.unwrap_or_default()
    )
}

fn etcd(store: &Store, attention: &mut Vec<Attention>) -> Value {
    let members = store.client.health();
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
    /// Everything that needs attention. A check, which has `trust`, adds what it cannot reach or verify from this host.
    fn examine(&self, view: &View, trust: Option<&ClientTrust>, waited: Duration) -> Findings {
        let (statuses, errors) = match self.skip_admin_ports {
            true => Default::default(),
            false => self.admins.statuses(view),
        };
        let mut all = attention(view, &statuses);
        let Some(trust) = trust else {
            return Findings {
                attention: all,
                statuses,
                is_wait_futile: false,
            };
        };
        let (served, mut unreached) = if self.skip_client_ports {
            let served = statuses.iter().filter_map(ServedCertificate::from_status);
            (served.collect(), Vec::new())
        } else {
            client_ports::examine(view, &statuses)
        };
        unreached.extend(client_ports::refusals(&served, trust));
        let is_unasked = |id: &&NodeId| {
            !self.skip_admin_ports && !statuses.iter().any(|it| it.node_id == id.as_str())
        };
        let unasked = names(view.live.keys().filter(is_unasked));
        if statuses.is_empty() && !self.skip_admin_ports {
            let why = errors.first().map_or("none has an admin address", |it| it);
            unreached.push(Attention::new(
                "no_broker_verified",
                format!("no broker could be asked for its status ({why})"),
                "check admin-advertise, --admin-ca and --admin-token-file. To go by etcd alone, add --skip-admin-ports",
            ));
        } else if !unasked.is_empty() {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                tracing::warn!(
                    errors = names(errors),
                    "{unasked} could not be asked, so only etcd speaks for them"
                )
            });
        }
        let is_wait_futile =
            self.wait && waited >= RENEWAL_PATIENCE && trust.fits_none(&served, crate::now_s());
        if is_wait_futile {
            tracing::warn!("{FITS_NONE}");
        } else if let Some(first) = unreached.first().filter(|_| self.wait && all.is_empty()) {
            // The cause may be with this host, and then no wait helps.
            static WARNED: Once = Once::new();
            WARNED.call_once(|| tracing::warn!("waiting, because {}", first.line()));
        }
        all.extend(unreached);
        Findings {
            attention: all,
            statuses,
            is_wait_futile,
        }
    }

    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<Exit> {
        let store = self.access.open()?;
        let trust = (self.check || self.wait).then(|| self.trust.load());
        let trust = trust.transpose()?;
        let patience_s = match self.wait {
            true => Some(self.timeout),
            false => self.check.then_some(REPORTS_CLEAR_S),
        };
        if self.wait {
            await_fresh_reports(Duration::from_secs(self.timeout));
        }
        // The last look is the one reported. Another could show a passing problem, and fail a wait before its timeout.
        let last = Cell::new(None);
        let began = Instant::now();
        let pending = |view: &View| {
            let found = self.examine(view, trust.as_ref(), began.elapsed());
            // `--check` does not wait for what the catalog shows.
            let waits = !found.is_wait_futile && (self.wait || view.attention().is_empty());
            let count = if waits { found.attention.len() } else { 0 };
            last.set(Some(found));
            count
        };
        let settled = patience_s.and_then(|it| store.wait(it, pending).ok());
        let view = settled.map_or_else(|| store.load(), Ok)?;
        let cluster = cluster_of(&view)?;
        if let Some(id) = &self.shard {
            return self.shard(&view, id, out).map(|()| Exit::Done);
        }
        let Findings {
            mut attention,
            statuses,
            ..
        } = last
            .take()
            .unwrap_or_else(|| self.examine(&view, trust.as_ref(), Duration::ZERO));
        let etcd = etcd(&store, &mut attention);
        let brokers: Vec<_> = view
            .nodes
            .iter()
            .map(|(id, node)| broker(&view, id, node, &statuses))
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
        let total = view.served_shards().count();
        let leaderless = count(&view, |it| !view.has_leader(it));
        let open = count(&view, |it| view.has_leader(it) && it.is_open());
        let opening = total - open - leaderless;
        let degraded = count(&view, |it| {
            it.replicas.iter().any(|node| view.is_absent(node))
        });
        let moving = count(&view, |it| next_step(it).is_some());
        let planner = view.planner().map(|holder| &holder.node);
        let held_back = statuses
            .iter()
            .filter_map(BrokerStatus::etcd)
            .flat_map(|etcd| &etcd.held_back);
        let held_back = Vec::from_iter(held_back);
        let waits = view.waits();
        let json = json!({
            "held_back": held_back, "waits": waits,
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
            format!(
                "cluster {name}: {}; etcd {} of {} up; planner {planner}",
                text(&json["cluster"]["state"]),
                etcd["up"],
                etcd["endpoints"]
            ),
            table(
                &[
                    "node",
                    "zone",
                    "state",
                    "leads",
                    "in_sync",
                    "holds",
                    "used_percent",
                    "uptime_s",
                    "version",
                    "cores",
                ],
                &brokers,
            ),
            table(
                &["name", "shards", "replicas", "consistency", "pending"],
                &declared,
            ),
            format!(
                "{total} shards: {open} open, {opening} opening, {leaderless} without a leader; {degraded} with a replica missing; {moving} moving"
            ),
        ];
        let waits = Vec::from_iter(
            waits
                .into_iter()
                .chain(held_back.into_iter().map(describe_held_back)),
        );
        parts.extend((!waits.is_empty()).then(|| listing("waiting:", &waits)));
        parts.extend(describe_dormant(&view));
        parts.extend(describe_owed_restarts(&brokers));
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
        let attention = view.shard_attention(id, state);
        lines.extend(
            next_step(state)
                .into_iter()
                .chain(attention.as_ref().map(Attention::line)),
        );
        let (name, in_sync) = (
            id.to_string(),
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
        .served_shards()
        .filter_map(|(id, state)| Some((next_step(state)?, id.to_string(), state)));
    let mut moves: Vec<_> = moves.collect();
    moves.sort_by(|a, b| a.0.cmp(&b.0));
    let (json, lines): (Vec<_>, Vec<_>) = (moves.iter())
        .map(|(step, shard, state)| {
            let leads = state.goal.as_ref().filter(|goal| goal.first_leads).map(|goal| &goal.replicas[0]);
            let line = format!("{shard}: {}; {step}", describe(state, state.target(), state.successor.as_ref().or(leads)));
            (json!({ "shard": shard, "from": state.replicas, "to": state.target(), "step": step }), line)
        })
        .unzip();
    let mut text = listing(&format!("{} shards are moving", lines.len()), &lines);
    let waits = view.waits();
    if !waits.is_empty() {
        text = format!("{text}\n{}", listing("waiting:", &waits));
    }
    access.print(out, &json!({ "moves": json, "waits": waits }), &text)
}
