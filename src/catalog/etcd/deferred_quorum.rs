//! Raises the replicas of a stream or cache without a pause of its writes.
//!
//! A `quorum` shard takes no writes until a majority of its replicas is filled. So a name that gets more replicas stays
//! `leader`, with a note in its value, and the planner makes it `quorum` once every shard has that majority.

use felix_uring_protocol::ids::Name;

use super::key::Key;
use super::shard::{ShardState, min_in_sync};
use super::store::Step;
use super::values::Spec;
use super::view::View;
use crate::Consistency;

impl Spec {
    /// The consistency once the new replicas are filled.
    pub fn wanted_consistency(&self) -> Consistency {
        if self.becomes_quorum {
            Consistency::Quorum
        } else {
            self.consistency
        }
    }

    /// Sets a consistency that applies at once.
    pub fn set_consistency(&mut self, consistency: Consistency) {
        self.consistency = consistency;
        self.becomes_quorum = false;
    }
}

impl View {
    /// Defers the `quorum` of `next`, the new value of an existing name, if its writes would wait for new replicas.
    pub fn defer_quorum(&self, name: &Name, next: &mut Spec) {
        let old = &self.specs[name];
        let is_unreplicated = self
            .shards_of(name)
            .all(|(_, state)| state.replicas.len() == 1);
        // Writes that wait for a majority today must not stop doing so.
        let acknowledges_alone = old.consistency == Consistency::Leader || is_unreplicated;
        let is_raised = next.replicas > old.replicas && acknowledges_alone;
        let needs_followers = next.consistency == Consistency::Quorum && next.replicas > 1;
        if needs_followers && (is_raised || old.becomes_quorum) {
            next.consistency = Consistency::Leader;
            next.becomes_quorum = true;
        }
    }

    /// The writes that end the deferral of the name's `quorum`, if every shard has a majority.
    pub(super) fn begin_quorum(&self, name: &Name) -> Option<Vec<Step>> {
        let spec = self.specs.get(name).filter(|spec| spec.becomes_quorum)?;
        let has_majority = |state: &ShardState| {
            state.is_open()
                && self.is_present(&state.leader)
                && state.in_sync.len() >= min_in_sync(spec.replicas.into())
        };
        let shards = self.shards_of(name);
        let ready = shards.filter(|(id, state)| self.is_writable(id) && has_majority(state));
        if ready.count() < spec.shards as usize {
            return None;
        }
        let mut next = Spec::clone(spec);
        next.set_consistency(Consistency::Quorum);
        let mut steps = vec![Step::put(&Key::Spec(name.clone()), spec.revision, &next)];
        // Only a shard that opens again shows that its leader no longer acknowledges alone.
        for (id, state) in self.shards_of(name) {
            let key = Key::Shard(id.clone());
            steps.push(Step::put(&key, state.revision, &state.next_generation()));
        }
        Some(steps)
    }
}
