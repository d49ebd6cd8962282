//! Drives the [`Keeper`] of each stream with `keep_for`: reads the positions of the named groups for it, and carries out
//! what it says about publishes and seeks.

use std::sync::Arc;

use felix_uring_machines::group::stored::GroupLogs;
use felix_uring_machines::group::{GroupOp, GroupRefusal, SeekTo};
use felix_uring_machines::keep::{Admission, Cause, Keeper, Retained, Unfinished};
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::client::group_status::RewindView;
use storage_uring::LogRef;

use super::sizes::Asker;
use super::stored::{GROUP_LOGS, load_logs, logs_of};
use super::{Caches, Context, GroupKey, Groups, Host, Leading, Storage};
use crate::event_loop::context::{FullBacklog, log_name};

/// What a shard's backlog means for a client's records.
pub(crate) enum Backlog {
    HasRoom,
    /// The backlog may be full. The write has to wait until the groups' positions, or the sizes of records, are read.
    Loading,
    Full(FullBacklog),
}

pub(super) fn on_group_write(cx: &mut Context<impl Host>, shard: &ShardId) {
    if cx.has_keepers()
        && let Some(log) = cx.find_main_log(shard)
    {
        cx.drive_keeper(log, Keeper::on_group_write);
    }
}

impl Groups {
    /// Holds the whole log for a group that `op` is about to move or delete. Refuses while the group could be given records
    /// that a follower may lack, or that a trim in flight is about to delete.
    pub(super) fn hold_for_rewind(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        log: LogRef,
        key @ (shard, group): &GroupKey,
        op: &GroupOp,
    ) -> Result<(), GroupRefusal> {
        if !cx.queue_settings(shard).keep_for.contains(&**group) {
            return Ok(());
        }
        let target = match op {
            // A member that starts a new group must not depend on the followers.
            GroupOp::Seek { if_new: true, .. } => u64::MAX,
            GroupOp::Seek {
                to: SeekTo::Offset(offset),
                ..
            } => *offset,
            GroupOp::Seek {
                to: SeekTo::Latest, ..
            } => u64::MAX,
            _ => 0,
        };
        self.check_followers(cx, caches, log, key, target)?;
        cx.drive_keeper(log, Keeper::hold_everything);
        let highest_hold = cx.keeper(log).map_or(0, Keeper::highest_hold);
        let trimmed_below = cx.storage.retention_due(log).min(highest_hold);
        if trimmed_below > cx.storage.base(log) && !cx.storage.is_settled(log) {
            return Err(GroupRefusal::Busy);
        }
        Ok(())
    }

    /// Refuses to move a kept group back to `target` if a follower may lack that record (KEEP-2).
    pub(super) fn check_followers(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        log: LogRef,
        (shard, group): &GroupKey,
        target: u64,
    ) -> Result<(), GroupRefusal> {
        if cx.follower_lacks(log, target) {
            return Err(GroupRefusal::NotReplicated);
        }
        let Some(follower) = cx.unheard_follower(log) else {
            return Ok(());
        };
        if !matches!(load_logs(cx, caches, shard), Ok(true)) {
            return Err(GroupRefusal::Busy);
        }
        let first = self.first_unfinished(&logs_of(cx, caches, shard, log), shard, group);
        let kept_from = if first.cause == Cause::NeverPolled {
            cx.readable(log).end()
        } else {
            first.offset
        };
        let target = target.max(cx.oldest(log));
        if target >= kept_from || self.is_retained(cx, shard, log, target)? {
            return Ok(());
        }
        Err(GroupRefusal::FollowerUnheard(follower))
    }

    /// Whether retention has left the records from `offset` on to every replica. `Busy` while they are being read.
    fn is_retained(
        &mut self,
        cx: &mut Leading<impl Host>,
        shard: &Arc<ShardId>,
        log: LogRef,
        offset: u64,
    ) -> Result<bool, GroupRefusal> {
        let retained = Retained::under(cx.cluster_limits(shard));
        // The age comes first, because a size is forgotten once it has been reported.
        if let Some(most_us) = retained.age_us {
            let age_us = cx.age_of_rewind_target(shard, log, offset);
            if age_us.ok_or(GroupRefusal::Busy)? >= most_us {
                return Ok(false);
            }
        }
        let Some(most_bytes) = retained.bytes else {
            return Ok(true);
        };
        let asker = Asker::Retention(offset);
        match self.sizes.ask(cx, asker, log, offset, most_bytes) {
            RewindView::Measuring => Err(GroupRefusal::Busy),
            verdict => Ok(verdict == RewindView::Fits),
        }
    }

    /// Call it at the end of each sweep.
    pub(super) fn report_backlogs(&mut self, cx: &Context<impl Host>) {
        let health = cx.state.metrics().health(cx.index.into());
        let percent = std::mem::take(&mut self.fullest_backlog);
        health.queue_backlog_percent.set(percent);
    }

    /// Call it in each sweep for every led stream.
    pub(super) fn follow_kept_groups(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        log: LogRef,
    ) {
        if cx.queue_settings(shard).keep_for.is_empty() {
            return;
        }
        cx.drive_keeper(log, Keeper::on_tick);
        if cx.storage.is_settled(log) {
            cx.drive_keeper(log, Keeper::on_settled);
        }
        self.read_positions(cx, caches, shard, log);
        cx.measure_backlog(log);
        let limit = cx.queue_settings(shard).max_backlog_bytes;
        if let Some((limit, bytes)) = limit.zip(cx.backlog_bytes(log)) {
            let percent = bytes.saturating_mul(100) / limit.max(1);
            self.fullest_backlog = self.fullest_backlog.max(percent);
        }
    }

    #[inline]
    pub(crate) fn check_backlog(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
    ) -> Backlog {
        match cx.queue_settings(shard).max_backlog_bytes {
            Some(_) => self.check_limit(cx, caches, shard),
            None => Backlog::HasRoom,
        }
    }

    fn check_limit(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
    ) -> Backlog {
        let Some(Ok(log)) = cx.is_leader(shard).then(|| cx.main_log(shard)) else {
            // The append refuses it.
            return Backlog::HasRoom;
        };
        if cx.keeper(log).is_some_and(Keeper::has_room) {
            return Backlog::HasRoom;
        }
        let needs_positions = cx.keeper(log).is_none_or(Keeper::needs_positions);
        if needs_positions && self.read_positions(cx, caches, shard, log) == Positions::Unreadable {
            // Waiting would not help, and a refusal would rest on positions that may be outdated.
            return Backlog::HasRoom;
        }
        cx.measure_backlog(log);
        match cx.admit_to_backlog(log) {
            Admission::Take => Backlog::HasRoom,
            Admission::Wait => Backlog::Loading,
            Admission::Refuse(first) => Backlog::Full(FullBacklog {
                shard: shard.shard,
                first: first.clone(),
            }),
        }
    }

    /// Tells the keeper what the named groups have yet to finish, unless their logs are not ready.
    fn read_positions(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        log: LogRef,
    ) -> Positions {
        // This creates the keeper, which then counts the appends.
        cx.drive_keeper(log, |_| ());
        let is_open = cx.open_generation(shard).is_some();
        match is_open.then(|| load_logs(cx, caches, shard)) {
            Some(Ok(true)) => {}
            Some(Ok(false)) => return Positions::Loading,
            Some(Err(_)) | None => return Positions::Unreadable,
        }
        let logs = logs_of(cx, caches, shard, log);
        let names = cx.queue_settings(shard).keep_for.iter();
        let groups = Vec::from_iter(names.map(|name| self.first_unfinished(&logs, shard, name)));
        let group_logs = GROUP_LOGS.map(|(_, kind)| {
            let name = log_name(shard, kind);
            let log = cx
                .storage
                .holds(&name)
                .then(|| cx.storage.open_log(&name))?;
            log.ok()
                .filter(|log| cx.storage.durable_tail(*log) > cx.storage.base(*log))
        });
        let written = group_logs.map(|log| log.map_or(0, |log| cx.storage.durable_tail(log)));
        let acknowledged =
            group_logs.map(|log| log.map_or(u64::MAX, |log| cx.acknowledged_end(log)));
        cx.drive_keeper(log, |keeper| {
            keeper.on_positions(&groups, written, acknowledged)
        });
        Positions::Read
    }

    fn first_unfinished(&self, logs: &GroupLogs, shard: &Arc<ShardId>, name: &str) -> Unfinished {
        let stored = logs.group(name);
        let letter = stored.first_passed_letter();
        let group = Arc::from(name);
        let running = self.shards.get(shard).and_then(|groups| groups.get(name));
        // A position that is about to be stored counts too. That of a group which has ended meanwhile is unknown.
        let unstored = match running {
            Some(running) => running.machine.lowest_position(),
            None if self
                .ending
                .contains_key(&(Arc::clone(shard), Arc::clone(&group))) =>
            {
                0
            }
            None => u64::MAX,
        };
        let offset = letter.unwrap_or(stored.resumes_at()).min(unstored);
        let offset = offset.max(logs.readable.start);
        let cause = if letter == Some(offset) && letter != stored.oldest_lagging() {
            Cause::DeadLetter
        } else if self.is_unread(logs, shard, name) {
            Cause::NeverPolled
        } else if running.is_some_and(|running| running.machine.awaits_retry(offset)) {
            Cause::AwaitsRetry
        } else {
            Cause::NotAcked
        };
        Unfinished {
            group,
            offset,
            cause,
        }
    }
}

#[derive(PartialEq, Eq)]
enum Positions {
    Read,
    Loading,
    Unreadable,
}
