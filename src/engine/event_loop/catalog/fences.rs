//! Confirming the removal of a stream or cache, which the catalog or a peer has told of.
//!
//! A core confirms once it has no route to the name and its logs have accepted the last generation that
//! was removed. So it follows no earlier leader, even after a restart without etcd.
//!
//! Bound: [`MAX_FENCES`] that peers ask for.

use std::collections::BTreeMap;

use felix_uring_catalog::etcd::notice::{Fenced, Notice};
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId};
use storage_uring::ControlEvent;

use super::held_logs;
use crate::event_loop::context::{Context, Failure, Writer};
use crate::event_loop::host::{Host, Storage};

const MAX_FENCES: usize = 100_000;

struct Fence {
    generation: Generation,
    is_durable: bool,
}

#[derive(Default)]
pub(super) struct Fences(BTreeMap<Name, Fence>);

fn shows_removal(view: &View, name: &Name, generation: Generation) -> bool {
    let gone = view.gone.get(name);
    gone.is_some_and(|gone| gone.generation >= generation)
}

fn awaits(view: &View, name: &Name, me: &NodeId) -> bool {
    let fence = view.fence(name);
    fence.is_some_and(|(_, fence)| fence.holders.contains(me))
}

impl Fences {
    /// True if that changes what was known.
    fn raise(&mut self, name: &Name, generation: Generation) -> bool {
        let is_news = self.0.get(name).is_none_or(|it| it.generation < generation);
        if is_news {
            let fence = Fence {
                generation,
                is_durable: false,
            };
            self.0.insert(name.clone(), fence);
        }
        is_news
    }

    /// Returns whether the catalog has to be put in force again.
    pub(super) fn handle_peer(
        &mut self,
        view: &View,
        name: &Name,
        generation: Generation,
    ) -> Result<bool, Failure> {
        if shows_removal(view, name, generation) {
            return Ok(false);
        }
        if self.0.len() >= MAX_FENCES && !self.0.contains_key(name) {
            return Err(Failure::Overloaded);
        }
        Ok(self.raise(name, generation))
    }

    pub(super) fn is_pending(&self, name: &Name) -> bool {
        self.0.get(name).is_some_and(|fence| !fence.is_durable)
    }

    pub(super) fn handle_view(&mut self, view: &View, me: &NodeId) {
        self.0.retain(|name, fence| {
            !shows_removal(view, name, fence.generation) || awaits(view, name, me)
        });
        for (name, generation, _) in view.fences().filter(|(name, ..)| awaits(view, name, me)) {
            self.raise(name, generation);
        }
    }

    /// The names whose removal only a peer has told of. Their records stay until etcd says the same.
    pub(super) fn ahead_of<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a Name> {
        let is_ahead = |name, fence: &Fence| !shows_removal(view, name, fence.generation);
        let ahead = self.0.iter().filter(move |(name, it)| is_ahead(name, it));
        ahead.map(|(name, _)| name)
    }

    /// Call it once the routes are gone. True if nothing is left to wait for.
    pub(super) fn confirm(&mut self, cx: &mut Context<impl Host>, view: &View) -> bool {
        for (name, fence) in &mut self.0 {
            fence.is_durable = fence.is_durable || accept(cx, view, name, fence.generation);
            if fence.is_durable && awaits(view, name, &cx.me) {
                cx.host.notify(Notice::Fenced(Fenced {
                    name: name.clone(),
                    generation: fence.generation,
                    node: cx.me.clone(),
                    part: cx.index,
                    parts: cx.settings.cores,
                }));
            }
        }
        self.0.values().all(|fence| fence.is_durable)
    }
}

/// True once the name's logs on this core refuse all leaders below that generation.
fn accept(cx: &mut Context<impl Host>, view: &View, name: &Name, at: Generation) -> bool {
    let declared = view.specs.get(name).map_or(0, |spec| spec.shards);
    let removed = view.gone.get(name).map_or(0, |gone| gone.shards);
    let mut is_durable = true;
    for (_, log) in held_logs(cx, name, declared.max(removed)) {
        if cx.storage.state(log).accepted < at.0 && cx.storage.damage(log).is_none() {
            is_durable = false;
            if cx.storage.is_settled(log) {
                // Housekeeping tries again after a refusal.
                let _ = cx.write_event(log, ControlEvent::Accept(at.0), Writer::Emptied);
            }
        }
    }
    // A failed storage takes nothing from any leader.
    is_durable || cx.storage.failure().is_some()
}

#[cfg(test)]
mod tests {
    use felix_uring_catalog::etcd::removal::LEASES_END_AFTER;
    use felix_uring_machines::replication::leader::takeover_wait;

    use crate::event_loop::host::Limits;

    #[test]
    fn a_removal_waits_as_long_for_a_lease_as_a_new_leader() {
        assert_eq!(LEASES_END_AFTER, takeover_wait(Limits::default().lease));
    }
}
