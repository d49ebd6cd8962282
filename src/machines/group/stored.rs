//! What a group has yet to finish in a shard, read from its two logs without loading its machine.

use std::borrow::Cow;
use std::ops::Range;

use super::cursor::{Cursor, stored_lost};
use super::entry::{KnownEnds, of_position_value};
use crate::cache::CacheIndex;

/// The indexes of a shard's cursor log and dead-letter log. A log that holds nothing has none.
pub struct GroupLogs<'a> {
    pub cursors: Option<&'a CacheIndex>,
    pub letters: Option<&'a CacheIndex>,
    pub ends: KnownEnds,
    /// The offsets of the stream's records that a group can be given.
    pub readable: Range<u64>,
}

/// One group in those logs. A group without a stored position has finished nothing.
pub struct StoredGroup<'a> {
    logs: &'a GroupLogs<'a>,
    name: &'a str,
    /// Its latest record, which may be an update.
    value: Option<&'a [u8]>,
}

impl<'a> GroupLogs<'a> {
    pub fn group(&'a self, name: &'a str) -> StoredGroup<'a> {
        let value = self.cursors.and_then(|cursors| cursors.latest(name));
        StoredGroup {
            logs: self,
            name,
            value: value.map(|value| value.as_ref()),
        }
    }

    /// The groups that have a stored position, in no particular order.
    pub fn groups(&'a self) -> impl Iterator<Item = StoredGroup<'a>> {
        let stored = self.cursors.into_iter().flat_map(CacheIndex::iter);
        stored.map(|(name, value)| StoredGroup {
            logs: self,
            name,
            value: value.map(|value| value.as_ref()),
        })
    }

    /// The names of those groups that sort after `after`, ascending.
    pub fn names_after(&self, after: &'a str) -> impl Iterator<Item = &'a str> + use<'a> {
        let cursors = self.cursors.into_iter();
        cursors.flat_map(move |cursors| cursors.groups_after(after))
    }

    pub fn has_group(&self, name: &str) -> bool {
        self.cursors.is_some_and(|cursors| cursors.contains(name))
    }
}

impl<'a> StoredGroup<'a> {
    pub fn name(&self) -> &'a str {
        self.name
    }

    /// The stored position, but not past records that a failover has replaced.
    pub fn position(&self) -> Option<u64> {
        let (position, generation) = of_position_value(self.value?).ok()?;
        Some(position.min(self.logs.ends.end_of(generation)))
    }

    /// Where the group goes on reading.
    pub fn resumes_at(&self) -> u64 {
        self.position().unwrap_or(0).max(self.logs.readable.start)
    }

    /// The redriven records that the position has passed.
    pub fn redriven(&self) -> u64 {
        self.count_redriven(self.logs.readable.start..self.resumes_at())
    }

    /// How many readable records the group is still to be given.
    pub fn lag(&self) -> u64 {
        let Range { start, end } = self.logs.readable;
        self.unfinished_among(start..end.max(start))
    }

    /// The first record that counts in [`Self::lag`].
    pub fn oldest_lagging(&self) -> Option<u64> {
        let passed = self.logs.readable.start..self.resumes_at();
        let letters = self.logs.letters;
        let redriven = letters.and_then(|letters| letters.first_redriven(self.name, passed));
        redriven.or(Some(self.resumes_at()).filter(|at| *at < self.logs.readable.end))
    }

    pub fn dead_letters(&self) -> u64 {
        let letters = self.logs.letters;
        letters.map_or(0, |letters| letters.count_dead_letters(Some(self.name))) as u64
    }

    /// The first dead letter or redriven record that the position has passed and the log still holds.
    pub fn first_passed_letter(&self) -> Option<u64> {
        let passed = self.logs.readable.start..self.resumes_at();
        self.logs.letters?.letters_among(self.name, passed).next()
    }

    /// How many of the records at `offsets` the group is still to be given. Dead letters are not among them.
    pub fn unfinished_among(&self, offsets: Range<u64>) -> u64 {
        let from = self
            .position()
            .unwrap_or(0)
            .clamp(offsets.start, offsets.end);
        let redriven = self.count_redriven(offsets.clone());
        if from == offsets.end {
            return redriven;
        }
        let ahead = from..offsets.end;
        let cursor = self.cursor();
        // A failover may have replaced the records from this offset on.
        let end = cursor
            .as_ref()
            .map_or(0, |cursor| self.logs.ends.end_of(cursor.generation));
        let finished = cursor.as_ref().map(|cursor| &cursor.progress.finished);
        let is_finished = |offset| offset < end && finished.is_some_and(|all| all.contains(offset));
        let letters = self.logs.letters.into_iter();
        let listed = letters.flat_map(|letters| letters.letters_among(self.name, ahead.clone()));
        let listed = listed.filter(|offset| !is_finished(*offset)).count() as u64;
        let finished = finished.map_or(0, |all| all.count_within(from..ahead.end.min(end)));
        ahead.end - from - finished - listed + redriven
    }

    /// The group's whole value.
    fn cursor(&self) -> Option<Cow<'a, Cursor>> {
        let decoded = self.logs.cursors?.decoded_cursor(self.name);
        let decoded = decoded.map(Cow::Borrowed);
        decoded.or_else(|| Cursor::decode(self.value?).map(Cow::Owned))
    }

    /// How many records were deleted before the group had finished them, since it was created.
    pub fn lost(&self) -> u64 {
        let overtaken =
            |value| stored_lost(value) + self.unfinished_among(0..self.logs.readable.start);
        self.value.map_or(0, overtaken)
    }

    fn count_redriven(&self, offsets: Range<u64>) -> u64 {
        let letters = self.logs.letters;
        letters.map_or(0, |letters| letters.count_redriven(self.name, offsets)) as u64
    }
}
