//! The lag of every consumer group, also of those whose consumers have gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use storage_uring::LogKind;

use super::{Caches, Groups, Host, Leading, Storage};
use crate::admin::lag::{CoreLag, GroupLag};
use crate::driver::core::context::log_name;
use crate::ids::ShardKind;
use crate::proto::cache::CacheLog;
use crate::proto::group::entry::of_position_value;

/// Logs of positions that one listing starts to read.
const MAX_LOADS: usize = 256;

/// Between two updates of the gauge of the largest lag.
const LAG_PERIOD: Duration = Duration::from_secs(5);

impl Groups {
    /// Keeps the gauge of the largest lag current. Call it for each report.
    pub fn measure_lag(&mut self, cx: &mut Leading<impl Host>, caches: &mut Caches) {
        if cx.mono < self.lag_due {
            return;
        }
        self.lag_due = cx.mono + LAG_PERIOD;
        let mut lag = CoreLag::default();
        self.list_lag(cx, caches, &mut lag);
        let largest = lag.groups.iter().map(|it| it.lag_records).max();
        let health = cx.state.metrics().health(cx.index.into());
        health.group_lag_records.set(largest.unwrap_or(0));
    }

    /// Adds the groups and the ends of the streams that this core serves.
    pub fn list_lag(&self, cx: &mut Leading<impl Host>, caches: &mut Caches, lag: &mut CoreLag) {
        for route in Arc::clone(&cx.routes).shards() {
            let shard = &route.shard_id;
            if !route.is_local || route.core.0 != cx.index || shard.kind != ShardKind::Stream {
                continue;
            }
            let Some(log) = cx.find_main_log(shard) else {
                continue;
            };
            if cx.check_leads(shard, route.generation).is_err() {
                continue;
            }
            let (base, end) = (cx.storage.base(log), cx.readable(log).end());
            lag.ends.push((Arc::clone(shard), end));
            let key = (Arc::clone(shard), CacheLog::Cursors);
            if cx.storage.holds(&log_name(shard, LogKind::Cursors))
                && (lag.shards_loading >= MAX_LOADS || caches.load(cx, &key) == Ok(false))
            {
                lag.shards_loading += 1;
                continue;
            }
            let running = self.shards.get(shard).into_iter().flat_map(BTreeMap::keys);
            let mut offsets: BTreeMap<&str, _> = running.map(|group| (&**group, None)).collect();
            let stored = caches.index(&key).and_then(|index| index.values());
            for (group, value) in stored.into_iter().flat_map(|index| index.iter()) {
                offsets.insert(
                    group,
                    value.and_then(|value| Some(of_position_value(value).ok()?.0)),
                );
            }
            lag.groups
                .extend(offsets.into_iter().map(|(group, offset)| GroupLag {
                    shard: Arc::clone(shard),
                    group: group.to_owned(),
                    offset,
                    lag_records: end.saturating_sub(offset.unwrap_or(0).max(base)),
                }));
        }
    }
}
