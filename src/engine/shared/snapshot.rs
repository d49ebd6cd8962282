//! What cores and control threads publish for `/status`: plain data, made of text and numbers so
//! that no type of the data path has to be shared with another thread.

use std::sync::Arc;

use felix_uring_catalog::etcd::values::Id;
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::guard::Progress;
use felix_uring_protocol::ids::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

/// One core, as it saw itself when it published.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CoreSnapshot {
    /// The cpu the core is pinned to; absent when it is not pinned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<u32>,
    /// `starting`, `recovering`, `serving`, `draining`, `stopped`.
    #[serde(skip)]
    pub phase: String,
    pub client_connections: u64,
    pub peer_connections: u64,
    pub accepted_peers: AcceptedPeersSnapshot,
    pub subscriptions: u64,
    pub publishes_in_flight: u64,
    pub forwards_in_flight: u64,
    pub shards: Vec<ShardSnapshot>,
    pub storage: StorageSnapshot,
    pub held: HeldSnapshot,
    pub replication: ReplicationSnapshot,
    #[serde(skip)]
    pub peers: Vec<PeerSnapshot>,
    #[serde(skip)]
    pub failures: Vec<ShardFailure>,
}

/// One shard a core serves.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShardSnapshot {
    pub shard: String,
    /// `leader` or `follower`.
    pub role: String,
    pub generation: u64,
    pub base_offset: u64,
    /// The next offset a publish will get.
    pub next_offset: u64,
    /// One past the last durable record.
    pub durable_offset: u64,
    /// On a follower: the offset below which its log is known to equal the current leader's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matched_offset: Option<u64>,
    /// The commit offset. Absent for an unreplicated shard, and until the generation has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark: Option<u64>,
    /// The phase of a replicated shard's opening.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opening: Option<String>,
    /// With etcd: the followers that commits wait for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_sync: Option<Vec<String>>,
}

/// The replicated shards one core leads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicationSnapshot {
    pub shards_led: u64,
    pub shards_open: u64,
    /// Records the slowest replica that is not halted lacks.
    pub lag_records: u64,
    pub rebuilding: u64,
    /// Writes and cache reads that wait for a majority.
    pub waiting_writes: u64,
    /// Empty when all is well.
    pub halted: Vec<HaltedSnapshot>,
    /// With etcd: followers that lack what their leader had a second ago; the first 256.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub behind: Vec<BehindSnapshot>,
    /// With a catalog file: the shards that are served as `leader`, any of which may be waiting to become `quorum`.
    #[serde(skip)]
    pub progress: Vec<(Arc<ShardId>, Progress)>,
}

/// A follower that has not caught up.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BehindSnapshot {
    pub shard: String,
    pub node: String,
}

/// A halted replica of a log, with the reason and the remedy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HaltedSnapshot {
    pub shard: String,
    pub log: String,
    pub node: String,
    pub generation: u64,
    /// What the replica had answered at this generation.
    pub position: Option<u64>,
    pub reason: String,
    pub remedy: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageSnapshot {
    pub commits: u64,
    pub records: u64,
    pub appended_bytes: u64,
    pub group_records_sum: u64,
    pub flush_failures: u64,
    pub queued_bytes: u64,
    pub free_bytes: u64,
    pub segments: u64,
    /// Bytes at risk in a mode weaker than flush-before-answer; 0 in the durable mode.
    pub unflushed_bytes: u64,
    /// The most operations that the storage ring has in flight.
    pub queue_depth: u64,
    /// Seconds that disk operations have waited because of `queue_depth`, summed over the operations. Absent before
    /// release 0.8.0, as is the next field.
    pub queue_depth_wait_s: Option<f64>,
    /// The same for reads that waited for room in the disk's own queue.
    pub device_queue_wait_s: Option<f64>,
    /// Seconds for which the disk has had work.
    pub busy_s: f64,
    /// Why the core's log failed: it takes no writes until the next start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// A connection, or the lack of one, to another broker.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerSnapshot {
    pub node_id: String,
    pub address: String,
    /// `idle`, `connecting`, `up`, `backoff`, `refused`.
    pub state: String,
    pub in_flight: u64,
    pub failures_in_a_row: u64,
    /// While a failure keeps it from being dialled: for how much longer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_in_ms: Option<u64>,
    /// Of the connection, while there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathSnapshot>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PathSnapshot {
    /// Smoothed round-trip time.
    pub rtt_us: u64,
    /// Largest UDP payload the path is known to carry.
    pub mtu_bytes: u64,
    /// Times the path was judged to have become narrower.
    pub black_holes: u64,
    pub sent_packets: u64,
    pub lost_packets: u64,
}

/// The connections other brokers have made to a core.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcceptedPeersSnapshot {
    pub connections: u64,
    /// The most connections that the core accepts from brokers.
    pub limit: u64,
    /// The most connections with the same certificate.
    pub limit_per_certificate: u64,
    /// The certificates with the most connections; empty without peer authentication.
    pub by_certificate: Vec<CertificateConnections>,
}

/// The connections made under one certificate.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateConnections {
    /// Its names, separated by commas.
    pub names: String,
    pub connections: u64,
}

/// What a core holds for connections and requests; all of it falls back when they end.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldSnapshot {
    /// QUIC connections, closing ones included.
    pub connections: u64,
    /// Streams to and from other brokers.
    pub peer_streams: u64,
    /// Requests of other brokers not answered yet.
    pub peer_requests: u64,
    pub timers: u64,
    pub forwards: u64,
    pub appends: u64,
}

/// A shard that does not serve, why, and what to do about it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShardFailure {
    pub shard: String,
    pub error: String,
    pub remedy: String,
}

/// The catalog in use.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CatalogSnapshot {
    pub path: String,
    pub version: u64,
    pub max_generation: u64,
    pub nodes: u64,
    pub streams: u64,
    pub caches: u64,
    pub shards_led: u64,
    /// Why the newest file was not taken; absent while the file in use is the newest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// What a broker on etcd adds to its [`CatalogSnapshot`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MemberSnapshot {
    pub storage: Id,
    pub revision: u64,
    /// Clients are served by every change up to here.
    pub served_revision: u64,
    pub planner: Option<NodeId>,
    /// Why the catalog is not followed or written.
    pub trouble: Option<String>,
    pub trouble_for_s: Option<u64>,
    /// Never older than the catalog that the cores follow; in-sync sets are up to a second old.
    #[serde(skip)]
    pub view: Option<Arc<View>>,
}
