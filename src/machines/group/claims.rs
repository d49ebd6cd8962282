//! Carries a group's claims and redelivery delays over a planned change of leader, or an orderly restart.
//!
//! The leader stores them with the position before it stops serving, and its successor restores them. Members then
//! extend and acknowledge as if nothing had happened. After a crash they are lost, which only causes redeliveries.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::limits::MAX_GROUP_HELD_PER_CORE;

use super::cursor::Cursor;
use super::entry::KnownEnds;
use super::machine::{Delivery, DeliveryState, Group};
use super::members::Holder;
use super::{GroupRefusal, Member};
use crate::MonoTime;

/// A restored claim lasts at least this long, or for the default time of a claim if that is shorter. Its member could
/// not extend it while the shard had no leader. A claim also lasts at least this long after a failed write of the position.
const GRACE: Duration = Duration::from_secs(10);
/// The `Member::session` of a restored claim, which no connection has.
const EARLIER_SESSION: u64 = u64::MAX;

/// By how much the ends of the delays in one run may differ, if a group has very many. They all end with the last.
const DELAY_SPREAD_MS: u64 = 1000;

/// One moment by the core's clock and by the wall clock, which is all that two leaders share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    mono: MonoTime,
    wall_ms: u64,
}

/// The state that consecutive records share, as those of one poll do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Held {
    attempts: u32,
    /// False for the delay after a nack.
    is_claimed: bool,
    /// From `Claims::saved_ms` until it ends.
    left_ms: u64,
    /// Of a claim: see [`digest`]; 0 if the member has no name. Of a delay: 1 if it is one of the stream's, or else 0.
    member: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Run {
    /// A run of delays may include finished records, to which it does not apply.
    offsets: std::ops::Range<u64>,
    held: Held,
}

impl Run {
    /// Extends a run of delays, of which the first ends at `earliest_ms`, if `held` differs from them only a little.
    fn join_delay(&mut self, offset: u64, held: Held, earliest_ms: &mut u64) -> bool {
        let first_ms = held.left_ms.min(*earliest_ms);
        let left_ms = held.left_ms.max(self.held.left_ms);
        let is_alike = self.held.attempts == held.attempts && self.held.member == held.member;
        if !is_alike || left_ms - first_ms > DELAY_SPREAD_MS {
            return false;
        }
        self.offsets.end = offset + 1;
        self.held.left_ms = left_ms;
        *earliest_ms = first_ms;
        true
    }
}

/// The stored form of a group's claims and delays.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Claims {
    /// In milliseconds since 1970; 0 without runs.
    saved_ms: u64,
    /// Ascending.
    runs: Vec<Run>,
}

impl Claims {
    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Empty if there are no claims.
    pub(super) fn to_numbers(&self) -> Vec<u64> {
        if self.is_empty() {
            return Vec::new();
        }
        let mut numbers = vec![self.saved_ms];
        let mut end = 0;
        for Run { offsets, held } in &self.runs {
            numbers.extend([
                offsets.start - end,
                offsets.end - offsets.start,
                u64::from(held.attempts) << 1 | u64::from(held.is_claimed),
                held.left_ms,
                held.member.into(),
            ]);
            end = offsets.end;
        }
        numbers
    }

    fn of_numbers(numbers: &[u64]) -> Self {
        let Some((&saved_ms, rest)) = numbers.split_first() else {
            return Self::default();
        };
        let mut runs = Vec::new();
        let mut end = 0_u64;
        for &[gap, length, attempts, left_ms, member] in rest.as_chunks().0 {
            let start = end.saturating_add(gap);
            end = start.saturating_add(length);
            let held = Held {
                attempts: (attempts >> 1) as u32,
                is_claimed: attempts & 1 == 1,
                left_ms,
                member: member as u32,
            };
            let offsets = start..end;
            runs.push(Run { offsets, held });
        }
        Self { saved_ms, runs }
    }
}

/// Stands for a member's name in the log, which a thousand names of 128 bytes would swell.
fn digest(member: &Member) -> u32 {
    let restored = (member.session == EARLIER_SESSION).then(|| member.name.parse().ok());
    restored
        .flatten()
        .unwrap_or_else(|| crc32fast::hash(member.name.as_bytes()).max(1))
}

impl Member {
    /// Whether this claim's owner is `other` on an earlier connection, at this leader or at the one before it.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        if self.session == EARLIER_SESSION {
            return digest(self) == digest(other);
        }
        self.name == other.name && self.session != other.session
    }
}

impl Group {
    /// [`Self::save`], with the claims and delays. Later writes have them too, until the next poll shows that this broker
    /// goes on serving. `wall_ms` is the time in milliseconds since 1970.
    pub fn save_claims(&mut self, now: MonoTime, wall_ms: u64) {
        let may_differ =
            std::mem::take(&mut self.cursor.has_new_claims) || self.leaving_since.is_none();
        self.leaving_since
            .get_or_insert(Moment { mono: now, wall_ms });
        // This is called after every request, and the comparison visits all unsettled records.
        if may_differ && !self.cursor.has_progress {
            self.cursor.has_progress = self.claims() != *self.cursor.newest_claims();
        }
        self.save();
    }

    /// Fails all polls with `why`, also the one whose records are being read, so that no claim is added.
    pub fn refuse_polls(&mut self, why: GroupRefusal) {
        for ticket in self.abandon_polls() {
            self.answer(ticket, Err(why.clone()));
        }
    }

    /// Whether a write of the position has to follow the one in flight.
    pub fn has_queued_write(&self) -> bool {
        self.cursor.writing.is_some() && self.cursor.is_dirty
    }

    /// The claims for the next write of the position.
    pub(super) fn claims(&self) -> Claims {
        let Some(since) = self.leaving_since else {
            return Claims::default();
        };
        let mut deliveries = Vec::from_iter(self.open.iter().chain(&self.redriven));
        deliveries.sort_unstable_by_key(|(offset, _)| **offset);
        let mut runs = Vec::<Run>::new();
        // With a run for each, a million scattered delays would not fit in a record.
        let joins_delays = deliveries.len() > self.limits.unsettled;
        // The earliest end among the delays of the last run, while that run may grow.
        let mut earliest_ms = None;
        for (&offset, delivery) in deliveries {
            let (until, member) = match &delivery.state {
                DeliveryState::Claimed { until, holder, .. } => {
                    (until, holder.member.as_ref().map_or(0, digest))
                }
                DeliveryState::Delayed {
                    until,
                    is_by_stream,
                } => (until, u32::from(*is_by_stream)),
                DeliveryState::Ready | DeliveryState::Taken | DeliveryState::Writing => {
                    earliest_ms = None;
                    continue;
                }
            };
            let held = Held {
                attempts: delivery.attempts,
                is_claimed: matches!(delivery.state, DeliveryState::Claimed { .. }),
                left_ms: until.since(since.mono).as_millis() as u64,
                member,
            };
            let may_join = joins_delays && !held.is_claimed && offset < self.next;
            if may_join
                && let Some((run, earliest_ms)) = runs.last_mut().zip(earliest_ms.as_mut())
                && run.join_delay(offset, held, earliest_ms)
            {
                continue;
            }
            earliest_ms = may_join.then_some(held.left_ms);
            match runs.last_mut() {
                Some(run) if run.offsets.end == offset && run.held == held => run.offsets.end += 1,
                _ => runs.push(Run {
                    offsets: offset..offset + 1,
                    held,
                }),
            }
        }
        let saved_ms = if runs.is_empty() { 0 } else { since.wall_ms };
        Claims { saved_ms, runs }
    }

    /// Restores the claims and delays in `value`, the stored position from which the group was just made.
    pub fn restore_claims(&mut self, now: MonoTime, wall_ms: u64, value: &[u8], ends: &KnownEnds) {
        let Some(cursor) = Cursor::decode(value) else {
            return;
        };
        let end = ends.end_of(cursor.generation);
        let claims = Claims::of_numbers(&cursor.claims);
        // If this broker's clock is behind, a claim lasts as long as it had left.
        let elapsed_ms = wall_ms.saturating_sub(claims.saved_ms);
        for Run { offsets, held } in &claims.runs {
            let offsets = offsets.start..offsets.end.min(end);
            if offsets.is_empty() {
                continue;
            }
            // A redriven record alone does not show that the records before it were handed out.
            let is_redriven = |offset| self.redriven.contains_key(&offset);
            if !offsets.clone().all(is_redriven) {
                self.open_below(offsets.start, DeliveryState::Ready);
                // These get their state below, and need not pass through the queue of ready ones.
                self.open_below(offsets.end, DeliveryState::Taken);
            }
            let left = Duration::from_millis(held.left_ms.saturating_sub(elapsed_ms));
            let state = self.restored_state(now, *held, left.min(self.limits.longest_claim));
            let deliveries = self.open.range(offsets.clone());
            let deliveries = deliveries.chain(self.redriven.range(offsets));
            for offset in Vec::from_iter(deliveries.map(|(offset, _)| *offset)) {
                if let Some(delivery) = self.delivery_mut(offset) {
                    delivery.attempts = held.attempts;
                }
                self.set_state(offset, state.clone());
            }
        }
        self.tell_first_open_of_skips(0);
        self.cursor.committed_claims = claims;
    }

    fn restored_state(&self, now: MonoTime, held: Held, left: Duration) -> DeliveryState {
        if !held.is_claimed {
            let is_by_stream = held.member != 0;
            // The stream's delays may have been lowered since this one was stored.
            let left = if is_by_stream {
                left.min(self.delay_after(held.attempts))
            } else {
                left
            };
            return DeliveryState::Delayed {
                until: now + left,
                is_by_stream,
            };
        }
        let member = (held.member != 0).then(|| Member {
            name: Arc::from(held.member.to_string()),
            session: EARLIER_SESSION,
        });
        DeliveryState::Claimed {
            until: now + left.max(GRACE.min(self.limits.claim)),
            since: now,
            holder: Holder {
                member,
                caller: None,
            },
        }
    }

    /// Call it when the position could not be stored. Members then repeat one ack instead of sending the next ones, and
    /// the records that they have finished must not use up their attempts meanwhile.
    pub(super) fn prolong_claims(&mut self, now: MonoTime) {
        let soon = now + GRACE;
        // Each repeated ack may fail again at once. With this margin, those failures find no claim left to prolong.
        let until = soon + GRACE;
        let expiring = self
            .due
            .claims
            .range(..(soon, 0))
            .map(|(_, offset)| *offset);
        for offset in Vec::from_iter(expiring) {
            self.move_claim_end(offset, until);
        }
    }

    /// Makes the unfinished records below `end` unsettled: the earlier leader has handed them all out. It stops at the
    /// core's limit.
    pub(super) fn open_below(&mut self, end: u64, state: DeliveryState) {
        while self.next < end {
            let offset = self.next;
            if let Some(finished_end) = self.ahead.end_of(offset) {
                self.next = finished_end.min(end);
                continue;
            }
            if !self.dead.contains(&offset) && !self.redriven.contains_key(&offset) {
                if self.open.len() >= MAX_GROUP_HELD_PER_CORE {
                    break;
                }
                let delivery = Delivery {
                    attempts: 0,
                    was_claimed: false,
                    state: state.clone(),
                };
                self.open.insert(offset, delivery);
                if matches!(state, DeliveryState::Ready) {
                    self.queue_ready(offset);
                }
            }
            self.next += 1;
        }
        self.ahead.remove_below(self.next);
    }
}
