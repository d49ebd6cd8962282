//! Handles a leader's batch: checks its first offset, compares the part that is already stored, and appends the rest.

use std::ops::Range;

use bytes::Bytes;

use super::position::{
    droppable, has_nothing_to_show, highest_start, is_below_the_unknown, overlap,
};
use super::{
    Change, Current, DiskWork, FollowerAction, FollowerLog, FollowerNote, FollowerRequest,
    OwedAnswer, Stage, StoredReadError,
};
use crate::limits::FOLLOWER_COMPARE_READ_BYTES;
use crate::proto::outcome::PeerCode;
use crate::wire::internal::{Mark, Marks, Payloads};

impl FollowerLog {
    pub(super) fn decide_records(&mut self, request: FollowerRequest) {
        let Some((range, payloads)) = batch(&request) else {
            return;
        };
        let at = self.positions();
        let highest = highest_start(&at);
        if range.start > highest {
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
            return self.decide_probe(&request, range.start);
        }
        let held = overlap(&at, range.start, range.end);
        if held.is_empty() {
            return self.store_behind(&request);
        }
        let (from, until) = (held.start, held.end);
        self.wait(request, Stage::AwaitDurable { from, until });
    }

    /// Answers an empty batch. If the follower has no matched offset yet, it needs a record to compare, and answers
    /// `LogGap` to make the leader send the record before offset `first`.
    fn decide_probe(&mut self, request: &FollowerRequest, first: u64) {
        let is_matched = self.matched.as_ref().is_some_and(|m| m.mark.is_some());
        if is_matched {
            return self.owe_matched(request);
        }
        let at = &self.at;
        if first > at.base {
            return self.owe_gap(request, first - 1);
        }
        if at.base > 0 && at.base < at.tail {
            // The trimmed records may have differed from this leader's. Request the leader's record at the base: if it
            // equals the stored one, the logs are taken to have agreed before it too.
            return self.owe_gap(request, at.base);
        }
        self.owe_ok(request, first);
    }

    /// Adopts the leader's commit offset, up to the matched offset, and queues the acknowledgement.
    fn owe_matched(&mut self, request: &FollowerRequest) {
        let told = request.body.commit().min(self.match_mark());
        self.at.commit = self.at.commit.max(told.unwrap_or(0));
        self.owe(request, OwedAnswer::Matched);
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

    pub(super) fn take_read(
        &mut self,
        current: Current,
        wanted: Range<u64>,
        result: Result<(u64, &[Bytes]), StoredReadError>,
        marks: &[Mark<'_>],
    ) {
        let request = current.request;
        let stored = match result {
            Ok((first, stored)) if first == wanted.start && !stored.is_empty() => stored,
            // The log was trimmed during the read, so handle the request again from the start.
            Err(StoredReadError::Trimmed) if self.at.base > wanted.start => {
                return self.wait(request, Stage::Decide);
            }
            Err(StoredReadError::Overloaded) => {
                return self.refuse(&request, PeerCode::Overload, "too many reads wait");
            }
            Ok(_) | Err(StoredReadError::Trimmed | StoredReadError::Failed) => {
                let detail = "the stored records cannot be read";
                return self.refuse(&request, PeerCode::StorageFailed, detail);
            }
        };
        let wanted_records = usize::try_from(wanted.end - wanted.start).unwrap_or(usize::MAX);
        let stored = &stored[..stored.len().min(wanted_records)];
        match first_difference(&request, wanted.start, stored, marks) {
            Some(at) => self.on_difference(request, at),
            None => {
                let next = wanted.start + stored.len() as u64;
                if next < wanted.end {
                    return self.ask_stored(request, next..wanted.end);
                }
                match self.still_allowed(&request) {
                    Ok(()) => self.store_behind(&request),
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
                let newest = self.at.history.last().map(|entry| entry.generation);
                if at < self.at.commit && newest >= self.accepted_loss {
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
    pub(super) fn drop_suffix(&mut self, request: &FollowerRequest, at: u64) {
        let generation = request.generation;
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
        self.store_behind(request);
    }

    /// Appends the part of the batch beyond the tail and queues the acknowledgement. The caller has checked that the
    /// batch leaves no gap and equals the stored records that it overlaps.
    fn store_behind(&mut self, request: &FollowerRequest) {
        let Some((range, payloads)) = batch(request) else {
            return;
        };
        let tail = self.at.tail;
        if range.end > tail {
            self.begin_if_first(request);
            // The batch starts at or below the tail and ends above it, so `skip` is within the batch.
            let skip = (tail - range.start) as usize;
            self.start(DiskWork::Append {
                generation: request.generation,
                first_offset: tail,
                payloads: payloads.clone(),
                skip,
            });
        }
        self.raise_mark(range.end);
        self.owe_matched(request);
    }

    /// Adds the request's generation to the log's generation history, unless it is already the last entry.
    pub(super) fn begin_if_first(&mut self, request: &FollowerRequest) {
        let generation = request.generation;
        let has_begun = self
            .at
            .history
            .last()
            .is_some_and(|last| last.generation == generation);
        let leader = self.view.as_ref().map(|view| view.leader.clone());
        if let Some(leader) = leader.filter(|_| !has_begun) {
            self.start(DiskWork::Begin { generation, leader });
        }
    }

    fn raise_mark(&mut self, end: u64) {
        if let Some(matched) = &mut self.matched {
            matched.mark = Some(matched.mark.map_or(end, |mark| mark.max(end)));
        }
    }
}

/// The offsets of a batch and its records.
fn batch(request: &FollowerRequest) -> Option<(Range<u64>, &Payloads)> {
    let (first, _, payloads) = request.body.batch()?;
    Some((first..first.checked_add(payloads.len() as u64)?, payloads))
}

/// The first offset at which the batch and the stored records from `from` on differ.
fn first_difference(
    request: &FollowerRequest,
    from: u64,
    stored: &[Bytes],
    marks: &[Mark<'_>],
) -> Option<u64> {
    let (range, payloads) = batch(request)?;
    let skip = (from - range.start) as usize;
    let mut sent_marks = payloads
        .marks()
        .into_iter()
        .flat_map(Marks::iter)
        .skip(skip);
    let mut held_marks = marks.iter();
    let is_equal = |(sent, held): &(&[u8], &Bytes)| {
        let sent_mark = sent_marks.next().unwrap_or_default().0;
        let held_mark = held_marks.next().copied().unwrap_or_default();
        // Older releases did not store who published a record, so publishers are compared only if both labels have one.
        let publishers = sent_mark.publisher.zip(held_mark.publisher);
        *sent == &held[..]
            && sent_mark.role == held_mark.role
            && publishers.is_none_or(|(sent, held)| sent == held)
    };
    let equal = payloads
        .iter()
        .skip(skip)
        .zip(stored)
        .take_while(is_equal)
        .count();
    (equal < stored.len()).then_some(from + equal as u64)
}
