//! Head trims: appending a trim record, the floor that readers get, and deleting the records below it.
//!
//! Deletion keeps to the bounds of retention (INV-10, STREAM-3), so it follows the floor by a few seconds.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use felix_uring_machines::keep::Keeper;
use felix_uring_machines::stream::{COPY_MARK, HeadTrim, Labels, empty_copy};
use storage_uring::{ControlEvent, LogRef};

use super::Logs;
use super::carry::{self, followers};
use super::indexed::{Indexed, StreamRequest, answer, writer};
use crate::event_loop::context::{Failure, StreamReply, TrimOp, TrimReply, Writer};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::Leading;

impl<H: Host> Leading<'_, H> {
    /// The committed trim, unless retention has gone further.
    fn trim_in_force(&self, log: LogRef) -> Option<&HeadTrim> {
        let trim = self.floor(log)?.in_force(self.readable(log).end())?;
        (trim.before >= self.storage.base(log)).then_some(trim)
    }

    /// The first offset that readers may see. A work queue also hides the finished records that a follower lacks.
    pub(crate) fn oldest(&self, log: LogRef) -> u64 {
        let kept = self.keeper(log).map_or(0, Keeper::start);
        self.oldest_untrimmed(log).max(kept)
    }

    /// The first offset that neither retention nor a head trim has deleted.
    pub(super) fn oldest_untrimmed(&self, log: LogRef) -> u64 {
        self.trim_in_force(log)
            .map_or_else(|| self.storage.base(log), |it| it.before)
    }

    /// The note of the trim that has put [`Self::oldest`] where it is.
    pub(super) fn trim_note(&self, log: LogRef) -> Option<Bytes> {
        let trim = self.trim_in_force(log)?;
        (trim.before == self.oldest(log) && !trim.note.is_empty()).then(|| trim.note.clone())
    }

    pub(crate) fn is_floor_in_doubt(&self, log: LogRef) -> bool {
        self.floor(log)
            .is_some_and(|it| it.is_in_doubt(self.readable(log).end()))
    }
}

impl Indexed {
    /// False if it has to wait: for the followers' releases to be known, or for the trim before it.
    pub(super) fn trim(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        request: &StreamRequest,
        op: &TrimOp,
    ) -> Result<bool, Failure> {
        match cx
            .agreed
            .latest
            .policy
            .obey_trims(followers(cx, &request.shard))
        {
            Some(true) => {}
            Some(false) => return Err(Failure::OldFollower),
            None => {
                cx.state
                    .agreement
                    .surveys_all_replicas
                    .store(true, Ordering::Relaxed);
                return Ok(false);
            }
        }
        let is_known = cx.find_floor(log);
        let (tail, oldest) = (cx.storage.tail(log), cx.oldest_untrimmed(log));
        let reply = if op.expected.is_some_and(|it| it != tail) {
            StreamReply::Mismatch { tail }
        } else if op.before > tail {
            StreamReply::Trim(TrimReply::PastTail)
        } else if !is_known || cx.newest_floor(log) > oldest {
            return Ok(false);
        } else if op.before <= oldest {
            StreamReply::Trim(TrimReply::Done {
                offset: None,
                oldest,
            })
        } else {
            let trim = HeadTrim {
                at: tail,
                before: op.before,
                note: op.note.clone(),
            };
            return self.append_trim(cx, log, request, trim).map(|()| true);
        };
        answer(cx, log, request, tail, reply).map(|()| true)
    }

    fn append_trim(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        request: &StreamRequest,
        trim: HeadTrim,
    ) -> Result<(), Failure> {
        let (record, mut labels) = (trim.record(), Labels::default());
        labels.push(0, COPY_MARK, None);
        let reply = TrimReply::Done {
            offset: Some(trim.at),
            oldest: trim.before,
        };
        let writer = writer(request, trim.at + 1, StreamReply::Trim(reply));
        cx.append(
            log,
            request.generation,
            std::iter::once(&record[..]),
            &labels.runs(),
            writer,
        )?;
        self.index.on_head_trim(trim);
        Ok(())
    }
}

impl Logs {
    /// Deletes the records below floors, on leaders and followers. Call it for every log in each sweep.
    pub(super) fn delete_trimmed(&mut self, cx: &mut Leading<impl Host>, logs: &[LogRef]) {
        for &log in logs {
            if !cx.is_trim_pending(log) {
                continue;
            }
            let Some(shard) = cx.shard_of(log).cloned() else {
                continue;
            };
            // A follower's bound is what its leader has deleted, which proves the trim committed.
            let mut below = cx.newest_floor(log).min(cx.storage.retention(log).below);
            if cx.is_leader(&shard) {
                let hold = self
                    .indexes
                    .by_log
                    .get(&log)
                    .map_or(0, |it| it.carry.hold());
                below = below.min(cx.oldest_untrimmed(log)).min(hold);
                if cx.is_floor_in_doubt(log) && cx.lacks_own_record(log) {
                    // Only a record of this generation commits the inherited trim. If refused, the next round repeats it.
                    let copy = empty_copy(cx.storage.tail(log));
                    let _ = carry::append(cx, &shard, log, &[copy]);
                }
            }
            let from = cx.storage.base(log);
            if from < below
                && cx
                    .write_event(log, ControlEvent::Base(below), Writer::Floor)
                    .is_ok()
            {
                tracing::info!(%shard, from, below, "a client's trim has deleted records");
            }
        }
    }
}
