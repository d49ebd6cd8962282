//! Adds `[[assignment]]` tables to a catalog file, so that shards placed by hashing do not move when brokers are added
//! or removed.

use std::collections::HashMap;

use toml::Value;

use super::layout::{Layout, Pinned, ShardChange};
use super::model::Catalog;

/// Adds assignments to `text`, which parses to `next`, for the shards that would otherwise move from their nodes in
/// `before`. Lines are only added, so comments and order stay. A shard with a replica on a removed node is left
/// alone.
pub fn pin(before: &Layout, next: &Catalog, text: &str) -> String {
    let mut inserted = HashMap::new();
    let mut appended = String::new();
    for change in before.changes(next) {
        let ShardChange { was, is, .. } = &change;
        let is_declared = |node: &String| next.node_by_id(node).is_some();
        let asks_other_leader = is.pinned != Pinned::Nothing && !was.holds(is.leader());
        if !change.is_drift || asks_other_leader || !was.replicas.iter().all(is_declared) {
            continue;
        }
        // Keep the old replicas, but cut or extend the list to the replica count in `next`.
        let added = is.replicas.iter().filter(|node| !was.holds(node));
        let replicas = was.replicas.iter().chain(added).take(is.replicas.len());
        let replicas = Value::from(replicas.cloned().collect::<Vec<_>>());
        let replicas = format!("replicas = {replicas}\n");
        match next.by_hand.get(&(change.at, change.shard)) {
            Some(hand) => drop(inserted.insert(hand.line, replicas)),
            None => appended += &(assignment(&change) + &replicas),
        }
    }
    let mut pinned = String::new();
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        pinned += line;
        pinned += inserted.get(&number).map_or("", String::as_str);
    }
    pinned + &appended
}

fn assignment(change: &ShardChange) -> String {
    let spec = change.spec;
    let kind = spec.kind.word();
    let keys: [(&str, Value); 6] = [
        ("kind", kind.into()),
        ("tenant", spec.tenant.as_str().into()),
        ("namespace", spec.namespace.as_str().into()),
        ("name", spec.name.as_str().into()),
        ("shard", change.shard.into()),
        ("leader", change.was.leader().into()),
    ];
    let lines = keys.map(|(key, value)| format!("{key} = {value}\n"));
    format!("\n[[assignment]]\n{}", lines.concat())
}
