//! The lag and the dead letters of every consumer group, also of those whose consumers have gone.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::{ShardId, ShardKind};
use felix_uring_protocol::machines::cache::CacheLog;
use felix_uring_protocol::machines::group::entry::{of_position_value, DeadEntry};
use felix_uring_protocol::wire::client::later::CountedGroup;
use storage_uring::LogKind;

use super::{Caches, Groups, Host, Leading, Storage};
use crate::event_loop::context::{log_name, Context, Failure, Reply, Response};
use crate::shared::lag::{CoreLag, GroupLag};

/// Groups in one answer to a client, which then needs no reserved room.
const PAGE_GROUPS: usize = 100;
/// Logs of positions that one listing starts to read.
const MAX_LOADS: usize = 256;

/// Between two updates of the gauge of the largest lag.
const LAG_PERIOD: Duration = Duration::from_secs(5);

impl Groups {
    /// Keeps the gauges of the largest lag and of dead letters current. Call it for each report.
    pub(crate) fn measure_lag(&mut self, cx: &mut Leading<impl Host>, caches: &mut Caches) {
        if cx.mono < self.lag_due {
            return;
        }
        self.lag_due = cx.mono + LAG_PERIOD;
        let mut largest = 0;
        self.each_lag(cx, caches, &mut CoreLag::default(), |_, _, _, records| {
            largest = records.max(largest)
        });
        let dead_letters = self.count_dead_letters(cx, caches);
        let health = cx.state.metrics().health(cx.index.into());
        health.group_lag_records.set(largest);
        health.group_dead_letter_records.set(dead_letters);
    }

    /// The dead letters of all shards that this core leads. Redriven ones count while their group is not in memory,
    /// since telling them apart would take a look at each.
    fn count_dead_letters(&self, cx: &mut Leading<impl Host>, caches: &mut Caches) -> u64 {
        let (mut count, mut loads) = (0, 0);
        for route in Arc::clone(&cx.routes).shards_on(cx.index) {
            let shard = &route.shard_id;
            if !route.is_local || loads >= MAX_LOADS || !has_letters_log(cx, shard) {
                continue;
            }
            let key = (Arc::clone(shard), CacheLog::DeadLetters);
            if cx.check_leads(shard, route.generation).is_err() {
                continue;
            }
            if caches.load(cx, &key) == Ok(false) {
                loads += 1;
                continue;
            }
            let stored = caches.index(&key).and_then(|index| index.values());
            let running = self.shards.get(shard).into_iter().flatten();
            let redriven = running.map(|(_, running)| running.machine.letter_counts().1);
            count += stored.map_or(0, |it| it.keys().saturating_sub(redriven.sum()));
        }
        count as u64
    }

    fn dead_letters_of(&self, caches: &Caches, shard: &Arc<ShardId>, group: &str) -> usize {
        if let Some(running) = self.shards.get(shard).and_then(|it| it.get(group)) {
            return running.machine.letter_counts().0;
        }
        let index = caches.index(&(Arc::clone(shard), CacheLog::DeadLetters));
        let Some(letters) = index.and_then(|index| index.values()) else {
            return 0;
        };
        let keys = letters.letters_of(group);
        let values = keys.iter().filter_map(|key| letters.resident(key));
        let entries = values.filter_map(|value| DeadEntry::of_value(value).ok());
        entries.filter(|entry| entry.0 == DeadEntry::Dead).count()
    }

    /// Adds the groups and the ends of the streams that this core serves.
    pub(crate) fn list_lag(
        &self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        lag: &mut CoreLag,
    ) {
        let mut groups = Vec::new();
        self.each_lag(cx, caches, lag, |shard, group, offset, lag_records| {
            groups.push(GroupLag {
                shard: Arc::clone(shard),
                group: group.to_owned(),
                offset,
                lag_records,
            })
        });
        groups.sort_unstable_by(|a, b| (&a.shard, &a.group).cmp(&(&b.shard, &b.group)));
        lag.groups.append(&mut groups);
    }

    /// Gives `each` the shard, name, position and lag of every group, and `lag` the ends of the streams.
    fn each_lag(
        &self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        lag: &mut CoreLag,
        mut each: impl FnMut(&Arc<ShardId>, &str, Option<u64>, u64),
    ) {
        for route in Arc::clone(&cx.routes).shards_on(cx.index) {
            let shard = &route.shard_id;
            if !route.is_local || shard.kind != ShardKind::Stream {
                continue;
            }
            let Some(log) = cx.find_main_log(shard) else {
                continue;
            };
            if cx.check_leads(shard, route.generation).is_err() {
                continue;
            }
            let (base, end) = (cx.oldest(log), cx.readable(log).end());
            lag.ends.push((Arc::clone(shard), end));
            let key = (Arc::clone(shard), CacheLog::Cursors);
            if cx.storage.holds(&log_name(shard, LogKind::Cursors))
                && (lag.shards_loading >= MAX_LOADS || caches.load(cx, &key) == Ok(false))
            {
                lag.shards_loading += 1;
                continue;
            }
            for (group, offset) in self.positions(caches, shard) {
                each(shard, group, offset, lag_of(offset, base, end));
            }
        }
    }

    /// The shard's groups that have a stored position or a member. Any request loads a machine, also for a name that
    /// is no group.
    fn positions<'a>(
        &'a self,
        caches: &'a Caches,
        shard: &Arc<ShardId>,
    ) -> impl Iterator<Item = (&'a str, Option<u64>)> {
        let stored = caches
            .index(&(Arc::clone(shard), CacheLog::Cursors))
            .and_then(|index| index.values());
        let running = self.shards.get(shard).into_iter().flatten();
        let new = running.filter(move |(group, it)| {
            it.machine.has_members() && stored.is_none_or(|it| !it.contains(group))
        });
        let stored = stored.into_iter().flat_map(|index| index.iter());
        stored
            .map(|(group, value)| {
                (
                    group,
                    value.and_then(|it| Some(of_position_value(it).ok()?.0)),
                )
            })
            .chain(new.map(|(group, _)| (&**group, None)))
    }

    /// The first groups of a shard whose names sort after `after`.
    pub(crate) fn list(
        &self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        after: &str,
    ) -> Reply {
        cx.open_generation(shard).ok_or(Failure::Moved)?;
        let log = cx.main_log(shard)?;
        let mut is_ready = cx.find_floor(log);
        is_ready &= caches.load(cx, &(Arc::clone(shard), CacheLog::Cursors))?;
        if has_letters_log(cx, shard) {
            is_ready &= caches.load(cx, &(Arc::clone(shard), CacheLog::DeadLetters))?;
        }
        if !is_ready {
            return Err(Failure::NotReady);
        }
        let mut page = Vec::from_iter(self.positions(caches, shard).filter(|it| it.0 > after));
        let next = (page.len() > PAGE_GROUPS)
            .then(|| page.select_nth_unstable(PAGE_GROUPS - 1).1 .0.to_owned());
        page.truncate(PAGE_GROUPS);
        page.sort_unstable();
        let (base, end) = (cx.oldest(log), cx.readable(log).end());
        let listed = |(group, offset): (&str, _)| {
            let dead_letters = self.dead_letters_of(caches, shard, group) as u64;
            CountedGroup::new(group, lag_of(offset, base, end), dead_letters)
        };
        Ok(Response::Groups(
            page.into_iter().map(listed).collect(),
            next,
        ))
    }
}

/// Whether the shard's log of dead letters holds anything. If not, it gets no index.
fn has_letters_log(cx: &Context<impl Host>, shard: &ShardId) -> bool {
    if shard.kind != ShardKind::Stream {
        return false;
    }
    let name = log_name(shard, LogKind::DeadLetters);
    let log = cx.storage.holds(&name).then(|| cx.storage.open_log(&name));
    matches!(log, Some(Ok(log)) if cx.storage.tail(log) > cx.storage.base(log))
}

fn lag_of(position: Option<u64>, base: u64, end: u64) -> u64 {
    end.saturating_sub(position.unwrap_or(0).max(base))
}
