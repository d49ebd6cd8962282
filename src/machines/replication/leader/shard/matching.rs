//! The leader's part in matching logs: where the comparison with a follower begins, which requests carry the
//! generation history, and the removal of a former leader's *surplus*, the records beyond those that this leader
//! inherited.
//!
//! Invariant I71: a follower with a surplus is neither named as in sync nor taken to hold the inherited log. So the
//! surplus cannot take effect under a later leader, once this one has served a read.

use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::{FollowerIdx, ShardLeader, ShippedLog};
use crate::replication::history::{History, end_of};
use crate::replication::leader::cursor::{Cursor, Want};
use crate::replication::leader::status::{Heard, Surplus};
use crate::replication::types::{ReplicaStatus, ReplicateBody, is_main};

/// The generations and their first offsets that a leader sends, ending with its own, which begins at `began`.
pub(super) fn generations(history: &History, own: Generation, began: u64) -> Vec<(u64, u64)> {
    let earlier = history.entries().iter().filter(|it| it.generation < own);
    let earlier = earlier.map(|it| (it.generation.0, it.start));
    earlier.chain([(own.0, began)]).collect()
}

impl ShippedLog {
    /// Whether the follower may still hold a former leader's surplus. `generation` is the leader's.
    #[inline]
    pub(super) fn has_surplus(&self, cursor: &Cursor, generation: Generation) -> bool {
        let Some(Heard::Status(status)) = &cursor.exchange.heard else {
            return false;
        };
        status.tail > cursor.position.unwrap_or(0).max(self.began)
            && status.generation < Some(generation)
            && cursor.exchange.surplus != Surplus::Truncated
    }

    /// Whether the follower is known to hold records that an operator gave up, with the last accepted loss or an earlier
    /// one. A follower of an earlier release would not compare those below its commit offset.
    pub(super) fn holds_lost_records(&self, follower: &ReplicaStatus) -> bool {
        let is_commit_void = self.own.trusted_commit(follower) < follower.commit;
        let shared_end = follower
            .generation
            .and_then(|newest| end_of(&self.generations, newest, self.synced));
        self.own.is_accepted_loss(follower, self.synced)
            || (is_commit_void && shared_end.is_some_and(|end| end < follower.commit))
    }
}

impl ShardLeader {
    /// Attaches the generation history to a batch that is about to be sent, if the follower needs it. Later batches of
    /// the leader's own records go without.
    pub fn with_generations(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        mut body: ReplicateBody,
    ) -> ReplicateBody {
        let shipped = self.logs.find_mut(log);
        if let (
            Some(shipped),
            ReplicateBody::Records {
                first_offset,
                payloads,
                ..
            },
        ) = (shipped, &mut body)
        {
            let cursor = &mut shipped.cursors[usize::from(follower.0)];
            let is_inherited = match is_main(log) {
                true => *first_offset <= shipped.began && payloads.marks().is_some(),
                // A companion log is compared from its base. Its generations identify records for a repair.
                false => {
                    *first_offset < shipped.began
                        && !payloads.is_empty()
                        && cursor.exchange.take_generations(shipped.began)
                }
            };
            let newest = cursor.window.back().map(|(id, _)| Surplus::Truncating(*id));
            if is_inherited || newest == Some(cursor.exchange.surplus) {
                *payloads = payloads.clone().with_generations(&shipped.generations);
            }
        }
        body
    }

    /// Moves the first probe of the main log down to the last record that the follower's status proves equal. A
    /// follower of an earlier release would otherwise take one equal record for an equal prefix.
    pub(super) fn place_first_probe(&mut self, place: usize) {
        let main = &mut self.logs[0];
        let cursor = &mut main.cursors[place];
        if cursor.is_started || cursor.position.is_some() || cursor.in_flight() > 0 {
            return;
        }
        let proven = match cursor.exchange.heard {
            // Such a follower answers any stored batch with its tail, so only the first batch is compared.
            Some(_) if cursor.probe_refused => main.began,
            Some(Heard::Status(it)) if it.base < it.tail => {
                let shared = it
                    .generation
                    .and_then(|newest| end_of(&main.generations, newest, main.synced));
                shared
                    .unwrap_or(0)
                    .max(main.own.trusted_commit(&it))
                    .max(it.base + 1)
            }
            Some(Heard::Unsupported) => 0,
            Some(Heard::Status(_) | Heard::Damaged) | None => return,
        };
        cursor.next = proven.min(main.began).saturating_sub(1).max(main.base);
    }

    /// Whether the follower may still hold a former leader's surplus in log `at`.
    pub(super) fn has_surplus(&self, at: usize, place: usize) -> bool {
        let shipped = &self.logs[at];
        shipped.has_surplus(&shipped.cursors[place], self.spec.generation)
    }

    /// The probe that makes a caught-up follower truncate its surplus in log `at`, if one is due.
    pub(super) fn want_truncation(&self, at: usize, place: usize) -> Option<Want> {
        if !self.has_surplus(at, place) || !self.is_open() {
            return None;
        }
        let cursor = &self.logs[at].cursors[place];
        let position = cursor.counted().filter(|it| *it >= self.logs[at].synced)?;
        // Surplus group positions go first, since they may lie past surplus dead letters.
        let waits = |(other, it): (usize, &ShippedLog)| {
            (self.logs[at].log, it.log) == (ReplicaLog::GroupDeadLetters, ReplicaLog::GroupCursors)
                && (it.cursors[place].exchange.must_ask || self.has_surplus(other, place))
        };
        let is_idle = cursor.in_flight() == 0 && cursor.pause.is_none() && !cursor.must_offer;
        (is_idle && !self.logs.iter().enumerate().any(waits))
            .then_some(Want::Truncation { at: position })
    }
}
