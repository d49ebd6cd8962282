//! The lag of every consumer group, also of those whose consumers have gone.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::{ShardId, ShardKind};
use felix_uring_protocol::machines::cache::CacheLog;
use felix_uring_protocol::machines::group::entry::of_position_value;
use felix_uring_protocol::wire::client::later::ListedGroup;
use storage_uring::LogKind;

use super::{Caches, Groups, Host, Leading, Storage};
use crate::event_loop::context::{log_name, Failure, Reply, Response};
use crate::shared::lag::{CoreLag, GroupLag};

/// Groups in one answer to a client, which then needs no reserved room.
const PAGE_GROUPS: usize = 100;
/// Logs of positions that one listing starts to read.
const MAX_LOADS: usize = 256;

/// Between two updates of the gauge of the largest lag.
const LAG_PERIOD: Duration = Duration::from_secs(5);

impl Groups {
    /// Keeps the gauge of the largest lag current. Call it for each report.
    pub(crate) fn measure_lag(&mut self, cx: &mut Leading<impl Host>, caches: &mut Caches) {
        if cx.mono < self.lag_due {
            return;
        }
        self.lag_due = cx.mono + LAG_PERIOD;
        let mut largest = 0;
        self.each_lag(cx, caches, &mut CoreLag::default(), |_, _, _, records| {
            largest = records.max(largest)
        });
        let health = cx.state.metrics().health(cx.index.into());
        health.group_lag_records.set(largest);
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
        if !cx.find_floor(log) || !caches.load(cx, &(Arc::clone(shard), CacheLog::Cursors))? {
            return Err(Failure::NotReady);
        }
        let mut page = Vec::from_iter(self.positions(caches, shard).filter(|it| it.0 > after));
        let next = (page.len() > PAGE_GROUPS)
            .then(|| page.select_nth_unstable(PAGE_GROUPS - 1).1 .0.to_owned());
        page.truncate(PAGE_GROUPS);
        page.sort_unstable();
        let (base, end) = (cx.oldest(log), cx.readable(log).end());
        let listed = |(group, offset): (&str, _)| ListedGroup {
            group: group.to_owned(),
            lag: lag_of(offset, base, end),
        };
        Ok(Response::Groups(
            page.into_iter().map(listed).collect(),
            next,
        ))
    }
}

fn lag_of(position: Option<u64>, base: u64, end: u64) -> u64 {
    end.saturating_sub(position.unwrap_or(0).max(base))
}
