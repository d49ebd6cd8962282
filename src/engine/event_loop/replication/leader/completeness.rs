//! Followers whose log begins later than the leader's.
//!
//! That is normal after a change of leader, if the earlier one had trimmed further. But a broker of an older release
//! trims by its own clock and settings. A follower that lacks a record which the limits or a work queue's groups still
//! keep is rebuilt, and is not in sync meanwhile.

use std::sync::Arc;

use felix_uring_machines::keep::Keeper;
use felix_uring_machines::stream::Label;

use super::{Leader, LedShard};
use crate::event_loop::context::{Context, ReadResult, Reader};
use crate::event_loop::host::{Host, Storage};

/// Allows for the difference between clocks that agree.
const AGE_MARGIN_US: u64 = 5_000_000;

impl Leader {
    /// Call it in each sweep.
    pub(super) fn check_starts<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        self.update_queue_start(cx, id);
        let Some(led) = self.shards.get(id) else {
            return;
        };
        let start = led.machine.as_ref().and_then(|it| it.start_to_judge());
        let Some(start) = start.filter(|_| cx.agreed.latest.policy.is_informed) else {
            return;
        };
        let (shard, log, epoch) = (Arc::clone(&led.shard), led.main_log(), led.epoch);
        if !cx.find_floor(log) {
            return;
        }
        let limits = cx.cluster_limits(&shard);
        // The same records take up to twice the bytes on another replica, and the limit is met there.
        let is_surplus = |limit| limit > 0 && cx.storage.bytes_from(log, start) >= limit / 2;
        match (
            start <= cx.newest_floor(log) || limits.bytes.is_some_and(is_surplus),
            limits.age_us > Some(0),
        ) {
            (false, true) => {
                let reader = Reader::BeforeStart { led: id, epoch };
                cx.read_disk(&shard, log, start - 1, 1, reader);
            }
            (is_expired, _) => self.judge_start(cx, id, start, is_expired),
        }
    }

    /// The leader has read the last record that a follower lacks.
    pub(crate) fn handle_before_start<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        epoch: u64,
        read: ReadResult,
    ) {
        let (Some(shard), Ok(read)) = (self.shards.get(id).map(|it| &it.shard), read) else {
            return;
        };
        let (Some(label), Some(age_us)) = (
            Label::of_each(&read).next(),
            cx.cluster_limits(shard).age_us,
        ) else {
            return;
        };
        let is_old = label.time_us.saturating_add(age_us) <= cx.agreed.steady_us() + AGE_MARGIN_US;
        if self.machine(id, epoch).is_some() {
            self.judge_start(cx, id, read.first_offset + 1, is_old);
        }
    }

    /// `is_expired` says that the retention limits or a head trim let a replica lack the records below `start`.
    fn judge_start<H: Host>(&mut self, cx: &mut Context<H>, id: u64, start: u64, is_expired: bool) {
        let Some(log) = self.shards.get(id).map(LedShard::main_log) else {
            return;
        };
        if cx.keeper(log).is_some() && start > self.with(cx).readable(log).end() {
            // The keeper must not hide records that are not committed yet.
            return;
        }
        let is_allowed = if is_expired {
            let for_groups = cx.drive_keeper(log, |keeper| keeper.on_follower_start(start));
            let for_groups = for_groups.unwrap_or(Some(true));
            // A head trim deletes kept records too, and may not be committed yet.
            for_groups.filter(|is_allowed| *is_allowed || start > cx.newest_floor(log))
        } else {
            Some(false)
        };
        // Without a decision, the next sweep asks again.
        let Some(is_allowed) = is_allowed else {
            return;
        };
        let led = self.shards.get(id).filter(|led| led.has_unjudged_start(cx));
        if let Some(led) = led.filter(|_| !is_allowed) {
            tracing::warn!(shard = %led.shard, start, "a follower lacks the first records of a work queue; it is refilled once the other replicas are a majority, and is not handed the shard until then");
        }
        let now = cx.mono;
        self.update_queue_start(cx, id);
        self.drive(cx, id, |it| it.on_start_judged(start, is_allowed, now));
    }

    pub(super) fn update_queue_start(&mut self, cx: &Context<impl Host>, id: u64) {
        if let Some(led) = self.shards.get_mut(id) {
            let start = led.queue_start(cx);
            if let Some(machine) = &mut led.machine {
                machine.set_queue_start(start);
            }
        }
    }
}

impl LedShard {
    fn queue_start(&self, cx: &Context<impl Host>) -> Option<u64> {
        let is_queue = !cx.queue_settings(&self.shard).keep_for.is_empty();
        is_queue.then(|| cx.keeper(self.main_log()).map_or(0, Keeper::start))
    }

    fn has_unjudged_start(&self, cx: &Context<impl Host>) -> bool {
        let queue = self.machine.as_ref().zip(self.queue_start(cx));
        queue.is_some_and(|(machine, start)| machine.has_unjudged_start(start))
    }
}
