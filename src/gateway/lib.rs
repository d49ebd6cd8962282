//! HTTP in front of the client: streams, consumer groups and caches for programs that have no client of their own.
//!
//! The gateway stores nothing and holds no credential. Each request brings a token, which the brokers judge. All of it
//! runs on one thread.
//!
//! Invariants:
//! * A request uses only QUIC streams that were authenticated with its own token.
//! * A write that may have been applied is answered with success or with 424, which nothing retries by itself.
//! * Whatever a caller can make the gateway hold counts against a limit of [`Limits`].
//!
//! This package is internal to `felix-uring`. It may change in any release.

#![warn(unreachable_pub)]

mod body;
mod caches;
mod events;
mod groups;
mod limits;
mod listener;
mod metrics;
mod openapi;
mod problem;
mod publish;
mod query;
mod ready_shards;
mod records;
mod request;
mod routes;
mod sessions;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_client::Dialler;
use tokio::sync::watch;

pub use limits::Limits;
use limits::Usage;
pub use listener::bind;
use metrics::Metrics;
use routes::Router;
use sessions::Sessions;

/// The result of a look at the brokers answers the probes of this long.
const READINESS_LIFE: Duration = Duration::from_secs(2);

pub struct Config {
    /// The client addresses of one or more brokers.
    pub brokers: Vec<String>,
    pub dialler: Dialler,
    /// How long a shard that is not served is tried.
    pub timeout: Duration,
    pub tls: Option<Arc<rustls::ServerConfig>>,
    pub limits: Limits,
}

struct Gateway {
    config: Config,
    router: Router,
    sessions: Sessions,
    usage: Usage,
    metrics: Metrics,
    is_stopping: watch::Receiver<bool>,
    /// When the brokers were last tried for `/ready`, and whether one answered.
    readiness: Cell<Option<(Instant, bool)>>,
}

impl Gateway {
    async fn wait_for_stop(&self) {
        // An error means that the sender is gone, which also stops the gateway.
        let _ = self.is_stopping.clone().wait_for(|is_set| *is_set).await;
    }

    async fn reaches_a_broker(&self) -> bool {
        let last = self.readiness.get();
        if let Some((_, is_ready)) = last.filter(|(at, _)| at.elapsed() < READINESS_LIFE) {
            return is_ready;
        }
        // Probes need no token, so those that come meanwhile get the last result, and cause no handshake.
        let was_ready = last.is_some_and(|(_, is_ready)| is_ready);
        self.readiness.set(Some((Instant::now(), was_ready)));
        let is_ready = self
            .config
            .dialler
            .reach_any(&self.sessions.brokers())
            .await
            .is_ok();
        self.readiness.set(Some((Instant::now(), is_ready)));
        is_ready
    }
}

/// Serves `listener`, which comes from [`bind`]. Once `is_stopping` is set, finishes the requests in flight and returns.
pub fn serve(
    listener: std::net::TcpListener,
    config: Config,
    is_stopping: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let gateway = Rc::new(Gateway {
        router: Router::new(),
        sessions: Sessions::new(&config),
        usage: Usage::new(&config.limits),
        metrics: Metrics::default(),
        is_stopping,
        readiness: Cell::new(None),
        config,
    });
    tokio::task::LocalSet::new().block_on(&runtime, async {
        tokio::select! {
            served = listener::accept(&gateway, listener) => served,
            never = gateway.sessions.sweep() => never,
        }
    })
}
