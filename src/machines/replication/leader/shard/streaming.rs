//! The leader's short paths for a shard that only ships new records of its main log.
//!
//! The companion logs are *idle* while every follower holds all of them and is owed nothing; then they are not looked
//! at. A follower is *streaming* while its main log is matched and it is owed nothing but records and the commit offset.
//!
//! Invariant I92: a short path decides as the full rule does.

use std::ops::{Deref, DerefMut, Index, IndexMut, Range};

use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::{FollowerIdx, ShardLeader, ShippedLog};
use crate::MonoTime;
use crate::replication::leader::answers::{Answered, Context, Effects};
use crate::replication::leader::cursor::{Cursor, RequestId, Sent, Want};
use crate::rewind::Rewind;

/// A shard's logs, the main log first. Whoever borrows a companion log mutably ends the companions' idleness, so no
/// input can change one unnoticed.
pub(super) struct Logs {
    all: Vec<ShippedLog>,
    has_idle_companions: bool,
}

impl Logs {
    pub(super) fn new(all: Vec<ShippedLog>) -> Self {
        Self {
            all,
            has_idle_companions: false,
        }
    }

    /// All logs, or only the main log while the companions are idle.
    #[inline]
    pub(super) fn active(&self) -> &[ShippedLog] {
        if self.has_idle_companions {
            &self.all[..1]
        } else {
            &self.all
        }
    }

    pub(super) fn active_mut(&mut self) -> &mut [ShippedLog] {
        let count = self.active().len();
        &mut self.all[..count]
    }

    /// The main log, if it has no companions or those are idle.
    #[inline]
    pub(super) fn only_main(&self) -> Option<&ShippedLog> {
        match self.active() {
            [main] => Some(main),
            _ => None,
        }
    }

    pub(super) fn main_mut(&mut self) -> Option<&mut ShippedLog> {
        self.all.first_mut()
    }

    pub(super) fn find_mut(&mut self, log: ReplicaLog) -> Option<&mut ShippedLog> {
        let at = self.all.iter().position(|shipped| shipped.log == log)?;
        Some(&mut self[at])
    }
}

impl Deref for Logs {
    type Target = [ShippedLog];

    fn deref(&self) -> &[ShippedLog] {
        &self.all
    }
}

impl DerefMut for Logs {
    fn deref_mut(&mut self) -> &mut [ShippedLog] {
        self.has_idle_companions = false;
        &mut self.all
    }
}

impl Index<usize> for Logs {
    type Output = ShippedLog;

    fn index(&self, at: usize) -> &ShippedLog {
        &self.all[at]
    }
}

impl IndexMut<usize> for Logs {
    fn index_mut(&mut self, at: usize) -> &mut ShippedLog {
        self.has_idle_companions &= at == 0;
        &mut self.all[at]
    }
}

impl Cursor {
    /// Whether the follower's log is matched, and it is owed no request but batches and probes. `base` is the leader's.
    #[inline(always)]
    fn is_matched(&self, base: u64) -> bool {
        self.is_started
            && self.counted().is_some()
            && self.pause.is_none()
            && !self.must_offer
            && self.next >= base
            && self.told_base >= base
            && self.exchange.is_settled()
    }

    /// `main` is the log of this cursor, and `generation` the leader's.
    #[inline(always)]
    pub(super) fn is_streaming(&self, main: &ShippedLog, generation: Generation) -> bool {
        self.is_matched(main.base) && !self.holds_slot && !main.has_surplus(self, generation)
    }

    /// Takes the answer that the oldest request in flight, a batch, is durable. `None` leaves it to
    /// [`Self::on_answer`]; nothing has changed then.
    #[inline]
    fn on_batch_stored(&mut self, id: RequestId, durable: u64, now: MonoTime) -> Option<()> {
        let &(oldest, Sent::Records { end, bytes, .. }) = self.window.front()? else {
            return None;
        };
        if oldest != id || durable < end || durable > self.shipped || self.holds_slot {
            return None;
        }
        self.window.pop_front();
        self.window.rewind();
        self.window_bytes -= bytes;
        self.on_accepted(durable, now);
        self.position = self.position.max(Some(durable));
        self.next = self.next.max(durable);
        Some(())
    }
}

impl ShardLeader {
    /// Call it after an input that may have made the companion logs idle.
    pub(super) fn note_idle_companions(&mut self) {
        if !self.logs.has_idle_companions {
            self.logs.has_idle_companions = self.are_companions_idle();
        }
    }

    fn are_companions_idle(&self) -> bool {
        let is_idle = |at: usize, place: usize| {
            let shipped = &self.logs[at];
            let cursor = &shipped.cursors[place];
            cursor.position == Some(shipped.synced)
                && cursor.next == shipped.synced
                && cursor.in_flight() == 0
                && cursor.is_matched(shipped.base)
                && cursor.next_deadline().is_none()
                && !cursor.storage_failed
                && !self.has_surplus(at, place)
        };
        let followers = 0..self.spec.followers.len();
        (1..self.logs.len()).all(|at| followers.clone().all(|place| is_idle(at, place)))
    }

    /// The request for a streaming follower of a shard with idle companions. `None` leaves it to the full rule.
    #[inline(always)]
    pub(super) fn want_of_streaming(&self, follower: FollowerIdx) -> Option<Want> {
        let main = self.logs.only_main()?;
        let cursor = main.cursors.get(usize::from(follower.0))?;
        let is_streaming = self.is_open()
            && !self.is_verifying()
            && cursor.is_streaming(main, self.spec.generation);
        if !is_streaming {
            return None;
        }
        let has_room = cursor.window.is_empty() || cursor.has_room(&self.spec.limits);
        if cursor.next < main.synced && cursor.fetching.is_none() && has_room {
            return Some(Want::Fetch { from: cursor.next });
        }
        // Only a follower that nothing is sent to may be owed a probe with the commit offset.
        let is_waiting = cursor.in_flight() > 0 || cursor.exchange.commit_due.is_some();
        is_waiting.then_some(Want::Nothing)
    }

    /// The offset from which a streaming follower is sent the rest of the main log now, if those records make one batch
    /// with marks and without generations. The driver may then call [`Self::on_streamed`] instead of [`Self::next_request`].
    #[inline]
    pub fn streams_from(&self, follower: FollowerIdx) -> Option<u64> {
        let Want::Fetch { from } = self.want_of_streaming(follower)? else {
            return None;
        };
        let main = &self.logs[0];
        let is_plain = from > main.began
            && main.synced - from <= self.spec.limits.batch_records.into()
            && main.cursors[usize::from(follower.0)]
                .exchange
                .may_take_marks()
            && !self.is_filling(follower);
        is_plain.then_some(from)
    }

    /// The `records` from [`Self::streams_from`] on, whose section has `bytes`, are being sent. Returns the request's id
    /// and the commit offset that goes with it.
    #[inline]
    pub fn on_streamed(
        &mut self,
        follower: FollowerIdx,
        records: Range<u64>,
        bytes: u64,
        now: MonoTime,
    ) -> (RequestId, Option<u64>) {
        let cursor = &mut self.logs[0].cursors[usize::from(follower.0)];
        cursor.on_time(now);
        let id = cursor.take_id();
        cursor.on_records_sent(id, records.clone(), bytes);
        let exchange = &mut cursor.exchange;
        exchange.take_marks();
        let commit = self
            .commit_offset
            .get()
            .and_then(|commit| exchange.take_commit(commit, records.end));
        (id, commit)
    }

    /// [`Self::on_answer`] for an `Ok` to a batch of an open shard's main log. `None` leaves it to the full rule.
    #[inline]
    pub(super) fn on_batch_stored(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        id: RequestId,
        durable: u64,
        now: MonoTime,
    ) -> Option<()> {
        let is_open = self.is_open();
        let main = self
            .logs
            .main_mut()
            .filter(|main| is_open && main.log == log)?;
        let cursor = main.cursors.get_mut(usize::from(follower.0))?;
        cursor.on_batch_stored(id, durable, now)?;
        self.advance_commit_offset();
        Some(())
    }

    /// Whether the short path would take each `Ok` to the follower's oldest requests as the full rule does.
    fn are_answers_taken_right(&self, place: usize, now: MonoTime) -> bool {
        let cursor = &self.logs[0].cursors[place];
        let is_right = |id, durable| {
            let mut short = cursor.clone();
            if short.on_batch_stored(id, durable, now).is_none() {
                return true;
            }
            let mut full = cursor.clone();
            let mut context = Context {
                log: &self.view(0),
                generation: self.spec.generation,
                limits: &self.spec.limits,
                now,
                random: &mut 0,
                effects: Effects::default(),
            };
            full.on_answer(id, Answered::Ok { durable }, &mut context);
            let effects = context.effects;
            full == short && effects.ahead.is_none() && effects.rebuild.is_none()
        };
        cursor.window.iter().take(2).all(|(id, sent)| match *sent {
            Sent::Records { end, .. } => [end - 1, end, cursor.shipped + 1]
                .into_iter()
                .all(|durable| is_right(*id, durable)),
            _ => true,
        })
    }

    /// Checks I92, for the simulator.
    pub fn short_paths_agree(&self, now: MonoTime) -> bool {
        let agrees = |place: usize| {
            let follower = FollowerIdx(place as u16);
            self.find_want(follower, now) == self.search_logs(self.logs.len(), follower, now)
                && self.are_answers_taken_right(place, now)
        };
        let in_sync = self.in_sync.as_ref();
        (!self.logs.has_idle_companions || self.are_companions_idle())
            && in_sync.is_none_or(|set| set.is_kept_choice_right(self.spec.is_quorum, now))
            && self.is_steady_review_right(now)
            && (0..self.spec.followers.len()).all(agrees)
    }
}
