//! Keeps retention from trimming the records that running backups have yet to read.
//!
//! A pin is a lease, so a backup that was killed holds nothing for long.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::MonoTime;

/// The offset that ends a pin.
pub const UNPINNED: u64 = u64::MAX;
const LEASE: Duration = Duration::from_secs(30);
/// The most pins of one core. Further backups read without one.
const MAX_PINS: usize = 1024;

/// The offset and the expiry of each pin, by its log and the id of its backup.
#[derive(Debug)]
pub struct Pins<L>(BTreeMap<(L, u64), (u64, MonoTime)>);

impl<L> Default for Pins<L> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<L: Ord + Copy> Pins<L> {
    /// Sets, renews or ends a backup's pin.
    pub fn set(&mut self, log: L, backup: u64, from: u64, now: MonoTime) {
        self.0.remove(&(log, backup));
        if from != UNPINNED && self.0.len() < MAX_PINS {
            self.0.insert((log, backup), (from, now + LEASE));
        }
    }

    pub fn expire(&mut self, now: MonoTime) {
        self.0.retain(|_, (_, until)| now < *until);
    }

    /// The offset from which the log must be kept.
    pub fn lowest(&self, log: L) -> u64 {
        let pins = self.0.range((log, 0)..=(log, u64::MAX));
        pins.map(|(_, it)| it.0).min().unwrap_or(UNPINNED)
    }

    pub fn logs(&self) -> Vec<L> {
        let mut logs = Vec::from_iter(self.0.keys().map(|it| it.0));
        logs.dedup();
        logs
    }
}
