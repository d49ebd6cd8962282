//! Counts and logs the records that retention or a trim deletes before a group has finished them.
//!
//! A group in memory keeps its own count. Of any other group, the loss is read from its stored position when the start
//! of the log rises. The loss of a group that has never polled the shard is kept in memory until its first poll: were it
//! stored, the group would outlive its deletion in the shards that it has used.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::NameMap;
use felix_uring_machines::group::stored::GroupLogs;
use felix_uring_protocol::ids::ShardId;
use storage_uring::LogRef;

use super::stored::{led_stream, load_logs, logs_of, stream_groups};
use super::{Caches, Context, Groups, Host, Leading, Running, Storage};
use crate::event_loop::context::key_of_stream;
use crate::shared::groups::REPORT_PERIOD;
use crate::throttle::Throttle;

/// A core warns of a group once in this period, and of so many groups at most.
const WARNING_PERIOD: Duration = Duration::from_secs(60);
const MAX_WARNINGS: usize = 100;
/// How long after a restart a broker may not have heard of the groups of other shards yet.
const NAMES_ARRIVE_IN: Duration = REPORT_PERIOD.saturating_mul(4);
/// The most groups whose loss a shard remembers before their first poll. The metric counts that of the others too.
const MAX_UNREAD_GROUPS: usize = 64;

/// What a group has lost of a log that it has never polled.
#[derive(Default, Clone, Copy)]
struct UnreadLoss {
    records: u64,
    /// The offset up to which they are counted.
    below: u64,
}

#[derive(Default)]
pub(super) struct Losses {
    /// The start of each led stream's log, up to which the losses are counted.
    counted_below: NameMap<LogRef, u64>,
    /// The same for the groups that have never polled the log, including those that this broker has yet to hear of.
    unread_counted_below: NameMap<LogRef, u64>,
    /// By log, the losses of the groups that have never polled it.
    of_unread: NameMap<LogRef, BTreeMap<Arc<str>, UnreadLoss>>,
    /// The groups that were named in this period, with the keys of their streams.
    warned: BTreeSet<(u64, Arc<str>)>,
    period: Throttle,
    /// Whether the broker has started with stored logs; `None` until that matters.
    is_restart: Option<bool>,
}

impl Losses {
    pub(super) fn handle_catalog(&mut self, cx: &Context<impl Host>) {
        let is_led = |log| cx.shard_of(log).is_some_and(|shard| cx.is_leader(shard));
        self.counted_below.retain(|log, _| is_led(*log));
        self.unread_counted_below.retain(|log, _| is_led(*log));
        self.of_unread.retain(|log, _| is_led(*log));
    }

    fn has_heard_of_groups(&mut self, cx: &Context<impl Host>) -> bool {
        let is_restart = || !cx.storage.recovered_logs().is_empty();
        cx.now >= cx.started + NAMES_ARRIVE_IN || !*self.is_restart.get_or_insert_with(is_restart)
    }

    /// What a group had lost of a log before it first polled that.
    pub(super) fn of_unread(&self, log: LogRef, group: &str) -> u64 {
        let lost = self
            .of_unread
            .get(&log)
            .and_then(|groups| groups.get(group));
        lost.map_or(0, |lost| lost.records)
    }

    /// The same, for a group that keeps its own count from now on, or is deleted.
    pub(super) fn take_unread(&mut self, log: LogRef, group: &str) -> u64 {
        let groups = self.of_unread.get_mut(&log);
        let lost = groups.and_then(|groups| groups.remove(group));
        lost.map_or(0, |lost| lost.records)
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
        let unread_from = *self
            .losses
            .unread_counted_below
            .entry(log)
            .or_insert(oldest);
        if unread_from >= oldest
            || cx.open_generation(shard).is_none()
            || load_logs(cx, caches, shard) != Ok(true)
        {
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
        self.count_unread(cx, &logs, (shard, log), unread_from..oldest);
    }

    /// Counts `deleted` for the groups that have never polled the shard. After a restart, the same records are offered
    /// again until the names of all groups have had time to arrive.
    fn count_unread(
        &mut self,
        cx: &Context<impl Host>,
        logs: &GroupLogs,
        (shard, log): (&Arc<ShardId>, LogRef),
        deleted: Range<u64>,
    ) {
        let is_final = self.losses.has_heard_of_groups(cx);
        if is_final {
            self.losses.unread_counted_below.insert(log, deleted.end);
        }
        let earlier = self.losses.of_unread.remove(&log).unwrap_or_default();
        let mut unread = BTreeMap::new();
        for name in stream_groups(cx, shard, log) {
            let has_room = unread.len() < MAX_UNREAD_GROUPS;
            if !self.is_unread(logs, shard, &name) || !(has_room || is_final) {
                continue;
            }
            let before = earlier.get(&name).copied().unwrap_or_default();
            let records = deleted.end.saturating_sub(deleted.start.max(before.below));
            self.losses.count(cx, shard, &name, records);
            if has_room {
                let loss = UnreadLoss {
                    records: before.records + records,
                    below: deleted.end,
                };
                unread.insert(name, loss);
            }
        }
        if !unread.is_empty() {
            self.losses.of_unread.insert(log, unread);
        }
    }

    /// Call it before a trim, which may come before a new leader's first sweep has noted where the log starts.
    pub(crate) fn prepare_trim(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
    ) {
        if let Some(log) = led_stream(cx, shard) {
            self.count_losses(cx, caches, shard, log);
        }
    }
}
