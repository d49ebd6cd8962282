//! Checks of the catalog files that brokers accept.

use super::Judge;
use crate::catalog::SimCatalog;

impl Judge {
    /// I33, I34: an accepted catalog must not lower a shard's generation, or change its leader or replicas without
    /// raising the generation. Only catalog files that simulate an operator's mistake can fail this, so only they are
    /// checked.
    pub(crate) fn on_view(
        &mut self,
        catalog: &SimCatalog,
        node: usize,
        before: Option<usize>,
        version: usize,
    ) {
        if !catalog.is_wrong(version) {
            return;
        }
        for (shard, is) in catalog.file(version).iter().enumerate() {
            if catalog.leader_of(shard, is.generation) != Some(is.leader) {
                let seen = format!("n{node} is told that {is:?} leads {shard}: a second leader");
                self.fail(33, seen);
            }
            let Some(was) = before.map(|before| catalog.assignment(before, shard)) else {
                continue;
            };
            if is.generation < was.generation {
                let seen = format!("n{node} goes back from {was:?} to {is:?} of {shard}");
                self.fail(34, seen);
            } else if is.generation == was.generation && is.replicas != was.replicas {
                let seen = format!("n{node} goes from {was:?} to {is:?} of {shard} within one");
                self.fail(34, seen);
            }
        }
    }
}
