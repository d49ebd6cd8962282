//! Handles a leader's batch: checks its first offset, compares the part that is already stored, and appends the rest.

use std::ops::Range;

use bytes::Bytes;
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::limits::FOLLOWER_COMPARE_READ_BYTES;
use felix_uring_protocol::wire::internal::{Marks, Payloads};

use super::generations::inherited_end;
use super::position::{
    Positions, droppable, has_nothing_to_show, highest_start, is_below_the_unknown, overlap,
};
use super::{
    Change, Current, DiskWork, FollowerAction, FollowerLog, FollowerNote, FollowerRequest,
    OwedAnswer, Stage, StoredReadError,
};
use crate::outcome::PeerCode;
use crate::stream::Label;

impl FollowerLog {
    pub(super) fn decide_records(&mut self, request: FollowerRequest) {
        let Some((range, payloads)) = batch(&request) else {
            return;
        };
        let at = self.positions();
        let common_end = self.common_end(&request);
        let trusted = Positions {
            commit: self.trusted_commit(),
            ..at
        };
        let highest = highest_start(&trusted, common_end);
        // A leader's first probe may lie lower than necessary, since it knows only this log's last generation.
        let is_too_low = payloads.is_empty()
            && at.match_offset.is_none()
            && common_end > range.start.max(at.base);
        if range.start > highest || is_too_low {
            return self.owe_gap(&request, highest);
        }
        if is_below_the_unknown(&at, range.start, range.end) {
            return self.owe_gap(&request, at.base);
        }
        if has_nothing_to_show(&at) {
            if payloads.is_empty() {
                // All records were trimmed, so none can be compared with the leader's. Refuse a probe with `LogGap`,
                // not `LogConflict`: the leader then counts this follower as fenced, and can open the shard.
                return self.owe_gap(&request, at.base);
            }
            let detail = "all records of this replica were trimmed under an older leader";
            return self.refuse(&request, PeerCode::LogConflict, detail);
        }
        if payloads.is_empty() {
            return self.decide_probe(request, range.start);
        }
        let held = overlap(&at, range.start, range.end);
        if held.is_empty() {
            return self.store_behind(request, self.last_generation());
        }
        let (from, until) = (held.start, held.end);
        self.wait(request, Stage::AwaitDurable { from, until });
    }

    /// Answers an empty batch. If the follower has no matched offset yet, it needs a record to compare, and answers
    /// `LogGap` to make the leader send the record before offset `first`.
    fn decide_probe(&mut self, request: FollowerRequest, first: u64) {
        let is_matched = self
            .matched
            .as_ref()
            .is_some_and(|m| m.match_offset.is_some());
        if is_matched {
            return self.owe_matched(request);
        }
        let at = &self.at;
        if first > at.base {
            return self.owe_gap(&request, first - 1);
        }
        if at.base > 0 && at.base < at.tail {
            // The trimmed records may have differed from this leader's, so acknowledge nothing without a comparison.
            return self.owe_gap(&request, at.base);
        }
        if at.base == 0 && inherited_end(&request) == Some(0) {
            self.raise_match_offset(0);
            return self.owe_matched(request);
        }
        self.owe_ok(&request, first);
    }

    /// Adopts the leader's commit offset, up to the matched offset, and queues the acknowledgement.
    ///
    /// Once the log matches all that the leader inherited, any further records are a former leader's surplus. They are
    /// truncated first, or they would take effect if this replica were promoted (I71).
    fn owe_matched(&mut self, request: FollowerRequest) {
        match self.match_offset().zip(inherited_end(&request)) {
            Some((match_offset, end)) if match_offset >= end && match_offset < self.at.tail => {
                return self.on_difference(request, match_offset);
            }
            Some((match_offset, end)) if match_offset >= end => {
                self.begin_if_first(&request, request.generation)
            }
            Some(_) | None => {}
        }
        let told = request.body.commit().min(self.match_offset());
        self.at.commit = self.at.commit.max(told.unwrap_or(0));
        self.owe(&request, OwedAnswer::Matched);
    }

    fn owe_gap(&mut self, request: &FollowerRequest, expected_offset: u64) {
        let detail = "the batch starts past the records that this replica has matched";
        self.refuse_at(request, (PeerCode::LogGap, detail), expected_offset);
    }

    /// Starts a read of the stored records to compare, which must be durable.
    pub(super) fn ask_stored(&mut self, request: FollowerRequest, wanted: Range<u64>) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.outbox.push_back(FollowerAction::Read {
            ticket,
            from: wanted.start,
            to: wanted.end,
            max_bytes: FOLLOWER_COMPARE_READ_BYTES,
        });
        let (next, until) = (wanted.start, wanted.end);
        let stage = Stage::Reading {
            ticket,
            next,
            until,
        };
        self.wait(request, stage);
    }

    /// Other replicas hold a record at this damaged offset, but none that is known to be the same.
    pub fn on_irreparable(&mut self, generation: Generation, offset: u64) {
        self.irreparable = Some((generation, offset));
    }

    pub(super) fn take_read(
        &mut self,
        current: Current,
        wanted: Range<u64>,
        result: Result<(u64, &[Bytes]), StoredReadError>,
        labels: &[Label<'_>],
    ) {
        let request = current.request;
        let stored = match result {
            Ok((first, stored)) if first == wanted.start && !stored.is_empty() => stored,
            // The log was trimmed during the read, so handle the request again from the start.
            Err(StoredReadError::Trimmed) if self.at.base > wanted.start => {
                return self.wait(request, Stage::Decide);
            }
            // A truncation could destroy the last good copies of later records. The leader checks that before a rebuild.
            Err(StoredReadError::Failed)
                if self.irreparable == Some((request.generation, wanted.start)) =>
            {
                let detail = "a damaged record is not known to be the leader's";
                return self.refuse_at(&request, (PeerCode::LogConflict, detail), wanted.start);
            }
            Ok(_) | Err(StoredReadError::Trimmed | StoredReadError::Failed) => {
                let detail = "the stored records cannot be read";
                return self.refuse(&request, PeerCode::StorageFailed, detail);
            }
        };
        let wanted_records = usize::try_from(wanted.end - wanted.start).unwrap_or(usize::MAX);
        let stored = &stored[..stored.len().min(wanted_records)];
        match self.first_difference(&request, wanted.start, stored, labels) {
            Some(at) => self.on_difference(request, at),
            None => {
                let next = wanted.start + stored.len() as u64;
                if next < wanted.end {
                    return self.ask_stored(request, next..wanted.end);
                }
                match self.still_allowed(&request) {
                    Ok(()) => self.store_behind(request, self.last_generation()),
                    Err((code, detail)) => self.refuse(&request, code, detail),
                }
            }
        }
    }

    fn on_difference(&mut self, request: FollowerRequest, at: u64) {
        match droppable(&self.positions(), request.generation, at) {
            Ok(()) => self.wait(request, Stage::AwaitQuiet(Change::Truncate { at })),
            Err(why) => {
                let generation = request.generation;
                if at < self.trusted_commit() {
                    self.below_commit = Some(generation);
                }
                self.note(FollowerNote::Conflict {
                    generation,
                    at,
                    why,
                });
                self.refuse_at(
                    &request,
                    (PeerCode::LogConflict, "the stored records differ"),
                    at,
                );
            }
        }
    }

    /// Truncates the log to `at`, where a former leader's records differ from the batch, and stores the rest of the
    /// batch. No disk work may be pending.
    pub(super) fn drop_suffix(&mut self, request: FollowerRequest, at: u64) {
        let (generation, newest) = (request.generation, self.last_generation());
        let records = self.at.tail - at;
        self.start(DiskWork::Truncate {
            generation,
            tail: at,
            is_rebuild: false,
        });
        self.note(FollowerNote::Truncated {
            generation,
            tail: at,
            records,
        });
        self.store_behind(request, newest);
    }

    /// Appends the part of the batch beyond the tail and queues the acknowledgement. The caller has checked that the
    /// batch leaves no gap and equals the stored records that it overlaps.
    fn store_behind(&mut self, request: FollowerRequest, newest: Option<Generation>) {
        let Some((range, payloads)) = batch(&request) else {
            return;
        };
        let tail = self.at.tail;
        if range.end > tail {
            // The batch starts at or below the tail and ends above it, so `skip` is within the batch.
            let skip = (tail - range.start) as usize;
            self.append(&request, payloads, skip, newest);
        }
        if let Some(violation) = self.violation {
            return self.refuse(&request, PeerCode::StorageFailed, violation.0);
        }
        self.raise_match_offset(range.end);
        self.owe_matched(request);
    }

    /// The first offset at which the batch and the stored records from `from` on differ.
    fn first_difference(
        &self,
        request: &FollowerRequest,
        from: u64,
        stored: &[Bytes],
        labels: &[Label<'_>],
    ) -> Option<u64> {
        let (range, payloads) = batch(request)?;
        let skip = (from - range.start) as usize;
        let mut sent_marks = payloads
            .marks()
            .into_iter()
            .flat_map(Marks::iter)
            .skip(skip);
        let mut labels = labels.iter();
        let proven = self.common_end(request).max(self.trusted_commit());
        let proven = proven.max(self.match_offset().unwrap_or(0));
        let is_equal = |(offset, (sent, held)): &(u64, (&[u8], &Bytes))| {
            let (mark, time_us) = sent_marks.next().unwrap_or_default();
            let label = labels.next().copied().unwrap_or_default();
            // A replica that got a record without its metadata has no publisher for it, and a time of its own. Neither
            // makes it another record. Only a stream's followers store the leader's time.
            let publishers = mark.publisher.zip(label.mark.publisher);
            let has_times = !self.takes_base
                && *offset >= proven
                && mark.publisher.is_some() == label.mark.publisher.is_some()
                && (label.is_replicated || self.wrote(*offset));
            *sent == &held[..]
                && mark.role == label.mark.role
                && publishers.is_none_or(|(sent, held)| sent == held)
                && time_us.is_none_or(|it| !has_times || it == label.time_us)
        };
        let pairs = (from..range.end).zip(payloads.iter().skip(skip).zip(stored));
        let equal = pairs.take_while(is_equal).count();
        (equal < stored.len()).then_some(from + equal as u64)
    }

    #[inline]
    pub(super) fn raise_match_offset(&mut self, end: u64) {
        if let Some(matched) = &mut self.matched {
            matched.match_offset = Some(
                matched
                    .match_offset
                    .map_or(end, |match_offset| match_offset.max(end)),
            );
        }
    }
}

/// The offsets of a batch and its records.
fn batch(request: &FollowerRequest) -> Option<(Range<u64>, &Payloads)> {
    let (first, _, payloads) = request.body.batch()?;
    Some((first..first.checked_add(payloads.len() as u64)?, payloads))
}
