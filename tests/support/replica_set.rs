//! Helpers for replicated shards of real brokers: compare replicas on disk, read their status, and edit assignments.

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_uring::wire::client::messages::StartAt;
use felix_uring_server::local_cluster::{NAMESPACE, ShardedSpec, TENANT};
use serde_json::Value;
use storage_uring::offline::{OfflineLog, Reader};
use storage_uring::{LogKind, LogName};

use super::brokers::Brokers;
use super::client::{Client, Stream};

/// One log of one shard.
#[derive(Debug, Clone, Copy)]
pub struct Log {
    pub kind: LogKind,
    pub name: &'static str,
    pub shard: u32,
}

impl Log {
    pub const fn of(kind: LogKind, name: &'static str) -> Self {
        Self {
            kind,
            name,
            shard: 0,
        }
    }

    pub fn full_name(self) -> LogName {
        LogName {
            kind: self.kind,
            tenant: TENANT.into(),
            namespace: NAMESPACE.into(),
            name: self.name.into(),
            shard: self.shard,
        }
    }
}

/// One replica of a log, read from the disk of a stopped broker.
#[derive(Debug, PartialEq, Eq)]
pub struct Copy {
    pub base: u64,
    pub records: Vec<Bytes>,
    /// The generation history: generation, first offset and leader.
    pub history: Vec<(u64, u64, String)>,
    pub accepted: u64,
}

impl Copy {
    pub fn tail(&self) -> u64 {
        self.base + self.records.len() as u64
    }

    /// The record at an offset.
    pub fn at(&self, offset: u64) -> Option<&Bytes> {
        let place = usize::try_from(offset.checked_sub(self.base)?).ok()?;
        self.records.get(place)
    }
}

/// A stream or cache of one shard, led by node 0, with `replicas` replicas.
pub fn replicated(name: &str, replicas: u16, consistency: &str) -> ShardedSpec {
    ShardedSpec {
        replicas,
        consistency: Some(consistency.to_string()),
        ..ShardedSpec::new(name, 1).led_by(&[0])
    }
}

pub async fn client(brokers: &Brokers, node: usize) -> (Client, Stream) {
    let client = Client::connect(brokers, node).await;
    let stream = client.stream(&brokers.token()).await;
    (client, stream)
}

/// One node's replica of a log; its broker must not be running. `None` when it has none.
pub fn replica_of(brokers: &Brokers, node: usize, log: Log) -> Option<Copy> {
    let dir = brokers.cluster.node(node).data_dir();
    let mut reader = Reader::open(dir, 2).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let found = reader.log(&log.full_name())?;
    let (base, tail, id) = (found.base, found.tail, found.id);
    let history = found.history.iter();
    let history = history
        .map(|entry| (entry.generation, entry.start, entry.leader.to_string()))
        .collect();
    let accepted = found.accepted;
    let mut records = Vec::new();
    let mut next = base;
    while next < tail {
        let batch = reader.read(id, next, 1 << 20).expect("readable");
        assert_eq!(batch.first_offset, next);
        assert!(!batch.records.is_empty());
        let read = batch.records.iter();
        records.extend(read.map(|record| Bytes::copy_from_slice(record)));
        next = batch.next_offset;
    }
    Some(Copy {
        base,
        records,
        history,
        accepted,
    })
}

/// Stops all brokers, asserts that the replicas of a log on `nodes` match byte for byte, and returns the replica of
/// `nodes[0]`.
pub fn assert_replicas_equal(brokers: &mut Brokers, nodes: &[usize], log: Log) -> Copy {
    brokers.cluster.stop().unwrap_or_else(|e| panic!("{e}"));
    equal_replicas(brokers, nodes, log)
}

/// Like `assert_replicas_equal`, for brokers that are already stopped.
pub fn equal_replicas(brokers: &Brokers, nodes: &[usize], log: Log) -> Copy {
    let copy = |node| {
        let copy = replica_of(brokers, node, log);
        copy.unwrap_or_else(|| panic!("node {node} has no replica of {log:?}"))
    };
    let first = copy(nodes[0]);
    for node in &nodes[1..] {
        let other = copy(*node);
        let tails = (first.tail(), other.tail());
        assert_eq!(tails.0, tails.1, "tail of {log:?} on node {node}");
        let base = first.base.max(other.base);
        let differs = (base..tails.0).find(|offset| first.at(*offset) != other.at(*offset));
        assert_eq!(differs, None, "{log:?} on node {node}");
    }
    first
}

/// A log's entry in a node's `/status`, as leader or follower; `Null` if it is not listed.
pub fn status_of(brokers: &Brokers, node: usize, log: Log) -> Value {
    log_in(&brokers.status(node), log)
}

/// A log's entry in a `/status` that the caller has fetched, so that it can check other fields of the same snapshot.
fn log_in(status: &Value, log: Log) -> Value {
    let (kind, word) = match log.kind {
        LogKind::Stream => ("stream", "stream"),
        LogKind::Cache => ("cache", "cache"),
        LogKind::Cursors => ("stream", "group_cursors"),
        LogKind::DeadLetters => ("stream", "group_dead_letters"),
        LogKind::Counters => ("cache", "counters"),
    };
    let leads = format!("{kind}:{TENANT}/{NAMESPACE}/{}#{}", log.name, log.shard);
    let follows = format!("{leads}/{word}");
    let cores = status["cores"].as_array().cloned().unwrap_or_default();
    let shards = cores
        .iter()
        .flat_map(|core| core["shards"].as_array().cloned().unwrap_or_default());
    let mut found = shards.filter(|shard| {
        let name = shard["shard"].as_str().unwrap_or_default();
        name == follows || (name == leads && shard["role"] == "leader")
    });
    found.next().unwrap_or_default()
}

/// The tail of a node's replica, from its status.
pub fn tail_of(brokers: &Brokers, node: usize, log: Log) -> u64 {
    let status = status_of(brokers, node, log);
    status["next_offset"].as_u64().unwrap_or(0)
}

/// Waits until a replica's tail is at least `least`.
pub async fn wait_tail(brokers: &Brokers, node: usize, log: Log, least: u64) {
    let reaches =
        |status: &Value| log_in(status, log)["next_offset"].as_u64().unwrap_or(0) >= least;
    let what = format!("tail {least} of {log:?}");
    brokers.wait_status(node, &what, reaches).await;
}

/// Waits until the leader's `/status` shows at least `least` durable records, and every follower caught up.
pub async fn wait_level(brokers: &Brokers, leader: usize, log: Log, least: u64) {
    // Wait for a fresh `/status`. A stale one could pass the check below too early: if a retried publish was stored
    // twice, the log had `least` records before the last publish.
    brokers.wait_fresh_status(leader).await;
    let lags = |core: &Value| {
        let replication = &core["replication"];
        replication["lag_records"] != 0 || replication["halted"] != serde_json::json!([])
    };
    let is_level = |status: &Value| {
        let cores = status["cores"].as_array().cloned().unwrap_or_default();
        let shard = log_in(status, log);
        !cores.iter().any(lags)
            && shard["durable_offset"].as_u64() >= Some(least)
            && shard["opening"] == "open"
    };
    brokers.wait_status(leader, "no lag", is_level).await;
}

/// Waits until a node leads the shard and takes writes.
pub async fn wait_open(brokers: &Brokers, leader: usize, log: Log) {
    let is_open = |status: &Value| log_in(status, log)["opening"] == "open";
    brokers.wait_status(leader, "an open shard", is_open).await;
}

/// Waits until a node leads the shard at a generation and takes writes.
pub async fn wait_open_at(brokers: &Brokers, leader: usize, log: Log, generation: u64) -> Value {
    let is_open = |status: &Value| {
        let shard = log_in(status, log);
        shard["opening"] == "open" && shard["generation"] == generation
    };
    let what = format!("an open shard at generation {generation}");
    log_in(&brokers.wait_status(leader, &what, is_open).await, log)
}

/// Waits until a leader has committed all records that it held when it opened at a generation.
pub async fn wait_mark_past_all(brokers: &Brokers, leader: usize, log: Log, generation: u64) {
    let held = wait_open_at(brokers, leader, log, generation).await;
    let held = held["next_offset"].as_u64().expect("an offset");
    let is_past = |status: &Value| log_in(status, log)["mark"].as_u64() >= Some(held);
    let what = format!("a mark at {held}");
    brokers.wait_status(leader, &what, is_past).await;
}

/// Edits the catalog file: assigns shard 0 of the stream or cache `name` to `nodes`, leader first, at `generation`.
pub fn assign(brokers: &Brokers, kind: &str, name: &str, generation: u64, nodes: &[usize]) {
    let id = |node: &usize| format!("node-{}", node + 1);
    brokers.edit_catalog(|catalog| {
        let find = |catalog: &mut toml::Table, table: &str| -> usize {
            let tables = catalog[table].as_array().expect("tables");
            let is_it = |entry: &toml::Value| {
                let is_kind = table != "assignment"
                    || entry
                        .get("kind")
                        .and_then(toml::Value::as_str)
                        .unwrap_or("stream")
                        == kind;
                is_kind && entry.get("name").and_then(toml::Value::as_str) == Some(name)
            };
            tables.iter().position(is_it).expect("an entry")
        };
        let at = find(catalog, "assignment");
        let assignment = catalog["assignment"][at].as_table_mut().expect("a table");
        assignment.insert("leader".into(), id(&nodes[0]).into());
        assignment.insert("generation".into(), (generation as i64).into());
        let holders: Vec<toml::Value> = nodes.iter().map(|node| id(node).into()).collect();
        assignment.insert("replicas".into(), holders.into());
    });
}

/// Subscribes at a node, and returns the first `count` records.
pub async fn read_all(
    brokers: &Brokers,
    node: usize,
    name: &str,
    count: usize,
) -> Vec<(u64, Bytes)> {
    let (reader, _stream) = client(brokers, node).await;
    let mut events = reader
        .subscribe(&brokers.token(), name, StartAt::Earliest)
        .await;
    let mut seen = Vec::new();
    while seen.len() < count {
        seen.extend(events.take(1).await);
    }
    seen
}

/// The generations in a log's history, oldest first, read from the disk of a broker that may be running.
#[derive(Debug)]
pub struct History(Vec<u64>);

impl History {
    /// History and tail of a node's replica.
    pub fn of(brokers: &Brokers, node: usize, log: Log) -> (Self, u64) {
        let (_, found) = open_replica(brokers, node, log);
        let generations = found.history.iter().map(|entry| entry.generation);
        (Self(generations.collect()), found.tail)
    }

    /// The newest generation.
    pub fn newest(&self) -> Option<u64> {
        self.0.last().copied()
    }

    /// Reads a log's records from offset `from` on, from the disk of a broker that may be running.
    pub fn records(brokers: &Brokers, node: usize, log: Log, from: u64) -> BTreeMap<u64, Bytes> {
        let (mut reader, found) = open_replica(brokers, node, log);
        let mut next = from.max(found.base);
        let mut records = BTreeMap::new();
        while next < found.tail {
            let batch = reader.read(found.id, next, 1 << 20).expect("readable");
            for (offset, record) in (batch.first_offset..).zip(&batch.records) {
                records.insert(offset, Bytes::copy_from_slice(record));
            }
            next = batch.next_offset;
        }
        records
    }
}

/// Opens a node's replica of a log, which must exist.
fn open_replica(brokers: &Brokers, node: usize, log: Log) -> (Reader, OfflineLog) {
    let dir = brokers.cluster.node(node).data_dir();
    let reader = Reader::open(dir, 2).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let found = reader.log(&log.full_name());
    let found = found.unwrap_or_else(|| panic!("node {node} has no replica of {log:?}"));
    (reader, found)
}
