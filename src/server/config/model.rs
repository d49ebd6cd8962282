//! The configuration as typed values.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use felix_uring_protocol::ids::NodeId;

use super::cores::CoreSelection;
use super::gather::Values;
use crate::tls::PeerTlsPaths;

/// How a commit group reaches stable storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMethod {
    /// The file is open with O_DSYNC.
    Odsync,
    /// Each write is followed by fdatasync.
    Fdatasync,
}

/// Settings of the async executors, of which each core has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutorSettings {
    /// The number of cores, or the CPUs that they run on.
    pub cores: CoreSelection,
    /// Submission queue entries of the io_uring that a core uses for storage.
    pub queue_depth: u32,
    /// Has no effect; the setting is still accepted so that existing configurations stay valid.
    pub io_memory_bytes: usize,
    /// How long a busy core runs tasks before it checks for I/O completions and messages from other threads.
    pub preempt: Duration,
    /// How long a core polls for work before it sleeps.
    pub spin: Duration,
    /// Capacity of the message queue from one core to another.
    pub lane_capacity: usize,
    /// A core whose event loop makes no progress for this long is reported as stalled.
    pub stall: Duration,
}

/// Settings of each core's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageSettings {
    /// Size of a segment.
    pub segment_bytes: u64,
    /// The size at which a commit group takes no more records.
    pub commit_max_bytes: usize,
    /// How long a commit group may wait for more records.
    pub commit_max_delay: Duration,
    /// Most commit groups in flight at once.
    pub commits_in_flight: usize,
    /// How a commit group reaches stable storage.
    pub sync_method: SyncMethod,
    /// Most bytes of appended records that may wait on one core to become durable.
    pub max_queued_bytes: usize,
    /// How many segment files a core creates and zeroes before it needs them.
    pub prewritten_segments: usize,
    /// Bytes of recent records that a core keeps in memory.
    pub recent_bytes: usize,
    /// Bytes of disk space that are kept for the writes that free space, such as trims.
    pub reserve_bytes: u64,
    /// The default retention size: each shard of a stream keeps at least this many bytes. 0 means no size limit.
    pub retention_bytes: u64,
    /// The default retention age: each shard of a stream keeps its records at least this long. 0 means no age limit.
    pub retention_age: Duration,
}

/// Settings of the links between brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerSettings {
    /// The certificate, key and CA files for TLS between brokers, if configured.
    pub tls: Option<PeerTlsPaths>,
    /// Most unanswered requests that a core may have to one peer.
    pub in_flight: usize,
    /// Most bytes of unanswered requests that a core may have to one peer.
    pub in_flight_bytes: u64,
    /// The number of QUIC streams over which a link spreads its requests.
    pub streams: u8,
    /// Most requests, from all peers together, that a core works on at once.
    pub inbound_in_flight: usize,
    /// Most connections that a core accepts from other brokers.
    pub connections: usize,
    /// Most connections that a core accepts from one broker, as identified by its certificate.
    pub connections_per_node: usize,
    /// How long a peer may take to answer a request.
    pub request_timeout: Duration,
    /// How long connecting and the Hello exchange may take.
    pub connect_timeout: Duration,
    /// A link sends a QUIC ping after this long without traffic.
    pub keep_alive: Duration,
    /// A link is closed after this long without hearing from the peer.
    pub idle_timeout: Duration,
    /// A link is closed once it has carried no request for this long.
    pub unused_close: Duration,
    /// First wait before dialling a peer again after a connection failed.
    pub backoff_min: Duration,
    /// Longest wait before dialling again.
    pub backoff_max: Duration,
    /// First wait before dialling a peer again after the handshake failed because of a certificate or node id.
    pub refused_backoff: Duration,
    /// Receive window of a QUIC stream.
    pub stream_window_bytes: u32,
    /// Receive window of a connection.
    pub connection_window_bytes: u32,
    /// Most bytes in flight on one link.
    pub send_window_bytes: u64,
    /// Most followers that this broker rebuilds at once.
    pub rebuilds_at_once: usize,
}

/// Limits on retrying a request that is forwarded to its shard's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardSettings {
    /// Most times that a request is sent, redirects included.
    pub attempts: u8,
    /// How long after forwarding began a request may still be sent again.
    pub budget: Duration,
}

/// Settings of client connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSettings {
    /// Certificate and key files. Without them, a self-signed certificate is generated at start.
    pub cert_and_key: Option<(PathBuf, PathBuf)>,
    /// Refuse clients that offer no ALPN protocol.
    pub require_alpn: bool,
    /// Most client connections of the broker.
    pub max_connections: usize,
    /// Most QUIC streams that one connection may have open at once.
    pub streams: u32,
    /// Most subscriptions of the broker.
    pub max_subscriptions: usize,
    /// Once this many bytes are queued for all clients together, no further records are read for subscribers.
    pub queued_bytes: usize,
    /// Most bytes buffered for the incomplete frames of all clients together; divided among the cores.
    pub buffered_bytes: usize,
    /// A connection is closed after this long without hearing from the client.
    pub idle_timeout: Duration,
    /// How long a connection may stay without a verified token.
    pub auth_timeout: Duration,
    /// The largest request frame that the broker accepts from a client.
    pub max_frame_bytes: u32,
    /// Receive window of a QUIC stream.
    pub stream_window_bytes: u32,
    /// Receive window of a connection.
    pub connection_window_bytes: u32,
    /// The broker answers a publish within this time, with `outcome_unknown` if it has no result yet.
    pub publish_answer_timeout: Duration,
    /// How long a quorum publish waits for a majority.
    pub quorum_timeout: Duration,
    /// Verified tokens that a core caches.
    pub token_cache_entries: usize,
}

/// What a broker does at startup if its data directory was copied from a broker at another address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfCopied {
    Refuse,
    Detach,
    Rejoin,
}

/// The broker's configuration. Each value is in its range; [`super::load`] also checks them against
/// each other and against the files they name.
#[derive(Debug, Clone)]
pub struct Config {
    /// This broker's name.
    pub node_id: NodeId,
    /// The data directory, or the first of them if several are configured.
    pub data_dir: PathBuf,
    /// The catalog file, or the URL of etcd.
    pub catalog: PathBuf,
    /// How long after a retention limit is lowered in the catalog the new limit takes effect.
    pub retention_grace: Duration,
    /// The time limit for a clean shutdown.
    pub shutdown_deadline: Duration,
    /// Where clients connect.
    pub client_listen: SocketAddr,
    /// Where brokers connect.
    pub internal_listen: SocketAddr,
    /// Where operators connect.
    pub admin_listen: SocketAddr,
    /// The settings of the cores' async executors.
    pub executor: ExecutorSettings,
    /// The settings of each core's log.
    pub storage: StorageSettings,
    /// The links between brokers.
    pub peer: PeerSettings,
    /// The retry limits of forwarded requests.
    pub forward: ForwardSettings,
    /// The settings for client connections.
    pub client: ClientSettings,
    /// The file to which the self-signed certificate is written, so that clients can trust it.
    pub tls_cert_export: Option<PathBuf>,
    /// Set if `catalog` is an etcd URL.
    pub(crate) etcd: Option<crate::etcd::Settings>,
    pub(crate) member: super::etcd::MemberSettings,
    /// The settings that only the cores use. Those of the public fields are added when the cores start.
    pub(crate) core: felix_uring_engine::event_loop::CoreSettings,
    /// Allows the broker to run more cores than it has CPUs.
    pub(crate) oversubscribe: bool,
    pub(crate) disk_stall: Duration,
    pub(crate) if_copied: IfCopied,
    pub(crate) admin: super::admin::AdminSettings,
    /// Allows an etcd and an admin port beyond loopback that need no credentials.
    pub(crate) trusts_network: bool,
    pub(crate) more_data_dirs: Vec<PathBuf>,
    pub(super) values: Values,
}

impl Config {
    #[doc(hidden)]
    pub fn data_dirs(&self) -> Vec<PathBuf> {
        [std::slice::from_ref(&self.data_dir), &self.more_data_dirs].concat()
    }
}
