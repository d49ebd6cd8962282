//! What the process tests share: real broker processes, and clients and peers that are independent of the broker's
//! code.
//!
//! These clients and peers use `quinn` on `tokio`, so that a bug in the broker's QUIC driver cannot hide by being on
//! both ends of a connection. Only the frame codecs (`felix_uring::wire`), tokens and certificates come from the
//! library. Nothing here knows what a test is about.

pub mod acked;
pub mod brokers;
pub mod cache_client;
pub mod client;
pub mod command;
pub mod dialler;
pub mod faults;
pub mod follower;
pub mod group_client;
pub mod lockstep;
pub mod netns;
pub mod owner;
pub mod replica_set;
pub mod transport;
pub mod udp_relay;

use std::time::{Duration, Instant, UNIX_EPOCH};

/// The time limit of every wait. It only ends a hang, and says nothing about how fast a broker should be.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Seconds since 1970.
pub fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Blocks until `holds` returns true. Panics, saying what was waited for, after [`PATIENCE`].
#[track_caller]
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < PATIENCE, "timed out: {what}");
        std::thread::sleep(poll_pause(started));
    }
}

/// The pause between two polls. It grows with the wait, because an unoptimised broker works long on each answer.
pub fn poll_pause(started: Instant) -> Duration {
    (started.elapsed() / 4).clamp(Duration::from_millis(100), Duration::from_millis(300))
}

/// Waits for a future and panics, saying what was waited for, when it does not come in time.
pub async fn within<T>(
    limit: Duration,
    what: &str,
    future: impl std::future::Future<Output = T>,
) -> T {
    match tokio::time::timeout(limit, future).await {
        Ok(value) => value,
        Err(_) => panic!("{what} did not come within {limit:?}"),
    }
}
