//! Finds the groups of a shard without loading their machines: those in its logs, and those that have yet to poll it.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use felix_uring_machines::cache::CacheLog;
use felix_uring_machines::group::entry::KnownEnds;
use felix_uring_machines::group::stored::{GroupLogs, StoredGroup};
use felix_uring_protocol::first_offsets::OFFSET_STEP;
use felix_uring_protocol::ids::{ShardId, ShardKind};
use storage_uring::{LogKind, LogRef};

use super::{Caches, Context, Failure, GroupKey, Groups, Host, Leading, Storage};
use crate::event_loop::context::{key_of_stream, log_name};

/// The main log of a stream's shard that this broker leads, open or not.
pub(super) fn led_stream(cx: &Context<impl Host>, shard: &ShardId) -> Option<LogRef> {
    let is_led = shard.kind == ShardKind::Stream && cx.is_leader(shard);
    is_led.then(|| cx.find_main_log(shard))?
}

/// The two logs in which a shard stores its groups.
pub(super) const GROUP_LOGS: [(CacheLog, LogKind); 2] = [
    (CacheLog::Cursors, LogKind::Cursors),
    (CacheLog::DeadLetters, LogKind::DeadLetters),
];

/// Whether the shard's logs for groups are in memory. If not, they are being loaded. An empty log gets no index.
pub(super) fn load_logs(
    cx: &mut Context<impl Host>,
    caches: &mut Caches,
    shard: &Arc<ShardId>,
) -> Result<bool, Failure> {
    let mut is_loaded = true;
    for (cache, kind) in GROUP_LOGS {
        let name = log_name(shard, kind);
        if !cx.storage.holds(&name) {
            continue;
        }
        // A log that cannot be opened must not pass for one without groups.
        let log = cx.storage.open_log(&name).or(Err(Failure::LogFailed))?;
        if cx.storage.damage(log).is_some() {
            return Err(Failure::NotReady);
        }
        let key = (Arc::clone(shard), cache);
        if cx.storage.tail(log) > cx.storage.base(log) || caches.index(&key).is_some() {
            is_loaded &= caches.load(cx, &key)?;
        }
    }
    Ok(is_loaded)
}

/// Call it once [`load_logs`] has returned true. `log` is the stream's.
pub(super) fn logs_of<'a>(
    cx: &Leading<impl Host>,
    caches: &'a Caches,
    shard: &Arc<ShardId>,
    log: LogRef,
) -> GroupLogs<'a> {
    let index = |kind| caches.index(&(Arc::clone(shard), kind))?.values();
    let cursors = index(CacheLog::Cursors);
    let ends = cursors.map(|_| KnownEnds::of(cx.lossy_generations(log)));
    GroupLogs {
        cursors,
        letters: index(CacheLog::DeadLetters),
        ends: ends.unwrap_or_default(),
        readable: cx.oldest(log)..cx.readable(log).end(),
    }
}

/// The key under which brokers share the groups of a stream. It differs from that of a removed stream of the same name,
/// whose groups they may still remember, because its offsets begin at least one step higher.
pub(super) fn names_key(cx: &Context<impl Host>, shard: &ShardId, log: LogRef) -> u64 {
    key_of_stream(shard) ^ (cx.storage.base(log) / OFFSET_STEP)
}

/// The groups that the shard's stream keeps its records for, and those that any of its shards has.
pub(super) fn stream_groups(
    cx: &Context<impl Host>,
    shard: &ShardId,
    log: LogRef,
) -> BTreeSet<Arc<str>> {
    let mut names = cx.state.groups.names_of(names_key(cx, shard, log));
    let kept = cx.queue_settings(shard).keep_for.iter();
    names.extend(kept.map(|name| Arc::from(name.as_str())));
    names
}

impl Groups {
    /// The shard's groups that have a stored position or a member.
    pub(super) fn groups_in<'a>(
        &'a self,
        logs: &'a GroupLogs<'a>,
        shard: &ShardId,
    ) -> impl Iterator<Item = StoredGroup<'a>> + use<'a> {
        let unstored = self.unstored_in(logs, shard, (Bound::Unbounded, Bound::Unbounded));
        logs.groups().chain(unstored.map(|name| logs.group(name)))
    }

    /// The shard's groups among `names` that have a member, but no stored position.
    pub(super) fn unstored_in<'a>(
        &'a self,
        logs: &'a GroupLogs<'a>,
        shard: &ShardId,
        names: (Bound<&'a str>, Bound<&'a str>),
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let groups = self.shards.get(shard).into_iter();
        let running = groups.flat_map(move |groups| groups.range::<str, _>(names));
        running
            .filter(|(name, running)| running.machine.has_members() && !logs.has_group(name))
            .map(|(name, _)| &**name)
    }

    /// Whether a group of the stream has yet to poll this shard, where it will begin at the oldest record.
    pub(super) fn is_unread(&self, logs: &GroupLogs, shard: &Arc<ShardId>, name: &str) -> bool {
        let running = self.shards.get(shard).and_then(|groups| groups.get(name));
        !logs.has_group(name) && !running.is_some_and(|running| running.machine.exists())
    }
}

/// Call it when the shard no longer has the group, so that every sighting of the group there is earlier.
pub(super) fn note_deletion(cx: &Context<impl Host>, key @ (shard, _): &GroupKey) {
    let stream = cx.routes.stream_of(shard);
    let has_other_shards = stream.is_some_and(|stream| stream.shards.len() > 1);
    if let Some(log) = cx.find_main_log(shard).filter(|_| has_other_shards) {
        let stream = names_key(cx, shard, log);
        cx.state
            .groups
            .note_deletion(stream, key, super::wall_ms(cx), cx.now);
    }
}

/// Whether the core may spend a write and a place on a group that has finished nothing in the shard. On a full disk the
/// reserve is left to the groups that work.
pub(super) fn may_store_new_group(
    cx: &Context<impl Host>,
    caches: &Caches,
    shard: &ShardId,
) -> bool {
    let is_full = cx.storage.is_full() || cx.storage.is_out_of_segments();
    !is_full && !cx.is_draining && caches.has_room_for_new_group(cx, cx.tenant(&shard.tenant))
}
