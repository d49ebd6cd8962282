//! Lists the consumer groups of shards with their lag and dead letters, also those whose consumers have gone.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use felix_uring_machines::group::stored::StoredGroup;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::client::messages::ListedGroup;
use storage_uring::LogRef;

use super::stored::{led_stream, load_logs, logs_of, stream_groups};
use super::{Caches, Groups, Host, Leading};
use crate::event_loop::context::{Failure, Reply, Response, key_of_stream};
use crate::shared::lag::{CoreLag, GroupLag, MAX_ROWS};

/// Groups in one answer to a client, which then needs no reserved room.
const PAGE_GROUPS: usize = 100;
/// Shards whose positions and dead letters one listing starts to read.
const MAX_LOADS: usize = 256;

/// The log of a stream that this core serves, once its groups can be read. Gives `lag` the end of the stream, or counts
/// the shard there as loading.
pub(super) fn served(
    cx: &mut Leading<impl Host>,
    caches: &mut Caches,
    shard: &Arc<ShardId>,
    lag: &mut CoreLag,
) -> Option<LogRef> {
    let log = led_stream(cx, shard)?;
    cx.open_generation(shard)?;
    lag.ends.push((Arc::clone(shard), cx.readable(log).end()));
    let is_loaded = lag.shards_loading < MAX_LOADS && load_logs(cx, caches, shard).ok()?;
    lag.shards_loading += usize::from(!is_loaded);
    is_loaded.then_some(log)
}

impl Groups {
    /// Adds the groups and the ends of those of `shards` that this core serves.
    pub(crate) fn list_lag(
        &self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shards: &[Arc<ShardId>],
        lag: &mut CoreLag,
    ) {
        // The shards of a stream follow each other.
        let mut stream = None;
        let mut known = BTreeSet::new();
        for shard in shards {
            let Some(log) = served(cx, caches, shard, lag) else {
                continue;
            };
            if stream.replace(key_of_stream(shard)) != stream {
                known = stream_groups(cx, shard, log);
            }
            let logs = logs_of(cx, caches, shard, log);
            let room = MAX_ROWS.saturating_sub(lag.groups.len());
            let unread = known
                .iter()
                .filter(|name| self.is_unread(&logs, shard, name));
            let unread = unread.take(room).map(|name| logs.group(name));
            let settings = cx.queue_settings(shard);
            let backlog = cx.backlog_bytes(log);
            let if_kept = |group: &StoredGroup, bytes: Option<u64>| {
                bytes.filter(|_| settings.keep_for.contains(group.name()))
            };
            let row = |group: StoredGroup| GroupLag {
                shard: Arc::clone(shard),
                group: group.name().to_owned(),
                offset: group.position(),
                lag_records: group.lag(),
                dead_letters: group.dead_letters(),
                backlog_bytes: if_kept(&group, backlog),
                max_backlog_bytes: if_kept(&group, settings.max_backlog_bytes),
            };
            let mut rows = Vec::from_iter(self.groups_in(&logs, shard).chain(unread).map(row));
            rows.sort_unstable_by(|a, b| a.group.cmp(&b.group));
            lag.groups.append(&mut rows);
        }
    }

    /// The first groups of a shard whose names sort after `after`. A group that has never polled the shard is among
    /// them if the stream keeps its records for it, or if it has lost some.
    pub(crate) fn list(
        &self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        after: &str,
    ) -> Reply {
        cx.open_generation(shard).ok_or(Failure::Moved)?;
        let log = cx.main_log(shard)?;
        let has_floor = cx.find_floor(log);
        if !load_logs(cx, caches, shard)? || !has_floor {
            return Err(Failure::NotReady);
        }
        let logs = logs_of(cx, caches, shard, log);
        let kept = &cx.queue_settings(shard).keep_for;
        let known = stream_groups(cx, shard, log);
        let unread = known.iter().map(|name| &**name).filter(|name| {
            let is_listed = kept.contains(*name) || self.losses.of_unread(log, name) > 0;
            is_listed && self.is_unread(&logs, shard, name)
        });
        // One name more than a page shows that another page follows.
        let stored = Vec::from_iter(logs.names_after(after).take(PAGE_GROUPS + 1));
        let last = stored.get(PAGE_GROUPS).copied();
        let names = (Excluded(after), last.map_or(Unbounded, Excluded));
        let unstored = self.unstored_in(&logs, shard, names);
        let unread = unread.filter(|name| *name > after);
        let mut page = Vec::from_iter(stored.into_iter().chain(unstored).chain(unread));
        page.sort_unstable();
        let next = (page.len() > PAGE_GROUPS).then(|| page[PAGE_GROUPS - 1].to_owned());
        page.truncate(PAGE_GROUPS);
        let listed = |name| {
            let group = logs.group(name);
            // A group in memory may not have stored its count yet.
            let running = self.shards.get(shard).and_then(|groups| groups.get(name));
            let in_memory = running.map(|running| running.machine.lost_below(logs.readable.start));
            ListedGroup {
                group: name.to_owned(),
                lag: group.lag(),
                dead_letters: group.dead_letters(),
                redriven: group.redriven(),
                lost: in_memory.unwrap_or_else(|| group.lost()) + self.losses.of_unread(log, name),
            }
        };
        Ok(Response::Groups(
            page.into_iter().map(listed).collect(),
            next,
        ))
    }
}
