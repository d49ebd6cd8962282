//! From keys to a catalog file, with every shard assigned by name.

use super::view::View;
use crate::catalog::{
    CatalogDraft, DraftAssignment, DraftKey, DraftNode, DraftSharded, DraftTenant,
};
use crate::ids::ShardKind;
use crate::wire::routing::Routing;

pub fn to_toml(view: &View) -> Result<String, toml::ser::Error> {
    let generations = view
        .shards
        .values()
        .map(|state| state.generation)
        .chain(view.gone.values().map(|gone| gone.generation));
    let mut draft = CatalogDraft {
        generation: generations.max().map_or(0, |it| it.0),
        ..CatalogDraft::default()
    };
    for (id, node) in &view.nodes {
        draft.nodes.push(DraftNode {
            id: id.to_string(),
            client: node.client.clone(),
            internal: node.internal.clone(),
        });
    }
    for (id, tenant) in &view.tenants {
        let keys = tenant.keys.iter().map(|key| DraftKey {
            kid: key.kid.clone(),
            x: key.x.clone(),
        });
        draft.tenants.push(DraftTenant {
            id: id.to_string(),
            jwks_file: None,
            keys: keys.collect(),
        });
    }
    for (name, spec) in &view.specs {
        let (kind, declared) = match name.kind {
            ShardKind::Stream => ("stream", &mut draft.streams),
            ShardKind::Cache => ("cache", &mut draft.caches),
        };
        declared.push(DraftSharded {
            tenant: name.tenant.to_string(),
            namespace: name.namespace.to_string(),
            name: name.name.to_string(),
            shards: spec.shards,
            replicas: spec.replicas.min(view.nodes.len() as u16),
            routing: (spec.routing == Routing::JumpHash).then(|| "jump_hash".to_owned()),
            consistency: Some(spec.consistency.as_str().to_owned()),
            retention_bytes: spec.retention_bytes,
            retention_age: spec.retention_age_s.map(|age| format!("{age}s")),
        });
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
    let name = view
        .cluster
        .as_ref()
        .and_then(|cluster| cluster.name.clone());
    let heading = name.map_or(String::new(), |name| {
        format!("cluster = {}\n", toml::Value::String(name))
    });
    Ok(heading + &draft.to_toml()?)
}
