//! Tracks which other brokers are registered and responsive, timed by this broker's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_uring_protocol::ids::NodeId;
use felix_uring_protocol::time::MonoTime;

use crate::etcd::store::Revision;
use crate::etcd::values::Id;
use crate::etcd::view::View;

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
    /// Until this time a missing registration proves no failure: brokers need time to register after an etcd outage.
    pub trusted_from: MonoTime,
}

impl Presence {
    /// Notes the registrations in `view`. Returns whether a process has registered or gone since the last call.
    pub fn observe(&mut self, view: &View, now: MonoTime) -> bool {
        self.seen.retain(|node, _| view.nodes.contains_key(node));
        // Forget removed brokers, so that a new broker with the same name does not start as unresponsive.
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

    pub(crate) fn registered_at(&self, node: &NodeId) -> Option<MonoTime> {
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

    /// Whether the broker is unregistered and counts as failed. Before `trusted_from`, it counts only if it was seen
    /// registered and now does not answer.
    pub(super) fn is_gone(&self, node: &NodeId, now: MonoTime) -> bool {
        self.seen.get(node).is_some_and(|seen| {
            let has_died = seen.was_registered && self.silent.contains(node);
            seen.process.is_none() && (has_died || now >= self.trusted_from)
        })
    }
}
