//! Asking brokers on their admin ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs;
use std::sync::{Once, OnceLock};
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use clap::Args;
use felix_uring_catalog::etcd::member::Trouble;
use felix_uring_catalog::etcd::rebalance::Sizes;
use felix_uring_catalog::etcd::store::Revision;
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};
use felix_uring_server::admin::AdminClient;
use felix_uring_server::admin::BrokerStatus;
use felix_uring_server::config::{AdminArgs, EtcdArgs};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::session::{Store, cluster_of};

const TIMEOUT: Duration = Duration::from_secs(5);
/// After this long a broker asks its cores again instead of repeating its last answer.
pub(super) const NEXT_LISTING: Duration = Duration::from_millis(600);

/// A process runs one command, which asks all brokers with the same credentials.
static CLIENT: OnceLock<AdminClient> = OnceLock::new();

pub(super) fn use_client(client: AdminClient) {
    CLIENT.get_or_init(|| client);
}

pub(super) fn client() -> &'static AdminClient {
    CLIENT.get_or_init(AdminClient::default)
}

/// The admin address of every broker in the catalog, and the credentials for them. Fails rather than leave a broker out,
/// because a check of the others would pass for one of the cluster.
pub(crate) fn admin_ports(catalog: &EtcdArgs) -> super::Result<(Vec<String>, AdminArgs)> {
    const REMEDY: &str =
        "name the brokers' admin addresses, as in `felix-uring status 127.0.0.1:5002`";
    let refuse = |why: &str| CommandError::usage(format!("{why}\n{REMEDY}"));
    if catalog.file().is_some() {
        return Err(refuse("a catalog file has no admin addresses"));
    }
    let (settings, admin) = (catalog.settings()).map_err(|errors| refuse(&errors.to_string()))?;
    let view = Store::connect(settings)?
        .load()
        .map_err(|error| CommandError::new(error.exit, format!("{error}\n{REMEDY}")))?;
    cluster_of(&view)?;
    let mut addrs = Vec::new();
    for (id, node) in &view.nodes {
        // Brokers that listen on loopback all register the same address.
        let own = node.admin.clone().filter(|addr| !addrs.contains(addr));
        addrs.push(own.ok_or_else(|| {
            refuse(&format!(
                "the catalog has no admin address that is {id}'s alone; see its admin-advertise"
            ))
        })?);
    }
    if addrs.is_empty() {
        return Err(refuse("no broker has joined the cluster yet"));
    }
    Ok((addrs, admin))
}

#[derive(Debug, Args)]
pub(super) struct Admins {
    /// Admin addresses of brokers, beside those that the catalog has
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    admin: Vec<String>,
}

/// One replica of a shard.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(default)]
struct Log {
    base_offset: u64,
    durable_offset: u64,
    generation: u64,
    stored_bytes: u64,
}

impl Log {
    fn describe(&self, node: &str) -> String {
        format!(
            "{node} holds offsets {} to {}, at generation {}",
            self.base_offset, self.durable_offset, self.generation
        )
    }
}

/// The replicas on each broker that has answered, by the names of their shards.
#[derive(Debug)]
pub(super) struct Logs(BTreeMap<NodeId, BTreeMap<String, Log>>);

impl Logs {
    fn get(&self, node: &NodeId, shard: &ShardId) -> Option<Log> {
        let log = self.0.get(node)?.get(&shard.to_string());
        Some(log.copied().unwrap_or_default())
    }

    /// The log end offset: 0 if the broker has no log of the shard, and `None` if it has not answered.
    pub(super) fn end(&self, node: &NodeId, shard: &ShardId) -> Option<u64> {
        Some(self.get(node, shard)?.durable_offset)
    }

    /// The highest log end offset of a stream or cache; `None` unless the leader of each shard has told its own.
    pub(super) fn highest_end(&self, view: &View, name: &Name) -> Option<u64> {
        let first_offset = view.specs.get(name)?.first_offset;
        let mut highest = first_offset;
        for (id, state) in view.shards_of(name) {
            // A leader that is below the first offset lacks the log.
            (self.end(&state.leader.node, id)).filter(|end| *end >= first_offset)?;
            let ends = state.replicas.iter().filter_map(|node| self.end(node, id));
            highest = ends.fold(highest, u64::max);
        }
        Some(highest)
    }

    /// The offsets in a broker's log of the shard; 0 if it has not answered.
    pub(super) fn records(&self, node: &NodeId, shard: &ShardId) -> u64 {
        let log = self.get(node, shard).unwrap_or_default();
        log.durable_offset.saturating_sub(log.base_offset)
    }

    /// A line for each broker that has a log of the shard.
    pub(super) fn describe(&self, shard: &ShardId) -> Vec<String> {
        let (name, all) = (shard.to_string(), self.0.iter());
        all.filter_map(|(node, logs)| Some(logs.get(&name)?.describe(node.as_str())))
            .collect()
    }

    /// Counts each shard once, by its longest replica.
    pub(super) fn contents(&self, view: &View, name: &Name) -> String {
        let (mut records, mut bytes, mut unheard) = (0, 0, 0);
        for (id, state) in view.shards_of(name) {
            let replicas = state.replicas.iter().filter_map(|node| self.get(node, id));
            match replicas.max_by_key(|log| log.durable_offset) {
                Some(log) => {
                    records += log.durable_offset.saturating_sub(log.base_offset);
                    bytes += log.stored_bytes;
                }
                None => unheard += 1,
            }
        }
        let known = format!("{name} holds {records} records in {}", ByteSize(bytes));
        match unheard {
            0 => known,
            _ => format!("{known}, not counting {unheard} shards whose brokers could not be asked"),
        }
    }
}

fn ask<T: DeserializeOwned>(
    address: &str,
    path: &str,
    timeout: Duration,
) -> Result<T, Box<dyn std::error::Error>> {
    let host = client().host_of(address)?;
    let addrs = Vec::from_iter(host.to_socket_addrs()?);
    addrs.first().ok_or("it has no address")?;
    let deadline = Instant::now() + timeout;
    loop {
        let answer = client().get_from_any(host, &addrs, path, timeout)?;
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
    pub(super) fn ask_all<T: DeserializeOwned + Send>(&self, view: &View, path: &str) -> Vec<T> {
        let known = view.nodes.values().filter_map(|node| node.admin.as_ref());
        in_parallel(known.chain(&self.admin), |address| {
            ask(address, path, TIMEOUT)
                .map_err(|error| tracing::warn!(address, %error, "a broker could not be asked"))
                .ok()
        })
    }

    /// `/status` of each broker of the cluster that answers promptly, and the error of each address that does not.
    pub(super) fn statuses(&self, view: &View) -> (Vec<BrokerStatus>, Vec<String>) {
        self.statuses_within(view, TIMEOUT / 5)
    }

    /// The same answers, with a longer wait if no broker is prompt.
    pub(super) fn patient_statuses(&self, view: &View) -> Vec<BrokerStatus> {
        let (prompt, _) = self.statuses(view);
        if prompt.is_empty() {
            return self.statuses_within(view, TIMEOUT).0;
        }
        prompt
    }

    fn statuses_within(&self, view: &View, timeout: Duration) -> (Vec<BrokerStatus>, Vec<String>) {
        let known = view.nodes.values().filter_map(|node| node.admin.as_ref());
        let answers = in_parallel(known.chain(&self.admin), |address| {
            let answer = ask::<BrokerStatus>(address, "/status", timeout);
            Some((address.clone(), answer.map_err(|it| it.to_string())))
        });
        let (mut statuses, mut errors) = (BTreeMap::new(), Vec::new());
        for (address, answer) in answers {
            let id_of =
                |status: &BrokerStatus| view.nodes.keys().find(|id| status.node_id == id.as_str());
            match answer.map(|status| (id_of(&status), status)) {
                Ok((Some(id), status)) => drop(statuses.insert(id, status)),
                Ok((None, _)) => errors.push(format!("{address}: not a broker of this cluster")),
                Err(error) => errors.push(format!("{address}: {error}")),
            }
        }
        (statuses.into_values().collect(), errors)
    }

    /// What the brokers that answer store, and could store.
    pub(super) fn sizes(&self, view: &View) -> Sizes {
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

    /// The replicas of all shards.
    pub(super) fn logs(&self, view: &View) -> Logs {
        #[derive(Deserialize)]
        struct Answer {
            node_id: NodeId,
            logs: BTreeMap<String, Log>,
        }
        let answers = self.ask_all::<Answer>(view, "/shards").into_iter();
        Logs(answers.map(|it| (it.node_id, it.logs)).collect())
    }

    /// The replicas of one shard.
    pub(super) fn replicas_of(&self, view: &View, shard: &ShardId) -> Logs {
        #[derive(Deserialize)]
        struct Answer {
            node_id: NodeId,
            log: Option<Log>,
        }
        let answers = self.ask_all::<Answer>(view, &format!("/shards/{shard}"));
        let named = |log: Option<Log>| BTreeMap::from_iter(log.map(|it| (shard.to_string(), it)));
        Logs(
            answers
                .into_iter()
                .map(|it| (it.node_id, named(it.log)))
                .collect(),
        )
    }

    /// What the brokers that have a log of the shard say of it, as JSON and as lines.
    pub(super) fn logs_of(&self, view: &View, shard: &ShardId) -> (Vec<Value>, Vec<String>) {
        let mut logs: Vec<Value> = self.ask_all(view, &format!("/shards/{shard}"));
        logs.retain(|log| !log["log"].is_null());
        logs.sort_by(|a, b| text(&a["node_id"]).cmp(text(&b["node_id"])));
        logs.dedup_by_key(|log| log["node_id"].clone());
        let line = |answer: &Value| {
            let log = Log::deserialize(&answer["log"]).unwrap_or_default();
            log.describe(text(&answer["node_id"]))
        };
        let lines = logs.iter().map(line).collect();
        (logs, lines)
    }
}

/// Calls `ask` with each address at once, and returns the answers.
pub(super) fn in_parallel<'a, T: Send>(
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
pub(super) fn statuses<'a>(
    view: &View,
    nodes: impl Iterator<Item = &'a NodeId>,
) -> Vec<BrokerStatus> {
    let nodes: BTreeSet<_> = nodes.collect();
    let admins = nodes
        .iter()
        .filter_map(|id| view.nodes.get(*id)?.admin.as_ref());
    let mut all = in_parallel(admins, |admin| {
        ask::<BrokerStatus>(admin, "/status", TIMEOUT / 5).ok()
    });
    // From here, an address may lead to another broker.
    all.retain(|status| nodes.iter().any(|id| status.node_id == id.as_str()));
    all
}

/// Whether a broker has stopped following this catalog. etcd cannot tell: restored registrations look alive at first,
/// and then like those of dead brokers.
pub(super) fn has_gone_back(statuses: &[BrokerStatus]) -> bool {
    let trouble = Trouble::WentBack.to_string();
    statuses
        .iter()
        .any(|status| status.etcd_trouble() == Some(&trouble))
}

/// The registered brokers that still send clients away. One that had lost both etcd and its peers does so for a moment
/// after it has them back.
pub(super) fn cut_off(view: &View) -> usize {
    let is_cut_off = |status: &&BrokerStatus| {
        status
            .reasons
            .iter()
            .any(|reason| reason.contains("cut off"))
    };
    statuses(view, view.live.keys())
        .iter()
        .filter(is_cut_off)
        .count()
}

/// The registered brokers that answer and do not serve that revision of the catalog yet.
pub(super) fn behind(view: &View, revision: Revision) -> usize {
    statuses(view, view.live.keys())
        .iter()
        .filter(|status| status.serves_catalog_before(revision))
        .count()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
