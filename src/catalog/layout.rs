//! A catalog's shard placement, with node ids instead of indices, so that it can be stored and compared.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::wire::routing::Routing;
use serde::{Deserialize, Serialize};

use super::model::{Catalog, ShardedSpec};

/// Nodes, streams, caches and the placement of their shards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub generation: u64,
    pub nodes: BTreeSet<String>,
    /// Streams and caches, keyed by [`ShardedSpec::title`], such as `stream t1/ns/orders`.
    pub names: BTreeMap<String, Shape>,
}

/// How one stream or cache maps keys to shards, and the placement of each shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    pub jump_hash: bool,
    pub shards: Vec<Placement>,
}

/// Which of a shard's replicas the catalog file names in an `[[assignment]]`; the others are chosen by hashing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pinned {
    Nothing,
    Leader,
    Replicas,
}

/// The generation and replicas of one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub generation: u64,
    /// The leader comes first.
    pub replicas: Vec<String>,
    pub pinned: Pinned,
}

impl Shape {
    pub(super) fn has_replica_on(&self, node: &str) -> bool {
        self.shards.iter().any(|shard| shard.holds(node))
    }
}

impl Placement {
    pub fn leader(&self) -> &str {
        self.replicas.first().map_or("", String::as_str)
    }

    pub fn holds(&self, node: &str) -> bool {
        self.replicas.iter().any(|replica| replica == node)
    }

    /// Whether every replica of `other` is also a replica of `self`.
    pub fn includes(&self, other: &Self) -> bool {
        other.replicas.iter().all(|node| self.holds(node))
    }

    /// Whether the leader or the replica set differs.
    pub fn differs(&self, other: &Self) -> bool {
        self.leader() != other.leader() || !self.includes(other) || !other.includes(self)
    }
}

impl std::fmt::Display for Placement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "[{}]", self.replicas.join(", "))
    }
}

/// A shard whose nodes or generation differ between the old layout (`was`) and the new catalog (`is`).
#[derive(Debug)]
pub struct ShardChange<'a> {
    pub spec: &'a ShardedSpec,
    /// Index of `spec` in its catalog.
    pub at: usize,
    pub shard: u32,
    pub was: &'a Placement,
    pub is: Placement,
    /// Whether automatic placement (rendezvous hashing), and not an `[[assignment]]`, changes the shard's leader or
    /// drops a follower.
    pub is_drift: bool,
}

impl ShardChange<'_> {
    pub fn title(&self) -> String {
        format!("shard {} of {}", self.shard, self.spec.title())
    }
}

impl Layout {
    pub fn of(catalog: &Catalog) -> Self {
        let shape = |(at, spec): (usize, &ShardedSpec)| {
            let shards = (0..spec.shards()).map(|shard| placement(catalog, at, shard));
            let shape = Shape {
                jump_hash: spec.routing == Routing::JumpHash,
                shards: shards.collect(),
            };
            (spec.title(), shape)
        };
        Self {
            generation: catalog.generation.0,
            nodes: node_ids(catalog),
            names: catalog.sharded.iter().enumerate().map(shape).collect(),
        }
    }

    /// The shards to which `next` gives other nodes or another generation. Skips streams and caches whose shard count
    /// has changed.
    pub fn changes<'a>(&'a self, next: &'a Catalog) -> Vec<ShardChange<'a>> {
        let nodes_changed = self.nodes != node_ids(next);
        let mut changes = Vec::new();
        for (at, spec) in next.sharded.iter().enumerate() {
            let old = self.names.get(&spec.title());
            let Some(old) = old.filter(|old| old.shards.len() == spec.assignments.len()) else {
                continue;
            };
            for (shard, was) in (0..).zip(&old.shards) {
                let is = placement(next, at, shard);
                let drops_follower = nodes_changed && !is.includes(was);
                let is_drift = match is.pinned {
                    Pinned::Nothing => is.leader() != was.leader() || drops_follower,
                    Pinned::Leader => drops_follower,
                    Pinned::Replicas => false,
                };
                if is.differs(was) || is.generation != was.generation {
                    changes.push(ShardChange {
                        spec,
                        at,
                        shard,
                        was,
                        is,
                        is_drift,
                    });
                }
            }
        }
        changes
    }
}

fn node_ids(catalog: &Catalog) -> BTreeSet<String> {
    let nodes = catalog.nodes.iter();
    nodes.map(|node| node.node_id.to_string()).collect()
}

fn placement(catalog: &Catalog, at: usize, shard: u32) -> Placement {
    let assignment = &catalog.sharded[at].assignments[shard as usize];
    let replicas = assignment.replicas.iter();
    Placement {
        generation: assignment.generation.0,
        replicas: replicas
            .map(|index| catalog.node(*index).node_id.to_string())
            .collect(),
        pinned: match catalog.by_hand.get(&(at, shard)) {
            None => Pinned::Nothing,
            Some(hand) if hand.names_replicas => Pinned::Replicas,
            Some(_) => Pinned::Leader,
        },
    }
}
