//! Runs on a link: whether its peer reads them, their frames, and their answers.
//!
//! The peer is asked with an empty run, and only once the link is busy or a token is large. A peer that refuses both kinds
//! of run gets each publish as kind 22.

use bytes::Bytes;
use felix_uring_machines::correlation::Family;
use felix_uring_machines::outcome::ForwardKind;
use felix_uring_machines::peer::{Request, StreamSlot};
use felix_uring_protocol::ids::{CorrelationId, NodeId, TenantId};
use felix_uring_protocol::wire::internal::{
    Credential, Extension, OutgoingSection, RunAnswer, SharedRunHead, run_frame,
};

use super::link::{Connection, PROBE_BYTES, Support};
use super::{Link, LinkId, LinkPlace, Links, Requester};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

/// Such a token takes packets of its own, so a run pays on an idle link too: it names the token by a handle.
const LARGE_TOKEN_BYTES: usize = 2 << 10;
/// About the size of a run's frame before its sections, for the link's bound on bytes.
const HEAD_BYTES: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunKind {
    /// Kind 0x4617, for any clients of a tenant.
    Shared,
    /// Kind 0x4615, the only one that release 0.6 reads.
    OneCredential,
}

impl RunKind {
    /// The better one first.
    const ALL: [Self; 2] = [Self::Shared, Self::OneCredential];

    pub(super) fn probe(self, correlation: CorrelationId) -> Extension {
        match self {
            Self::Shared => Extension::SharedRunProbe(correlation),
            Self::OneCredential => Extension::RunProbe(correlation),
        }
    }
}

impl Connection {
    pub(super) fn support_of(&mut self, kind: RunKind) -> &mut Support {
        match kind {
            RunKind::Shared => &mut self.shared_runs,
            RunKind::OneCredential => &mut self.runs,
        }
    }

    fn reads(&self, kind: RunKind) -> bool {
        let support = match kind {
            RunKind::Shared => self.shared_runs,
            RunKind::OneCredential => self.runs,
        };
        support == Support::Confirmed
    }
}

/// A run that is ready to be sent.
pub(crate) struct OutgoingRun<'a, S> {
    /// What the link calls it in answers.
    pub token: u64,
    pub kind: RunKind,
    pub stream: StreamSlot,
    pub tenant: &'a TenantId,
    /// The credential of the entries from each id on. Only a shared run has more than one.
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
    pub(crate) fn link_for_runs(&self, node: &NodeId) -> Option<(LinkId, RunKind)> {
        let id = *self.by_node.get(node)?;
        let kind = RunKind::ALL
            .into_iter()
            .find(|kind| self.reads(id, *kind))?;
        self.takes_forwards(id).then_some((id, kind))
    }

    fn reads(&self, id: LinkId, kind: RunKind) -> bool {
        let conn = self.links.get(id.0).and_then(|link| link.conn.as_ref());
        conn.is_some_and(|conn| conn.reads(kind))
    }

    /// Puts a run in flight and writes it. `None` if the link cannot do that at once; nothing was sent then.
    pub(crate) fn send_run<'a>(
        &mut self,
        cx: &mut Context<impl Host>,
        id: LinkId,
        mut run: OutgoingRun<'a, impl ExactSizeIterator<Item = (u8, &'a Credential)>>,
    ) -> Option<LinkPlace> {
        // The connection may have ended since the run was opened.
        if !self.reads(id, run.kind) || !self.takes_forwards(id) {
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
            let frame =
                match run.kind {
                    RunKind::Shared => {
                        SharedRunHead::new(placed.correlation, tenant, cx.has_many_own_writers())
                            .frame(handles, run.senders, run.sections)
                    }
                    RunKind::OneCredential => {
                        assert_eq!(run.senders.len(), 1, "such a run has one credential");
                        let (_, credential) = run.senders.next()?;
                        run_frame(
                            handles,
                            placed.correlation,
                            tenant,
                            credential,
                            run.sections,
                        )
                    }
                };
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
        let is_worth_it = machine.in_flight() >= cx.limits.multi_publish_from
            || credential.as_wire().len() >= LARGE_TOKEN_BYTES;
        if !is_worth_it {
            return;
        }
        let epoch = conn.epoch;
        let unknown = RunKind::ALL.map(|kind| {
            let support = conn.support_of(kind);
            let is_unknown = *support == Support::Unknown;
            if is_unknown {
                *support = Support::Asked;
            }
            is_unknown.then_some(kind)
        });
        for kind in unknown.into_iter().flatten() {
            let probe = request_for(Requester::RunProbe(kind, epoch), PROBE_BYTES, stream);
            self.request(cx, id, probe);
        }
    }
}
