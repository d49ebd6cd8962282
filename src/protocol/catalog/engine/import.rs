//! Imports a catalog file as keys in etcd.

use base64::prelude::{Engine, BASE64_URL_SAFE_NO_PAD};

use super::key::{Key, Name};
use super::shard::{Replica, ShardState};
use super::store::Step;
use super::values::{Node, PublicKey, Spec, TenantKeys, Unknown};
use crate::catalog::{Catalog, NodeIdx, TenantKey};
use crate::ids::Generation;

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
        let policy = catalog.policy(tenant.id.as_str());
        let keys = TenantKeys {
            keys: tenant_keys(&tenant.keys),
            quotas: policy.quotas,
            suspended: policy.is_suspended,
            operator: policy.is_operator,
            revoked: policy.revoked.clone(),
            unknown: Unknown::new(),
        };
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
        let spec = Spec {
            shards: declared.shards(),
            replicas: declared.replicas,
            routing: declared.routing,
            consistency: declared.consistency,
            retention_bytes: declared.retention.bytes,
            retention_age_s: declared.retention.age.map(|age| age.as_secs()),
            all_in_sync: false,
            first_generation: Generation(0),
            first_offset: 0,
            unknown: Unknown::new(),
        };
        steps.push(Step::put(
            &Key::Spec(Name::of(&declared.shard_id(0))),
            0,
            &spec,
        ));
    }
    steps
}
