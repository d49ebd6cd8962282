//! The records that the streams led here keep for their `keep_for` groups, as far as retention and appends must know of
//! them. `groups/keep.rs` decides.
//!
//! Invariant INV-13: a leader's retention deletes no record from [`Context::kept_from`] on. That is the start of the log
//! until the positions of the groups are known. Followers delete only what their leader has (INV-10).

use std::ops::Range;

use felix_uring_protocol::catalog::NameMap;
use felix_uring_protocol::catalog::queue::{QueueSettings, queue_of};
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::machines::group::backlog::BacklogMeter;
use storage_uring::LogRef;

use super::Context;
use crate::event_loop::host::{Host, Storage};

#[derive(Default)]
pub(super) struct Kept {
    from: NameMap<LogRef, u64>,
    meters: NameMap<LogRef, BacklogMeter>,
}

impl Kept {
    #[inline]
    pub(super) fn on_appended<'a>(
        &mut self,
        log: LogRef,
        offsets: &Range<u64>,
        records: impl Iterator<Item = &'a [u8]>,
    ) {
        if self.meters.is_empty() {
            return;
        }
        if let Some(meter) = self.meters.get_mut(&log) {
            let bytes = records.map(|record| record.len() as u64).sum();
            meter.on_appended(offsets.clone(), bytes);
        }
    }
}

impl<H: Host> Context<H> {
    #[inline]
    pub(crate) fn queue_settings(&self, shard: &ShardId) -> &QueueSettings {
        queue_of(self.routes.catalog(), shard)
    }

    /// The first offset that a led stream keeps for its groups; `u64::MAX` if it names none.
    pub(crate) fn kept_from(&self, log: LogRef) -> u64 {
        let settings = self.shard_of(log).map(|shard| self.queue_settings(shard));
        if settings.is_none_or(|settings| settings.keep_for.is_empty()) {
            return u64::MAX;
        }
        self.kept.from.get(&log).copied().unwrap_or(0)
    }

    /// Holds the retention of a led stream at `state_from`, or earlier if its groups need that.
    pub(crate) fn hold_retention(&self, log: LogRef, state_from: u64) {
        self.storage
            .hold_retention(log, state_from.min(self.kept_from(log)));
    }

    /// A lower offset applies at once, and a higher one with the next [`Self::hold_retention`], which each sweep calls.
    pub(crate) fn keep_from(&mut self, log: LogRef, offset: u64) {
        let before = self.kept.from.insert(log, offset);
        if before.is_some_and(|before| offset < before) {
            self.storage.hold_retention(log, 0);
        }
    }

    /// Begins to measure the backlog of a led stream, changes its limit, or without a limit ends the measuring.
    pub(crate) fn measure_backlog(&mut self, log: LogRef, limit_bytes: Option<u64>) {
        let Some(limit_bytes) = limit_bytes else {
            self.kept.meters.remove(&log);
            return;
        };
        let storage = &self.storage;
        let meter = self.kept.meters.entry(log).or_insert_with(|| {
            let offsets = storage.base(log)..storage.tail(log);
            BacklogMeter::new(limit_bytes, offsets, |from| storage.bytes_from(log, from))
        });
        meter.set_limit(limit_bytes);
    }

    /// The bytes of the log from `offset` on, if they are measured.
    pub(crate) fn backlog_bytes(&self, log: LogRef, offset: u64) -> Option<u64> {
        Some(self.kept.meters.get(&log)?.bytes_from(offset))
    }

    /// The stream is led elsewhere, or keeps its records for other groups than before.
    pub(crate) fn forget_kept(&mut self, log: LogRef) {
        self.kept.from.remove(&log);
        self.kept.meters.remove(&log);
        if self
            .shard_of(log)
            .is_some_and(|shard| self.is_leader(shard))
        {
            self.storage.hold_retention(log, 0);
        }
    }
}
