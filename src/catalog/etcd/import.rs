//! Imports a catalog file as keys in etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::TenantId;

use super::key::Key;
use super::shard::{Replica, ShardState};
use super::store::Step;
use super::values::{Node, PublicKey, Spec, TenantKeys};
use crate::parse::{Purpose, parse_for};
use crate::watch::read_text;
use crate::{Catalog, NodeIdx, ShardedSpec, Tenant, TenantKey};

pub fn tenant_keys(keys: &[TenantKey]) -> Vec<PublicKey> {
    let public = |key: &TenantKey| PublicKey {
        kid: key.kid.clone(),
        x: BASE64_URL_SAFE_NO_PAD.encode(key.x),
    };
    keys.iter().map(public).collect()
}

/// No broker has registered its cores yet. Slots for this number are even for its divisors, and nearly so for others.
const ASSUMED_CORES: u16 = 16;

/// The writes that create every key except `cluster`, with the file's placement and no in-sync replicas.
pub fn steps(catalog: &Catalog) -> Vec<Step> {
    steps_with_slots(catalog, &catalog.slots_of_file(ASSUMED_CORES))
}

/// The same with these core slots, by name and shard. Shards that are not listed get none.
pub fn steps_with_slots(catalog: &Catalog, slots: &[Vec<u32>]) -> Vec<Step> {
    let mut steps = Vec::new();
    for info in catalog.nodes() {
        let node = Node {
            client: info.client_addr.to_string(),
            internal: info.internal_addr.to_string(),
            weight: 1,
            ..Node::default()
        };
        steps.push(Step::put(&Key::Node(info.node_id.clone()), 0, &node));
    }
    for tenant in catalog.tenants() {
        let keys = tenant_of(catalog, tenant);
        steps.push(Step::put(&Key::Tenant(tenant.id.clone()), 0, &keys));
    }
    for (at, declared) in catalog.sharded().iter().enumerate() {
        for (shard, assignment) in (0..).zip(&declared.assignments) {
            let id = |at: &NodeIdx| catalog.node(*at).node_id.clone();
            let leader = Replica {
                node: id(&assignment.leader()),
                storage: None,
            };
            let mut state = ShardState::new(
                assignment.generation,
                leader,
                assignment.replicas.iter().map(id).collect(),
            );
            if let Some(slot) = slots.get(at).and_then(|it| it.get(shard as usize)) {
                state.set_slot(&declared.shard_id(shard), *slot);
            }
            steps.push(Step::put(&Key::Shard(declared.shard_id(shard)), 0, &state));
        }
        let spec = spec_of(declared);
        steps.push(Step::put(
            &Key::Spec(Name::of(&declared.shard_id(0))),
            0,
            &spec,
        ));
    }
    steps
}

pub fn tenant_of(catalog: &Catalog, tenant: &Tenant) -> TenantKeys {
    let policy = catalog.policy(tenant.id.as_str());
    TenantKeys {
        keys: tenant_keys(&tenant.keys),
        quotas: policy.quotas,
        suspended: policy.is_suspended,
        operator: policy.is_operator,
        revoked: policy.revoked.clone(),
        trust: policy.trust.clone(),
        issuer_options: policy.issuer_options.clone(),
        ..TenantKeys::default()
    }
}

pub fn spec_of(declared: &ShardedSpec) -> Spec {
    Spec {
        routing: declared.routing,
        consistency: declared.consistency,
        retention_bytes: declared.retention.bytes,
        retention_age_s: declared.retention.age.map(|age| age.as_secs()),
        queue: declared.queue.clone(),
        ..Spec::new(declared.shards(), declared.replicas)
    }
}

/// The keys that each table of a file has. A running cluster keeps its values for the others.
#[derive(Default)]
pub struct WrittenKeys {
    pub sharded: BTreeMap<Name, BTreeSet<String>>,
    pub tenants: BTreeMap<TenantId, BTreeSet<String>>,
}

/// What a file in the catalog's syntax declares, apart from nodes and placement.
pub struct Declarations {
    pub cluster: Option<String>,
    pub tenants: BTreeMap<TenantId, TenantKeys>,
    pub specs: BTreeMap<Name, Spec>,
    pub warnings: Vec<String>,
    pub written: WrittenKeys,
}

impl Declarations {
    /// The error names the file, and every mistake in it.
    pub fn load(path: &Path) -> Result<Self, String> {
        let text = read_text(path)
            .map_err(|error| format!("{} cannot be read: {error}", path.display()))?;
        Self::parse(path, &text)
    }

    pub fn parse(path: &Path, text: &str) -> Result<Self, String> {
        let mut written = WrittenKeys::default();
        let catalog = parse_for(
            &mut Purpose::Declaring(&mut written),
            path,
            text,
            &mut read_text,
        )
        .map_err(|it| it.to_string())?;
        let ignored = "[[node]] and [[assignment]] are ignored: brokers join by themselves, and the planner places shards";
        let ignored = (!catalog.nodes().is_empty()).then(|| ignored.to_owned());
        Ok(Self {
            cluster: catalog.cluster().map(str::to_owned),
            tenants: catalog
                .tenants()
                .iter()
                .map(|it| (it.id.clone(), tenant_of(&catalog, it)))
                .collect(),
            specs: catalog
                .sharded()
                .iter()
                .map(|it| (Name::of(&it.shard_id(0)), spec_of(it)))
                .collect(),
            warnings: catalog.name_warnings().chain(ignored).collect(),
            written,
        })
    }
}
