//! Local clusters of real broker processes: certificates, catalog, start, stop.
//!
//! Used by `cluster up`, by the tests and by the load tool, so that all of them start brokers
//! the same way. It runs on one machine over loopback; it is not a deployment tool.
//!
//! Invariants: a broker never outlives the process that started it; a started cluster is stopped
//! when its handle is dropped.

mod error;
mod etcd;
mod launch;
mod node;
mod pki;
mod ports;
mod process;
mod resume;
mod spec;

pub use error::ClusterError;
pub use etcd::{EtcdMember, EtcdSpec, LocalEtcd};
pub use launch::Cluster;
pub use launch::data_permissions;
pub use node::{BrokerNode, NodeExit};
pub use pki::{Authority, NodeCertificates, PkiError, open_or_create_signing_key};
pub use ports::free_ports;
pub(crate) use process::describe_exit;
pub use process::{ChildProcess, ChildSpec, tail};
pub use spec::{
    BrokerProgram, CACHE, ClusterSpec, KEY_ID, NAMESPACE, NodePlan, NodeSite, STREAM, ShardedSpec,
    TENANT,
};
