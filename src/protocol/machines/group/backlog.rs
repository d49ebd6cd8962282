//! Measures the bytes of a stream's log from any offset to its end, for `max_backlog_bytes`.
//!
//! The storage knows a log's size only by segment, which may be far larger than the limit. So the leader counts what it
//! appends, and remembers the count at some offsets. Between two of them it takes the records to be of one size.
//!
//! Bound: [`MAX_POINTS`]. The points of older records are thinned out first.

use std::ops::Range;

/// What a record counts for beyond its payload, which is about what it takes on the disk.
pub const RECORD_OVERHEAD_BYTES: u64 = 16;
/// A point is kept for each such part of the limit, which bounds the error.
const POINTS_IN_LIMIT: u64 = 128;
const MAX_POINTS: usize = 4 * POINTS_IN_LIMIT as usize;
/// The offsets at which the storage is asked for the size of the records that the log has already.
const INHERITED_POINTS: u64 = 64;

/// The count of bytes before an offset.
#[derive(Debug, Clone, Copy)]
struct Point {
    offset: u64,
    bytes: u64,
}

#[derive(Debug)]
pub struct BacklogMeter {
    /// Ascending, and never empty.
    points: Vec<Point>,
    end: Point,
    step_bytes: u64,
}

impl BacklogMeter {
    /// `stored_from` gives the bytes of the log's records from an offset on, with the whole segment of that offset.
    pub fn new(limit_bytes: u64, offsets: Range<u64>, stored_from: impl Fn(u64) -> u64) -> Self {
        let total = stored_from(offsets.start);
        let mut points = vec![Point {
            offset: offsets.start,
            bytes: 0,
        }];
        let stride = (offsets.end - offsets.start).div_ceil(INHERITED_POINTS);
        for offset in offsets.clone().step_by(stride.max(1) as usize) {
            let bytes = total.saturating_sub(stored_from(offset));
            // The first offset that is found in a segment is the nearest to its start.
            if points.last().is_some_and(|last| last.bytes < bytes) {
                points.push(Point { offset, bytes });
            }
        }
        let end = Point {
            offset: offsets.end,
            bytes: total,
        };
        points.push(end);
        let mut meter = Self {
            points,
            end,
            step_bytes: 0,
        };
        meter.set_limit(limit_bytes);
        meter
    }

    pub fn set_limit(&mut self, limit_bytes: u64) {
        self.step_bytes = limit_bytes / POINTS_IN_LIMIT;
    }

    pub fn on_appended(&mut self, offsets: Range<u64>, payload_bytes: u64) {
        if offsets.start < self.end.offset {
            // A full disk has taken back the records that had these offsets.
            self.end = Point {
                offset: offsets.start,
                bytes: self.bytes_before(offsets.start),
            };
            self.points.retain(|point| point.offset < offsets.start);
        }
        let bytes = payload_bytes + (offsets.end - offsets.start) * RECORD_OVERHEAD_BYTES;
        let last = self.points.last();
        if last.is_none_or(|last| self.end.bytes + bytes > last.bytes + self.step_bytes) {
            self.add_point(self.end);
        }
        self.end = Point {
            offset: offsets.end,
            bytes: self.end.bytes + bytes,
        };
    }

    fn add_point(&mut self, point: Point) {
        if self.points.len() >= MAX_POINTS {
            let mut index = 0..;
            let stays = |index: usize| index.is_multiple_of(2) || index >= MAX_POINTS / 2;
            self.points.retain(|_| index.next().is_some_and(stays));
        }
        self.points.push(point);
    }

    /// The bytes of the records from `offset` on.
    pub fn bytes_from(&self, offset: u64) -> u64 {
        self.end.bytes - self.bytes_before(offset)
    }

    fn bytes_before(&self, offset: u64) -> u64 {
        if offset >= self.end.offset {
            return self.end.bytes;
        }
        let after = self.points.partition_point(|point| point.offset <= offset);
        let Some(low) = after.checked_sub(1).map(|at| self.points[at]) else {
            return 0;
        };
        let high = self.points.get(after).unwrap_or(&self.end);
        let part = u128::from(high.bytes - low.bytes) * u128::from(offset - low.offset);
        low.bytes + (part / u128::from(high.offset - low.offset)) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 1 << 20;

    #[test]
    fn records_of_very_different_sizes_are_measured_to_a_hundredth_of_the_limit() {
        let mut meter = BacklogMeter::new(LIMIT, 0..0, |_| 0);
        let size = |offset: u64| if offset % 5000 < 10 { 50_000 } else { 4 };
        let count = 1_000_000;
        for offset in 0..count {
            meter.on_appended(offset..offset + 1, size(offset));
        }
        assert!(meter.points.len() <= MAX_POINTS);
        let mut exact = 0;
        for offset in (0..count).rev() {
            exact += size(offset) + RECORD_OVERHEAD_BYTES;
            if exact > LIMIT {
                break;
            }
            let error = meter.bytes_from(offset).abs_diff(exact);
            assert!(error <= LIMIT / 100, "{error} bytes at {offset}");
        }
        assert_eq!(meter.bytes_from(count), 0);
    }

    #[test]
    fn the_last_record_of_an_inherited_segment_does_not_count_for_all_of_it() {
        // Two segments of 1,000 records of 100 bytes.
        let stored_from = |offset| if offset < 1500 { 200_000 } else { 100_000 };
        let mut meter = BacklogMeter::new(LIMIT, 500..2500, stored_from);
        assert_eq!(meter.bytes_from(0), 200_000);
        assert!((100..110).contains(&meter.bytes_from(2499)));
        meter.on_appended(2500..2501, 984);
        assert_eq!(meter.bytes_from(2500), 1000);
    }

    #[test]
    fn records_that_were_taken_back_do_not_count() {
        let mut meter = BacklogMeter::new(LIMIT, 0..0, |_| 0);
        meter.on_appended(0..1, 84);
        for _ in 0..100 {
            meter.on_appended(1..2, 99_984);
        }
        assert_eq!(meter.bytes_from(0), 100_100);
    }
}
