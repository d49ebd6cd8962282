//! The progress that a consumer group stores with its position: counts of failed deliveries, the records finished out
//! of order, the discarded ones, and the number of trimmed records that it skipped, which members are told.
//!
//! Progress is part of every write of the position, so a seek (a client's request to move the position) replaces both
//! atomically. It is also written shortly after it changes. No ack waits for that: losing it in a crash only causes
//! redeliveries.
//!
//! A large progress is not written whole each time. *Updates* with the changes follow it, until about half of what the
//! log holds is outdated. So the cost of an ack or a nack does not grow with the records that wait for a retry.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_uring_protocol::ids::Generation;

use storage_uring::offsets::Offsets;

use super::cursor::Cursor;
use super::discards::Discards;
use super::entry::{KnownEnds, position_value};
use super::machine::Group;
use crate::MonoTime;

/// Changed progress is written after a delay, so that several changes share one write. The delay is that for retrying a
/// failed write (`GroupLimits::write_retry`), divided by this.
const SAVES_PER_RETRY: u32 = 4;
/// A progress of so many ranges and counts is always written whole, which is all that older releases read.
const FEW_ITEMS: usize = 64;
/// What an update costs beside its changes, counted in ranges.
const UPDATE_ITEMS: usize = 8;

/// Failed deliveries by offset.
pub(crate) type Failures = BTreeMap<u64, u32>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    pub failures: Failures,
    /// Finished records at or past the position. An unfinished record lies between any two ranges.
    pub finished: Offsets,
    /// Records just below the position that were trimmed before the group came to them.
    pub skipped: u64,
    pub(crate) discards: Discards,
    /// The mark of a seek back that has yet to redrive its dead letters; see `replay.rs`.
    pub(crate) is_replaying: bool,
}

/// What has changed since the last write of the position began. Without it, the next write is whole.
#[derive(Debug)]
pub(super) struct Changes {
    /// The records that were finished or discarded, or whose failure count has changed.
    offsets: Vec<u64>,
    /// `Group::next` at that write. The group passes some records without a delivery, so they are not in `offsets`.
    next: u64,
    /// How many changes the updates may still hold, before a whole value costs no more.
    allowance: usize,
}

impl Progress {
    /// Decodes the progress that is stored with a group's position. Drops offsets at or past the start of a later
    /// generation (given by `ends`), since a failover may have replaced those records.
    pub fn decode(value: Option<&[u8]>, ends: &KnownEnds) -> Self {
        let Some(mut cursor) = value.and_then(Cursor::decode) else {
            return Self::default();
        };
        cursor.cut(ends.end_of(cursor.generation));
        cursor.progress
    }

    #[cfg(test)]
    pub(crate) fn encode(&self, position: u64, generation: Generation) -> Bytes {
        let mut cursor = Cursor::at(position, generation);
        cursor.progress = self.clone();
        cursor.encode()
    }

    /// How many ranges and counts it has, as a measure of its size.
    pub(crate) fn items(&self) -> usize {
        self.failures.len() + self.finished.iter().len() + self.discards.offsets.iter().len()
    }

    pub(super) fn merge(&mut self, update: Self) {
        for (offset, count) in update.failures {
            if count == 0 {
                self.failures.remove(&offset);
            } else {
                self.failures.insert(offset, count);
            }
        }
        self.finished.extend(update.finished.iter());
        self.skipped = update.skipped;
        self.discards.merge(&update.discards);
        self.is_replaying = update.is_replaying;
    }
}

impl Group {
    /// The value to store for [`GroupAction::WriteCursor`](super::GroupAction::WriteCursor).
    pub fn cursor_value(&self, position: u64, generation: Generation) -> Bytes {
        let Some(write) = &self.cursor.writing else {
            return position_value(position, generation);
        };
        let cursor = Cursor {
            position,
            generation,
            progress: write.progress.clone(),
            lost: write.lost,
            claims: write.claims.to_numbers(),
            is_update: write.is_update,
        };
        cursor.encode()
    }

    /// Writes unsaved progress at once, because this broker is about to stop serving the group.
    pub fn save(&mut self) {
        // Do not repeat a failed write: the shard may be moving because this disk is full, and retries would delay the
        // move.
        if !self.cursor.has_failed {
            self.write_progress();
        }
    }

    pub(super) fn write_progress(&mut self) {
        self.cursor.is_dirty |= self.cursor.has_progress;
        self.write_cursor();
    }

    pub(super) fn schedule_saving(&mut self, now: MonoTime) {
        if self.cursor.has_progress {
            let delay = self.limits.write_retry / SAVES_PER_RETRY;
            self.cursor.retry_at.get_or_insert(now + delay);
        }
    }

    /// Puts a record's state in the next update.
    pub(super) fn note_change(&mut self, offset: u64) {
        let Some(changes) = &mut self.cursor.changes else {
            return;
        };
        if changes.offsets.last() != Some(&offset) {
            changes.offsets.push(offset);
        }
        if changes.offsets.len() + UPDATE_ITEMS > changes.allowance {
            self.cursor.changes = None;
        }
    }

    /// The update for the write that begins now, unless that write has to be whole.
    pub(super) fn take_update(&mut self) -> Option<Progress> {
        let changes = self.cursor.changes.take()?;
        // Only whole values hold claims, or the mark of a replay.
        if self.leaving_since.is_some() || self.is_replaying() || self.deleting.is_some() {
            return None;
        }
        let mut update = Progress {
            skipped: self.unreported_skips(),
            ..Progress::default()
        };
        update.discards.forgotten_below = self.discards.forgotten_below;
        self.add_finished(changes.next.max(self.position), &mut update.finished);
        for &offset in &changes.offsets {
            let count = self.failures.get(&offset).copied();
            update.failures.insert(offset, count.unwrap_or(0));
            if offset >= self.position && !self.is_new(offset) && !self.open.contains_key(&offset) {
                update.finished.insert(offset..offset + 1);
            }
            if self.discards.offsets.contains(offset) {
                update.discards.offsets.insert(offset..offset + 1);
            }
        }
        let cost = changes.offsets.len() + UPDATE_ITEMS;
        self.track_changes(changes.allowance.saturating_sub(cost));
        Some(update)
    }

    pub(super) fn progress(&self) -> Progress {
        Progress {
            failures: self.failures.clone(),
            finished: self.finished(),
            skipped: self.unreported_skips(),
            discards: self.discards.clone(),
            is_replaying: self.replay.is_some(),
        }
    }

    /// Lets updates follow the write that begins now, up to the size of `allowance` ranges.
    pub(super) fn track_changes(&mut self, allowance: usize) {
        self.cursor.changes = (allowance > FEW_ITEMS).then(|| Changes {
            offsets: Vec::new(),
            next: self.next,
            allowance,
        });
    }

    /// The finished records at or past the position.
    pub(super) fn finished(&self) -> Offsets {
        let mut finished = Offsets::default();
        // With acks in order nothing is finished below `next`, however many records are claimed.
        if self.position + (self.open.len() as u64) < self.next {
            self.add_finished(self.position, &mut finished);
        }
        finished.extend(self.ahead.iter());
        finished
    }

    /// Adds the gaps between the unsettled records, from `from` up to the first offset that was never delivered.
    fn add_finished(&self, mut from: u64, finished: &mut Offsets) {
        for (&open, _) in self.open.range(from..) {
            finished.insert(from..open);
            from = open + 1;
        }
        finished.insert(from..self.next);
    }

    fn unreported_skips(&self) -> u64 {
        match self.after_gap {
            Some(gap) if gap.offset == self.position => gap.skipped,
            None if self.open.is_empty() => self.skipped,
            Some(_) | None => 0,
        }
    }

    pub(super) fn note_failure(&mut self, offset: u64) {
        let count = self.delivery(offset).map_or(0, |held| held.attempts);
        if count == 0 {
            return;
        }
        let before = self.failures.insert(offset, count);
        if let (None, Some(changes)) = (before, &mut self.cursor.changes) {
            // A new count outdates nothing in the log, so it pays for itself. It also enlarges the whole value.
            changes.allowance += 2;
        }
        if before != Some(count) {
            self.cursor.has_progress = true;
            self.note_change(offset);
        }
    }

    /// Ends all deliveries but those of redriven records, and forgets all failures. An update cannot say that.
    pub(super) fn forget_deliveries(&mut self) {
        self.cursor.changes = None;
        while let Some((&open, _)) = self.open.first_key_value() {
            self.drop_delivery(open);
        }
        self.cursor.has_progress |= !std::mem::take(&mut self.failures).is_empty();
    }
}
