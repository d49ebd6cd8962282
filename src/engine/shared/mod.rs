//! The state that a broker's threads share: readiness, status snapshots, tenants' usage, the agreed time and notices for
//! etcd. The admin port reads it. No record passes through it.

mod agreement;
pub mod backlog;
mod disk_pace;
pub(crate) mod groups;
mod inquiries;
pub mod lag;
mod notices;
mod process;
mod routing;
mod snapshot;
pub(crate) mod space;
mod state;
pub mod status;
mod stop;
pub(crate) mod usage;
mod writers;

pub use agreement::SharedAgreement;
pub use disk_pace::{CorePace, WriteCounts};
pub use groups::write_group_metrics;
pub use process::ProcessUsage;
pub use snapshot::{
    AcceptedPeersSnapshot, BehindSnapshot, CatalogSnapshot, CertificateConnections, CoreSnapshot,
    HaltedSnapshot, HeldSnapshot, MemberSnapshot, PathSnapshot, PeerSnapshot, ReplicationSnapshot,
    ShardFailure, ShardSnapshot, StorageSnapshot,
};
pub use state::catch_up::CatchUpVerdict;
pub(crate) use state::catch_up::{Obstacle, PeerBacklog};
pub(crate) use state::pools::CountedPool;
pub use state::{DiskLayout, NodeInfo, Readiness, SharedState};
pub use status::BrokerStatus;
pub use writers::WriterCount;
