//! `keep_for` and `max_backlog_bytes`: finds the first record that a stream's named groups have not finished, holds
//! retention there, and refuses publishes while too many bytes lie beyond it.
//!
//! The hold falls at once, before a seek or a deletion is carried out. It rises only when the positions behind it are
//! as safe as an acknowledged write, so that the next leader does not look for records that this one has deleted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::catalog::NameMap;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::machines::group::queue::QueueGroup;
use felix_uring_protocol::machines::group::stored::GroupLogs;
use storage_uring::LogRef;

use super::stored::{GROUP_LOGS, load_logs, logs_of};
use super::{Caches, Context, Failure, GroupKey, Groups, Host, Leading, Storage};
use crate::event_loop::context::{FullBacklog, log_name};
use crate::throttle::Throttle;

/// How often a core says that it refuses publishes.
const WARNING_PERIOD: Duration = Duration::from_secs(60);

/// Why a write is not refused for its shard's backlog.
pub(crate) enum Backlog {
    HasRoom,
    /// The backlog may be full. The write has to wait for [`Caches::poll_loaded`], until the groups' positions are read.
    Loading,
}

#[derive(Default)]
pub(super) struct Keeping {
    by_log: NameMap<LogRef, Kept>,
    /// The fullest backlog that the current sweep has seen.
    fullest_percent: u64,
    warning: Throttle,
}

/// A led shard of a stream with `keep_for`, whose groups have been read.
struct Kept {
    groups: BTreeSet<String>,
    first: Unfinished,
    /// A group has written to its logs since `first` was found.
    is_outdated: bool,
    release: Option<Release>,
    /// The highest hold under which retention may have queued a trim that is not durable yet.
    highest_hold: u64,
    /// What publishers are told of `first`, once one has been refused.
    refusal: Option<FullBacklog>,
}

/// The first record that a named group has not finished.
struct Unfinished {
    offset: u64,
    /// Its group's place in `keep_for`.
    group: usize,
    is_dead_letter: bool,
}

/// The hold rises to `offset` once the groups' logs are acknowledged up to these ends.
struct Release {
    offset: u64,
    ends: Vec<(LogRef, u64)>,
}

impl Keeping {
    pub(super) fn on_group_write(&mut self, cx: &Context<impl Host>, shard: &ShardId) {
        if self.by_log.is_empty() {
            return;
        }
        let log = cx.find_main_log(shard);
        if let Some(kept) = log.and_then(|log| self.by_log.get_mut(&log)) {
            kept.is_outdated = true;
        }
    }

    /// Holds the whole log for a group that is about to be moved or deleted. Returns false while a trim may be in
    /// flight, which would delete records that the request needs again.
    pub(super) fn hold_for_rewind(
        &mut self,
        cx: &mut Context<impl Host>,
        log: LogRef,
        (_, group): &GroupKey,
    ) -> bool {
        let kept = self.by_log.get_mut(&log);
        let Some(kept) = kept.filter(|kept| kept.groups.contains(&**group)) else {
            return true;
        };
        kept.release = None;
        cx.keep_from(log, 0);
        let trimmed_below = cx.storage.retention_due(log).min(kept.highest_hold);
        trimmed_below <= cx.storage.base(log) || cx.storage.is_settled(log)
    }

    pub(super) fn handle_catalog(&mut self, cx: &mut Context<impl Host>) {
        self.by_log.retain(|log, kept| {
            let shard = cx.shard_of(*log).filter(|shard| cx.is_leader(shard));
            let is_same =
                shard.is_some_and(|shard| cx.queue_settings(shard).keep_for == kept.groups);
            if !is_same {
                cx.forget_kept(*log);
            }
            is_same
        });
    }

    /// Call it at the end of each sweep.
    pub(super) fn report(&mut self, cx: &Context<impl Host>) {
        let health = cx.state.metrics().health(cx.index.into());
        let percent = std::mem::take(&mut self.fullest_percent);
        health.queue_backlog_percent.set(percent);
    }

    /// The backlog of a led stream that has a limit, once its groups have been read.
    pub(super) fn backlog_bytes(&self, cx: &Context<impl Host>, log: LogRef) -> Option<u64> {
        cx.backlog_bytes(log, self.by_log.get(&log)?.first.offset)
    }
}

impl Groups {
    /// Call it in each sweep for every led stream.
    pub(super) fn follow_kept_groups(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        log: LogRef,
    ) {
        self.update_kept(cx, caches, shard, log);
        let limit = cx.queue_settings(shard).max_backlog_bytes;
        if let Some((limit, bytes)) = limit.zip(self.keeping.backlog_bytes(cx, log)) {
            let percent = bytes.saturating_mul(100) / limit.max(1);
            self.keeping.fullest_percent = self.keeping.fullest_percent.max(percent);
        }
    }

    /// Refuses a client's records while the shard's backlog is at its limit.
    #[inline]
    pub(crate) fn check_backlog(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
    ) -> Result<Backlog, Failure> {
        match cx.queue_settings(shard).max_backlog_bytes {
            Some(limit) => self.check_limit(cx, caches, shard, limit),
            None => Ok(Backlog::HasRoom),
        }
    }

    fn check_limit(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        limit: u64,
    ) -> Result<Backlog, Failure> {
        if !cx.is_leader(shard) {
            // The append refuses it.
            return Ok(Backlog::HasRoom);
        }
        let log = cx.main_log(shard)?;
        let bytes = self.keeping.backlog_bytes(cx, log);
        if bytes.is_some_and(|bytes| bytes < limit) {
            return Ok(Backlog::HasRoom);
        }
        let kept = self.keeping.by_log.get(&log);
        if bytes.is_none() || kept.is_some_and(|kept| kept.is_outdated) {
            self.update_kept(cx, caches, shard, log);
        }
        let Some(bytes) = self.keeping.backlog_bytes(cx, log) else {
            // No backlog is larger than its log. If the positions cannot be read at all, waiting would not help.
            let must_wait = cx.storage.stored_bytes(log) >= limit
                && cx.open_generation(shard).is_some()
                && load_logs(cx, caches, shard) == Ok(false);
            return Ok(if must_wait {
                Backlog::Loading
            } else {
                Backlog::HasRoom
            });
        };
        let Some(kept) = self.keeping.by_log.get_mut(&log).filter(|_| bytes >= limit) else {
            return Ok(Backlog::HasRoom);
        };
        let full = *kept.refusal.get_or_insert_with(|| {
            let first = &kept.first;
            let group = kept.groups.iter().nth(first.group);
            let group = group.map_or("", String::as_str);
            FullBacklog::new(group, shard.shard, first.offset, first.is_dead_letter)
        });
        let health = cx.state.metrics().health(cx.index.into());
        health.queue_refused_batches.inc();
        if self.keeping.warning.is_due(cx.now, WARNING_PERIOD) {
            tracing::warn!(%shard, bytes, "publishes are refused: {full}");
        }
        Err(Failure::Backlog(full))
    }

    /// Reads the positions of the named groups, unless their logs are not ready, and moves the hold.
    fn update_kept(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        log: LogRef,
    ) {
        if cx.queue_settings(shard).keep_for.is_empty()
            || cx.open_generation(shard).is_none()
            || load_logs(cx, caches, shard) != Ok(true)
        {
            return;
        }
        let settings = cx.queue_settings(shard);
        let logs = logs_of(cx, caches, shard, log);
        let Some(first) = self.first_unfinished(&logs, shard, &settings.keep_for) else {
            return;
        };
        let offset = first.offset;
        let kept = match self.keeping.by_log.remove(&log) {
            Some(kept) => Kept {
                first,
                is_outdated: false,
                refusal: None,
                ..kept
            },
            None => Kept {
                groups: settings.keep_for.clone(),
                first,
                is_outdated: false,
                release: None,
                highest_hold: 0,
                refusal: None,
            },
        };
        let limit = settings.max_backlog_bytes;
        cx.measure_backlog(log, limit);
        let kept = self.keeping.by_log.entry(log).or_insert(kept);
        kept.move_hold(cx, shard, log, offset);
    }

    fn first_unfinished(
        &self,
        logs: &GroupLogs,
        shard: &Arc<ShardId>,
        names: &BTreeSet<String>,
    ) -> Option<Unfinished> {
        let each = names.iter().enumerate().map(|(group, name)| {
            let stored = logs.group(name);
            let letter = stored.first_passed_letter();
            let in_logs = letter.unwrap_or(stored.resumes_at());
            let offset = in_logs.min(self.lowest_unstored(shard, name));
            Unfinished {
                offset: offset.max(logs.readable.start),
                group,
                is_dead_letter: letter == Some(offset) && letter != stored.oldest_lagging(),
            }
        });
        each.min_by_key(|unfinished| unfinished.offset)
    }

    /// The lowest position that a group may be about to store.
    fn lowest_unstored(&self, shard: &Arc<ShardId>, name: &str) -> u64 {
        let running = self.shards.get(shard).and_then(|groups| groups.get(name));
        match running {
            Some(running) => running.machine.lowest_position(),
            None if self
                .ending
                .contains_key(&(Arc::clone(shard), Arc::from(name))) =>
            {
                0
            }
            None => u64::MAX,
        }
    }
}

impl Kept {
    /// `needed` is the first unfinished record by what the groups' logs hold now.
    fn move_hold(
        &mut self,
        cx: &mut Leading<impl Host>,
        shard: &ShardId,
        log: LogRef,
        needed: u64,
    ) {
        let mut hold = cx.kept_from(log).min(needed);
        let is_safe = |release: &mut Release| {
            let mut ends = release.ends.iter();
            ends.all(|(log, end)| cx.acknowledged_end(*log) >= *end)
        };
        if let Some(release) = &mut self.release {
            release.offset = release.offset.min(needed);
        }
        if let Some(release) = self.release.take_if(is_safe) {
            hold = hold.max(release.offset);
        }
        if self.release.is_none() && hold < needed {
            self.release = Some(Release {
                offset: needed,
                ends: group_log_ends(cx, shard),
            });
            if let Some(release) = self.release.take_if(is_safe) {
                hold = release.offset;
            }
        }
        if cx.storage.is_settled(log) {
            self.highest_hold = 0;
        }
        self.highest_hold = self.highest_hold.max(hold).max(cx.kept_from(log));
        cx.keep_from(log, hold);
    }
}

/// The durable ends of those of the shard's logs for groups that hold anything.
fn group_log_ends(cx: &Context<impl Host>, shard: &ShardId) -> Vec<(LogRef, u64)> {
    let names = GROUP_LOGS.map(|(_, kind)| log_name(shard, kind));
    let held = names.iter().filter(|name| cx.storage.holds(name));
    let logs = held.filter_map(|name| cx.storage.open_log(name).ok());
    let ends = logs.map(|log| (log, cx.storage.durable_tail(log)));
    ends.filter(|(log, end)| *end > cx.storage.base(*log))
        .collect()
}
