//! The ownership checks that a broker makes before it touches a log.
//!
//! Each of three functions tests its conditions in a fixed order, to decide whether a forwarded request may be applied
//! here ([`admit_forward`]), where a client's request goes ([`route_local`]), and whether a replication message is
//! accepted ([`check_replication`]). Nothing here parses, verifies a token or writes.
//!
//! Invariants:
//! * OWN-1: a forward is served only by the owner, at the same generation, when the shard is ready and
//!   the credential allows it.
//! * OWN-2: a forward's credential (the client's token) is checked last. So any peer that completed the handshake may
//!   learn who owns a shard, and no token is verified for a misrouted request.
//! * OWN-3: a broker never forwards a request that a peer forwarded to it.

use felix_uring_protocol::ids::{Generation, NodeId};

use super::outcome::{PeerCode, Target};

/// The error detail by which a forwarding broker distinguishes an invalid or expired token from one that
/// lacks a permission.
pub(crate) const INVALID_CREDENTIAL: &str = "credential does not verify";

/// Who leads a shard according to this broker's catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner<'a> {
    Me,
    Other { node: &'a NodeId },
}

/// Whether a shard this broker leads can be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Serving {
    Ready,
    /// The log is being opened or recovered.
    Opening,
    /// The shard is being handed over, and accepts no writes.
    Fenced,
    /// A disk sync has failed, so the shard is not served until the broker restarts.
    StorageFailed,
}

/// A shard in this broker's view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardView<'a> {
    pub owner: Owner<'a>,
    pub generation: Generation,
    /// Whether the shard can be served. Meaningful only if this broker is the owner.
    pub serving: Serving,
}

/// Whether the core takes new requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Load {
    Normal,
    /// New requests are refused as overload. The driver sets this for forwards while the broker is shutting down.
    Shedding,
}

/// The detail by which a forwarder tells a stopping owner from an overloaded one.
pub const SHUTTING_DOWN: &str = "the broker is shutting down";

/// The result of checking the client's credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CredentialVerdict {
    Allowed,
    /// The request is of a legacy message kind, which carries no credential.
    Missing,
    /// The token does not verify: wrong key, expired, wrong tenant.
    Invalid,
    /// The token is valid, but does not permit this action on this stream or cache.
    NotAllowed,
}

/// What an owner does with a forward.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardAdmission {
    /// Apply it.
    Serve,
    /// Answer with the shard's leader. The forwarding broker decides whether to retry there.
    NotLeader(Target),
    /// Refuse the request with this error code and message.
    Refuse {
        code: PeerCode,
        detail: &'static str,
    },
}

/// Decides whether to apply, redirect or refuse a forwarded publish or cache operation.
///
/// `view` is `None` for a shard this broker has never heard of. `me` is this broker.
/// `check_credential` runs only when the answer depends on it.
pub fn admit_forward(
    me: &NodeId,
    view: Option<ShardView<'_>>,
    requested: Generation,
    load: Load,
    check_credential: impl FnOnce() -> CredentialVerdict,
) -> ForwardAdmission {
    let Some(view) = view else {
        return refuse(PeerCode::StaleRoute, "shard not in this broker's view");
    };
    if requested > view.generation {
        return refuse(
            PeerCode::StaleRoute,
            "request names a generation this broker has not reached",
        );
    }
    let owner = match view.owner {
        Owner::Me => me,
        Owner::Other { node } => node,
    };
    let is_mine = view.owner == Owner::Me;
    if requested < view.generation || !is_mine {
        return ForwardAdmission::NotLeader(Target {
            node: owner.clone(),
            generation: view.generation,
        });
    }
    if let Some((code, detail)) = serving_refusal(view.serving) {
        return refuse(code, detail);
    }
    match load {
        Load::Normal => {}
        Load::Shedding => return refuse(PeerCode::Overload, SHUTTING_DOWN),
    }
    match check_credential() {
        CredentialVerdict::Allowed => ForwardAdmission::Serve,
        CredentialVerdict::Missing => refuse(PeerCode::Unauthorized, "credential missing"),
        CredentialVerdict::Invalid => refuse(PeerCode::Unauthorized, INVALID_CREDENTIAL),
        CredentialVerdict::NotAllowed => {
            refuse(PeerCode::Unauthorized, "credential does not allow this")
        }
    }
}

fn refuse(code: PeerCode, detail: &'static str) -> ForwardAdmission {
    ForwardAdmission::Refuse { code, detail }
}

fn serving_refusal(serving: Serving) -> Option<(PeerCode, &'static str)> {
    match serving {
        Serving::Ready => None,
        Serving::Opening => Some((PeerCode::Unavailable, "shard is opening")),
        Serving::Fenced => Some((PeerCode::Unavailable, "shard is moving")),
        Serving::StorageFailed => Some((PeerCode::StorageFailed, "log failed earlier")),
    }
}

/// Checks that a forwarded request's tenant, namespace and stream or cache name are not empty, which the decoder
/// allows.
pub fn names_are_complete(tenant: &str, namespace: &str, name: &str) -> Result<(), &'static str> {
    match (tenant.is_empty(), namespace.is_empty(), name.is_empty()) {
        (true, _, _) => Err("tenant is empty"),
        (false, true, _) => Err("namespace is empty"),
        (false, false, true) => Err("stream or cache name is empty"),
        (false, false, false) => Ok(()),
    }
}

/// Why a client's request cannot be routed. It was certainly not applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RouteRefusal {
    /// Unknown tenant, namespace, stream or cache.
    NotFound,
    /// This broker owns the shard but cannot serve it now.
    NotServing(Serving),
    /// The core takes no new requests (`Load::Shedding`).
    Shedding,
    /// The token does not allow the request.
    Forbidden,
}

/// Where a client's request goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalRoute {
    /// This broker applies it.
    Serve {
        generation: Generation,
    },
    /// Another broker owns the shard: forward, or redirect the client.
    Remote(Target),
    Refuse(RouteRefusal),
}

/// Routes a request that came directly from a client. Permission is checked first, so that an unauthorised client
/// cannot learn which streams and caches exist.
pub fn route_local(view: Option<ShardView<'_>>, load: Load, is_allowed: bool) -> LocalRoute {
    if !is_allowed {
        return LocalRoute::Refuse(RouteRefusal::Forbidden);
    }
    let Some(view) = view else {
        return LocalRoute::Refuse(RouteRefusal::NotFound);
    };
    match view.owner {
        Owner::Other { node } => LocalRoute::Remote(Target {
            node: node.clone(),
            generation: view.generation,
        }),
        Owner::Me => match (view.serving, load) {
            (Serving::Ready, Load::Normal) => LocalRoute::Serve {
                generation: view.generation,
            },
            (Serving::Ready, Load::Shedding) => LocalRoute::Refuse(RouteRefusal::Shedding),
            (serving, _) => LocalRoute::Refuse(RouteRefusal::NotServing(serving)),
        },
    }
}

/// A shard's replica set in this broker's view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplicaSetView<'a> {
    pub generation: Generation,
    pub leader: Option<&'a NodeId>,
    /// The replica set, including the leader.
    pub replicas: &'a [NodeId],
}

/// Checks a replication message's generation, then that its sender leads the shard and this broker follows it. It runs
/// before the checksum of the message's records is verified, and changes nothing.
///
/// `accepted` is the newest generation that this broker has persisted for the log. The generation is checked first so
/// that a new replica with a stale catalog answers with a retryable error, and so that even a broker that left the
/// replica set fences an outdated leader.
pub(crate) fn check_replication(
    me: &NodeId,
    sender: &str,
    view: Option<ReplicaSetView<'_>>,
    accepted: Option<Generation>,
    requested: Generation,
) -> Result<(), PeerCode> {
    let known = view.map(|v| v.generation).max(accepted);
    if known.is_some_and(|known| requested < known) {
        return Err(PeerCode::FencedEpoch);
    }
    let Some(view) = view else {
        return Err(PeerCode::StaleRoute);
    };
    if requested > view.generation {
        return Err(PeerCode::StaleRoute);
    }
    let i_follow = view.replicas.contains(me) && view.leader != Some(me);
    let sender_leads = view.leader.is_some_and(|leader| leader.as_str() == sender);
    if i_follow && sender_leads {
        Ok(())
    } else {
        Err(PeerCode::Unauthorized)
    }
}

#[cfg(test)]
mod tests;
