//! Answers an operator's questions: what a group's members are doing, and whether a change would fill a queue.

use std::sync::Arc;

use felix_uring_machines::MonoTime;
use felix_uring_machines::group::GroupRefusal;
use felix_uring_machines::group::members::OldestClaim;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::client::group_status::{
    ClaimView, GroupStatusView, RetryView, RewindView,
};
use storage_uring::LogRef;

use super::sizes::Asker;
use super::stored::{led_stream, load_logs, logs_of};
use super::{Caches, Context, GroupKey, Groups, Host, Leading};
use crate::shared::backlog::{BacklogQuestion, ShardBacklog};

/// A shard's part of an answer to the admin port.
enum Progress {
    Known(ShardBacklog),
    Pending,
    Unknown,
}

impl Groups {
    /// The status of a group that is in memory. The client's core takes out what the client may not see.
    pub(super) fn status(
        &mut self,
        cx: &Context<impl Host>,
        key @ (shard, _): &GroupKey,
        log: LogRef,
    ) -> GroupStatusView {
        let running = self.get_mut(key);
        let activity = running.map(|running| running.machine.activity());
        let activity = activity.unwrap_or_default();
        let now = cx.mono;
        GroupStatusView {
            oldest_claim: activity
                .oldest_claim
                .map(|claim| Box::new(claim_view(now, &claim))),
            next_retry: activity.next_retry.map(|(at, offset)| RetryView {
                offset,
                in_ms: millis(now, at),
            }),
            waiting_polls: activity.waiting_polls as u64,
            last_poll_ms_ago: activity.last_poll.map(|at| millis(at, now)),
            last_connected_poll_ms_ago: activity.last_connected_poll.map(|at| millis(at, now)),
            backlog_bytes: cx.backlog_bytes(log),
            max_backlog_bytes: cx.queue_settings(shard).max_backlog_bytes,
            ..GroupStatusView::default()
        }
    }

    /// What a seek back to `to` would do to the backlog, if that has a limit, or why the seek would be refused.
    pub(super) fn try_rewind(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        key @ (shard, group): &GroupKey,
        log: LogRef,
        to: u64,
    ) -> Result<Option<RewindView>, GroupRefusal> {
        let asker = Asker::Rewind(to);
        let is_kept = cx.queue_settings(shard).keep_for.contains(&**group);
        // A log has one measurement at a time, and the check of the followers may need one too.
        if is_kept && !self.sizes.has_begun(asker, log) {
            match self.check_followers(cx, caches, log, key, to) {
                Err(GroupRefusal::Busy) => return Ok(Some(RewindView::Measuring)),
                checked => checked?,
            }
        }
        let limit = cx.queue_settings(shard).max_backlog_bytes;
        let limit = limit.filter(|_| cx.is_in_backlog(shard, group));
        Ok(limit.map(|limit| self.sizes.ask(cx, asker, log, to, limit)))
    }

    /// Works on the admin port's question, if there is one, and answers it once all shards of this core are measured.
    pub(super) fn answer_inquiry(&mut self, cx: &mut Leading<impl Host>, caches: &mut Caches) {
        let Some((serial, question)) = cx.state.backlog().awaits(cx.index, cx.now) else {
            return;
        };
        let routes = Arc::clone(&cx.routes);
        let stream = routes.stream_of(&question.stream.shard(0));
        let mut known = Vec::new();
        let mut is_pending = false;
        for route in stream.into_iter().flat_map(|stream| &stream.shards) {
            if route.core.0 != cx.index {
                continue;
            }
            match self.try_settings(cx, caches, &route.shard_id, serial, &question) {
                Progress::Known(backlog) => known.push(backlog),
                Progress::Pending => is_pending = true,
                Progress::Unknown => {}
            }
        }
        if !is_pending {
            cx.state.backlog().answer(cx.index, serial, known);
        }
    }

    fn try_settings(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        shard: &Arc<ShardId>,
        serial: u64,
        question: &BacklogQuestion,
    ) -> Progress {
        let Some(log) = led_stream(cx, shard).filter(|_| cx.open_generation(shard).is_some())
        else {
            return Progress::Unknown;
        };
        match load_logs(cx, caches, shard) {
            Ok(true) => {}
            Ok(false) => return Progress::Pending,
            Err(_) => return Progress::Unknown,
        }
        let logs = logs_of(cx, caches, shard, log);
        let firsts = question.keep_for.iter().map(|name| {
            let group = logs.group(name);
            (
                group.first_passed_letter().unwrap_or(group.resumes_at()),
                name,
            )
        });
        let Some((first, group)) = firsts.min() else {
            return Progress::Unknown;
        };
        let limit = question.max_backlog_bytes;
        match self
            .sizes
            .ask(cx, Asker::Inquiry(serial), log, first, limit)
        {
            RewindView::Measuring => Progress::Pending,
            RewindView::Unreadable => Progress::Unknown,
            verdict => Progress::Known(ShardBacklog {
                shard: shard.shard,
                is_full: verdict == RewindView::Fills,
                group: group.clone(),
            }),
        }
    }
}

fn claim_view(now: MonoTime, claim: &OldestClaim) -> ClaimView {
    let caller = claim.holder.caller.as_deref();
    ClaimView {
        offset: claim.offset,
        attempts: claim.attempts,
        held_ms: millis(claim.since, now),
        member: claim.holder.name().map(str::to_owned),
        subject: caller.map(|caller| caller.subject.clone()),
        address: caller.map(|caller| caller.address),
        connected: caller.map(|caller| !caller.has_left()),
    }
}

fn millis(from: MonoTime, to: MonoTime) -> u64 {
    to.since(from).as_millis() as u64
}
