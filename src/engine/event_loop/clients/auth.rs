//! The authentication of one stream.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::StreamRoute;
use felix_uring_catalog::auth::key_ring::FETCH_TIMEOUT;
use felix_uring_catalog::auth::{
    Action, AuthError, Denial, Grant, Issue, Refused, Resource, Verified,
};
use felix_uring_machines::MonoTime;
use felix_uring_machines::client_code::of_route_refusal;
use felix_uring_machines::group::members::Caller;
use felix_uring_machines::ownership::RouteRefusal;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::client::{
    ErrorCode, Features, Flags, Refusal, Request, ServerOffer,
};
use felix_uring_protocol::wire::internal::Credential;

use super::Connection;
use super::stream::Stream;
use crate::event_loop::context::Timer;
use crate::event_loop::forwarding::Sender;
use crate::event_loop::host::Host;
use crate::metrics::ClientCode;

/// Streams of a core that wait for the key of their token; further ones are refused.
const MAX_AWAITING_KEYS: usize = 1024;
const KEY_POLL: Duration = Duration::from_millis(100);

/// An `auth` that is repeated until a fetch of keys has ended.
pub(super) struct AwaitingKey {
    request: Request,
    until: MonoTime,
    _counted: Rc<()>,
}

/// Who a stream authenticated as.
pub(super) struct Identity {
    pub grant: Arc<Grant>,
    pub issue: Issue,
    /// Goes along with everything forwarded; the owner verifies it again.
    pub sender: Rc<Sender>,
    /// The first shard of the stream to which it was last allowed to publish. It is compared by its address.
    last_stream: RefCell<Option<Arc<ShardId>>>,
    caller: OnceCell<Arc<Caller>>,
}

impl Identity {
    /// The client as consumer groups know it. `conn` is the connection on which it has authenticated.
    pub(super) fn caller(&self, conn: &Connection) -> Arc<Caller> {
        Arc::clone(self.caller.get_or_init(|| {
            Arc::new(Caller {
                subject: self.grant.sub.clone(),
                address: conn.remote,
                connection: Arc::downgrade(&conn.presence),
            })
        }))
    }

    /// Comes before any lookup, so that a token learns nothing of what it may not use.
    pub(super) fn authorize(&self, action: Action, resource: Resource<'_>) -> Result<(), Refusal> {
        match self.grant.allows(action, &resource) {
            true => Ok(()),
            false => Err(of_route_refusal(RouteRefusal::Forbidden)),
        }
    }

    /// The same for a publish. A client that waits for each answer would otherwise have its permissions matched for each.
    #[inline]
    pub(super) fn authorize_publish(
        &self,
        resource: Resource<'_>,
        route: Option<&StreamRoute>,
    ) -> Result<(), Refusal> {
        let stream = route.map(|route| &route.shards[0].shard_id);
        let mut last = self.last_stream.borrow_mut();
        if !stream
            .zip(last.as_ref())
            .is_some_and(|(stream, last)| Arc::ptr_eq(stream, last))
        {
            self.authorize(Action::StreamPublish, resource)?;
            *last = stream.cloned();
        }
        Ok(())
    }

    /// The same for one key of a cache, or with `is_prefix` for all that begin with `key`.
    pub(super) fn authorize_key(
        &self,
        action: Action,
        cache: [&str; 3],
        key: &str,
        is_prefix: bool,
    ) -> Result<(), Refusal> {
        match self.grant.allows_key(action, cache, key, is_prefix) {
            true => Ok(()),
            false => Err(of_route_refusal(RouteRefusal::Forbidden)),
        }
    }
}

/// What this broker serves. A bit may stand here only if all it promises works.
fn server_offer(publish_window: usize) -> ServerOffer {
    ServerOffer {
        // A flag of frames to the client does not oblige a broker to send any.
        flags: Flags::ALL.bits(),
        features: Features::ALL,
        listener_ports: Vec::new(),
        publish_window: u32::try_from(publish_window).ok(),
    }
}

impl<H: Host> Stream<'_, H> {
    pub(super) fn authenticate(&mut self, request: &Request) {
        self.authenticate_until(request, self.cx.mono + FETCH_TIMEOUT)
    }

    pub(super) fn retry_authentication(&mut self) {
        if let Some(waiting) = self.state.awaiting_key.take() {
            self.authenticate_until(&waiting.request, waiting.until);
        }
    }

    fn authenticate_until(&mut self, request: &Request, until: MonoTime) {
        let Request::Auth(auth) = request else {
            return self.end_for_fault("another request was taken for an authentication");
        };
        if let Err(refusal) = self.check_takes_clients() {
            self.cx.metrics.requests_refused.inc(ClientCode::Draining);
            let offer = server_offer(self.cx.settings.stream_limits.publishes);
            return self.state.session.on_verified(&offer, Err(refusal));
        }
        let (cx, last) = (&mut *self.cx, self.conn.last_identity.clone());
        let now_s = cx.agreed.civil_s();
        // A token that was read from a file ends in a newline.
        let token = auth.token.trim_ascii();
        let verdict = cx
            .verifier
            .verify_stream(token, &auth.tenant_id, now_s)
            .and_then(|verified| identity_of(verified, token, last));
        let outcome = match verdict {
            Ok(identity) => self.join_tenant(&identity.grant.tenant).map(|()| {
                self.cx.metrics.auth_accepted.inc();
                self.conn.session.on_authenticated();
                let expiry_s = self.cx.verifier.stream_expiry_s(&identity.grant);
                self.shared
                    .access
                    .note_expiry(self.id.0, &mut self.conn.access, expiry_s);
                self.conn.last_identity = Some(Rc::clone(&identity));
                self.state.identity = Some(identity);
            }),
            Err(Denial::FetchingKey)
                if cx.mono < until
                    && Rc::strong_count(&self.shared.awaiting_keys) <= MAX_AWAITING_KEYS =>
            {
                let (request, _counted) = (request.clone(), Rc::clone(&self.shared.awaiting_keys));
                self.state.awaiting_key = Some(Box::new(AwaitingKey {
                    request,
                    until,
                    _counted,
                }));
                let (conn, stream) = self.id;
                return cx
                    .timers
                    .push(cx.mono + KEY_POLL, Timer::ClientStream { conn, stream });
            }
            Err(denial) => {
                let who = Refused {
                    remote: self.conn.remote,
                    tenant: &auth.tenant_id,
                    subject: None,
                };
                cx.verifier
                    .refusals
                    .log(cx.now, "a token was refused", who, denial);
                cx.metrics.auth_refused.inc();
                // Also for a revoked token: only after this code does a client ask its provider for another.
                Err(Refusal::new(
                    ErrorCode::Unauthenticated,
                    denial.client_text(),
                ))
            }
        };
        self.state.session.on_verified(
            &server_offer(self.cx.settings.stream_limits.publishes),
            outcome,
        );
    }
}

/// The identity of a verified token: that of the stream before when it is the same.
fn identity_of(
    Verified { grant, issue }: Verified,
    token: &str,
    last: Option<Rc<Identity>>,
) -> Result<Rc<Identity>, Denial> {
    let is_same = |last: &Rc<Identity>| {
        Arc::ptr_eq(&last.grant, &grant) && last.sender.credential.as_str() == token
    };
    if let Some(last) = last.filter(is_same) {
        return Ok(last);
    }
    match Credential::new(token) {
        Ok(credential) => Ok(Rc::new(Identity {
            sender: Rc::new(Sender {
                credential,
                grant: Arc::clone(&grant),
            }),
            grant,
            issue,
            last_stream: RefCell::default(),
            caller: OnceCell::new(),
        })),
        Err(_) => Err(AuthError::Malformed.into()),
    }
}
