//! The document `/status`, as the broker writes it and as the commands and the load tool read it.
//!
//! Scripts depend on its JSON. A reader may meet another release, so most fields that are absent take their defaults.

use std::collections::BTreeMap;

use felix_uring_catalog::auth::key_ring::KeyTrouble;
use felix_uring_catalog::etcd::health::Attention;
use felix_uring_catalog::etcd::planner::HeldBack;
use felix_uring_catalog::guard::Limits;
use serde::{Deserialize, Serialize};

use super::lag::FollowerState;
use super::{
    CatalogSnapshot, CoreSnapshot, MemberSnapshot, PeerSnapshot, ProcessUsage, ShardFailure,
};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BrokerStatus {
    pub node_id: String,
    pub version: String,
    pub commit: String,
    pub pid: u32,
    pub uptime_s: f64,
    /// `starting`, `ready`, `not_ready` or `draining`.
    pub state: String,
    /// Why the broker is not ready.
    pub reasons: Vec<String>,
    pub log_failures: Vec<String>,
    pub client_addr: String,
    pub internal_addr: String,
    pub data_dir: String,
    pub data_dirs: Vec<DataDir>,
    pub process: ProcessUsage,
    pub storage: StorageTotals,
    pub catalog: Option<CatalogStatus>,
    pub failures: Vec<OfCore<ShardFailure>>,
    /// The worst come first.
    pub followers: Vec<FollowerStatus>,
    pub peers: Vec<OfCore<PeerSnapshot>>,
    pub cores: Vec<CoreStatus>,
    pub latency: BTreeMap<String, Latency>,
    /// Every counter and gauge, summed over the cores.
    pub metrics: BTreeMap<String, u64>,
    /// The effective configuration, without secrets.
    pub config: serde_json::Value,

    // The admin port adds the rest to what the engine knows.
    pub key_troubles: Vec<KeyTrouble>,
    /// Seconds left, by the use of the certificate.
    pub certificate_expiry_s: BTreeMap<String, i64>,
    /// `None` while the broker starts.
    pub client_certificate: Option<ClientCertificate>,
    /// Some shard gets another core at the next start.
    pub restart_for_cores: bool,
    /// The broker's wall clock.
    pub time_ms: Option<u64>,
    pub default_retention: Option<Limits>,
    pub problems: Vec<String>,
}

impl BrokerStatus {
    pub fn is_ready(&self) -> bool {
        self.state == "ready"
    }

    /// A counter or gauge; 0 if the broker has none of that name.
    pub fn metric(&self, name: &str) -> u64 {
        self.metrics.get(name).copied().unwrap_or(0)
    }

    /// The reports of the cores that have started.
    pub fn reports(&self) -> impl Iterator<Item = &CoreReport> {
        self.cores.iter().filter_map(|core| core.report.as_ref())
    }

    pub fn catalog_in_use(&self) -> Option<&CatalogSnapshot> {
        self.catalog.as_ref()?.in_use.as_ref()
    }

    /// `None` with a catalog file.
    pub fn etcd(&self) -> Option<&EtcdStatus> {
        self.catalog.as_ref()?.etcd.as_ref()
    }

    /// Whether the broker serves its clients by a catalog that is older than this revision of etcd.
    pub fn serves_catalog_before(&self, revision: u64) -> bool {
        let served = self.etcd().map(|etcd| etcd.member.served_revision);
        self.state != "draining" && served.is_some_and(|served| served < revision)
    }

    /// Why etcd is not followed or written.
    pub fn etcd_trouble(&self) -> Option<&str> {
        self.etcd()?.member.trouble.as_deref()
    }

    pub fn has_expired_client_certificate(&self) -> bool {
        self.certificate_expiry_s
            .get("client")
            .is_some_and(|left_s| *left_s < 0)
    }
}

/// Something that one core has reported.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OfCore<T> {
    pub core: usize,
    #[serde(flatten)]
    pub item: T,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CoreStatus {
    pub core: usize,
    pub phase: String,
    /// `None` until the core has published.
    #[serde(flatten)]
    pub report: Option<CoreReport>,
}

/// A core's last snapshot, and how busy it is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CoreReport {
    pub age_ms: u64,
    pub shard_count: u64,
    pub busy_percent: u64,
    pub busy_s: f64,
    pub cpu_wait_s: f64,
    pub congested_s: f64,
    #[serde(flatten)]
    pub snapshot: CoreSnapshot,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CatalogStatus {
    #[serde(flatten)]
    pub in_use: Option<CatalogSnapshot>,
    #[serde(flatten)]
    pub etcd: Option<EtcdStatus>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EtcdStatus {
    #[serde(flatten)]
    pub member: MemberSnapshot,
    /// On the planner: the brokers that wait to lead their shards again.
    #[serde(default)]
    pub held_back: Vec<HeldBack>,
    /// The first of the cluster's problems. Absent until the broker has a copy of the catalog.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attention: Option<Vec<Attention>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attention_total: Option<usize>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FollowerStatus {
    pub shard: String,
    pub node: String,
    pub state: FollowerState,
    /// The end of its main log, as last heard.
    pub offset: Option<u64>,
    /// Over all logs of the shard.
    pub lag_records: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DataDir {
    pub path: String,
    pub cores: Vec<usize>,
    pub free_bytes: Option<u64>,
    /// `ok`, `full`, `stalled`, `failed` or `unused`.
    pub state: String,
    pub shortage: Option<DirShortage>,
}

/// Why no segment can be created in a data directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DirShortage {
    /// `inodes`, `quota` or `space`.
    pub cause: String,
    /// The streams and caches that hold most of its segments.
    pub largest: Vec<StoredName>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredName {
    pub name: String,
    pub bytes: u64,
}

/// The storage's counters, under the names that the load tool reports.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageTotals {
    pub fsyncs: u64,
    pub records: u64,
    pub appended_bytes: u64,
    pub payload_bytes: u64,
    pub commit_group_records_mean: f64,
    pub flush_failures: u64,
    pub failed_logs: u64,
    pub queued_bytes: u64,
    pub free_bytes: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Latency {
    pub count: u64,
    pub sum_us: u64,
    pub p50_below_us: Option<u64>,
    pub p99_below_us: Option<u64>,
    pub p999_below_us: Option<u64>,
}

/// The certificate that clients are shown.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientCertificate {
    pub names: Vec<String>,
    /// In base64, the broker's own first.
    pub chain: Vec<String>,
    /// The authorities in the broker's `internal-tls-ca`.
    pub peer_authorities: Vec<Authority>,
    /// The host at which the catalog tells clients to find the broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

/// A certificate authority. Development authorities all have one name, so the key tells them apart.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Authority {
    pub name: String,
    pub key_id: Option<String>,
}

impl Authority {
    /// A certificate need not name its issuer's key, and then the name decides.
    pub fn is_among(&self, others: &[Self]) -> bool {
        others.iter().any(|other| {
            let keys = self.key_id.as_ref().zip(other.key_id.as_ref());
            self.name == other.name && keys.is_none_or(|(own, theirs)| own == theirs)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A flattened part that does not decode reads as absent, so this compares what is written again.
    #[test]
    fn the_catalog_of_a_broker_of_0_7_is_read_whole() {
        let of_file = json!({
            "path": "c", "version": 3, "max_generation": 2, "nodes": 3, "streams": 1, "caches": 0, "shards_led": 1,
        });
        let of_member = json!({
            "storage": "00000000000000ab", "revision": 9, "served_revision": 8, "planner": "a",
            "trouble": null, "trouble_for_s": null, "attention_total": 1,
            "held_back": [{ "node": "b", "shards": 2, "reason": "has failed", "left_s": 5 }],
            "attention": [{
                "shard": null, "cause": "a_cause", "last_leader": null, "in_sync": [], "detail": "d", "remedy": "r",
            }],
        });
        let mut on_etcd = of_file.clone();
        let fields = of_member.as_object().unwrap().clone();
        on_etcd.as_object_mut().unwrap().extend(fields);
        for catalog in [of_file, on_etcd] {
            let read: CatalogStatus = serde_json::from_value(catalog.clone()).unwrap();
            assert_eq!(json!(read), catalog);
        }
    }
}
