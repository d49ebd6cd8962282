//! Sums the lag of each group over the shards of its stream that a core leads, for the metrics.
//!
//! A group lags by the whole of a shard that it has never polled. A stream may have thousands of groups and of shards, so
//! the sum starts from all shards, and leaves out those that have the group.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use felix_uring_machines::group::names::Sighting;
use felix_uring_machines::group::stored::StoredGroup;
use felix_uring_protocol::ids::ShardId;
use storage_uring::LogRef;

use super::stored::{logs_of, names_key, stream_groups};
use super::{Caches, Context, Groups, Host, Leading};
use crate::shared::groups::{CoreGroups, GroupFigures, REPORT_PERIOD};
use crate::shared::lag::CoreLag;

/// The most groups of one stream that a core names to the other shards. Those that have come furthest go first.
const MAX_SHARED_NAMES: usize = 1024;

/// What a report has gathered for the metrics of the groups so far.
#[derive(Default)]
pub(crate) struct GroupTally {
    largest_lag: u64,
    dead_letters: u64,
    /// Counts the shards whose logs are being loaded.
    loads: CoreLag,
    /// By their first shard.
    streams: BTreeMap<Arc<ShardId>, StreamTally>,
}

struct StreamTally {
    names_key: u64,
    /// When the report came to the stream. A group that is deleted later may still be among `groups`.
    begun_ms: u64,
    has_several_shards: bool,
    /// The groups that the stream had when the report came to it.
    known: BTreeSet<Arc<str>>,
    /// For each shard, the figures of a group that has never polled it.
    unread: Vec<GroupFigures>,
    groups: BTreeMap<Arc<str>, GroupSum>,
    /// Of its fullest shard, if the stream has a limit.
    backlog_percent: Option<u64>,
}

#[derive(Default)]
struct GroupSum {
    figures: GroupFigures,
    /// The places in `unread` of the shards that have the group. Ascending.
    shards: Vec<usize>,
    /// Its highest position; `None` if no shard of this core has the group.
    position: Option<u64>,
}

impl StreamTally {
    fn sum_of(&mut self, name: &str) -> &mut GroupSum {
        let shared = self.known.get(name).cloned();
        let sum = self.groups.entry(shared.unwrap_or_else(|| name.into()));
        let sum = sum.or_default();
        if sum.shards.last() != Some(&self.unread.len()) {
            sum.shards.push(self.unread.len());
        }
        sum
    }

    /// The names to share with the stream's other shards.
    fn own_names(&self) -> BTreeMap<Arc<str>, Sighting> {
        let own = self.groups.iter();
        let mut own =
            Vec::from_iter(own.filter_map(|(name, sum)| Some((Reverse(sum.position?), name))));
        if own.len() > MAX_SHARED_NAMES {
            own.select_nth_unstable(MAX_SHARED_NAMES);
            own.truncate(MAX_SHARED_NAMES);
        }
        let sighting = Sighting {
            at_ms: self.begun_ms,
            is_deleted: false,
        };
        own.into_iter()
            .map(|(_, name)| (Arc::clone(name), sighting))
            .collect()
    }

    /// Adds to each known group the shards that it has never polled. Returns the largest lag in one of those.
    fn add_unread(&mut self) -> u64 {
        let unread = &self.unread;
        let whole: u64 = unread.iter().map(|shard| shard.lag).sum();
        let mut by_lag = Vec::from_iter(0..unread.len());
        let mut by_age = by_lag.clone();
        by_lag.sort_by_key(|at| Reverse(unread[*at].lag));
        by_age.sort_by_key(|at| Reverse(unread[*at].age_s));
        let mut largest_lag = 0;
        for name in &self.known {
            let sum = self.groups.entry(Arc::clone(name)).or_default();
            let worst = |order: &[usize]| {
                let at = order
                    .iter()
                    .find(|at| sum.shards.binary_search(at).is_err());
                at.map(|at| unread[*at])
            };
            let (Some(largest), Some(oldest)) = (worst(&by_lag), worst(&by_age)) else {
                continue;
            };
            let read: u64 = sum.shards.iter().map(|at| unread[*at].lag).sum();
            largest_lag = largest_lag.max(largest.lag);
            sum.figures.add(GroupFigures {
                lag: whole - read,
                age_s: oldest.age_s,
                dead_letters: 0,
            });
        }
        largest_lag
    }
}

impl GroupTally {
    pub(crate) fn report(mut self, cx: &Context<impl Host>) {
        let mut report = CoreGroups::default();
        for (first, mut stream) in self.streams {
            self.largest_lag = self.largest_lag.max(stream.add_unread());
            let names = stream.own_names();
            if stream.has_several_shards && !names.is_empty() {
                report.names.insert(stream.names_key, names);
                report.named_streams.push(Arc::clone(&first));
            }
            if let Some(percent) = stream.backlog_percent {
                report.backlog_percents.push((Arc::clone(&first), percent));
            }
            let groups = stream.groups.into_iter();
            let figures = BTreeMap::from_iter(groups.map(|(name, sum)| (name, sum.figures)));
            if !figures.is_empty() {
                report.figures.insert(first, figures);
            }
        }
        cx.state.groups.publish(cx.index, report, cx.now);
        let health = cx.state.metrics().health(cx.index.into());
        health.group_lag_records.set(self.largest_lag);
        health.group_dead_letter_records.set(self.dead_letters);
    }

    fn stream_of(
        &mut self,
        cx: &Context<impl Host>,
        shard: &ShardId,
        log: LogRef,
    ) -> Option<&mut StreamTally> {
        let shards = &cx.routes.stream_of(shard)?.shards;
        let stream = self.streams.entry(Arc::clone(&shards.first()?.shard_id));
        Some(stream.or_insert_with(|| StreamTally {
            names_key: names_key(cx, shard, log),
            begun_ms: super::wall_ms(cx),
            has_several_shards: shards.len() > 1,
            known: stream_groups(cx, shard, log),
            unread: Vec::new(),
            groups: BTreeMap::new(),
            backlog_percent: None,
        }))
    }
}

impl Groups {
    /// Call it when a report begins. `None` unless that report is to update the metrics.
    pub(crate) fn begin_tally(&mut self, cx: &Context<impl Host>) -> Option<GroupTally> {
        (cx.mono >= self.lag_due).then(|| {
            self.lag_due = cx.mono + REPORT_PERIOD;
            GroupTally::default()
        })
    }

    pub(crate) fn tally(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shards: &[Arc<ShardId>],
        tally: &mut GroupTally,
    ) {
        for shard in shards {
            let Some(log) = super::report::served(cx, caches, shard, &mut tally.loads) else {
                continue;
            };
            let logs = logs_of(cx, caches, shard, log);
            let dead_letters = logs
                .letters
                .map_or(0, |letters| letters.count_dead_letters(None));
            tally.dead_letters += dead_letters as u64;
            let Some(stream) = tally.stream_of(cx, shard, log) else {
                continue;
            };
            let limit = cx.queue_settings(shard).max_backlog_bytes;
            let backlog = limit.zip(cx.backlog_bytes(log));
            let percent = backlog.map(|(limit, bytes)| bytes.saturating_mul(100) / limit.max(1));
            stream.backlog_percent = stream.backlog_percent.max(percent);
            let unread = Some(logs.readable.clone())
                .filter(|records| !records.is_empty() && !stream.known.is_empty());
            let oldest = self
                .groups_in(&logs, shard)
                .filter_map(|group| group.oldest_lagging());
            let oldest = oldest
                .chain(unread.as_ref().map(|records| records.start))
                .collect();
            self.ages.want(cx, log, oldest);

            let age_of = |offset: Option<u64>| self.ages.age_s(cx, log, offset?);
            let figures_of = |group: &StoredGroup| GroupFigures {
                lag: group.lag(),
                age_s: age_of(group.oldest_lagging()),
                dead_letters: group.dead_letters(),
            };
            let mut largest_lag = 0;
            for group in self.groups_in(&logs, shard) {
                let figures = figures_of(&group);
                largest_lag = largest_lag.max(figures.lag);
                let sum = stream.sum_of(group.name());
                sum.figures.add(figures);
                sum.position = sum.position.max(Some(group.position().unwrap_or(0)));
            }
            stream.unread.push(
                unread.map_or_else(GroupFigures::default, |records| GroupFigures {
                    lag: records.end - records.start,
                    age_s: age_of(Some(records.start)),
                    dead_letters: 0,
                }),
            );
            tally.largest_lag = tally.largest_lag.max(largest_lag);
        }
        if tally.loads.shards_loading > 0 {
            // The other shards should hear of a new leader's groups soon, so the next report counts again.
            self.lag_due = cx.mono;
        }
        // Only listings need the ends of the streams.
        tally.loads.ends.clear();
    }
}
