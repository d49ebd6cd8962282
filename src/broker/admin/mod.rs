//! What the cores and the control threads publish for the admin port.

mod inquiries;
pub mod lag;
#[cfg(feature = "runtime")]
mod notices;
mod process;
mod snapshot;
mod state;
pub(crate) mod usage;

pub use process::ProcessUsage;
pub use snapshot::MemberSnapshot;
pub use snapshot::{
    AcceptedPeersSnapshot, BehindSnapshot, CatalogSnapshot, CertificateConnections, CoreSnapshot,
    HaltedSnapshot, HeldSnapshot, PathSnapshot, PeerSnapshot, ReplicationSnapshot, ShardFailure,
    ShardSnapshot, StorageSnapshot,
};
#[cfg(feature = "runtime")]
pub use state::DiskLayout;
pub use state::{NodeInfo, Readiness, SharedState, LIVE_SILENCE};
