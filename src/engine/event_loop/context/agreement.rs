//! Brings the [`Agreement`] from core 0, which makes it, to all cores.
//!
//! A turn reads one counter. The lock is taken only when that has changed, about once a second.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use felix_uring_machines::MonoTime;
use felix_uring_machines::agreement::{Agreement, Time};
use felix_uring_machines::client_session::Isolation;
use parking_lot::MutexGuard;

use super::Context;
use crate::event_loop::host::{Host, Storage};
use crate::shared::SharedAgreement;

/// A core's copy.
pub struct Agreed {
    shared: Arc<SharedAgreement>,
    started: Instant,
    version: u64,
    pub latest: Agreement,
    /// The time of this turn, since the broker's start.
    pub now: MonoTime,
}

impl Agreed {
    pub(super) fn new(shared: Arc<SharedAgreement>, now: Instant, wall_us: u64) -> Self {
        let (started, wall_us) = *shared.start.get_or_init(|| (now, wall_us));
        Self {
            shared,
            started,
            version: 0,
            latest: Agreement {
                time: Time::starting_at(wall_us),
                ..Agreement::default()
            },
            now: MonoTime::ZERO,
        }
    }

    pub(crate) fn isolation(&self) -> Option<Isolation> {
        self.shared.isolation.lock().clone()
    }

    pub(crate) fn publish_isolation(&self, latest: Option<Isolation>) {
        if latest.is_none() {
            self.disconnected().clear();
        }
        *self.shared.isolation.lock() = latest;
    }

    pub(crate) fn disconnected(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        self.shared.disconnected.lock()
    }

    /// The time by which tokens are judged, in seconds since 1970.
    pub(crate) fn civil_s(&self) -> u64 {
        self.latest.time.civil_s(self.now)
    }

    /// The steady clock, in microseconds since 1970.
    pub(crate) fn steady_us(&self) -> u64 {
        self.latest.time.steady_us(self.now)
    }
}

impl<H: Host> Context<H> {
    pub(super) fn tick_agreement(&mut self) {
        self.agreed.now = MonoTime::from_micros(self.elapsed_us(self.agreed.started));
        let shared = &self.agreed.shared;
        let version = shared.version.load(Ordering::Acquire);
        if version != self.agreed.version {
            let latest = shared.lock().clone();
            self.agreed.version = version;
            self.follow_agreement(latest);
        }
    }

    pub(crate) fn publish_agreement(&mut self, agreement: Agreement) {
        let shared = &self.agreed.shared;
        *shared.lock() = agreement.clone();
        self.agreed.version = shared.version.fetch_add(1, Ordering::Release) + 1;
        self.follow_agreement(agreement);
    }

    /// The storage gets the time together with the limits that were worked out for it.
    fn follow_agreement(&mut self, latest: Agreement) {
        let before = std::mem::replace(&mut self.agreed.latest, latest);
        let (latest, now) = (&self.agreed.latest, self.agreed.now);
        let is_same = Arc::ptr_eq(&before.policy, &latest.policy);
        let is_transient = latest.is_transient(now);
        if std::mem::replace(&mut self.retention.is_transient, is_transient)
            || is_transient
            || !is_same
        {
            self.update_limits();
        }
        self.storage.set_retention_time(self.agreed.steady_us());
    }

    /// The time of a record that is appended in this turn.
    pub(crate) fn stamp_us(&self) -> u64 {
        let time = &self.agreed.latest.time;
        time.stamp_us(self.agreed.now, self.wall_us)
    }
}
