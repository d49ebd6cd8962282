//! What one broker has seen of the others, on its own clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::catalog::engine::store::Revision;
use crate::catalog::engine::values::Id;
use crate::catalog::engine::view::View;
use crate::ids::NodeId;
use crate::proto::MonoTime;

#[derive(Debug)]
struct Seen {
    process: Option<Id>,
    since: MonoTime,
    revision: Revision,
    was_registered: bool,
}

#[derive(Debug, Default)]
pub struct Presence {
    seen: BTreeMap<NodeId, Seen>,
    /// Brokers that do not answer this one.
    pub silent: BTreeSet<NodeId>,
    /// When a registration was last written or deleted.
    pub changed_at: MonoTime,
    /// After a gap in the view, a missing registration alone proves nothing until then.
    pub trusted_from: MonoTime,
}

impl Presence {
    /// Returns whether a broker came or went.
    pub fn observe(&mut self, view: &View, now: MonoTime) -> bool {
        self.seen.retain(|node, _| view.nodes.contains_key(node));
        // A broker that joins under the name of a forgotten one has yet to miss a ping.
        self.silent.retain(|node| view.nodes.contains_key(node));
        let mut has_changed = false;
        for node in view.nodes.keys() {
            let live = view.live.get(node);
            let (process, revision) = (
                live.map(|live| live.process),
                live.map_or(0, |live| live.revision),
            );
            let seen = self.seen.entry(node.clone()).or_insert(Seen {
                process: None,
                since: now,
                revision: 0,
                was_registered: false,
            });
            if seen.revision != revision {
                (seen.revision, self.changed_at) = (revision, now);
            }
            if seen.process != process {
                *seen = Seen {
                    process,
                    since: now,
                    revision,
                    was_registered: true,
                };
                has_changed = true;
            }
        }
        has_changed
    }

    pub fn registered_at(&self, node: &NodeId) -> Option<MonoTime> {
        self.seen
            .get(node)
            .filter(|seen| seen.process.is_some())
            .map(|seen| seen.since)
    }

    pub(super) fn absent_for(&self, node: &NodeId, now: MonoTime) -> Option<Duration> {
        self.seen
            .get(node)
            .filter(|seen| seen.process.is_none())
            .map(|seen| now.since(seen.since))
    }

    /// Not registered, and not merely because the store or the whole cluster has just come back.
    pub(super) fn is_gone(&self, node: &NodeId, now: MonoTime) -> bool {
        self.seen.get(node).is_some_and(|seen| {
            let has_died = seen.was_registered && self.silent.contains(node);
            seen.process.is_none() && (has_died || now >= self.trusted_from)
        })
    }
}
