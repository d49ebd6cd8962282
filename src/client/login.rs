//! The `auth` frame that opens every QUIC stream, and the renewal of its token.

use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_protocol::wire::client::messages::Auth;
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

pub(crate) struct Login(Mutex<State>);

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
    pub(crate) fn new(auth: Auth) -> Attempt<Self> {
        let frame = encode(&auth)?;
        Ok(Self(Mutex::new(State {
            auth,
            token: Token { serial: 0, frame },
            source: None,
            renewed_at: Instant::now(),
        })))
    }

    pub(crate) fn renew_from(&self, source: Source) {
        self.0.lock().source = Some(source);
    }

    pub(crate) fn current(&self) -> Token {
        let mut state = self.0.lock();
        if state.renewed_at.elapsed() >= RENEWAL_PERIOD {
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
