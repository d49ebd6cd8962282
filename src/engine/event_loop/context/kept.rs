//! The [`Keeper`] of each led stream with `keep_for`, as far as retention and appends use it. `groups/keep.rs` gives it
//! the positions of the groups.
//!
//! Invariant INV-13: a leader's retention deletes no record from [`Context::kept_from`] on. That is the start of the log
//! until the positions of the groups are known. Followers delete only what their leader has (INV-10).

use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::NameMap;
use felix_uring_catalog::queue::{QueueSettings, queue_of, removed_groups};
use felix_uring_machines::keep::{Admission, Keeper, READ_BYTES};
use felix_uring_machines::stream::Label;
use felix_uring_protocol::ids::ShardId;
use storage_uring::LogRef;

use super::{Context, Failure, FullBacklog, ReadResult, Reader};
use crate::event_loop::host::{Host, Storage};
use crate::throttle::Throttle;

/// How often a core says that it refuses publishes.
const WARNING_PERIOD: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Keepers {
    by_log: NameMap<LogRef, Keeper>,
    warning: Throttle,
}

impl Keepers {
    #[inline]
    pub(super) fn on_appended<'a>(
        &mut self,
        log: LogRef,
        first_offset: u64,
        records: impl Iterator<Item = &'a [u8]>,
    ) {
        if !self.by_log.is_empty()
            && let Some(keeper) = self.by_log.get_mut(&log)
        {
            keeper.on_appended(first_offset, records.map(<[u8]>::len));
        }
    }
}

impl<H: Host> Context<H> {
    #[inline]
    pub(crate) fn queue_settings(&self, shard: &ShardId) -> &QueueSettings {
        queue_of(self.routes.catalog(), shard)
    }

    /// Whether the catalog names the group in the stream's `keep_for`, which a group in its grace period is not.
    pub(crate) fn is_in_backlog(&self, shard: &ShardId, group: &str) -> bool {
        self.queue_settings(shard).keep_for.contains(group)
            && !removed_groups(self.routes.catalog(), shard).contains(group)
    }

    #[inline]
    pub(crate) fn keeper(&self, log: LogRef) -> Option<&Keeper> {
        self.keepers.by_log.get(&log)
    }

    pub(crate) fn has_keepers(&self) -> bool {
        !self.keepers.by_log.is_empty()
    }

    /// Gives an input to the keeper of a led stream with `keep_for`; `None` for any other log.
    pub(crate) fn drive_keeper<T>(
        &mut self,
        log: LogRef,
        input: impl FnOnce(&mut Keeper) -> T,
    ) -> Option<T> {
        if self.keeper(log).is_none() {
            self.configure_keeper(log);
        }
        let keeper = self.keepers.by_log.get_mut(&log)?;
        let before = keeper.hold();
        let output = input(keeper);
        // A higher hold applies with the next `hold_retention`, which each sweep calls.
        if keeper.hold() < before {
            self.storage.hold_retention(log, 0);
        }
        Some(output)
    }

    /// Call it after each catalog.
    pub(crate) fn configure_keepers(&mut self) {
        for log in Vec::from_iter(self.keepers.by_log.keys().copied()) {
            self.configure_keeper(log);
        }
    }

    fn configure_keeper(&mut self, log: LogRef) {
        let catalog = self.routes.catalog();
        let route = self
            .shard_of(log)
            .and_then(|shard| self.routes.shard(shard));
        let led = route.filter(|route| self.is_leader(&route.shard_id));
        let Some(route) =
            led.filter(|route| !queue_of(catalog, &route.shard_id).keep_for.is_empty())
        else {
            self.keepers.by_log.remove(&log);
            return;
        };
        let keeper = self.keepers.by_log.entry(log).or_default();
        keeper.configure(
            route.generation,
            queue_of(catalog, &route.shard_id),
            removed_groups(catalog, &route.shard_id),
            self.storage.tail(log),
        );
        if keeper.hold() == 0 {
            self.storage.hold_retention(log, 0);
        }
    }

    /// The first offset that a led stream keeps for its groups; `u64::MAX` if it names none.
    pub(crate) fn kept_from(&self, log: LogRef) -> u64 {
        let settings = self.shard_of(log).map(|shard| self.queue_settings(shard));
        if settings.is_none_or(|settings| settings.keep_for.is_empty()) {
            return u64::MAX;
        }
        self.keeper(log).map_or(0, Keeper::hold)
    }

    /// Holds the retention of a led stream at `state_from`, or earlier if its groups need that.
    pub(crate) fn hold_retention(&self, log: LogRef, state_from: u64) {
        self.storage
            .hold_retention(log, state_from.min(self.kept_from(log)));
    }

    /// The backlog of a led stream that has a limit, once its groups have been read.
    pub(crate) fn backlog_bytes(&self, log: LogRef) -> Option<u64> {
        self.keeper(log)?.backlog_bytes(self.stored_from(log))
    }

    pub(crate) fn admit_to_backlog(&self, log: LogRef) -> Admission<'_> {
        let keeper = self.keeper(log);
        keeper.map_or(Admission::Take, |keeper| {
            keeper.admit(self.stored_from(log))
        })
    }

    /// Counts a batch that is refused because its shard's backlog is full.
    pub(crate) fn refuse_for_backlog(&mut self, shard: &ShardId, full: FullBacklog) -> Failure {
        if self.keepers.warning.is_due(self.now, WARNING_PERIOD) {
            tracing::warn!(%shard, "publishes are refused: {full}");
        }
        let health = self.state.metrics().health(self.index.into());
        health.queue_refused_batches.inc();
        Failure::Backlog(Arc::new(full))
    }

    fn stored_from(&self, log: LogRef) -> impl Fn(u64) -> u64 {
        move |offset| {
            let from = offset.max(self.storage.base(log));
            self.storage.bytes_from(log, from)
        }
    }

    /// The age of the record at `offset`, to which a group is to go back. `None` while that record is being read.
    pub(crate) fn age_of_rewind_target(
        &mut self,
        shard: &Arc<ShardId>,
        log: LogRef,
        offset: u64,
    ) -> Option<u64> {
        let time_us = self.keeper(log).and_then(|keeper| keeper.time_of(offset));
        if time_us.is_none() {
            self.read_disk(shard, log, offset, 1, Reader::RewindTarget { log, offset });
        }
        time_us.map(|time_us| self.agreed.steady_us().saturating_sub(time_us))
    }

    pub(crate) fn handle_rewind_target(&mut self, log: LogRef, offset: u64, read: ReadResult) {
        // A record that cannot be read counts as old.
        let label = read
            .as_ref()
            .ok()
            .and_then(|batch| Label::of_each(batch).next());
        let time_us = label.map_or(0, |label| label.time_us);
        self.drive_keeper(log, |keeper| keeper.on_record_time(offset, time_us));
    }

    /// Starts the next read of records whose sizes the keeper needs.
    pub(crate) fn measure_backlog(&mut self, log: LogRef) {
        let shard = self.shard_of(log).cloned();
        let (Some(shard), Some(keeper)) = (shard, self.keepers.by_log.get_mut(&log)) else {
            return;
        };
        keeper.on_tail(self.storage.tail(log));
        if let Some(from) = keeper.poll_read(|offset| self.storage.bytes_from(log, offset)) {
            self.read_disk(&shard, log, from, READ_BYTES, Reader::Backlog { log });
        }
    }

    pub(crate) fn handle_backlog_read(&mut self, log: LogRef, read: ReadResult) {
        if let Some(keeper) = self.keepers.by_log.get_mut(&log) {
            let batch = read.as_ref().ok().filter(|batch| !batch.records.is_empty());
            keeper.on_read(batch.map(|batch| {
                let sizes = batch.records.iter().map(|record| record.len());
                (batch.first_offset, sizes)
            }));
        }
        self.measure_backlog(log);
        if let Some(shard) = self.shard_of(log).cloned() {
            self.writes.admission.resume(&shard);
        }
    }
}
