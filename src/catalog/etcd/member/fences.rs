//! Completes the removal of a stream or cache. The removal's `Fence` lists the brokers that may still serve it; each is
//! taken off that list when it confirms that it has stopped.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::time::MonoTime;

use super::{Member, Task};
use crate::etcd::key::Key;
use crate::etcd::notice::Fenced;
use crate::etcd::removal::LEASES_END_AFTER;
use crate::etcd::store::MAX_STEPS;

/// What this broker knows of one removal.
#[derive(Debug, Default)]
struct Progress {
    /// The confirmations still awaited, by broker. This broker confirms once per core, any other broker only once.
    missing: BTreeMap<NodeId, BTreeSet<u16>>,
    outvoted_at: Option<MonoTime>,
}

#[derive(Debug, Default)]
pub(super) struct Fences(BTreeMap<(Name, Generation), Progress>);

impl Fences {
    pub(super) fn insert(&mut self, fenced: Fenced) {
        let progress = self.0.entry((fenced.name, fenced.generation)).or_default();
        let missing = progress.missing.entry(fenced.node);
        let missing = missing.or_insert_with(|| (0..fenced.parts).collect());
        missing.remove(&fenced.part);
    }
}

impl Member {
    pub(super) fn advance_fences(&mut self) {
        let view = &self.view;
        self.fences.0.retain(|(name, generation), _| {
            view.fence(name).is_some_and(|(at, _)| at == *generation)
        });
        if view.fenced_names.is_empty() || !self.is_ready(Task::Fence) {
            return;
        }
        let (view, mut steps) = (&self.view, Vec::new());
        for (name, generation, stored) in view.fences() {
            let progress = self.fences.0.entry((name.clone(), generation)).or_default();
            let mut fence = stored.clone();
            // Do not wait for a broker that was removed from the cluster: an operator has declared it stopped for
            // good.
            fence.retain(|node| {
                let is_known = view.nodes.contains_key(node)
                    || view.unreadable.contains_key(&Key::Node(node.clone()));
                is_known && !progress.missing.get(node).is_some_and(BTreeSet::is_empty)
            });
            let mut is_done = fence.holders.is_empty();
            if !is_done && fence.is_outvoted() {
                let at = *progress.outvoted_at.get_or_insert(self.now) + LEASES_END_AFTER;
                is_done = at <= self.now;
                if !is_done {
                    self.wake_at = self.wake_at.min(at);
                }
            }
            if (is_done || fence != *stored) && steps.len() < MAX_STEPS {
                steps.push(view.set_fence(name, (!is_done).then_some(fence)));
            }
        }
        self.write(Task::Fence, steps);
    }
}
