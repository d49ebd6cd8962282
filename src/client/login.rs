//! The `auth` frame that opens every QUIC stream, and the renewal of its token.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_protocol::ids::TenantId;
use felix_uring_protocol::wire::client::messages::Auth;
use felix_uring_protocol::wire::client::{Features, Flags};
use parking_lot::Mutex;

use crate::{Attempt, encode};

/// A token is used for so long before its source is asked again.
const RENEWAL_PERIOD: Duration = Duration::from_millis(250);

type Source = Box<dyn Fn() -> Option<String> + Send>;

#[derive(Clone)]
pub(crate) struct Token {
    /// Rises whenever the token changes.
    pub serial: u64,
    pub frame: Bytes,
}

/// A tenant and its token.
pub struct Login(Mutex<State>);

struct State {
    auth: Auth,
    token: Token,
    source: Option<Source>,
    renewed_at: Instant,
}

impl State {
    fn renew(&mut self) {
        self.renewed_at = Instant::now();
        let newest = self.source.as_ref().and_then(|source| source());
        let Some(token) = newest.filter(|token| *token != self.auth.token) else {
            return;
        };
        self.auth.token = token;
        if let Ok(frame) = encode(&self.auth) {
            self.token.frame = frame;
            self.token.serial += 1;
        }
    }
}

impl Login {
    /// Offers every feature but the names of publishers, which no caller shows.
    pub fn with_token(tenant: &TenantId, token: &str) -> Attempt<Arc<Self>> {
        let (low, high) = Features::ALL.without(Features::GROUP_PUBLISHER).to_words();
        Self::new(Auth {
            tenant_id: tenant.to_string(),
            token: token.to_owned(),
            client_flags: Some(Flags::ALL.bits() & !Flags::EVENT_PUBLISHER.bits()),
            client_features: Some(low),
            client_features_hi: Some(high),
        })
    }

    pub fn new(auth: Auth) -> Attempt<Arc<Self>> {
        let frame = encode(&auth)?;
        Ok(Arc::new(Self(Mutex::new(State {
            auth,
            token: Token { serial: 0, frame },
            source: None,
            renewed_at: Instant::now(),
        }))))
    }

    /// Takes later tokens from `source`. While that returns `None`, the last token stays in use.
    pub fn renew_from(&self, source: impl Fn() -> Option<String> + Send + 'static) {
        self.0.lock().source = Some(Box::new(source));
    }

    pub(crate) fn current(&self) -> Token {
        let mut state = self.0.lock();
        if state.source.is_some() && state.renewed_at.elapsed() >= RENEWAL_PERIOD {
            state.renew();
        }
        state.token.clone()
    }

    /// Waits until the token with this serial is replaced. False if it never can be.
    pub(crate) async fn wait_for_other_than(&self, serial: u64) -> bool {
        let has_source = self.0.lock().source.is_some();
        while has_source && self.current().serial == serial {
            tokio::time::sleep(RENEWAL_PERIOD).await;
        }
        has_source
    }
}
