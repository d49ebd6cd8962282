//! Small forwards of one turn that share a frame, on a connection whose peer has said that it reads such frames.
//!
//! The peer is asked with an empty frame, and only once the link is busy or a token is large. A refusal of a frame with
//! publishes would name just one of them. A peer that reads kind 0x4611 is then asked about kind 0x4614, with which a
//! credential crosses a stream once.
//!
//! Invariant: a stream carries its requests in the order in which they were written, shared or not.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::ids::{CorrelationId, Generation, ShardId};
use felix_uring_protocol::machines::correlation::Family;
use felix_uring_protocol::machines::outcome::ForwardKind;
use felix_uring_protocol::machines::peer::{Request, StreamSlot};
use felix_uring_protocol::wire::internal::{
    Credential, HandlePublishWriter, MultiPublishWriter, Payloads,
};

use super::{Link, LinkId, Links, Requester};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

/// A larger publish gains too little to be worth a copy, and travels alone.
const MAX_PUBLISH_BYTES: usize = 4 << 10;
/// Copying a publish of so many times its token's size still costs less than sending the token.
const TOKENS_WORTH_A_COPY: usize = 4;
/// Such a token takes packets of its own, so a handle pays on an idle link too.
const LARGE_TOKEN_BYTES: usize = 2 << 10;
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

/// The kind of a shared frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::event_loop) enum Sharing {
    /// Kind 0x4611, which carries its one credential.
    OneCredential,
    /// Kind 0x4614.
    Handles,
}

/// The shared frame of one stream that can still grow.
#[derive(Default)]
pub(super) struct OpenFrame {
    /// The shard of its first publish, and in kind 0x4611 that one's credential.
    head: Option<(Arc<ShardId>, Option<Credential>)>,
    plain: MultiPublishWriter,
    /// It also remembers the credentials that the stream has carried.
    with_handles: HandlePublishWriter,
}

impl OpenFrame {
    fn takes(&self, publish: &Publish<'_>, sharing: Sharing) -> bool {
        self.head.as_ref().is_none_or(|(first, credential)| {
            let has_room = match (credential, sharing) {
                (Some(ours), Sharing::OneCredential) => {
                    ours.is_same(publish.credential) && !self.plain.is_full()
                }
                (None, Sharing::Handles) => !self.with_handles.is_full(),
                (Some(_), Sharing::Handles) | (None, Sharing::OneCredential) => false,
            };
            has_room
                && first.name == publish.shard.name
                && first.namespace == publish.shard.namespace
                && first.tenant == publish.shard.tenant
        })
    }

    /// Adds a publish. Returns the frame that had to end before it.
    #[inline]
    fn push(&mut self, publish: &Publish<'_>, sharing: Sharing) -> Option<Bytes> {
        let ended = (!self.takes(publish, sharing))
            .then(|| self.end())
            .flatten();
        let Publish {
            correlation,
            shard: id,
            generation,
            credential,
            payloads,
        } = *publish;
        self.head.get_or_insert_with(|| {
            let only = (sharing == Sharing::OneCredential).then(|| credential.clone());
            (Arc::clone(id), only)
        });
        let names = id.names();
        match sharing {
            Sharing::OneCredential => self.plain.push(
                names,
                credential,
                correlation,
                id.shard,
                generation,
                payloads,
            ),
            Sharing::Handles => self.with_handles.push(
                names,
                credential,
                correlation,
                id.shard,
                generation,
                payloads,
            ),
        }
        ended
    }

    pub(super) fn end(&mut self) -> Option<Bytes> {
        self.head.take()?;
        self.plain.take().or_else(|| self.with_handles.take())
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
        let Some(conn) = link.conn.as_mut() else {
            return false;
        };
        let bytes = publish.payloads.as_wire().len();
        let token_bytes = publish.credential.as_wire().len();
        if bytes > MAX_PUBLISH_BYTES.max(TOKENS_WORTH_A_COPY * token_bytes) {
            return false;
        }
        let sharing = match (conn.multi_publish, conn.handle_publish) {
            (_, Support::Confirmed) => Some(Sharing::Handles),
            (Support::Confirmed, _) if bytes <= MAX_PUBLISH_BYTES => Some(Sharing::OneCredential),
            _ => None,
        };
        let may_ask = conn.multi_publish == Support::Unknown
            || (conn.multi_publish == Support::Confirmed
                && conn.handle_publish == Support::Unknown);
        if let Some(sharing) = sharing {
            if let Some(ended) = conn.open_frames[usize::from(slot.0)].push(publish, sharing) {
                link.send(cx, slot, [ended]);
            }
            if !self.with_open_frames.contains(&id) {
                self.with_open_frames.push(id);
            }
        }
        if may_ask {
            self.probe(cx, id, slot, token_bytes);
        }
        sharing.is_some()
    }

    /// Asks the peer about the next kind of shared frame, if that is worth it.
    #[cold]
    fn probe(&mut self, cx: &Context<impl Host>, id: LinkId, slot: StreamSlot, token_bytes: usize) {
        let Some(Link {
            machine,
            conn: Some(conn),
            ..
        }) = self.links.get_mut(id.0)
        else {
            return;
        };
        let (support, sharing) = match conn.multi_publish {
            Support::Confirmed => (&mut conn.handle_publish, Sharing::Handles),
            Support::Unknown | Support::Asked => (&mut conn.multi_publish, Sharing::OneCredential),
        };
        let is_worth_it = sharing == Sharing::Handles
            || machine.in_flight() >= cx.limits.multi_publish_from
            || token_bytes >= LARGE_TOKEN_BYTES;
        // The probe must not take the last place from a forward.
        if !is_worth_it || machine.in_flight() >= cx.settings.link_limits.in_flight / 2 {
            return;
        }
        *support = Support::Asked;
        let probe = Request {
            token: Requester::MultiPublishProbe(conn.epoch, sharing),
            family: Family::Publish,
            kind: ForwardKind::Authorized,
            bytes: PROBE_BYTES,
            pin: Some(slot),
        };
        self.request(cx, id, probe);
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
    fn joins(second: [&str; 4], sharing: Sharing) -> bool {
        let mut frame = OpenFrame::default();
        let mut push = |[tenant, namespace, name, token]: [&str; 4], shard| {
            frame.push(
                &Publish {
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
                },
                sharing,
            )
        };
        assert_eq!(push(["t", "n", "s", "token"], 0), None);
        push(second, 1).is_none()
    }

    #[test]
    fn no_publish_travels_under_the_names_or_the_credential_of_another() {
        let same = ["t", "n", "s", "token"];
        assert!(joins(same, Sharing::OneCredential) && joins(same, Sharing::Handles));
        for at in 0..same.len() {
            let mut other = same;
            other[at] = "other";
            assert!(!joins(other, Sharing::OneCredential), "{other:?}");
            assert_eq!(joins(other, Sharing::Handles), at == 3, "{other:?}");
        }
    }
}
