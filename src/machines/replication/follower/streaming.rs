//! The follower's short path for a batch that continues its matched log.
//!
//! Such a batch needs no comparison and no change but an append, so it skips the queue of requests, and its records stay
//! in their frame. Its disk work and its answer are tracked like any other.
//!
//! Invariant I92: the short path decides as the full rule does.

use std::ops::Range;

use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::limits::FOLLOWER_OWED_ANSWERS;

use super::{
    DiskWork, FollowerAction, FollowerLog, FollowerRequest, LogHealth, Owed, OwedAnswer, Pending,
};

/// A leader's batch that carries no generation history.
#[derive(Debug, Clone)]
pub struct NextBatch<'a> {
    pub sender: &'a str,
    pub connection: u64,
    pub generation: Generation,
    pub offsets: Range<u64>,
    pub commit: Option<u64>,
    pub passes_checksum: bool,
}

impl FollowerLog {
    /// Whether the batch may be passed to [`Self::append_next`] instead of [`Self::on_request`].
    #[inline]
    pub fn is_next(&self, batch: &NextBatch<'_>) -> bool {
        batch.passes_checksum
            && self.decides_at_once()
            && self.knows_sender(batch)
            && self.is_continued_by(batch)
    }

    #[inline]
    fn decides_at_once(&self) -> bool {
        self.health == LogHealth::Open
            && self.violation.is_none()
            && self.resync.is_none()
            && self.current.is_none()
            && self.waiting.is_empty()
            && self.outbox.is_empty()
            && self.owed.len() < FOLLOWER_OWED_ANSWERS
    }

    /// Whether the sender may write, and nothing has to be noted about its generation or connection.
    #[inline]
    fn knows_sender(&self, batch: &NextBatch<'_>) -> bool {
        let NextBatch {
            generation,
            connection,
            ..
        } = *batch;
        let has_made_contact = self.matched.as_ref().is_some_and(|matched| {
            matched.generation == generation
                && matched.connection.is_none_or(|only| only == connection)
        });
        let is_newer = |(of, newest)| of == generation && newest < connection;
        has_made_contact
            && !self.newest_connection.is_some_and(is_newer)
            && !self.is_displaced(generation, connection)
            && self.authorise_sender(batch.sender, generation).is_ok()
    }

    #[inline]
    fn is_continued_by(&self, batch: &NextBatch<'_>) -> bool {
        !batch.offsets.is_empty()
            && batch.offsets.start == self.at.tail
            && self.match_offset() == Some(self.at.tail)
            && self.last_generation() == Some(batch.generation)
    }

    /// Takes a batch that [`Self::is_next`], under the id `request`. The driver must append its records as for a
    /// [`DiskWork::Append`] with the returned ticket.
    #[inline]
    pub fn append_next(&mut self, request: u64, batch: &NextBatch<'_>) -> u64 {
        let end = batch.offsets.end;
        self.at.tail = end;
        self.raise_match_offset(end);
        self.at.commit = self.at.commit.max(batch.commit.unwrap_or(0).min(end));
        self.last_ticket += 1;
        self.pending.push_back(Pending {
            ticket: self.last_ticket,
            tail_after: end,
            discards_unmatched: false,
            is_done: false,
        });
        self.owed.push_back(Owed {
            request,
            generation: batch.generation,
            after: self.last_ticket,
            answer: OwedAnswer::Matched,
        });
        self.last_ticket
    }

    /// Checks I92 for a request that has not been passed on yet. For tests and the simulator.
    pub fn short_path_agrees(&self, request: &FollowerRequest) -> bool {
        let Some((first, _, payloads)) = request.body.batch() else {
            return true;
        };
        let batch = NextBatch {
            sender: &request.sender,
            connection: request.connection,
            generation: request.generation,
            offsets: first..first.wrapping_add(payloads.len() as u64),
            commit: request.body.commit(),
            passes_checksum: !request.body.fails_checksum(),
        };
        if !self.is_next(&batch) || !payloads.generations().is_empty() {
            return true;
        }
        let mut short = self.clone();
        let append = FollowerAction::Disk {
            ticket: short.append_next(request.request, &batch),
            work: DiskWork::Append {
                generation: request.generation,
                first_offset: first,
                payloads: payloads.clone(),
                skip: 0,
            },
        };
        let mut full = self.clone();
        full.on_request(request.clone());
        std::iter::from_fn(|| full.poll_action()).eq([append]) && full == short
    }
}
