//! Counts and logs the records that retention or a trim deletes before a group has finished them.
//!
//! A group in memory keeps its own count. Of any other group, the loss is read from its stored position when the start
//! of the log rises. A group that has never polled the shard gets a position then, so that `group describe` can show
//! its loss later.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::catalog::NameMap;
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::machines::cache::CacheLog;
use felix_uring_protocol::machines::group::entry::position_value;
use felix_uring_protocol::machines::group::queue::QueueGroup;
use storage_uring::LogRef;

use super::stored::{load_logs, logs_of, may_store_new_group, stream_groups};
use super::{drive, Caches, Context, GroupKey, Groups, Host, Leading, Running};
use crate::event_loop::context::{key_of_stream, GroupWrite, Request, Waiter};
use crate::throttle::Throttle;

/// A core warns of a group once in this period, and of so many groups at most.
const WARNING_PERIOD: Duration = Duration::from_secs(60);
const MAX_WARNINGS: usize = 100;
/// Positions that are being written for groups that are not in memory. Further groups get theirs with a later trim.
const MAX_WRITES: usize = 1024;

#[derive(Default)]
pub(super) struct Losses {
    /// The start of each led stream's log, up to which the losses are counted.
    counted_below: NameMap<LogRef, u64>,
    /// The groups that were named in this period, with the keys of their streams.
    warned: BTreeSet<(u64, Arc<str>)>,
    period: Throttle,
}

impl Losses {
    pub(super) fn handle_catalog(&mut self, cx: &Context<impl Host>) {
        let is_led = |log| cx.shard_of(log).is_some_and(|shard| cx.is_leader(shard));
        self.counted_below.retain(|log, _| is_led(*log));
    }

    /// Counts what a group in memory has lost since the last call, if its log starts at `base`.
    pub(super) fn count_running(
        &mut self,
        cx: &Context<impl Host>,
        (shard, group): (&ShardId, &str),
        running: &mut Running,
        base: u64,
    ) {
        let lost = running.machine.lost_below(base);
        let records = lost.saturating_sub(running.counted_lost);
        running.counted_lost += records;
        self.count(cx, shard, group, records);
    }

    fn count(&mut self, cx: &Context<impl Host>, shard: &ShardId, group: &str, records: u64) {
        if records == 0 {
            return;
        }
        let health = cx.state.metrics().health(cx.index.into());
        health.group_lost_records.add(records);
        if self.period.is_due(cx.now, WARNING_PERIOD) {
            self.warned.clear();
        }
        if self.warned.len() < MAX_WARNINGS
            && self.warned.insert((key_of_stream(shard), group.into()))
        {
            tracing::warn!(%shard, group, records, "records were deleted before a consumer group had finished them; `felix-uring group describe` counts them in all shards. Add the group to the stream's keep-for, or delete it if it is unused");
        }
    }
}

impl Groups {
    /// Call it in each sweep for every led stream, and before one of its groups is loaded.
    pub(super) fn count_losses(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        log: LogRef,
    ) {
        let oldest = cx.oldest(log);
        let deleted = *self.losses.counted_below.entry(log).or_insert(oldest)..oldest;
        if deleted.is_empty() {
            return;
        }
        let Some(generation) = cx.open_generation(shard) else {
            return;
        };
        if load_logs(cx, caches, shard) != Ok(true) {
            return;
        }
        self.losses.counted_below.insert(log, oldest);
        for (name, running) in self.shards.get_mut(shard).into_iter().flatten() {
            self.losses
                .count_running(cx, (shard, name), running, oldest);
        }
        let logs = logs_of(cx, caches, shard, log);
        let in_memory = self.shards.get(shard);
        for stored in logs.groups() {
            if !in_memory.is_some_and(|groups| groups.contains_key(stored.name())) {
                let records = stored.unfinished_among(deleted.clone());
                self.losses.count(cx, shard, stored.name(), records);
            }
        }
        let may_store = may_store_new_group(cx, caches, shard);
        for name in stream_groups(cx, shard) {
            if self.is_unread(&logs, shard, &name) {
                self.losses
                    .count(cx, shard, &name, deleted.end - deleted.start);
                if may_store {
                    self.store_overtaken(cx, (Arc::clone(shard), name), generation, &deleted);
                }
            }
        }
    }

    /// Gives a group that has never polled the shard a position at the first of the `deleted` records.
    fn store_overtaken(
        &mut self,
        cx: &mut Context<impl Host>,
        key: GroupKey,
        generation: Generation,
        deleted: &Range<u64>,
    ) {
        // A request that is no poll may have loaded a machine, which would not see the position.
        if self
            .get_mut(&key)
            .is_some_and(|running| running.machine.is_still())
        {
            self.end(cx, &key);
        }
        let is_busy = self.get_mut(&key).is_some() || self.ending.contains_key(&key);
        if is_busy || self.ending.len() >= MAX_WRITES {
            return;
        }
        self.ending.insert(key.clone(), 1);
        let value = position_value(deleted.start, generation);
        let work = drive::write(CacheLog::Cursors, Arc::clone(&key.1), Some(value));
        let request = Request::new(Arc::clone(&key.0), generation, work);
        cx.request(
            cx.index,
            request,
            Waiter::GroupWrite(key, GroupWrite::Cursor),
        );
    }
}
