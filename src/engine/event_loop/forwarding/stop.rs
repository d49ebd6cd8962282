//! The forwards of a stopping broker. One that is unanswered at the deadline has an unknown outcome, so whatever might
//! not end in time is refused as `draining` while it is still unsent.

use felix_uring_protocol::ids::NodeId;

use super::{ForwardFailure, Forwards};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;
use crate::event_loop::links::Links;
use crate::event_loop::replication::Leader;

impl Forwards {
    /// Whether the stop leaves no time for a further attempt at this owner.
    #[inline]
    pub(super) fn is_too_late(&self, cx: &Context<impl Host>, owner: &NodeId) -> bool {
        cx.stop.has_begun() && (cx.is_draining || self.late_owners.contains(owner))
    }

    /// Finds the owners that answer too slowly for the time that is left.
    pub(crate) fn find_late_owners<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
    ) {
        let known = self.late_owners.len();
        let on_links = self
            .pending
            .values()
            .filter(|pending| pending.place.is_some());
        let alone = on_links.map(|pending| (&pending.target.node, pending.sent_at));
        for (owner, sent_at) in alone.chain(self.runs.values().map(|run| run.sent())) {
            if cx.stop.is_late(sent_at, cx.mono) && self.late_owners.insert(owner.clone()) {
                tracing::warn!(%owner, "an owner answers too slowly for the rest of this stop; requests for its shards are refused");
            }
        }
        if self.late_owners.len() > known {
            self.refuse_unsent(cx, links, leader);
        }
    }

    /// Ends the forwards that wait for a window or a retry, and for which it is too late.
    pub(crate) fn refuse_unsent<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
    ) {
        for id in self.pending.tokens() {
            let is_hopeless = self.pending.get(id).is_some_and(|pending| {
                let is_waiting = pending
                    .machine
                    .as_ref()
                    .is_some_and(|machine| machine.is_waiting());
                is_waiting && self.is_too_late(cx, &pending.target.node)
            });
            if is_hopeless {
                self.finish(cx, id, Err(ForwardFailure::Stopping));
            }
        }
        self.restart_waiting(cx, links, leader);
        self.serve_links(cx, links, leader);
    }
}
