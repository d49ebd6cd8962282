//! Exports a cluster's keys in etcd as a catalog file, with an explicit assignment for every shard, or as a file
//! for `cluster apply`.

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::routing::Routing;
use serde::Serialize;

use super::values::{PublicKey, Spec, TenantKeys};
use super::view::View;
use crate::issuer_options::IssuerOptions;
use crate::policy::format_time;
use crate::queue::FileKeys;
use crate::trust;
use crate::{DraftAssignment, DraftNode, DraftSharded, Quotas};

/// The exported file. Unlike [`crate::CatalogDraft`], it includes tenants' quotas and revoked tokens.
#[derive(Default, Serialize)]
struct File<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    #[serde(rename = "node", skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<DraftNode>,
    #[serde(rename = "tenant", skip_serializing_if = "Vec::is_empty")]
    tenants: Vec<Tenant<'a>>,
    #[serde(rename = "stream", skip_serializing_if = "Vec::is_empty")]
    streams: Vec<Sharded>,
    #[serde(rename = "cache", skip_serializing_if = "Vec::is_empty")]
    caches: Vec<Sharded>,
    #[serde(rename = "assignment", skip_serializing_if = "Vec::is_empty")]
    assignments: Vec<DraftAssignment>,
}

#[derive(Serialize)]
struct Sharded {
    #[serde(flatten)]
    draft: DraftSharded,
    #[serde(flatten)]
    queue: FileKeys,
}

#[derive(Serialize)]
struct Tenant<'a> {
    id: &'a str,
    #[serde(flatten)]
    quotas: Quotas,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    suspended: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    operator: bool,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    key: &'a [PublicKey],
    #[serde(skip_serializing_if = "Option::is_none")]
    jwks_url: Option<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    issuer: Vec<Issuer<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    revoked: Vec<Revoked<'a>>,
}

#[derive(Serialize)]
struct Issuer<'a> {
    #[serde(flatten)]
    issuer: &'a trust::Issuer,
    #[serde(flatten)]
    options: IssuerOptions,
}

#[derive(Serialize)]
struct Revoked<'a> {
    sub: &'a str,
    issued_before: String,
}

impl<'a> Tenant<'a> {
    fn new(id: &'a str, tenant: &'a TenantKeys) -> Self {
        let revoked = tenant.revoked.iter().map(|(sub, time)| Revoked {
            sub,
            issued_before: format_time(*time),
        });
        let options = &tenant.issuer_options;
        let issuers = tenant.trust.issuers.iter().map(|issuer| Issuer {
            issuer,
            options: options.of(&issuer.url).clone(),
        });
        Self {
            id,
            quotas: tenant.quotas,
            suspended: tenant.suspended,
            operator: tenant.operator,
            key: &tenant.keys,
            jwks_url: tenant.trust.jwks_url.as_deref(),
            issuer: issuers.collect(),
            revoked: revoked.collect(),
        }
    }
}

/// In the largest unit that divides it: `7d`, `90s`.
pub fn format_age(seconds: u64) -> String {
    let (size, unit) = [(86_400, "d"), (3600, "h"), (60, "m")]
        .into_iter()
        .find(|(size, _)| seconds > 0 && seconds.is_multiple_of(*size))
        .unwrap_or((1, "s"));
    format!("{}{unit}", seconds / size)
}

fn sharded(name: &Name, spec: &Spec) -> Sharded {
    let draft = DraftSharded {
        tenant: name.tenant.to_string(),
        namespace: name.namespace.to_string(),
        name: name.name.to_string(),
        shards: spec.shards,
        replicas: spec.replicas,
        routing: (spec.routing == Routing::JumpHash).then(|| "jump_hash".to_owned()),
        consistency: Some(spec.wanted_consistency().as_str().to_owned()),
        retention_bytes: spec.retention_bytes,
        retention_age: spec.retention_age_s.map(format_age),
    };
    Sharded {
        draft,
        queue: spec.queue.clone().into(),
    }
}

/// The tenants, streams and caches, without nodes and placement.
pub fn declarations_to_toml(view: &View) -> Result<String, toml::ser::Error> {
    let cluster = view
        .cluster
        .as_ref()
        .and_then(|cluster| cluster.name.as_deref());
    let mut file = File {
        cluster: cluster.filter(|name| !name.trim().is_empty()),
        ..File::default()
    };
    for (id, tenant) in &view.tenants {
        file.tenants.push(Tenant::new(id.as_str(), tenant));
    }
    for (name, spec) in &view.specs {
        match name.kind {
            ShardKind::Stream => file.streams.push(sharded(name, spec)),
            ShardKind::Cache => file.caches.push(sharded(name, spec)),
        }
    }
    toml::to_string(&file)
}

pub fn to_toml(view: &View) -> Result<String, toml::ser::Error> {
    let generations = view
        .served_shards()
        .map(|(_, state)| state.generation)
        .chain(view.gone.values().map(|gone| gone.generation));
    let mut draft = File {
        cluster: view.cluster.as_ref().and_then(|it| it.name.as_deref()),
        generation: Some(generations.max().map_or(0, |highest| highest.0)),
        ..File::default()
    };
    for (id, node) in &view.nodes {
        draft.nodes.push(DraftNode {
            id: id.to_string(),
            client: node.client.clone(),
            internal: node.internal.clone(),
        });
    }
    for (id, tenant) in &view.tenants {
        draft.tenants.push(Tenant::new(id.as_str(), tenant));
    }
    for (name, spec) in &view.specs {
        let (kind, declared) = match name.kind {
            ShardKind::Stream => ("stream", &mut draft.streams),
            ShardKind::Cache => ("cache", &mut draft.caches),
        };
        let mut table = sharded(name, spec);
        table.draft.replicas = spec.replicas.min(view.nodes.len() as u16);
        declared.push(table);
        draft
            .assignments
            .extend(view.shards_of(name).map(|(id, state)| DraftAssignment {
                kind: kind.to_owned(),
                tenant: name.tenant.to_string(),
                namespace: name.namespace.to_string(),
                name: name.name.to_string(),
                shard: id.shard,
                leader: state.leader.node.to_string(),
                replicas: state.replicas.iter().map(ToString::to_string).collect(),
                generation: Some(state.generation.0),
            }));
    }
    toml::to_string(&draft)
}
