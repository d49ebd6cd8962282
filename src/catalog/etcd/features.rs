//! The features that brokers register in etcd, and the oldest release that may run beside this one.
//!
//! Two checks keep a cluster above that floor, so no other code asks for a feature that 0.8.0 has. A broker does not join
//! beside a running broker that lacks [`FLOOR`], and the cluster needs [`FLOOR`], so that such a broker cannot join later.

use felix_uring_protocol::ids::NodeId;

use super::key::Key;
use super::store::Step;
use super::values::Cluster;
use super::view::View;

/// The feature that 0.8.0 introduced.
const FLOOR: &str = "deferred-quorum";
const IN_SYNC_REPLICAS: &str = "in-sync-replicas";

/// What a new cluster needs.
pub(super) const NEEDED: [&str; 2] = [IN_SYNC_REPLICAS, FLOOR];

/// What this release registers, and accepts in [`Cluster::needs`]. The `needs` that earlier releases stored may name
/// any of these, and 0.8.0 would take a broker that lacks one of the last two for an older release.
pub(super) const FEATURES: &[&str] = &[
    IN_SYNC_REPLICAS,
    "fences-removals",
    "short-leases",
    "core-slots",
    "tenant-restrictions",
    "restores",
    "removal-grace",
    "identity-providers",
    "issuer-options",
    "stand-ins",
    "moved-slots",
    "work-queues",
    FLOOR,
];

impl View {
    /// The registered brokers that are older than 0.8.0. A stopped broker does not count, whichever release it last ran.
    pub(super) fn running_below_floor(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes
            .iter()
            .filter(|(_, node)| node.features.iter().all(|name| name != FLOOR))
            .map(|(id, _)| id)
            .filter(|id| self.live.contains_key(*id))
    }

    /// The write that makes a cluster of an earlier release need [`FLOOR`].
    pub(super) fn require_floor(&self) -> Option<Step> {
        let old = self.cluster.as_ref()?;
        if old.needs.iter().any(|name| name == FLOOR) || !self.unreadable.is_empty() {
            return None;
        }
        let mut next = Cluster::clone(old);
        next.needs.push(FLOOR.to_owned());
        Some(Step::put(&Key::Cluster, old.revision, &next))
    }
}
