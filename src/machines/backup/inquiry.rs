//! What a broker tells the backup commands about itself. Each answer is JSON, in reply to `BackupOp::Route` with the
//! `ARGUMENT` of its type. An older broker ignores that argument.

use std::collections::BTreeMap;
use std::ops::Range;

use felix_uring_catalog::etcd::import::{spec_of, tenant_keys};
use felix_uring_catalog::etcd::values::PublicKey;
use felix_uring_catalog::{Catalog, TenantPolicy};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::digest;

pub trait Inquiry: Serialize + DeserializeOwned {
    const ARGUMENT: u64;
}

/// What the broker serves, and by which settings.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BrokerFacts {
    /// The steady clock, in seconds since 1970.
    pub now_s: u64,
    /// The revision of the broker's catalog, if that is on etcd.
    pub revision: Option<u64>,
    pub names: Vec<String>,
    /// The [`access_digest`] of each tenant.
    pub access: BTreeMap<String, u64>,
    /// The bytes of each tenant in the shards that the broker leads.
    pub stored_bytes: BTreeMap<String, u64>,
    /// The retention of streams that declare none; 0 is no limit.
    pub retention_age_s: u64,
    pub retention_bytes: u64,
    pub data_dirs: Vec<String>,
    /// The free space that backups and restores must leave on the disks of `data_dirs`.
    pub kept_free_bytes: u64,
}

impl Inquiry for BrokerFacts {
    const ARGUMENT: u64 = 1;
}

/// The room on the core that would hold the request's shard.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ShardRoom {
    pub core: u16,
    /// The index of the core's data directory.
    pub disk: usize,
    /// What a restore may still write to that directory.
    pub disk_bytes: u64,
    /// The memory that is left for the keys of caches.
    pub key_bytes: u64,
    /// What the core already stores of the shard, as after an interrupted restore.
    pub stored_bytes: u64,
    /// The offsets of the shard's main log on that core.
    pub offsets: Range<u64>,
    /// The name of the restore that wrote the main log, unless a client has written to it since.
    pub restore: Option<String>,
}

impl Inquiry for ShardRoom {
    const ARGUMENT: u64 = 2;
}

/// A digest of a tenant's keys, issuers, suspension and revocations.
pub fn access_digest(keys: &[PublicKey], policy: &TenantPolicy) -> u64 {
    let mut keys = Vec::from_iter(keys.iter().map(|it| &it.x));
    keys.sort();
    let access = json!([keys, policy.is_suspended, policy.revoked, policy.trust]);
    let base = digest(&[access.to_string().as_bytes()]);
    // Brokers and commands of different releases compare this digest, so its two steps must stay.
    if policy.issuer_options.is_empty() {
        return base;
    }
    digest(&[json!([base, policy.issuer_options]).to_string().as_bytes()])
}

/// Shows whether two catalogs admit the same tokens and keep the same records. The order of their tables plays no part.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CatalogDigests {
    pub access: u64,
    pub retention: u64,
}

impl CatalogDigests {
    pub fn of(catalog: &Catalog) -> Self {
        let mut digests = Self::default();
        for tenant in catalog.tenants() {
            let id = tenant.id.as_str();
            let policy = catalog.policy(id);
            let keys = tenant_keys(&tenant.keys);
            let access = access_digest(&keys, policy).to_be_bytes();
            digests.access ^= digest(&[id.as_bytes(), &access, &[policy.is_operator.into()]]);
        }
        for stream in catalog.streams() {
            let spec = spec_of(stream);
            let limits = json!([stream.title(), spec.retention_bytes, spec.retention_age_s]);
            digests.retention ^= digest(&[limits.to_string().as_bytes()]);
            // Without queue settings, the digest is the one that older brokers report.
            let queue = &stream.queue;
            if !queue.is_default() {
                let settings = json!([stream.title(), queue]);
                digests.retention ^= digest(&[settings.to_string().as_bytes()]);
            }
        }
        digests
    }
}
