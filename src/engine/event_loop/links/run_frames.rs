//! Runs on a link: whether its peer reads them, their frames, and their answers.
//!
//! The peer is asked with an empty run, and only once the link is busy or a token is large. A peer that refuses the kind
//! gets each publish as kind 22.

use bytes::Bytes;
use felix_uring_machines::correlation::Family;
use felix_uring_machines::outcome::ForwardKind;
use felix_uring_machines::peer::{Request, StreamSlot};
use felix_uring_protocol::ids::{NodeId, TenantId};
use felix_uring_protocol::wire::internal::{Credential, OutgoingSection, RunAnswer, SharedRunHead};

use super::link::{PROBE_BYTES, Support};
use super::{Link, LinkId, LinkPlace, Links, Requester};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

/// Such a token takes packets of its own, so a run pays on an idle link too: it names the token by a handle.
const LARGE_TOKEN_BYTES: usize = 2 << 10;
/// About the size of a run's frame before its sections, for the link's bound on bytes.
const HEAD_BYTES: usize = 64;

/// A run that is ready to be sent.
pub(crate) struct OutgoingRun<'a, S> {
    /// What the link calls it in answers.
    pub token: u64,
    pub stream: StreamSlot,
    pub tenant: &'a TenantId,
    /// The credential of the entries from each id on.
    pub senders: S,
    pub sections: &'a [OutgoingSection],
}

fn request_for(token: Requester, bytes: u32, stream: StreamSlot) -> Request<Requester> {
    Request {
        token,
        family: Family::Publish,
        kind: ForwardKind::Authorized,
        bytes,
        pin: Some(stream),
    }
}

impl Links {
    /// The link to a broker that has said that it reads runs, and still answers.
    pub(crate) fn link_for_runs(&self, node: &NodeId) -> Option<LinkId> {
        let id = *self.by_node.get(node)?;
        self.takes_runs(id).then_some(id)
    }

    fn takes_runs(&self, id: LinkId) -> bool {
        let conn = self.links.get(id.0).and_then(|link| link.conn.as_ref());
        conn.is_some_and(|conn| conn.runs == Support::Confirmed) && self.takes_forwards(id)
    }

    /// Puts a run in flight and writes it. `None` if the link cannot do that at once; nothing was sent then.
    pub(crate) fn send_run<'a>(
        &mut self,
        cx: &mut Context<impl Host>,
        id: LinkId,
        run: OutgoingRun<'a, impl ExactSizeIterator<Item = (u8, &'a Credential)>>,
    ) -> Option<LinkPlace> {
        // The connection may have ended since the run was opened.
        if !self.takes_runs(id) {
            return None;
        }
        let section_bytes: usize = run.sections.iter().map(OutgoingSection::wire_bytes).sum();
        let bytes = (HEAD_BYTES + section_bytes) as u32;
        let place = self.take_place(cx, id, cx.tenant(run.tenant), bytes)?;
        let request = request_for(Requester::Run(run.token), bytes, run.stream);
        let Some(placed) = self.try_transmit(cx, id, &request) else {
            self.release_place(place);
            return None;
        };
        let conn = self.links.get_mut(id.0).and_then(|link| link.conn.as_mut());
        let frame = conn.and_then(|conn| {
            let handles = &mut conn.handles[usize::from(placed.stream.0)];
            let tenant = run.tenant.as_str();
            let head = SharedRunHead::new(placed.correlation, tenant, cx.has_many_own_writers());
            let frame = head.frame(handles, run.senders, run.sections);
            Some([frame.ok()?, Bytes::new(), Bytes::new()])
        });
        self.write(cx, id, placed.stream, placed.correlation, frame);
        Some(place)
    }

    /// The next answer to a run, with the run's token. The run itself ends with a [`super::ForwardEvent::RunEnded`].
    pub(crate) fn poll_run_answer(&mut self) -> Option<(u64, RunAnswer)> {
        self.run_answers.pop_front()
    }

    /// Asks the peer whether it reads runs, if that is worth it. Call it for a lone publish that a run could have carried.
    pub(crate) fn ask_about_runs(
        &mut self,
        cx: &Context<impl Host>,
        id: LinkId,
        stream: StreamSlot,
        credential: &Credential,
    ) {
        let Some(Link {
            machine,
            conn: Some(conn),
            ..
        }) = self.links.get_mut(id.0)
        else {
            return;
        };
        let is_worth_it = machine.in_flight() >= cx.limits.probe_from
            || credential.as_wire().len() >= LARGE_TOKEN_BYTES;
        if is_worth_it && conn.runs == Support::Unknown {
            conn.runs = Support::Asked;
            let probe = request_for(Requester::RunProbe(conn.epoch), PROBE_BYTES, stream);
            self.request(cx, id, probe);
        }
    }
}
