//! The features that brokers register in etcd, and the oldest release that may run beside this one.
//!
//! Two checks keep a cluster above that floor, so no other code asks for a feature that 0.7.0 has. A broker does not join
//! beside a running broker that lacks [`FLOOR`], and the cluster needs [`FLOOR`], so that such a broker cannot join later.

use felix_uring_protocol::ids::NodeId;

use super::key::Key;
use super::store::Step;
use super::values::Cluster;
use super::view::View;

/// The feature that 0.7.0 introduced.
const FLOOR: &str = "work-queues";
const IN_SYNC_REPLICAS: &str = "in-sync-replicas";
/// As the planner, the broker makes a name `quorum` once its new replicas are filled. 0.7.0 lacks it.
pub(super) const DEFERRED_QUORUM: &str = "deferred-quorum";

/// What a new cluster needs.
pub(super) const NEEDED: [&str; 2] = [IN_SYNC_REPLICAS, FLOOR];

/// What this release registers, and accepts in [`Cluster::needs`]. The brokers and commands of 0.7.0 look for each name
/// but the last, and would take a broker that lacks one for an older release.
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
    FLOOR,
    DEFERRED_QUORUM,
];

impl View {
    /// The brokers, running or not, that did not list the feature when they last registered.
    pub(super) fn lacking<'a>(&'a self, feature: &'a str) -> impl Iterator<Item = &'a NodeId> {
        let nodes = self.nodes.iter();
        nodes
            .filter(move |(_, node)| node.features.iter().all(|name| name != feature))
            .map(|(id, _)| id)
    }

    /// The registered brokers that are older than 0.7.0. A stopped broker does not count, whichever release it last ran.
    pub(super) fn running_below_floor(&self) -> impl Iterator<Item = &NodeId> {
        self.lacking(FLOOR).filter(|id| self.live.contains_key(*id))
    }

    /// The write that makes the cluster need [`FLOOR`]. The planner of 0.7.0 drops it while there is no work queue.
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
