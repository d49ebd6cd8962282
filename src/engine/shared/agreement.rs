//! What core 0 learns from other brokers and passes to all cores: the agreed time and limits, and whether this broker is
//! isolated.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use felix_uring_catalog::auth::key_ring::KeyRing;
use felix_uring_catalog::guard::Limits;
use felix_uring_machines::agreement::Agreement;
use felix_uring_machines::client_session::Isolation;
use parking_lot::{Mutex, MutexGuard};

/// One for the cores of a broker.
#[derive(Debug, Default)]
pub struct SharedAgreement {
    /// The settings `retention-bytes` and `retention-age-s`, which `/status` shows.
    pub default_retention: OnceLock<Limits>,
    /// The keys of identity providers. Core 0 tells it their sources.
    pub keys: Arc<KeyRing>,
    /// When the first core started, and its wall clock then.
    pub(crate) start: OnceLock<(Instant, u64)>,
    pub(crate) version: AtomicU64,
    latest: Mutex<Agreement>,
    /// Some core has a checkpoint to write, and needs the survey to learn whether the followers can store it.
    pub(crate) surveys_all_replicas: AtomicBool,
    /// Written by core 0, and read by each core when it does its housekeeping.
    pub(crate) isolation: Mutex<Option<Isolation>>,
    /// The clients that the isolation has disconnected. One that dials again may reach another core.
    pub(crate) disconnected: Mutex<BTreeSet<SocketAddr>>,
}

impl SharedAgreement {
    /// For the simulator's checkers.
    pub fn is_confirmed(&self) -> bool {
        self.lock().time.is_confirmed
    }

    /// Whether the other brokers have outvoted this one's wall clock by more than the leeway of tokens.
    pub fn has_wrong_clock(&self) -> bool {
        self.lock().time.is_wall_far_off()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Agreement> {
        self.latest.lock()
    }
}
