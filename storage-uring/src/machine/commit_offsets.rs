//! Persists the commit offsets of replicated logs without extra disk writes.
//!
//! A raised commit offset is written as a *state* extent in a commit group that is due anyway, and before the closing
//! group of an orderly stop. After a crash the recovered offset may be too low, but never too high.

use std::collections::VecDeque;

use super::{CommitMachine, LogRef};

/// The least time between two commit groups that carry commit offsets, and the byte limit for commit offsets in one
/// group.
const PERIOD_US: u64 = 100_000;
const BYTES_PER_PERIOD: usize = 8 << 10;

#[derive(Debug, Default)]
pub(super) struct CommitOffsets {
    /// Logs whose commit offset is above the stored one; each once, longest waiting first.
    pub unsaved: VecDeque<LogRef>,
    due_us: u64,
}

impl CommitMachine {
    /// Raises the commit offset of a log to `offset`, or to its durable tail if that is lower.
    pub fn note_commit(&mut self, log: LogRef, offset: u64) {
        let state = self.logs.get_mut(log);
        let offset = offset.min(state.settled_tail());
        if offset <= state.control.commit || state.damage.is_some() {
            return;
        }
        state.control.commit = offset;
        if !std::mem::replace(&mut state.commit_is_unsaved, true) {
            self.commit_offsets.unsaved.push_back(log);
        }
    }

    /// The commit offset of a log: the highest that `note_commit` or recovery has set, capped at the durable tail.
    pub fn commit_offset(&self, log: LogRef) -> u64 {
        let state = self.logs.get(log);
        state.control.commit.min(state.settled_tail())
    }

    /// Adds unsaved commit offsets to the commit group that is being built, as far as it has room.
    pub(super) fn piggyback_commit_offsets(&mut self, now_us: u64) {
        if now_us < self.commit_offsets.due_us || self.space.is_exhausted {
            return;
        }
        let mut added = 0;
        for _ in 0..self.commit_offsets.unsaved.len() {
            let Some(open) = self.open.as_ref().filter(|_| added < BYTES_PER_PERIOD) else {
                return;
            };
            let room = open.capacity - open.used;
            let time_us = open.lists.extents.last().map_or(0, |last| last.time_us);
            let Some(log) = self.commit_offsets.unsaved.pop_front() else {
                return;
            };
            self.commit_offsets.due_us = now_us + PERIOD_US;
            let (_, len) = self.restatement(log);
            added += len;
            if len <= room && self.restate(log, time_us, now_us) {
                self.logs.get_mut(log).commit_is_unsaved = false;
            } else {
                self.commit_offsets.unsaved.push_back(log);
            }
        }
    }

    /// Adds the unsaved commit offsets to the last commit groups of an orderly stop. Skips any that cannot be written
    /// now, such as for lack of disk space.
    pub(super) fn save_commit_offsets(&mut self, now_us: u64) {
        while let Some(log) = self.commit_offsets.unsaved.pop_front() {
            self.logs.get_mut(log).commit_is_unsaved = false;
            self.restate(log, 0, now_us);
        }
    }
}
