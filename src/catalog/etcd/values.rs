//! The values of a cluster's keys in etcd, except shard states.
//!
//! Each is a JSON object with a format version. Rewriting a value preserves the fields that this release does not know.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::routing::Routing;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::deferred_quorum::DEFERRED_QUORUM;
use super::disks::Disks;
use super::dormant::{REMOVAL_GRACE, RESTORES};
use super::later_fields;
use super::planner::STAND_INS;
use super::removal::Fence;
use super::slots::{CORE_SLOTS, MOVED_SLOTS};
use super::store::Revision;
use crate::queue::WORK_QUEUES;
use crate::trust::Trust;
use crate::{Consistency, Quotas, TenantPolicy};

const VERSION: u64 = 1;
const IN_SYNC_REPLICAS: &str = "in-sync-replicas";
/// Feature flag: the broker confirms in etcd that it has stopped serving a removed stream or cache. No cluster requires
/// this feature, so older releases can still join.
pub(crate) const FENCES_REMOVALS: &str = "fences-removals";
/// Feature flag: the broker's leader leases last a quarter as long as those of older releases.
pub const SHORT_LEASES: &str = "short-leases";
/// Feature flag: the broker enforces tenants' token revocations, suspensions and quotas. While a tenant has any of
/// these, brokers without the feature cannot join.
pub const TENANT_RESTRICTIONS: &str = "tenant-restrictions";
/// Feature flag: the broker fetches keys and accepts the tokens of issuers. Others refuse such tokens.
pub const IDENTITY_PROVIDERS: &str = "identity-providers";
/// Feature flag: the broker obeys an issuer's `audience_claim` and its keys in the catalog.
pub const ISSUER_OPTIONS: &str = "issuer-options";
/// The features that this release supports. They are checked against [`Cluster::needs`] and registered in
/// [`Node::features`].
pub(crate) const FEATURES: &[&str] = &[
    IN_SYNC_REPLICAS,
    FENCES_REMOVALS,
    SHORT_LEASES,
    CORE_SLOTS,
    TENANT_RESTRICTIONS,
    RESTORES,
    REMOVAL_GRACE,
    IDENTITY_PROVIDERS,
    ISSUER_OPTIONS,
    STAND_INS,
    MOVED_SLOTS,
    WORK_QUEUES,
    DEFERRED_QUORUM,
];
/// The most shards in one cluster.
pub const MAX_SHARDS: usize = 100_000;

pub type Unknown = serde_json::Map<String, serde_json::Value>;

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    v: u64,
    #[serde(flatten)]
    value: T,
}

pub fn encode(value: &impl Serialize) -> Arc<str> {
    let text = serde_json::to_string(&Envelope { v: VERSION, value });
    text.expect("values are structs whose maps have text keys")
        .into()
}

/// Decodes a key's value. The error is a message for operators.
pub fn decode<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let version = match serde_json::from_str::<Envelope<T>>(text) {
        Ok(Envelope { v: VERSION, value }) => return Ok(value),
        Ok(other) => other.v,
        Err(error) => match serde_json::from_str::<Envelope<Unknown>>(text) {
            Ok(other) if other.v != VERSION => other.v,
            _ => return Err(format!("is damaged ({error}); put its last value back")),
        },
    };
    Err(format!(
        "has version {version}, for which this release is too old; upgrade it"
    ))
}

/// A random number that names a cluster, a data directory or a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Id(pub u64);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for Id {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&text, 16).map(Self)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: Id,
    pub name: Option<String>,
    /// Raised each time the cluster's keys in etcd are recovered. Revisions of different epochs cannot be compared.
    pub epoch: u64,
    pub state: ClusterState,
    /// Features without which a broker may not join.
    pub needs: Vec<String>,
    pub limits: PlannerLimits,
    #[serde(flatten, deserialize_with = "later_fields::of_cluster")]
    pub unknown: Unknown,
}

impl Cluster {
    pub fn new(id: Id, name: Option<String>, state: ClusterState) -> Self {
        Self {
            id,
            name,
            epoch: 1,
            state,
            needs: vec![IN_SYNC_REPLICAS.to_owned()],
            limits: PlannerLimits::default(),
            unknown: Unknown::new(),
        }
    }

    /// Sets whether brokers need `TENANT_RESTRICTIONS` to join. That keeps out releases that ignore the restrictions.
    pub fn set_restricted(&mut self, is_restricted: bool) {
        self.needs.retain(|it| it != TENANT_RESTRICTIONS);
        self.needs
            .extend(is_restricted.then(|| TENANT_RESTRICTIONS.to_owned()));
    }
}

/// The cluster's mode. Failovers and moves happen only while it is `Running`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterState {
    Running,
    /// Migrating to etcd: some brokers still read the catalog file.
    Importing,
    /// Migrating from etcd: some brokers already read the catalog file.
    Frozen,
    /// An import or a recovery is writing keys in bulk, and brokers do not apply them.
    Recovering,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlannerLimits {
    /// Seconds until the replicas of an absent broker are placed elsewhere; 0 is never.
    pub replace_after_s: u64,
    /// Seconds until a broker that has returned gets its leaderships back, if it has caught up. With 0 the planner
    /// moves no leader that could stay. 300, which earlier releases stored as their default, counts as today's default
    /// unless `cluster set` has stored it.
    pub return_after_s: u64,
    /// Seconds that a joining replica has to catch up before its move is abandoned; 0 is no limit.
    pub move_timeout_s: u64,
    /// The rate at which one broker may send to joining replicas; 0 is no limit.
    pub move_bytes_per_second: u64,
    /// The most joining replicas on one broker at a time.
    pub copies_at_once: usize,
    /// The most concurrent hand-overs from one broker. The planner multiplies it by 1 + the cluster's shards / 1000, at
    /// most by 40.
    pub handovers_at_once: usize,
    #[serde(flatten, deserialize_with = "later_fields::of_limits")]
    pub unknown: Unknown,
}

impl Default for PlannerLimits {
    fn default() -> Self {
        Self {
            replace_after_s: 900,
            return_after_s: 5,
            move_timeout_s: 1800,
            move_bytes_per_second: 50_000_000,
            copies_at_once: 2,
            handovers_at_once: 10,
            unknown: Unknown::new(),
        }
    }
}

/// A broker, running or not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub client: String,
    pub internal: String,
    pub admin: Option<String>,
    /// The ids of the broker's data directory and last process; `None` until an imported broker has registered.
    pub storage: Option<Id>,
    pub process: Option<Id>,
    pub rack: Option<String>,
    pub zone: Option<String>,
    /// The broker's relative share of replicas, from 1 to 16.
    pub weight: u8,
    pub intent: Intent,
    pub features: Vec<String>,
    #[serde(flatten, deserialize_with = "later_fields::of_node")]
    pub unknown: Unknown,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Intent {
    #[default]
    Active,
    /// The broker hands over its leaderships and leaves the in-sync sets, until its next start.
    Draining,
    /// The broker is being decommissioned: its replicas move away, and it is removed from the catalog once it has
    /// stopped.
    Leaving,
}

/// A broker's registration, bound to its etcd lease. Only the registered process writes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Live {
    pub storage: Id,
    pub process: Id,
    /// When the process started, in seconds since the Unix epoch; for display only.
    pub started_s: u64,
    pub stopping: bool,
    /// The peers that do not answer this broker, each with the revision of its registration when it was suspected.
    /// A suspect proves that it is alive by rewriting its registration.
    pub suspects: BTreeMap<NodeId, Revision>,
    /// A second process that tried to register under this broker's node id. It stops when it finds its id here.
    pub rejects: Option<Id>,
    #[serde(default, skip_serializing_if = "Disks::is_unremarkable")]
    pub disks: Disks,
}

/// The broker process named in the etcd key `planner`, or in a `claim` key, by which a process asks to take over a node
/// id that is still registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub node: NodeId,
    pub process: Id,
}

/// A stream or cache. The planner creates its shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spec {
    pub shards: u32,
    pub replicas: u16,
    pub routing: Routing,
    pub consistency: Consistency,
    pub retention_bytes: Option<u64>,
    pub retention_age_s: Option<u64>,
    /// Keep every follower in sync, not only as many as a majority needs.
    pub all_in_sync: bool,
    /// Stored logs whose generation is lower than this belong to a removed stream or cache of the same name; 0 if there
    /// was none.
    pub first_generation: Generation,
    /// The offset at which the shards' logs start, above every offset of a removed stream or cache of the same name.
    pub first_offset: u64,
    pub unknown: Unknown,
}

/// The JSON of a [`Spec`], field by field. The `queue` module adds what protects a work queue from older releases.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Spec")]
pub(crate) struct SpecFields {
    shards: u32,
    replicas: u16,
    routing: Routing,
    consistency: Consistency,
    retention_bytes: Option<u64>,
    retention_age_s: Option<u64>,
    all_in_sync: bool,
    first_generation: Generation,
    #[serde(default)]
    first_offset: u64,
    #[serde(flatten, deserialize_with = "later_fields::of_spec")]
    unknown: Unknown,
}

/// A removed stream or cache.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gone {
    /// An upper bound on the generations of the removed shards. A new stream or cache of this name starts above it.
    pub generation: Generation,
    /// The highest shard count that any stream or cache of this name has had.
    pub shards: u32,
    /// The first offset for the next use of the name; 0 if an older release removed it.
    #[serde(default)]
    pub next_offset: u64,
    /// The brokers that may still be serving the name; `None` once there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fence: Option<Fence>,
    #[serde(flatten, deserialize_with = "later_fields::of_gone")]
    pub unknown: Unknown,
}

/// A tenant: the public keys that verify its tokens, and the fields of its [`TenantPolicy`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantKeys {
    pub keys: Vec<PublicKey>,
    #[serde(flatten)]
    pub quotas: Quotas,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub operator: bool,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub revoked: BTreeMap<String, u64>,
    #[serde(flatten)]
    pub trust: Trust,
    #[serde(flatten, deserialize_with = "later_fields::of_tenant")]
    pub unknown: Unknown,
}

impl TenantKeys {
    pub fn policy(&self) -> TenantPolicy {
        TenantPolicy {
            quotas: self.quotas,
            is_suspended: self.suspended,
            is_operator: self.operator,
            revoked: self.revoked.clone(),
            trust: self.trust.clone(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey {
    pub kid: String,
    /// Ed25519, in unpadded base64url.
    pub x: String,
}
