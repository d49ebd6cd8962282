//! The lag and the dead letters of every consumer group, also of those whose consumers have gone.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::{ShardId, ShardKind};
use felix_uring_protocol::machines::cache::{CacheIndex, CacheLog};
use felix_uring_protocol::machines::group::entry::of_position_value;
use felix_uring_protocol::wire::client::later::CountedGroup;
use storage_uring::LogKind;

use super::{Caches, Groups, Host, Leading, Storage};
use crate::event_loop::context::{log_name, Context, Failure, Reply, Response};
use crate::shared::lag::{CoreLag, GroupLag};

/// Groups in one answer to a client, which then needs no reserved room.
const PAGE_GROUPS: usize = 100;
/// Shards whose positions and dead letters one listing starts to read.
const MAX_LOADS: usize = 256;

/// Between two updates of the gauge of the largest lag.
const LAG_PERIOD: Duration = Duration::from_secs(5);

/// What a report has gathered for the gauges of the groups so far.
#[derive(Default)]
pub(crate) struct GroupTally {
    largest_lag: u64,
    dead_letters: u64,
    /// Counts the shards whose logs are being loaded.
    loads: CoreLag,
}

impl GroupTally {
    pub(crate) fn report(&self, cx: &Context<impl Host>) {
        let health = cx.state.metrics().health(cx.index.into());
        health.group_lag_records.set(self.largest_lag);
        health.group_dead_letter_records.set(self.dead_letters);
    }
}

impl Groups {
    /// Call it when a report begins. `None` unless that report is to update the gauges.
    pub(crate) fn begin_tally(&mut self, cx: &Context<impl Host>) -> Option<GroupTally> {
        (cx.mono >= self.lag_due).then(|| {
            self.lag_due = cx.mono + LAG_PERIOD;
            GroupTally::default()
        })
    }

    pub(crate) fn tally(
        &self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shards: &[Arc<ShardId>],
        tally: &mut GroupTally,
    ) {
        self.each_lag(cx, caches, shards, &mut tally.loads, |_, _, backlog| {
            tally.largest_lag = backlog.lag.max(tally.largest_lag)
        });
        // Only listings need the ends of the streams.
        tally.loads.ends.clear();
        tally.dead_letters += count_dead_letters(cx, caches, shards);
    }

    /// Adds the groups and the ends of those of `shards` that this core serves.
    pub(crate) fn list_lag(
        &self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shards: &[Arc<ShardId>],
        lag: &mut CoreLag,
    ) {
        let mut groups = Vec::new();
        self.each_lag(cx, caches, shards, lag, |shard, group, backlog| {
            groups.push(GroupLag {
                shard: Arc::clone(shard),
                group: group.to_owned(),
                offset: backlog.position,
                lag_records: backlog.lag,
                dead_letters: backlog.dead_letters,
            })
        });
        groups.sort_unstable_by(|a, b| (&a.shard, &a.group).cmp(&(&b.shard, &b.group)));
        lag.groups.append(&mut groups);
    }

    /// Gives `each` the shard, name and backlog of every group of `shards`, and `lag` the ends of the streams.
    fn each_lag(
        &self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shards: &[Arc<ShardId>],
        lag: &mut CoreLag,
        mut each: impl FnMut(&Arc<ShardId>, &str, Backlog),
    ) {
        let routes = Arc::clone(&cx.routes);
        for route in shards.iter().filter_map(|shard| routes.shard(shard)) {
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
            let readable = cx.oldest(log)..cx.readable(log).end();
            lag.ends.push((Arc::clone(shard), readable.end));
            let has_cursors = cx.storage.holds(&log_name(shard, LogKind::Cursors));
            let cursors = has_cursors.then_some(CacheLog::Cursors);
            let letters = has_letters_log(cx, shard).then_some(CacheLog::DeadLetters);
            let mut is_loading = false;
            for kind in cursors.into_iter().chain(letters) {
                is_loading |= lag.shards_loading >= MAX_LOADS
                    || caches.load(cx, &(Arc::clone(shard), kind)) == Ok(false);
            }
            if is_loading {
                lag.shards_loading += 1;
                continue;
            }
            let letters = letters_of(caches, shard);
            for (group, position) in self.positions(caches, shard) {
                each(
                    shard,
                    group,
                    Backlog::of(group, position, letters, &readable),
                );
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
        let readable = cx.oldest(log)..cx.readable(log).end();
        let letters = letters_of(caches, shard);
        let listed = |(group, position): (&str, _)| {
            let backlog = Backlog::of(group, position, letters, &readable);
            let mut listed = CountedGroup::new(group, backlog.lag, backlog.dead_letters);
            listed.redriven = backlog.redriven;
            listed
        };
        Ok(Response::Groups(
            page.into_iter().map(listed).collect(),
            next,
        ))
    }
}

/// What a group has yet to finish in one shard.
struct Backlog {
    position: Option<u64>,
    /// The readable offsets from the position on, and `redriven`.
    lag: u64,
    /// The redriven records that the position has passed.
    redriven: u64,
    dead_letters: u64,
}

impl Backlog {
    /// `letters` is the shard's log of dead letters, and `readable` the offsets of its records.
    fn of(
        group: &str,
        position: Option<u64>,
        letters: Option<&CacheIndex>,
        readable: &Range<u64>,
    ) -> Self {
        let from = position.unwrap_or(0).max(readable.start);
        let passed = readable.start..from;
        let redriven = letters.map_or(0, |index| index.count_redriven(group, passed)) as u64;
        Self {
            position,
            lag: readable.end.saturating_sub(from) + redriven,
            redriven,
            dead_letters: letters.map_or(0, |index| index.count_dead_letters(Some(group))) as u64,
        }
    }
}

/// The dead letters of those of `shards` that this core leads, as far as [`Groups::each_lag`] has had their logs
/// loaded.
fn count_dead_letters(
    cx: &mut Leading<impl Host>,
    caches: &Caches,
    shards: &[Arc<ShardId>],
) -> u64 {
    let mut count = 0;
    let routes = Arc::clone(&cx.routes);
    for route in shards.iter().filter_map(|shard| routes.shard(shard)) {
        let Some(letters) = letters_of(caches, &route.shard_id) else {
            continue;
        };
        if route.is_local && cx.check_leads(&route.shard_id, route.generation).is_ok() {
            count += letters.count_dead_letters(None);
        }
    }
    count as u64
}

fn letters_of<'a>(caches: &'a Caches, shard: &Arc<ShardId>) -> Option<&'a CacheIndex> {
    let key = (Arc::clone(shard), CacheLog::DeadLetters);
    caches.index(&key)?.values()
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
