//! Reads a catalog file's `[[assignment]]` tables, and chooses the replicas that these do not name.

use std::collections::HashMap;
use std::sync::Arc;

use felix_uring_protocol::ids::{
    Generation, Namespace, NodeId, ShardId, ShardKind, StreamName, TenantId,
};
use felix_uring_protocol::limits::MAX_STREAM_SHARDS;

use super::NameMap;
use super::declared::{Declared, MAX_GENERATION, MAX_REPLICAS, choice, title_of};
use super::document::Document;
use super::fault::Faults;
use super::model::{Assignment, Consistency, NodeIdx, NodeInfo, ShardedSpec};
use super::names::named;
use super::placement::{node_hash, rank, shard_hash};
use super::section::{Located, Section};

/// The nodes that an `[[assignment]]` names: the leader first, then followers if they were named.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ByHand {
    pub nodes: Vec<NodeIdx>,
    /// The table has a `replicas` list, so `nodes` is the whole replica set and overrides the stream's replica count.
    pub names_replicas: bool,
    pub generation: Option<u64>,
    pub line: u32,
}

/// Explicit assignments, keyed by the index of the declared stream or cache and the shard number.
pub(super) type ByHandMap = HashMap<(usize, u32), ByHand>;

pub(super) fn read_assignments(
    document: &Document,
    root: &mut Section,
    faults: &mut Faults,
    declared: &[Declared],
    names: &HashMap<ShardId, usize>,
    nodes: &NameMap<NodeId, NodeIdx>,
) -> ByHandMap {
    let mut by_hand = ByHandMap::new();
    document.visit(root, faults, "[[assignment]]", |mut section, faults| {
        let line = section.line;
        let text = section.required_text(faults, "kind", "\"stream\"");
        let kinds = [("stream", ShardKind::Stream), ("cache", ShardKind::Cache)];
        let kind = choice(faults, "kind", text, &kinds);
        let text = section.required_text(faults, "tenant", "\"t1\"");
        let tenant = named(faults, text, TenantId::new);
        let text = section.required_text(faults, "namespace", "\"default\"");
        let namespace = named(faults, text, Namespace::new);
        let text = section.required_text(faults, "name", "\"events\"");
        let name = named(faults, text, StreamName::new);
        let shard = section.number(faults, "shard", 0..=MAX_STREAM_SHARDS - 1);
        let generation = section.number(faults, "generation", 0..=MAX_GENERATION);
        let leader = section.required_text(faults, "leader", "\"broker-1\"");
        let replicas = section.text_list(faults, "replicas");
        section.finish(faults);
        let holders = read_holders(faults, leader, replicas.as_deref(), nodes);
        let (Some(kind), Some(tenant), Some(namespace), Some(name)) =
            (kind, tenant, namespace, name)
        else {
            return;
        };
        let first_shard = ShardId {
            kind,
            tenant,
            namespace,
            name,
            shard: 0,
        };
        let Some(&at) = names.get(&first_shard) else {
            let cause = format!("[[assignment]] names {}", title_of(&first_shard));
            faults.at(line, cause, "declare it, or correct the names");
            return;
        };
        let Declared { spec, shards, .. } = &declared[at];
        let shard = shard.map_or(0, |found| found.value as u32);

        if shard >= *shards {
            let cause = format!("{} has no shard {shard}", spec.title());
            let remedy = format!("use a shard from 0 to {}", shards - 1);
            faults.at(line, cause, remedy);
        }
        let count = holders.as_ref().map_or(0, Vec::len);
        if count as u64 > MAX_REPLICAS {
            let cause = format!("{count} nodes hold shard {shard} of {}", spec.title());
            faults.at(line, cause, format!("name at most {MAX_REPLICAS}"));
        }
        if replicas.as_ref().is_some_and(Vec::is_empty) && spec.replicas > 1 {
            let cause = format!("replicas of shard {shard} of {} is empty", spec.title());
            let remedy = "name every replica, or remove the key to have the followers chosen";
            faults.at(line, cause, remedy);
        }
        let Some(nodes) = holders else { return };
        let entry = ByHand {
            nodes,
            names_replicas: replicas.is_some(),
            generation: generation.map(|found| found.value),
            line,
        };
        if let Some(first) = by_hand.insert((at, shard), entry) {
            let cause = format!("shard {shard} of {} is assigned again", spec.title());
            let remedy = format!("remove it or the one on line {}", first.line);
            faults.at(line, cause, remedy);
        }
    });
    by_hand
}

/// The nodes of an assignment, leader first. The leader may be listed among the replicas.
fn read_holders(
    faults: &mut Faults,
    leader: Option<Located<&str>>,
    replicas: Option<&[Located<&str>]>,
    nodes: &NameMap<NodeId, NodeIdx>,
) -> Option<Vec<NodeIdx>> {
    let mut find = |found: &Located<&str>| {
        let index = nodes.get(found.value).copied();
        if index.is_none() {
            let cause = format!("node {:?} is not declared", found.value);
            faults.at(
                found.line,
                cause,
                "add a [[node]] with that id, or correct it",
            );
        }
        index
    };
    let leader = find(&leader?)?;
    let mut holders = vec![leader];
    let mut twice = Vec::new();
    for found in replicas.unwrap_or_default() {
        let Some(index) = find(found) else { continue };
        if !holders.contains(&index) {
            holders.push(index);
        } else if index != leader {
            twice.push(found);
        }
    }
    for found in twice {
        let cause = format!("node {:?} is named twice", found.value);
        faults.at(found.line, cause, "name every replica once");
    }
    Some(holders)
}

/// Chooses each shard's replicas: the nodes that its `[[assignment]]` names, then others by rendezvous hashing.
pub(super) fn place(
    declared: Vec<Declared>,
    nodes: &[NodeInfo],
    by_hand: &ByHandMap,
    default_generation: u64,
) -> Vec<ShardedSpec> {
    let hashed: Vec<(u64, &NodeId)> = nodes
        .iter()
        .map(|node| (node_hash(&node.node_id), &node.node_id))
        .collect();
    let specs = declared.into_iter().enumerate();
    specs
        .map(|(at, declared)| {
            let mut spec = declared.spec;
            let first_shard = spec.shard_id(0);
            let names = first_shard.names();
            let spec_generation = declared.generation.unwrap_or(default_generation);
            spec.assignments = (0..declared.shards)
                .map(|shard| {
                    let ranked = rank(shard_hash(spec.kind, names, shard), &hashed, nodes.len());
                    let fixed = by_hand.get(&(at, shard));
                    let generation = fixed.and_then(|hand| hand.generation);
                    let named = fixed.filter(|hand| hand.names_replicas);
                    let count = named.map_or(usize::from(spec.replicas), |hand| hand.nodes.len());
                    let mut holders = fixed.map_or_else(Vec::new, |hand| hand.nodes.clone());
                    for candidate in ranked {
                        if holders.len() >= count {
                            break;
                        }
                        if !holders.contains(&candidate) {
                            holders.push(candidate);
                        }
                    }
                    Assignment {
                        replicas: Arc::from(holders),
                        generation: Generation(generation.unwrap_or(spec_generation)),
                    }
                })
                .collect();
            if !declared.names_consistency {
                let counts = spec.assignments.iter().map(|shard| shard.replicas.len());
                let most = counts.fold(usize::from(spec.replicas), usize::max);
                spec.consistency = Consistency::default_for(most as u16);
            }
            spec
        })
        .collect()
}
