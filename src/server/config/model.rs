//! The configuration as typed values.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use felix_uring_engine::event_loop::CoreSettings;
use felix_uring_protocol::ids::NodeId;
use shard_executor::topology::CoreRequest;
use storage_uring::StorageConfig;

use super::gather::Values;
use crate::tls::PeerTlsPaths;

/// Settings of the async executors, of which each core has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutorSettings {
    /// The number of cores, or the CPUs that they run on.
    pub cores: CoreRequest,
    /// Submission queue entries of the io_uring that a core uses for storage.
    pub queue_depth: u32,
    /// How long a busy core runs tasks before it checks for I/O completions and messages from other threads.
    pub preempt: Duration,
    /// Capacity of the message queue from one core to another.
    pub lane_capacity: usize,
    /// A core whose event loop makes no progress for this long is reported as stalled.
    pub stall: Duration,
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
    /// Where clients connect.
    pub client_listen: SocketAddr,
    /// Where brokers connect.
    pub internal_listen: SocketAddr,
    /// Where operators connect.
    pub admin_listen: SocketAddr,
    /// The settings of the cores' async executors.
    pub executor: ExecutorSettings,
    /// The settings of each core's log, without the core's directory and number.
    pub storage: StorageConfig,
    /// The settings of each core's event loop.
    pub core: CoreSettings,
    /// The certificate, key and CA files for TLS between brokers, if configured.
    pub peer_tls: Option<PeerTlsPaths>,
    /// Certificate and key files. Without them, a self-signed certificate is generated at start.
    pub client_cert_and_key: Option<(PathBuf, PathBuf)>,
    /// Refuse clients that offer no ALPN protocol.
    pub require_alpn: bool,
    /// The file to which the self-signed certificate is written, so that clients can trust it.
    pub tls_cert_export: Option<PathBuf>,
    /// Set if `catalog` is an etcd URL.
    pub(crate) etcd: Option<crate::etcd::Settings>,
    pub(crate) member: super::etcd::MemberSettings,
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
    pub fn data_dirs(&self) -> Vec<PathBuf> {
        [std::slice::from_ref(&self.data_dir), &self.more_data_dirs].concat()
    }
}
