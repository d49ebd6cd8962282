//! Asking brokers on their admin ports.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs;
use std::sync::{Once, OnceLock};
use std::time::{Duration, Instant};

use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::admin::AdminClient;
use crate::catalog::engine::key::Name;
use crate::catalog::engine::member::Trouble;
use crate::catalog::engine::rebalance::Sizes;
use crate::catalog::engine::store::Revision;
use crate::catalog::engine::view::View;
use crate::ids::{NodeId, ShardId};

const TIMEOUT: Duration = Duration::from_secs(5);

/// A process runs one command, which asks all brokers with the same credentials.
static CLIENT: OnceLock<AdminClient> = OnceLock::new();

pub(super) fn use_client(client: AdminClient) {
    CLIENT.get_or_init(|| client);
}

pub(super) fn client() -> &'static AdminClient {
    CLIENT.get_or_init(AdminClient::default)
}

#[derive(Debug, Args)]
pub(super) struct Admins {
    /// Admin addresses of brokers, beside those that the catalog has
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    admin: Vec<String>,
}

fn ask<T: DeserializeOwned>(
    address: &str,
    path: &str,
    timeout: Duration,
) -> Result<T, Box<dyn std::error::Error>> {
    let host = client().host_of(address)?;
    let addr = host.to_socket_addrs()?.next().ok_or("it has no address")?;
    let deadline = Instant::now() + timeout;
    loop {
        let answer = client().get(host, addr, path, timeout)?;
        if let Some(why) = answer.refusal() {
            // Some callers pass over a broker that does not answer, but this one would if it were asked rightly.
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                tracing::warn!("{host} refuses, so this command cannot check it: {why}")
            });
        }
        match answer.status {
            200 => return Ok(serde_json::from_str(&answer.body)?),
            202 if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(100)),
            status => return Err(format!("{path} answers with status {status}").into()),
        }
    }
}

impl Admins {
    /// Asks all at once. Answers name their broker, since an address may reach another one from here.
    pub fn ask_all<T: DeserializeOwned + Send>(&self, view: &View, path: &str) -> Vec<T> {
        let known = view.nodes.values().filter_map(|node| node.admin.as_ref());
        in_parallel(known.chain(&self.admin), |address| {
            ask(address, path, TIMEOUT)
                .map_err(|error| tracing::warn!(address, %error, "a broker could not be asked"))
                .ok()
        })
    }

    /// What the brokers that answer store, and could store.
    pub fn sizes(&self, view: &View) -> Sizes {
        let mut sizes = Sizes::default();
        for answer in self.ask_all::<Value>(view, "/sizes") {
            let Ok(node) = NodeId::new(text(&answer["node_id"])) else {
                continue;
            };
            let mut capacity = answer["headroom_bytes"].as_u64().unwrap_or(0);
            for (name, bytes) in answer["shards"].as_object().into_iter().flatten() {
                let bytes = bytes.as_u64().unwrap_or(0);
                capacity += bytes;
                let is_replica = |id: &ShardId| {
                    view.shards
                        .get(id)
                        .is_some_and(|it| it.replicas.contains(&node))
                };
                if let Some(shard) = Name::parse_shard(name).filter(is_replica) {
                    let largest = sizes.shards.entry(shard).or_default();
                    *largest = bytes.max(*largest);
                }
            }
            sizes.capacities.insert(node, capacity);
        }
        sizes
    }

    /// What the brokers that have a log of the shard say of it, as JSON and as lines.
    pub fn logs_of(&self, view: &View, shard: &ShardId) -> (Vec<Value>, Vec<String>) {
        let mut logs: Vec<Value> = self.ask_all(view, &format!("/shards/{shard}"));
        logs.retain(|log| !log["log"].is_null());
        logs.sort_by(|a, b| text(&a["node_id"]).cmp(text(&b["node_id"])));
        logs.dedup_by_key(|log| log["node_id"].clone());
        let line = |answer: &Value| {
            let (node, log) = (text(&answer["node_id"]), &answer["log"]);
            format!(
                "{node} holds offsets {} to {}, at generation {}",
                log["base_offset"], log["durable_offset"], log["generation"]
            )
        };
        let lines = logs.iter().map(line).collect();
        (logs, lines)
    }
}

/// Calls `ask` with each address at once, and returns the answers.
fn in_parallel<'a, T: Send>(
    addresses: impl IntoIterator<Item = &'a String>,
    ask: impl Fn(&String) -> Option<T> + Sync,
) -> Vec<T> {
    let (addresses, ask) = (BTreeSet::from_iter(addresses), &ask);
    std::thread::scope(|scope| {
        let asked = addresses.into_iter().map(|it| scope.spawn(move || ask(it)));
        let answers = Vec::from_iter(asked).into_iter();
        answers.filter_map(|thread| thread.join().ok()?).collect()
    })
}

/// `/status` of those of the brokers that answer promptly. The operator's host may not reach their admin ports.
pub(super) fn statuses<'a>(view: &View, nodes: impl Iterator<Item = &'a NodeId>) -> Vec<Value> {
    let nodes: BTreeSet<_> = nodes.collect();
    let admins = nodes
        .iter()
        .filter_map(|id| view.nodes.get(*id)?.admin.as_ref());
    let mut all = in_parallel(admins, |admin| {
        ask::<Value>(admin, "/status", TIMEOUT / 5).ok()
    });
    // From here, an address may lead to another broker.
    all.retain(|status| nodes.iter().any(|id| status["node_id"] == id.as_str()));
    all
}

/// Whether a broker has stopped following this catalog. etcd cannot tell: restored registrations look alive at first,
/// and then like those of dead brokers.
pub(super) fn has_gone_back(statuses: &[Value]) -> bool {
    let trouble = Trouble::WentBack.to_string();
    statuses
        .iter()
        .any(|it| it["catalog"]["trouble"] == trouble)
}

/// The registered brokers that answer and do not serve that revision of the catalog yet.
pub(super) fn behind(view: &View, revision: Revision) -> usize {
    let is_behind = |status: &&Value| {
        let catalog = &status["catalog"];
        // An older release tells only what it has read.
        let served = catalog
            .get("served_revision")
            .unwrap_or(&catalog["revision"]);
        status["state"] != "draining" && served.as_u64().is_some_and(|it| it < revision)
    };
    statuses(view, view.live.keys())
        .iter()
        .filter(is_behind)
        .count()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
