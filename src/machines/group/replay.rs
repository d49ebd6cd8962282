//! A seek back redrives the dead letters in its range, so that they are delivered in their place.
//!
//! The position and the dead letters are in different logs, so the seek takes three steps:
//!
//! 1. The position is stored with a mark. From then on, whoever loads the group completes the seek.
//! 2. The dead letters from the position on are redriven. They are not deleted: a replica or a backup may have the
//!    newer entries beside the older position, which has passed them.
//! 3. The position is stored without the mark, and the seek is answered.
//!
//! Invariant GRP-8: nothing is delivered until the last step is durable, so the mark never meets a newer dead letter.

use super::GroupRefusal;
use super::admin::AfterWrite;
use super::machine::Group;
use super::notices::Notice;
use super::settle::EntryWrite;
use crate::Failure;
use crate::MonoTime;

/// How many dead letters are redriven at once.
const REDRIVE_QUANTUM: usize = 256;

/// A seek back that is in one of its first two steps.
#[derive(Debug, Default)]
pub(super) struct Replay {
    /// The seek's ticket and answer, unless it has been told of a failure, or an earlier leader began it.
    pub waiter: Option<(u64, AfterWrite)>,
    /// Set after a failed write.
    pub retry_at: Option<MonoTime>,
}

impl Group {
    /// Whether a seek back has yet to complete one of its steps.
    pub(super) fn is_replaying(&self) -> bool {
        self.replay.is_some() || self.cursor.has_replay_mark()
    }

    /// Call it when a seek has moved the position back, before that is written.
    pub(super) fn begin_replay(&mut self, now: MonoTime, waiter: (u64, AfterWrite)) {
        let below = self.discards.forgotten_below;
        if self.position < below {
            self.notify(now, Notice::DiscardsReplayed(below));
        }
        // A write in flight may still make a dead letter.
        if self.dead.range(self.position..).next().is_none() && self.entry_writes.is_empty() {
            return self.cursor.waiting.push(waiter);
        }
        self.replay = Some(Replay {
            waiter: Some(waiter),
            retry_at: None,
        });
    }

    /// Takes the next step of a seek back, once the writes of the one before are durable.
    pub(super) fn continue_replay(&mut self, now: MonoTime) {
        let Some(replay) = &mut self.replay else {
            return;
        };
        replay.retry_at.take_if(|at| *at <= now);
        let is_waiting = replay.retry_at.is_some() || !self.entry_writes.is_empty();
        if is_waiting || !self.cursor.has_replay_mark() {
            return;
        }
        let letters = self.dead.range(self.position..).take(REDRIVE_QUANTUM);
        let letters = Vec::from_iter(letters.copied());
        if letters.is_empty() {
            self.cursor.waiting.extend(replay.waiter);
            self.replay = None;
            self.cursor.is_dirty = true;
            return self.write_cursor();
        }
        for offset in letters {
            self.write_entry(offset, EntryWrite::Redrive { waiter: None });
        }
    }

    /// Call it when any write has failed. The seek goes on later, but its client need not wait for that.
    pub(super) fn pause_replay(&mut self, now: MonoTime, failure: Failure) {
        let Some(replay) = &mut self.replay else {
            return;
        };
        replay.retry_at = Some(now + self.limits.write_retry);
        if let Some((ticket, _)) = replay.waiter.take() {
            self.answer(ticket, Err(GroupRefusal::Log(failure)));
        }
    }
}
