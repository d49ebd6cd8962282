//! What a broker asks of a [`Group`] for the work queues of a stream: their settings, the first stored position, and the
//! count of lost records.

use std::time::Duration;

use felix_uring_catalog::queue::{GroupOrder, QueueSettings};

use super::GroupLimits;
use super::cursor::stored_lost;
use super::machine::{Delivery, DeliveryState, Group};
use super::notices::Notice;
use crate::MonoTime;

impl Group {
    /// Applies a stream's settings over the broker's `limits`. Claims that have begun keep their ends. A record that waits
    /// for one of the stream's retry delays waits no longer than the new delay from `now` on.
    pub fn configure(&mut self, now: MonoTime, limits: GroupLimits, settings: &QueueSettings) {
        self.limits = GroupLimits {
            attempts: settings.max_attempts.unwrap_or(limits.attempts),
            claim: settings.visibility_timeout.unwrap_or(limits.claim),
            ..limits
        };
        self.is_ordered = settings.order == GroupOrder::Shard;
        let retry_delays = limits.retry_delays_of(settings);
        if self.retry_delays != retry_delays {
            self.retry_delays = retry_delays.to_vec();
            self.shorten_delays(now);
        }
    }

    /// Whether a member has polled the group, or it has a stored position. Any request loads a machine, also for a name
    /// that is no group.
    pub fn exists(&self) -> bool {
        self.has_members || self.cursor.committed.is_some()
    }

    /// Stores the position of a group that has members and has stored none, so that it outlasts a restart. No request
    /// waits for the write. If it fails, the group is as before, and only another call repeats it.
    pub fn store_first_position(&mut self) {
        if !self.lacks_stored_position() {
            return;
        }
        self.first_position = Some(self.position);
        self.cursor.is_dirty = true;
        self.write_cursor();
        if let Some(write) = &mut self.cursor.writing {
            write.is_optional = write.progress == Default::default();
        }
    }

    /// Whether [`Self::store_first_position`] has something to do.
    pub fn lacks_stored_position(&self) -> bool {
        let cursor = &self.cursor;
        let is_pending = cursor.writing.is_some() || cursor.is_dirty || cursor.has_progress;
        self.has_members && cursor.committed.is_none() && !is_pending && self.deleting.is_none()
    }

    /// The lowest position that the group has, or that its cursor log may come to have.
    pub fn lowest_position(&self) -> u64 {
        if self.deleting.is_some() {
            return 0;
        }
        let writing = self.cursor.writing.as_ref();
        let written = writing.map_or(u64::MAX, |write| write.position.unwrap_or(0));
        self.position.min(written)
    }

    /// Adds the count of lost records in `value`, the stored position from which the group was just made.
    pub fn restore_lost(&mut self, value: &[u8]) {
        let stored = stored_lost(value);
        self.lost += stored;
        self.cursor.committed_lost = stored;
        // A group that retention has overtaken begins to write its new position as it is made.
        if let Some(write) = &mut self.cursor.writing {
            write.lost += stored;
        }
    }

    /// Adds records that the group has lost before its first poll.
    pub fn add_lost(&mut self, records: u64) {
        self.lost += records;
    }

    /// How many records were deleted before the group had finished them, if the log starts at `base`.
    pub fn lost_below(&self, base: u64) -> u64 {
        if base <= self.base || !self.exists() || self.deleting.is_some() {
            return self.lost;
        }
        let is_owed = |delivery: &&Delivery| !matches!(delivery.state, DeliveryState::Writing);
        let unsettled = self.open.range(..base).chain(self.redriven.range(..base));
        let unsettled = unsettled.map(|(_, delivery)| delivery).filter(is_owed);
        let undelivered = self.next..base.max(self.next);
        let listed = self.dead.range(undelivered.clone()).copied();
        let listed = listed.chain(self.redriven.range(undelivered.clone()).map(|(at, _)| *at));
        let listed = listed
            .filter(|offset| !self.ahead.contains(*offset))
            .count() as u64;
        let finished = self.ahead.count_within(undelivered.clone());
        let new = undelivered.end - undelivered.start - finished - listed;
        self.lost + unsettled.count() as u64 + new
    }

    /// Says whether the core's groups are near their common limit. A group with many unsettled records then gets no new
    /// ones, so that the limit, which refuses all polls, stops neither its retries nor the other groups.
    pub fn set_crowded(&mut self, is_crowded: bool) {
        self.is_crowded = is_crowded;
    }

    /// Says that the common limit has refused a poll of this group.
    pub fn on_poll_refused(&mut self, now: MonoTime) {
        self.notify(now, Notice::CoreFull);
    }

    /// Call it until `None` after every input.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pending.pop()
    }

    /// The delay after a nack of this record that names none.
    pub(super) fn retry_delay(&self, offset: u64) -> Duration {
        let delivery = self.delivery(offset);
        self.delay_after(delivery.map_or(1, |delivery| delivery.attempts))
    }

    /// The stream's delay after so many failed deliveries. Its last delay repeats.
    pub(super) fn delay_after(&self, attempts: u32) -> Duration {
        let delay = self.retry_delays.get(attempts.saturating_sub(1) as usize);
        delay
            .or(self.retry_delays.last())
            .copied()
            .unwrap_or_default()
    }

    /// Without this, a delay that was set too long would hold up an ordered group after the operator has corrected it.
    fn shorten_delays(&mut self, now: MonoTime) {
        for (old_end, offset) in self.due.delays.clone() {
            let until = now + self.retry_delay(offset);
            let state = self.delivery(offset).map(|delivery| &delivery.state);
            if let Some(&DeliveryState::Delayed { is_by_stream, .. }) = state
                && is_by_stream
                && until < old_end
            {
                self.set_state(
                    offset,
                    DeliveryState::Delayed {
                        until,
                        is_by_stream,
                    },
                );
            }
        }
    }
}
