//! Which nodes hold a shard, and which core of a node owns it.
//!
//! Placement is rendezvous hashing: every node gets a score for the shard, the highest leads, the next ones follow. A
//! node that joins or leaves moves only the shards it wins or loses. All brokers must compute the same hash, and
//! changing it moves every shard.

use felix_uring_protocol::hash::FNV_OFFSET;
use felix_uring_protocol::hash::fnv1a;
use felix_uring_protocol::hash::mix;
use felix_uring_protocol::ids::{CoreId, NodeId, ShardId, ShardKind};
use felix_uring_protocol::wire::routing::key_hash;

use super::model::NodeIdx;

/// The hash of a shard's full name. Names are separated by a byte no UTF-8 text contains.
pub(super) fn shard_hash(kind: ShardKind, names: [&str; 3], shard: u32) -> u64 {
    let kind_byte = match kind {
        ShardKind::Stream => 1u8,
        ShardKind::Cache => 2u8,
    };
    let mut hash = fnv1a(FNV_OFFSET, &[kind_byte]);
    for name in names {
        hash = fnv1a(hash, name.as_bytes());
        hash = fnv1a(hash, &[0xff]);
    }
    mix(fnv1a(hash, &shard.to_be_bytes()))
}

/// The hash of a node id, which callers compute once and reuse for all shards.
pub(super) fn node_hash(node: &NodeId) -> u64 {
    key_hash(node.as_str().as_bytes())
}

/// The `count` nodes with the highest scores for a shard, highest first. Ties go to the smaller node id, so the order
/// of the nodes in the catalog file does not matter.
pub(super) fn rank(hash: u64, nodes: &[(u64, &NodeId)], count: usize) -> Vec<NodeIdx> {
    let mut scored: Vec<(u64, &NodeId, NodeIdx)> = nodes
        .iter()
        .enumerate()
        .map(|(at, (node, id))| (mix(hash ^ *node), *id, NodeIdx(at as u16)))
        .collect();
    scored.sort_unstable_by(|a, b| b.0.cmp(&a.0).then_with(|| a.1.cmp(b.1)));
    scored.truncate(count);
    scored.into_iter().map(|(_, _, index)| index).collect()
}

pub(super) fn hash_of(shard: &ShardId) -> u64 {
    shard_hash(shard.kind, shard.names(), shard.shard)
}

/// A node's weighted score for a shard: the highest of `weight` hashes. With weight 1 it is the score that [`rank`]
/// uses.
pub(super) fn weighted_score(shard: &ShardId, node: &NodeId, weight: u8) -> u64 {
    let hash = hash_of(shard) ^ node_hash(node);
    (0..weight).fold(0, |best, draw| best.max(mix(hash ^ mix(draw.into()))))
}

/// The `count` nodes, leader first, that hold `shard` unless the catalog assigns it explicitly.
pub fn rank_nodes(shard: &ShardId, nodes: &[NodeId], count: usize) -> Vec<NodeIdx> {
    let hash = hash_of(shard);
    let hashed: Vec<(u64, &NodeId)> = nodes.iter().map(|id| (node_hash(id), id)).collect();
    rank(hash, &hashed, count)
}

/// A core for `shard` by the hash of its name. Brokers use it only as the start from which they spread a stream's shards:
/// the core that owns a shard is [`ShardRoute::core`](super::ShardRoute::core).
pub fn core_of(shard: &ShardId, cores: u16) -> CoreId {
    // Mix the hash again, or the choice of the core would be correlated with that of the node.
    let hash = mix(hash_of(shard).rotate_left(32));
    CoreId((hash % u64::from(cores.max(1))) as u16)
}
