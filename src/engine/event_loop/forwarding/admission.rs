//! The [`Admission`](felix_uring_machines::admission) of forwarded writes.
//!
//! Once a write is sent, a timeout leaves its outcome unknown. So if the network or the owner is too slow, writes wait
//! here, where they can still be refused. Reads pass them.
//!
//! Bounds: a write waits for [`max_wait`]; a standing queue holds `peer-in-flight-bytes`.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_machines::MonoTime;
use felix_uring_machines::admission::{EXPIRY_PERIOD, Path, Permit};
use felix_uring_machines::outcome::Target;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::{ForwardBody, ForwardFailure, ForwardWork, Forwards, counts, current_owner};
use crate::event_loop::context::{Context, Timer};
use crate::event_loop::host::Host;
use crate::event_loop::links::Links;
use crate::event_loop::replication::Leader;

/// A link starts with room for a burst of large batches. The owner's own window protects its disk from them.
const FIRST_WINDOWS: usize = 6;

/// A forward before its first attempt.
pub(super) struct Unsent {
    pub target: Target,
    pub body: ForwardBody,
    pub since: MonoTime,
}

/// A write may be sent. Small ones mostly need no permit.
pub(super) struct Admitted(pub Option<Permit>);

impl Unsent {
    fn bytes(&self) -> usize {
        match &self.body.work {
            ForwardWork::Publish(payloads, _) => payloads.as_wire().len(),
            ForwardWork::Cache(request, _) => request.held_bytes(),
        }
    }
}

/// It leaves some of the client's time for retries.
fn max_wait(cx: &Context<impl Host>) -> Duration {
    cx.settings.max_client_wait() * 4 / 5
}

impl Forwards {
    /// Sends a forward, queues it, or refuses it.
    #[inline]
    pub(super) fn offer<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
        forward: Unsent,
    ) {
        let admitted = if forward.body.op().is_write() {
            self.try_admit(
                cx,
                &forward.body.shard_id,
                &forward.target.node,
                forward.bytes(),
            )
        } else {
            Some(Admitted(None))
        };
        match admitted {
            Some(Admitted(permit)) => self.begin(cx, links, leader, forward, permit),
            None => self.wait_for_room(cx, forward),
        }
    }

    /// `None` if the window of the shard's owner is full, or earlier writes to the shard wait for it.
    #[inline]
    pub(super) fn try_admit(
        &mut self,
        cx: &Context<impl Host>,
        shard: &Arc<ShardId>,
        owner: &NodeId,
        bytes: usize,
    ) -> Option<Admitted> {
        if self.admission.try_pass(bytes) {
            return Some(Admitted(None));
        }
        if self.admission.needs_path(shard) {
            let path = Path {
                tenant: cx.tenant(&shard.tenant),
                brokers: vec![owner.clone()],
                // One more step than at the owner. The surplus then waits here, where it costs the owner nothing.
                goal: cx.write_goal_of(shard) + cx.settings.write_goal(),
                first_windows: FIRST_WINDOWS,
            };
            self.admission.set_path(shard, path);
        }
        let has_room = !self.admission.holds(shard) && self.admission.has_room(shard);
        has_room.then(|| Admitted(Some(self.admission.admit(shard, bytes, cx.mono))))
    }

    /// Queues or refuses a write that [`Self::try_admit`] has not admitted.
    pub(super) fn wait_for_room(&mut self, cx: &mut Context<impl Host>, forward: Unsent) {
        if self.is_too_late(cx, &forward.target.node) {
            return self.shed(cx, forward, ForwardFailure::Stopping);
        }
        let shard = &forward.body.shard_id;
        let bytes = forward.bytes();
        let cap = cx.cap(cx.settings.link_limits.in_flight_bytes as usize);
        if self.admission.is_full(shard, cap, cx.mono) {
            return self.shed(cx, forward, ForwardFailure::QueueFull);
        }
        let since = forward.since;
        self.admission
            .push(Arc::clone(shard), forward, bytes, since);
        self.arm_expiry(cx);
    }

    /// Whether there is room for a write that waits.
    pub(crate) fn has_ready(&self) -> bool {
        self.admission.ready_tenants().next().is_some()
    }

    pub(crate) fn start_ready<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
    ) {
        while let Some(forward) = self.admission.pop_ready(|_| true) {
            let permit = self
                .admission
                .admit(&forward.body.shard_id, forward.bytes(), cx.mono);
            self.begin(cx, links, leader, forward, Some(permit));
        }
    }

    /// Directs the writes that wait to the owners that a new catalog names.
    pub(crate) fn restart_waiting<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
    ) {
        for mut forward in self.admission.on_routes_changed() {
            if let Some(owner) = current_owner(cx, &forward.body.shard_id) {
                forward.target = owner;
            }
            self.offer(cx, links, leader, forward);
        }
    }

    pub(crate) fn expire_waiting(&mut self, cx: &mut Context<impl Host>) {
        for forward in self.admission.take_overdue(max_wait(cx), cx.mono) {
            self.shed(cx, forward, ForwardFailure::Overdue);
        }
        if self.alarm.take_due(cx.mono) {
            self.arm_expiry(cx);
        }
    }

    fn arm_expiry(&mut self, cx: &mut Context<impl Host>) {
        let due = (self.admission.waiting() > 0).then(|| cx.mono + EXPIRY_PERIOD);
        cx.timers
            .arm(&mut self.alarm, due, || Timer::WaitingForwards);
    }

    fn shed(&mut self, cx: &Context<impl Host>, forward: Unsent, failure: ForwardFailure) {
        let end = Err(failure);
        counts::count_end(&cx.metrics, &forward.body, &end);
        self.finished.push_back((forward.body.work, end));
    }
}
