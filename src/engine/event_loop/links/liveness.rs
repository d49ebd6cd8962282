//! With a catalog on etcd: pinging the peers, and giving up on those that are gone.
//!
//! Every core watches its own links. Core 0 links to all brokers and tells the member.

use std::sync::Arc;

use felix_uring_catalog::etcd::notice::Notice;
use felix_uring_catalog::etcd::values::Id;
use felix_uring_catalog::etcd::view::View;
use felix_uring_machines::peer::{Heartbeat, LinkPhase, PINGS_TO_SILENCE};
use felix_uring_protocol::ids::NodeId;

use super::{Leader, Link, Links};
use crate::event_loop::context::{Context, Timer};
use crate::event_loop::host::{Host, Network};

#[derive(Default)]
pub(super) struct Liveness {
    heartbeat: Heartbeat,
    /// The peer's storage id and process as last registered.
    registered: Option<(Id, Id)>,
    is_given_up: bool,
    /// What the member was last told. A new link tells it in any case, since an earlier one may have ended in silence.
    told_silent: Option<bool>,
}

impl Links {
    /// Call it once at the start; it sets its own timer.
    pub(crate) fn ping<H: Host>(&mut self, cx: &mut Context<H>, leader: &mut Leader) {
        let routes = Arc::clone(&cx.routes);
        let Some(view) = routes.catalog().view() else {
            return;
        };
        cx.timers.push(
            cx.mono + cx.settings.suspect_after / PINGS_TO_SILENCE,
            Timer::Ping,
        );
        for node in view.nodes.keys() {
            if *node == cx.me || (cx.index != 0 && !self.by_node.contains_key(node)) {
                continue;
            }
            if let Some(link) = self.open(cx, node).and_then(|id| self.wake(id)) {
                link.ping(cx, view);
                leader.handle_reachable(cx, node, !link.liveness.heartbeat.is_silent());
            }
        }
        if cx.index == 0 {
            self.fence_absent(cx);
        }
    }

    /// A forward to a peer that is silent or about to close the connection would end with an unknown outcome.
    #[inline]
    pub(crate) fn takes_forwards(&self, id: super::LinkId) -> bool {
        self.links.get(id.0).is_none_or(|link| {
            let is_stopping = link.conn.as_ref().is_some_and(|conn| conn.is_peer_stopping);
            !is_stopping && !link.liveness.heartbeat.is_silent()
        })
    }

    /// A request to such a peer would only end with an unknown outcome.
    pub(crate) fn is_silent(&self, id: super::LinkId) -> bool {
        self.links
            .get(id.0)
            .is_some_and(|link| link.liveness.heartbeat.is_silent())
    }
}

impl Link {
    fn ping(&mut self, cx: &mut Context<impl Host>, view: &View) {
        let node: NodeId = self.machine.peer().clone();
        let conn = self
            .conn_id()
            .filter(|_| self.machine.phase() == LinkPhase::Up);
        let heartbeat = &mut self.liveness.heartbeat;
        heartbeat.on_ping(conn.and_then(|conn| cx.pump.ping(conn)));
        let is_silent = heartbeat.is_silent();
        if cx.index == 0 && self.liveness.told_silent.replace(is_silent) != Some(is_silent) {
            let node = node.clone();
            cx.host.notify(Notice::Peer { node, is_silent });
        }
        if heartbeat.is_redial_due() && !view.is_absent(&node) {
            self.machine.end_backoff();
        }
        self.follow_registration(cx, view);
        self.machine.keep_up(cx.mono);
    }

    pub(super) fn follow_registration(&mut self, cx: &Context<impl Host>, view: &View) {
        let (liveness, node) = (&mut self.liveness, self.machine.peer());
        let is_gone = liveness.heartbeat.is_silent() && view.is_absent(node);
        let mut must_reset = is_gone && !liveness.is_given_up;
        liveness.is_given_up = is_gone;
        let registered = view
            .nodes
            .get(node)
            .and_then(|node| node.storage.zip(node.process));
        let before = std::mem::replace(&mut liveness.registered, registered);
        if before != registered {
            liveness.told_silent = None;
            let is_other_disk = before
                .zip(registered)
                .is_some_and(|(old, new)| old.0 != new.0);
            // A link that is up may already reach the new process.
            must_reset |= is_other_disk
                || (before.is_some() && self.machine.phase() != LinkPhase::Up)
                || liveness.heartbeat.is_silent();
        }
        if must_reset {
            self.machine.reset(cx.mono);
        }
    }
}
