//! The values of a cluster's keys in etcd, except shard states.
//!
//! Each is a JSON object with a format version. Rewriting a value preserves the fields that this release does not know.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::limits::{MAX_RETENTION_AGE_S, MAX_RETENTION_BYTES};
use felix_uring_protocol::wire::routing::Routing;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::disks::Disks;
use super::dormant::{Kept, Restore};
use super::features::NEEDED;
use super::removal::Fence;
use super::store::Revision;
use crate::guard::Limits;
use crate::issuer_options::TrustOptions;
use crate::queue::QueueSettings;
use crate::trust::Trust;
use crate::{Consistency, Quotas, TenantPolicy};

const VERSION: u64 = 1;
/// The most shards in one cluster.
pub const MAX_SHARDS: usize = 100_000;

/// The fields that later releases add to a value.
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

/// Writes a nested object with its fields sorted by name, so that a value has the same text whichever release wrote it.
fn sorted<S: Serializer>(value: &impl Serialize, to: S) -> Result<S::Ok, S::Error> {
    serde_json::json!(value).serialize(to)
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
    /// Digests of the keys and issuers that removed tenants have trusted, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_keys: Vec<Id>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Cluster {
    pub fn new(id: Id, name: Option<String>, state: ClusterState) -> Self {
        Self {
            id,
            name,
            epoch: 1,
            state,
            needs: NEEDED.map(str::to_owned).into(),
            limits: PlannerLimits::default(),
            removed_keys: Vec::new(),
            unknown: Unknown::new(),
        }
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
    /// Seconds for which a removal can be undone, if an operator has chosen them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removal_grace_s: Option<u64>,
    /// `return_after_s` is an operator's choice, although it equals the old default.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub return_after_is_chosen: bool,
    #[serde(flatten)]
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
            removal_grace_s: None,
            return_after_is_chosen: false,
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
    /// The broker's data cores when it last registered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cores: Option<u16>,
    #[serde(flatten)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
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
    #[serde(default)]
    pub first_offset: u64,
    /// The name is `leader` only until its new replicas are filled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub becomes_quorum: bool,
    /// How many replicas were wanted, and to how many they were lowered for lack of brokers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lowered_replicas: Option<(u16, u16)>,
    /// The slots that a rebalance gave to shards, by shard number.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moved_core_slots: Vec<Option<u32>>,
    #[serde(
        default,
        skip_serializing_if = "QueueSettings::is_default",
        serialize_with = "sorted"
    )]
    pub queue: QueueSettings,
    /// The id of the finished restore that created the name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<String>,
    /// The restore that is writing the name's logs.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "sorted")]
    pub restoring: Option<Restore>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Spec {
    /// The first use of a name, with default settings.
    pub fn new(shards: u32, replicas: u16) -> Self {
        Self {
            shards,
            replicas,
            routing: Routing::Modulo,
            consistency: Consistency::default_for(replicas),
            retention_bytes: None,
            retention_age_s: None,
            all_in_sync: false,
            first_generation: Generation(0),
            first_offset: 0,
            becomes_quorum: false,
            lowered_replicas: None,
            moved_core_slots: Vec::new(),
            queue: QueueSettings::default(),
            restored: None,
            restoring: None,
            unknown: Unknown::new(),
        }
    }

    /// What was declared, without the notes that this cluster's planner and restores have added.
    pub fn without_notes(&self) -> Self {
        Self {
            becomes_quorum: false,
            lowered_replicas: None,
            moved_core_slots: Vec::new(),
            restored: None,
            restoring: None,
            unknown: Unknown::new(),
            ..self.clone()
        }
    }
}

impl Serialize for Spec {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, to)
    }
}

/// For a stream with `keep_for`, 0.7.0 stores the largest possible retention, and the real limits in `queue_retention`.
impl<'de> Deserialize<'de> for Spec {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        // `remote = "Self"` makes the derived code an inherent function, which this calls.
        let mut spec = Self::deserialize(from)?;
        let Some(real) = spec.unknown.remove("queue_retention") else {
            return Ok(spec);
        };
        let real = Limits::deserialize(real).map_err(D::Error::custom)?;
        // Any other limit was set later, by a command of a release before 0.7.0.
        if spec.retention_bytes == Some(MAX_RETENTION_BYTES) {
            spec.retention_bytes = real.bytes;
        }
        if spec.retention_age_s == Some(MAX_RETENTION_AGE_S) {
            spec.retention_age_s = real.age_s;
        }
        Ok(spec)
    }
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
    /// The first slots of the shards, by shard number.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub core_slots: Vec<Option<u32>>,
    /// What an undo needs, until the grace period ends.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "sorted")]
    pub kept: Option<Box<Kept>>,
    /// As in [`Spec`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moved_core_slots: Vec<Option<u32>>,
    #[serde(flatten)]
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
    #[serde(default, skip_serializing_if = "TrustOptions::is_empty")]
    pub issuer_options: TrustOptions,
    /// Digests of the keys and issuers that the tenant no longer trusts, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_keys: Vec<Id>,
    #[serde(flatten)]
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
            issuer_options: self.issuer_options.clone(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey {
    pub kid: String,
    /// Ed25519, in unpadded base64url.
    pub x: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The value with more fields, as a broker would read it.
    fn with<T: Serialize + DeserializeOwned>(value: &T, fields: &str) -> Result<T, String> {
        decode(&encode(value).replacen('{', &format!("{{{fields},"), 1))
    }

    #[test]
    fn a_field_of_another_type_is_damage() {
        for error in [
            with(&PlannerLimits::default(), r#""removal_grace_s":"7200""#).unwrap_err(),
            with(&Node::default(), r#""cores":-1"#).unwrap_err(),
            with(&Gone::default(), r#""core_slots":[1,"2"]"#).unwrap_err(),
            with(&TenantKeys::default(), r#""issuer_options":[]"#).unwrap_err(),
            with(&Spec::new(1, 1), r#""queue_retention":7"#).unwrap_err(),
        ] {
            assert!(error.contains("damaged"), "{error}");
        }
    }

    #[test]
    fn a_queue_is_written_as_0_7_wrote_it_but_with_its_real_retention() {
        let text = |retention: &str, end: &str| {
            format!(
                r#"{{"v":1,"shards":1,"replicas":3,"routing":"modulo","consistency":"quorum",{retention},"all_in_sync":false,"first_generation":0,"first_offset":0,"queue":{{"group_max_attempts":7,"group_order":"shard","group_retry_delays_ms":[2000,30000],"group_visibility_timeout_ms":null,"keep_for":["billing"],"max_backlog_bytes":1048576}}{end}}}"#
            )
        };
        let of_0_7 = text(
            r#""retention_bytes":1125899906842624,"retention_age_s":316224000"#,
            r#","queue_retention":{"age_s":1,"bytes":null}"#,
        );
        let expected = text(r#""retention_bytes":null,"retention_age_s":1"#, "");
        assert_eq!(*encode(&decode::<Spec>(&of_0_7).unwrap()), *expected);
    }

    #[test]
    fn fields_of_the_right_type_and_of_later_releases_are_kept() {
        let gone = with(&Gone::default(), r#""core_slots":[null,2],"later":{}"#).unwrap();
        assert_eq!(gone.core_slots, [None, Some(2)]);
        assert!(encode(&gone).ends_with(r#""core_slots":[null,2],"later":{}}"#));
    }
}
