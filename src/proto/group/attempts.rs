//! Failed deliveries are counted in the cursor log, behind the position, so that a record which fails once in
//! each run of a consumer still becomes a dead letter.
//!
//! The counts go with every write of the position, and by themselves at most once a `write_retry`. Nobody
//! waits for them: a crash costs a record another attempt.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::entry::{of_position_value, position_value, KnownEnds, POSITION_BYTES};
use super::machine::Group;
use crate::ids::Generation;
use crate::proto::MonoTime;

/// An offset and its count.
pub(super) const COUNT_BYTES: usize = 12;
/// Counts in one value. They are those of the lowest offsets, which hold the position back.
const MAX_STORED: usize = 256;

/// Failed deliveries by offset.
pub(crate) type Failures = std::collections::BTreeMap<u64, u32>;

/// The counts in a cursor's value that are about records the stream still has at those offsets.
pub(crate) fn stored_failures(value: Option<&Bytes>, ends: &KnownEnds) -> Failures {
    let value = value.map_or(&[][..], |value| value);
    let end = of_position_value(value).map_or(0, |(_, generation)| ends.end_of(generation));
    let counts = value.get(POSITION_BYTES..).unwrap_or_default();
    let read = |mut count: &[u8]| (count.get_u64_le(), count.get_u32_le());
    counts
        .chunks_exact(COUNT_BYTES)
        .map(read)
        .filter(|(offset, _)| *offset < end)
        .collect()
}

impl Group {
    /// A new group with the counts that were stored with its position.
    pub(crate) fn with_failures(mut self, mut failures: Failures) -> Self {
        self.cursor.committed_counts = failures.clone();
        failures.retain(|offset, _| {
            self.redriven.contains_key(offset)
                || (*offset >= self.next && !self.dead.contains(offset))
        });
        self.failures = failures;
        self
    }

    /// The value to store for [`GroupAction::WriteCursor`](super::GroupAction::WriteCursor).
    pub(crate) fn cursor_value(&self, position: u64, generation: Generation) -> Bytes {
        let mut value = BytesMut::from(position_value(position, generation));
        for (offset, count) in self.cursor.writing.iter().flat_map(|write| &write.counts) {
            value.put_u64_le(*offset);
            value.put_u32_le(*count);
        }
        value.freeze()
    }

    /// Writes the position if it moved or the counts changed.
    pub(crate) fn save_failures(&mut self) {
        self.cursor.is_dirty |= self.cursor.has_new_counts;
        self.write_cursor();
    }

    pub(super) fn failures_to_store(&self) -> Failures {
        let lowest = self.failures.iter().take(MAX_STORED);
        lowest.map(|(offset, count)| (*offset, *count)).collect()
    }

    pub(super) fn note_failure(&mut self, offset: u64) {
        if let Some(count) = self.delivery(offset).map(|delivery| delivery.attempts) {
            self.cursor.has_new_counts |= self.failures.insert(offset, count) != Some(count);
        }
    }

    pub(super) fn forget_failures(&mut self) {
        self.cursor.has_new_counts |= !std::mem::take(&mut self.failures).is_empty();
    }

    pub(super) fn schedule_saving_failures(&mut self, now: MonoTime) {
        if self.cursor.has_new_counts {
            self.cursor
                .retry_at
                .get_or_insert(now + self.limits.write_retry);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::entry::restore;
    use super::super::{GroupAction, GroupLimits, GroupOp, GroupReply, Poll};
    use super::*;

    /// Polls the only record of a group read from `cursor`, never answers, and waits until the group may leave
    /// memory. Returns the attempt it was told, and whether the record became a dead letter.
    fn failing_run(cursor: &mut Option<Bytes>, visibility: Duration) -> (u32, bool) {
        let (ends, mut now) = (KnownEnds::default(), MonoTime::ZERO);
        let restored = restore("g", &ends, cursor.as_deref(), std::iter::empty()).unwrap();
        let mut group = Group::new(GroupLimits::default(), now, restored, 0, 1)
            .with_failures(stored_failures(cursor.as_ref(), &ends));
        let poll = Poll {
            max_records: 1,
            visibility: Some(visibility),
            ..Poll::default()
        };
        group.on_request(now, 1, GroupOp::Poll(poll));
        let mut attempt = 0;
        while !group.is_idle(now) {
            match group.poll_action() {
                Some(GroupAction::Read { .. }) => group.on_records(now, 0, vec![Bytes::new()]),
                Some(GroupAction::Answer { result, .. }) => match result {
                    Ok(GroupReply::Records(records)) => attempt = records[0].attempts,
                    other => panic!("{other:?}"),
                },
                Some(GroupAction::WriteCursor { position }) => {
                    *cursor = position.map(|at| group.cursor_value(at, Generation(1)));
                    group.on_cursor_written(now, Ok(()));
                }
                Some(GroupAction::WriteEntry { offset, .. }) => {
                    group.on_entry_written(now, offset, Ok(()))
                }
                None => {
                    now = now + Duration::from_secs(1);
                    group.on_time(now);
                }
            }
        }
        (attempt, group.dead.contains(&0))
    }

    #[test]
    fn a_record_that_fails_once_in_each_hourly_run_becomes_a_dead_letter() {
        for visibility in [30, 1800].map(Duration::from_secs) {
            let mut cursor = None;
            for run in 1..=5 {
                assert_eq!(failing_run(&mut cursor, visibility), (run, run == 5));
            }
            assert_eq!(cursor, Some(position_value(1, Generation(1))));
        }
    }

    #[test]
    fn a_count_does_not_pass_to_the_record_that_took_its_offset() {
        let mut cursor = None;
        failing_run(&mut cursor, Duration::from_secs(1));
        for (start, kept) in [(0, 0), (1, 1)] {
            let ends = KnownEnds::of([(Generation(2), start)]);
            assert_eq!(stored_failures(cursor.as_ref(), &ends).len(), kept);
        }
    }
}
