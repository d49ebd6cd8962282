//! Lets writes go on while the first followers of a stream or cache are filled, with a catalog file.
//!
//! A `quorum` write waits until a follower has all earlier records. So a name that goes from one replica to three stays
//! `leader` on each broker until the shards that it leads have a majority.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::ids::{Generation, ShardId};

use super::{Guard, Identity};
use crate::layout::{Layout, Shape};
use crate::{Catalog, Consistency, ShardedSpec};

/// How far a leader's main log is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    pub generation: Generation,
    pub durable: u64,
    pub committed: Option<u64>,
}

/// By shard, its durable offset at the last look. Under load the commit offset never equals the present one.
pub(super) type Targets = BTreeMap<ShardId, u64>;

impl Identity {
    /// The titles of the names that are being filled under `next`, which has just replaced the layout `before`.
    pub(super) fn filling_in(&self, before: &Layout, next: &Catalog) -> BTreeSet<String> {
        let most_replicas = |shape: &Shape| {
            let counts = shape.shards.iter().map(|shard| shard.replicas.len() as u16);
            counts.max().unwrap_or(0)
        };
        let is_filling = |spec: &&ShardedSpec| {
            let title = spec.title();
            let Some(was) = before.names.get(&title) else {
                return false;
            };
            let is = &self.layout.names[&title];
            let is_raised = most_replicas(was) == 1
                && was.has_replica_on(&self.node)
                && Consistency::default_for(most_replicas(is)) == Consistency::Quorum;
            // A further change may be a step of a move, which relies on `quorum`.
            let goes_on = self.filling.contains(&title) && was == is;
            spec.consistency == Consistency::Quorum && (is_raised || goes_on)
        };
        let filling = next.sharded.iter().filter(is_filling);
        filling.map(ShardedSpec::title).collect()
    }
}

impl Guard {
    /// The titles of the `quorum` names that this broker still serves as `leader`.
    pub fn filling(&self) -> impl Iterator<Item = &String> {
        self.identity.iter().flat_map(|known| &known.filling)
    }

    /// Call it about once a second. Returns the titles of the names that are `quorum` from now on.
    pub fn on_progress(
        &mut self,
        accepted: &Catalog,
        progress_of: impl Fn(&ShardId) -> Option<Progress>,
    ) -> Vec<String> {
        let me = accepted.node_by_id(&self.node);
        let Some(known) = &mut self.identity else {
            return Vec::new();
        };
        let earlier = std::mem::take(&mut self.targets);
        let mut filled = Vec::new();
        for spec in &accepted.sharded {
            if !known.filling.contains(&spec.title()) {
                continue;
            }
            let mut is_filled = true;
            for (shard, assignment) in (0..).zip(&spec.assignments) {
                if Some(assignment.leader()) != me || assignment.replicas.len() == 1 {
                    continue;
                }
                let id = spec.shard_id(shard);
                let progress = progress_of(&id);
                let Some(progress) =
                    progress.filter(|seen| seen.generation == assignment.generation)
                else {
                    is_filled = false;
                    continue;
                };
                let target = earlier.get(&id).copied().unwrap_or(progress.durable);
                is_filled &= progress.committed >= Some(target);
                self.targets.insert(id, progress.durable);
            }
            filled.extend(is_filled.then(|| spec.title()));
        }
        known.filling.retain(|title| !filled.contains(title));
        filled
    }
}
