//! Small forwards of one turn that share a frame, on a connection whose peer has said that it reads such frames.
//!
//! The peer is asked with an empty frame, and only once the link is busy. A refusal of a frame with publishes would
//! name just one of them.
//!
//! Invariant: a stream carries its requests in the order in which they were written, shared or not.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::ids::{CorrelationId, Generation, ShardId};
use felix_uring_protocol::machines::correlation::Family;
use felix_uring_protocol::machines::outcome::ForwardKind;
use felix_uring_protocol::machines::peer::{Request, StreamSlot};
use felix_uring_protocol::wire::internal::{Credential, MultiPublishWriter, Payloads};

use super::{LinkId, Links, Requester};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

/// A larger publish gains too little to be worth a copy, and travels alone.
const MAX_PUBLISH_BYTES: usize = 4 << 10;
/// About the size of the probe, for the link's bound on bytes.
pub(super) const PROBE_BYTES: u32 = 32;

/// Whether the peer of a connection reads shared frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Support {
    Unknown,
    /// The probe is in flight, or was refused.
    Asked,
    Confirmed,
}

/// A forwarded publish that a link has placed on a stream.
pub(crate) struct Publish<'a> {
    pub correlation: CorrelationId,
    pub shard: &'a Arc<ShardId>,
    pub generation: Generation,
    pub credential: &'a Credential,
    pub payloads: &'a Payloads,
}

/// The shared frame of one stream that can still grow.
#[derive(Default)]
pub(super) struct OpenFrame {
    writer: MultiPublishWriter,
    /// Of its first publish.
    head: Option<(Arc<ShardId>, Credential)>,
}

impl OpenFrame {
    fn takes(&self, publish: &Publish<'_>) -> bool {
        self.head.as_ref().is_none_or(|(first, credential)| {
            let (ours, theirs) = (credential.as_wire(), publish.credential.as_wire());
            // The forwards of a client stream share one buffer, which saves comparing hundreds of bytes.
            (std::ptr::eq(&ours[..], &theirs[..]) || ours == theirs)
                && first.name == publish.shard.name
                && first.namespace == publish.shard.namespace
                && first.tenant == publish.shard.tenant
                && !self.writer.is_full()
        })
    }

    /// Adds a publish. Returns the frame that had to end before it.
    fn push(&mut self, publish: &Publish<'_>) -> Option<Bytes> {
        let ended = (!self.takes(publish)).then(|| self.end()).flatten();
        let (id, credential) = (publish.shard, publish.credential);
        self.head
            .get_or_insert_with(|| (Arc::clone(id), credential.clone()));
        self.writer.push(
            id.names(),
            credential,
            publish.correlation,
            id.shard,
            publish.generation,
            publish.payloads,
        );
        ended
    }

    pub(super) fn end(&mut self) -> Option<Bytes> {
        self.head.take().and_then(|_| self.writer.take())
    }
}

impl Links {
    /// Writes a publish into the shared frame of its stream. False if it needs a frame of its own.
    pub(crate) fn write_shared(
        &mut self,
        cx: &mut Context<impl Host>,
        id: LinkId,
        slot: StreamSlot,
        publish: &Publish<'_>,
    ) -> bool {
        let Some(link) = self.links.get_mut(id.0) else {
            return false;
        };
        let is_small = publish.payloads.as_wire().len() <= MAX_PUBLISH_BYTES;
        let Some(conn) = link.conn.as_mut().filter(|_| is_small) else {
            return false;
        };
        if conn.multi_publish == Support::Confirmed {
            if let Some(ended) = conn.open_frames[usize::from(slot.0)].push(publish) {
                link.send(cx, slot, [ended]);
            }
            if !self.with_open_frames.contains(&id) {
                self.with_open_frames.push(id);
            }
            return true;
        }
        let in_flight = link.machine.in_flight();
        // The probe must not take the last place from a forward.
        let is_busy = (cx.limits.multi_publish_from..cx.settings.link_limits.in_flight / 2)
            .contains(&in_flight);
        if conn.multi_publish == Support::Unknown && is_busy {
            conn.multi_publish = Support::Asked;
            let probe = Request {
                token: Requester::MultiPublishProbe(conn.epoch),
                family: Family::Publish,
                // Its refusal must not make the link take its peer for one from before credentials.
                kind: ForwardKind::Legacy,
                bytes: PROBE_BYTES,
                pin: Some(slot),
            };
            self.request(cx, id, probe);
        }
        false
    }

    /// Ends the shared frames. Call it before the packets of a turn are sent.
    pub(crate) fn end_shared_frames(&mut self, cx: &mut Context<impl Host>) {
        for id in self.with_open_frames.drain(..) {
            if let Some(link) = self.links.get_mut(id.0) {
                link.end_shared_frames(cx);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use felix_uring_protocol::ids::{Namespace, ShardKind, StreamName, TenantId};

    use super::*;

    /// Whether a publish with these three names and this token joins a frame that began with "t", "n", "s" and "token".
    fn joins(second: [&str; 4]) -> bool {
        let mut frame = OpenFrame::default();
        let mut push = |[tenant, namespace, name, token]: [&str; 4], shard| {
            frame.push(&Publish {
                correlation: CorrelationId(1),
                shard: &Arc::new(ShardId {
                    kind: ShardKind::Stream,
                    tenant: TenantId::new(tenant).unwrap(),
                    namespace: Namespace::new(namespace).unwrap(),
                    name: StreamName::new(name).unwrap(),
                    shard,
                }),
                generation: Generation(1),
                credential: &Credential::new(token).unwrap(),
                payloads: &Payloads::empty(),
            })
        };
        assert_eq!(push(["t", "n", "s", "token"], 0), None);
        push(second, 1).is_none()
    }

    #[test]
    fn no_publish_travels_under_the_names_or_the_credential_of_another() {
        let same = ["t", "n", "s", "token"];
        assert!(joins(same));
        for at in 0..same.len() {
            let mut other = same;
            other[at] = "other";
            assert!(!joins(other), "{other:?}");
        }
    }
}
