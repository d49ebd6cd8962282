//! The authentication of one stream.

use std::rc::Rc;
use std::sync::Arc;

use super::stream::Stream;
use crate::auth::{Action, Grant, Resource};
use crate::driver::core::host::Host;
use crate::metrics::ClientCode;
use crate::proto::client_code::of_route_refusal;
use crate::proto::ownership::RouteRefusal;
use crate::wire::client::{ErrorCode, Features, Flags, Refusal, Request, ServerOffer};
use crate::wire::internal::Credential;

/// Who a stream authenticated as.
pub(super) struct Identity {
    pub grant: Arc<Grant>,
    /// Goes along with everything forwarded; the owner verifies it again.
    pub credential: Credential,
}

impl Identity {
    /// Comes before any lookup, so that a token learns nothing of what it may not use.
    pub fn authorize(&self, action: Action, resource: Resource<'_>) -> Result<(), Refusal> {
        match self.grant.allows(action, &resource) {
            true => Ok(()),
            false => Err(of_route_refusal(RouteRefusal::Forbidden)),
        }
    }
}

/// What this broker serves. A bit may stand here only if all it promises works.
fn server_offer(publish_window: usize) -> ServerOffer {
    ServerOffer {
        // It sends neither event batches that name their subscription, nor offsets without an event.
        flags: Flags::ALL.bits() & !(Flags::EVENT_BATCH | Flags::EVENT_SKIPPED).bits(),
        features: Features::ALL,
        listener_ports: Vec::new(),
        publish_window: u32::try_from(publish_window).ok(),
    }
}

impl<H: Host> Stream<'_, H> {
    pub fn authenticate(&mut self, request: &Request) {
        let Request::Auth(auth) = request else {
            return self.cx.metrics.internal_faults.inc();
        };
        if let Err(refusal) = self.check_takes_clients() {
            self.cx.metrics.requests_refused.inc(ClientCode::Draining);
            let offer = server_offer(self.cx.settings.stream_limits.publishes);
            return self.state.session.on_verified(&offer, Err(refusal));
        }
        let (cx, last) = (&mut *self.cx, self.conn.last_identity.clone());
        let now_s = cx.wall_us / 1_000_000;
        // A token that was read from a file ends in a newline.
        let token = auth.token.trim_ascii();
        let verdict = cx
            .verifier
            .verify(token, &auth.tenant_id, now_s)
            .map_err(|error| {
                tracing::debug!(%error, "a token was refused");
                error.client_text()
            })
            .and_then(|grant| identity_of(grant, token, last));
        let outcome = match verdict {
            Ok(identity) => self.join_tenant(&identity.grant.tenant).map(|()| {
                self.cx.metrics.auth_accepted.inc();
                self.conn.session.on_authenticated();
                self.conn.last_identity = Some(Rc::clone(&identity));
                self.state.identity = Some(identity);
            }),
            Err(why) => {
                cx.metrics.auth_refused.inc();
                Err(Refusal::new(ErrorCode::Unauthenticated, why))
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
    grant: Arc<Grant>,
    token: &str,
    last: Option<Rc<Identity>>,
) -> Result<Rc<Identity>, &'static str> {
    let is_same =
        |last: &Rc<Identity>| Arc::ptr_eq(&last.grant, &grant) && last.credential.as_str() == token;
    if let Some(last) = last.filter(is_same) {
        return Ok(last);
    }
    match Credential::new(token) {
        Ok(credential) => Ok(Rc::new(Identity { grant, credential })),
        Err(_) => Err("the token does not verify"),
    }
}
