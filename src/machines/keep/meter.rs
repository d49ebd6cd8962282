//! Measures the bytes of a stream's log from any offset to its end, for `max_backlog_bytes`.
//!
//! The storage knows a log's size only by segment, which may be far larger than the limit. So the leader counts what it
//! appends, and reads the older records when their size matters.
//!
//! Bound: [`MAX_POINTS`] in each of two tallies.

use std::collections::VecDeque;
use std::ops::Range;

/// What a record counts for beyond its payload, which is about what it takes on the disk.
pub const RECORD_OVERHEAD_BYTES: u64 = 16;
/// A point is kept for each such part of the limit, which bounds the error.
const POINTS_IN_LIMIT: u64 = 128;
/// Two neighbouring gaps hold more than one such part, so these points span at least twice the limit.
const MAX_POINTS: usize = 4 * POINTS_IN_LIMIT as usize + 2;

/// The count of bytes before an offset.
#[derive(Debug, Clone, Copy)]
struct Point {
    offset: u64,
    bytes: u64,
}

/// The sizes of consecutive records. Between two points lie at most `step_bytes`, or a single record.
#[derive(Debug)]
struct Tally {
    /// Ascending, and never empty.
    points: VecDeque<Point>,
    end: Point,
}

impl Tally {
    fn at(offset: u64) -> Self {
        let end = Point { offset, bytes: 0 };
        let points = VecDeque::from([end]);
        Self { points, end }
    }

    fn start(&self) -> u64 {
        self.points[0].offset
    }

    #[inline]
    fn push(&mut self, payload_bytes: usize, step_bytes: u64) {
        let bytes = self.end.bytes + payload_bytes as u64 + RECORD_OVERHEAD_BYTES;
        let last = self.points[self.points.len() - 1];
        if bytes > last.bytes + step_bytes && last.offset < self.end.offset {
            self.add_point(self.end);
        }
        let offset = self.end.offset + 1;
        self.end = Point { offset, bytes };
    }

    fn add_point(&mut self, point: Point) {
        if self.points.len() == MAX_POINTS {
            self.points.pop_front();
        }
        self.points.push_back(point);
    }

    /// Adds `later`, which starts where this tally ends.
    fn append(&mut self, later: &Self) {
        let joint = self.end.bytes;
        let moved = |point: Point| Point {
            bytes: joint + (point.bytes - later.points[0].bytes),
            ..point
        };
        for &point in &later.points {
            self.add_point(moved(point));
        }
        self.end = moved(later.end);
    }

    /// The bytes from the first point at or after `offset` on.
    fn at_least_from(&self, offset: u64) -> u64 {
        let at = self.points.partition_point(|point| point.offset < offset);
        self.end.bytes - self.points.get(at).unwrap_or(&self.end).bytes
    }

    /// The bytes from `offset` to the next point, if the records between two points are of one size.
    fn rest_of_gap(&self, offset: u64) -> u64 {
        let at = self.points.partition_point(|point| point.offset < offset);
        let Some(before) = at.checked_sub(1).map(|at| self.points[at]) else {
            return 0;
        };
        let next = self.points.get(at).unwrap_or(&self.end);
        let records = next.offset.saturating_sub(offset);
        (next.bytes - before.bytes) / (next.offset - before.offset).max(1) * records
    }
}

#[derive(Debug)]
pub(super) struct BacklogMeter {
    /// Reaches to the end of the log.
    newest: Tally,
    /// Older records, as far as they have been read. It ends before `newest` starts.
    older: Option<Tally>,
    step_bytes: u64,
    widest_step_bytes: u64,
}

impl BacklogMeter {
    pub(super) fn new(limit_bytes: u64, tail: u64) -> Self {
        Self {
            newest: Tally::at(tail),
            older: None,
            step_bytes: limit_bytes / POINTS_IN_LIMIT,
            widest_step_bytes: limit_bytes / POINTS_IN_LIMIT,
        }
    }

    /// Keeps what has been measured, unless its points are too far apart for the new limit.
    pub(super) fn set_limit(&mut self, limit_bytes: u64) {
        if limit_bytes / POINTS_IN_LIMIT < self.widest_step_bytes / 2 {
            *self = Self::new(limit_bytes, self.newest.end.offset);
        }
        self.step_bytes = limit_bytes / POINTS_IN_LIMIT;
        self.widest_step_bytes = self.widest_step_bytes.max(self.step_bytes);
    }

    /// Starts anew unless the log ends where the count does. A full disk takes records back, and a new leader fetches
    /// some from its followers.
    #[inline]
    pub(super) fn on_tail(&mut self, tail: u64) {
        if tail != self.newest.end.offset {
            self.newest = Tally::at(tail);
            self.older = None;
        }
    }

    #[inline]
    pub(super) fn on_appended(&mut self, first_offset: u64, sizes: impl Iterator<Item = usize>) {
        self.on_tail(first_offset);
        for size in sizes {
            self.newest.push(size, self.step_bytes);
        }
    }

    /// Takes the sizes of records that were read from [`Self::unmeasured_from`] on.
    pub(super) fn on_read(&mut self, first_offset: u64, sizes: impl Iterator<Item = usize>) {
        let until = self.newest.start();
        let continued = self.older.take_if(|older| older.end.offset == first_offset);
        let mut older = continued.unwrap_or_else(|| Tally::at(first_offset));
        for (_, size) in (first_offset..until).zip(sizes) {
            older.push(size, self.step_bytes);
        }
        self.older = None;
        if older.end.offset == until {
            older.append(&self.newest);
            self.newest = older;
        } else if older.end.offset < until {
            self.older = Some(older);
        }
    }

    /// The bytes from `offset` on that have been measured. That is never too much. If [`Self::unmeasured_from`] is
    /// empty, it is too little by at most a 64th of the limit.
    #[inline]
    pub(super) fn at_least_from(&self, offset: u64) -> u64 {
        let older = self.older_around(offset);
        self.newest.at_least_from(offset) + older.map_or(0, |older| older.at_least_from(offset))
    }

    /// An estimate of what [`Self::at_least_from`] leaves out before its first point.
    pub(super) fn rest_of_gap(&self, offset: u64) -> u64 {
        let tally = self.older_around(offset).unwrap_or(&self.newest);
        tally.rest_of_gap(offset)
    }

    /// The records from `offset` on whose sizes are not known.
    #[inline]
    pub(super) fn unmeasured_from(&self, offset: u64) -> Range<u64> {
        let older = self.older_around(offset);
        older.map_or(offset, |older| older.end.offset)..self.newest.start()
    }

    fn older_around(&self, offset: u64) -> Option<&Tally> {
        let older = self.older.as_ref()?;
        (older.start()..older.end.offset)
            .contains(&offset)
            .then_some(older)
    }

    #[cfg(test)]
    pub(super) fn points(&self) -> usize {
        self.newest.points.len() + self.older.as_ref().map_or(0, |older| older.points.len())
    }
}
