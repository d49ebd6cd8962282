//! Finds out whether the records from some offset on would fill a queue, before an operator's change makes them its backlog.
//!
//! The storage knows a log's size only by segment, and counts the deleted start of a segment too. Where that leaves the
//! answer open, the records are read.
//!
//! Bounds: one measurement for each log, one read in flight, and [`MAX_BYTES`] for each measurement. The records beyond
//! those are taken to be of the same mean size.

use std::collections::VecDeque;
use std::time::Duration;

use felix_uring_catalog::NameMap;
use felix_uring_machines::MonoTime;
use felix_uring_machines::keep::{READ_BYTES, RECORD_OVERHEAD_BYTES};
use felix_uring_protocol::wire::client::group_status::RewindView;
use storage_uring::{LogRef, ReadBatch};

use super::{Context, Host, Storage};
use crate::event_loop::context::{ReadResult, Reader};

const MAX_BYTES: u64 = 8 << 20;
/// A measurement is forgotten when nobody has asked for it for this long.
const KEPT_FOR: Duration = Duration::from_secs(2);

/// Whom a measurement is for. Its asker repeats the question until there is an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Asker {
    /// A client that is about to move a group to this offset.
    Rewind(u64),
    /// The same, where the limit is a part of the stream's retention. That counts the records' labels too.
    Retention(u64),
    /// The admin port's question with this number.
    Inquiry(u64),
}

#[derive(Default)]
pub(crate) struct Sizes {
    by_log: NameMap<LogRef, Measurement>,
    queue: VecDeque<LogRef>,
    /// The log and first offset of the read in flight.
    reading: Option<(LogRef, u64)>,
}

struct Measurement {
    asker: Asker,
    asked_at: MonoTime,
    count: Count,
    verdict: RewindView,
}

/// The records that have been read so far.
struct Count {
    limit_bytes: u64,
    /// The first offset that has not been read.
    next: u64,
    records: u64,
    bytes: u64,
}

impl Count {
    fn add(&mut self, batch: &ReadBatch) {
        let sizes = batch.records.iter().map(|record| record.len() as u64);
        self.bytes += sizes.map(|size| size + RECORD_OVERHEAD_BYTES).sum::<u64>();
        self.records += batch.records.len() as u64;
        self.next = batch.next_offset;
    }

    /// `stored_from` gives the bytes of the log from the segment of an offset on.
    fn verdict(&self, tail: u64, stored_from: impl Fn(u64) -> u64) -> RewindView {
        let left = tail.saturating_sub(self.next);
        let at_most = if left == 0 { 0 } else { stored_from(self.next) };
        let room = self.limit_bytes.saturating_sub(self.bytes);
        if at_most < room {
            return RewindView::Fits;
        }
        if later_segments(self.next..tail, &stored_from) >= room {
            return RewindView::Fills;
        }
        if self.bytes < MAX_BYTES {
            RewindView::Measuring
        } else if left.saturating_mul(self.bytes / self.records) < room {
            RewindView::Fits
        } else {
            RewindView::Fills
        }
    }
}

/// The bytes of the segments that follow the one in which `offsets` begin.
fn later_segments(offsets: std::ops::Range<u64>, stored_from: impl Fn(u64) -> u64) -> u64 {
    let all = stored_from(offsets.start);
    let (mut inside, mut beyond) = (offsets.start, offsets.end);
    while inside + 1 < beyond {
        let middle = inside.midpoint(beyond);
        if stored_from(middle) == all {
            inside = middle;
        } else {
            beyond = middle;
        }
    }
    if beyond < offsets.end {
        stored_from(beyond)
    } else {
        0
    }
}

impl Measurement {
    fn judge(&mut self, cx: &Context<impl Host>, log: LogRef) {
        self.count.next = self.count.next.max(cx.storage.base(log));
        let stored_from = |offset| cx.storage.bytes_from(log, offset);
        self.verdict = self
            .count
            .verdict(cx.storage.durable_tail(log), stored_from);
    }
}

impl Sizes {
    pub(super) fn has_begun(&self, asker: Asker, log: LogRef) -> bool {
        let measurement = self.by_log.get(&log);
        measurement.is_some_and(|measurement| measurement.asker == asker)
    }

    /// Whether the log holds `limit_bytes` from the offset `from` on.
    pub(super) fn ask(
        &mut self,
        cx: &mut Context<impl Host>,
        asker: Asker,
        log: LogRef,
        from: u64,
        limit_bytes: u64,
    ) -> RewindView {
        match self.by_log.get_mut(&log) {
            Some(measurement) if measurement.asker == asker => {
                measurement.asked_at = cx.mono;
                let verdict = measurement.verdict;
                // An inquiry comes back for all its shards until the last is measured. A client's next question is new.
                if verdict != RewindView::Measuring && !matches!(asker, Asker::Inquiry(_)) {
                    self.by_log.remove(&log);
                }
                return verdict;
            }
            Some(other) if other.verdict == RewindView::Measuring => return RewindView::Measuring,
            Some(_) | None => {}
        }
        let mut measurement = Measurement {
            asker,
            asked_at: cx.mono,
            count: Count {
                limit_bytes,
                next: from,
                records: 0,
                bytes: 0,
            },
            verdict: RewindView::Measuring,
        };
        measurement.judge(cx, log);
        let verdict = measurement.verdict;
        if verdict == RewindView::Measuring {
            self.by_log.insert(log, measurement);
            self.queue.push_back(log);
            self.start_read(cx);
        }
        verdict
    }

    pub(crate) fn handle_read(&mut self, cx: &mut Context<impl Host>, read: ReadResult) {
        // The measurement may have been forgotten, and another one begun.
        if let Some((log, offset)) = self.reading.take()
            && let Some(measurement) = self.by_log.get_mut(&log)
            && measurement.count.next == offset
        {
            match read {
                Ok(batch) if !batch.records.is_empty() => {
                    measurement.count.add(&batch);
                    if matches!(measurement.asker, Asker::Retention(_)) {
                        let labels = batch.stamps.iter().map(|stamp| stamp.label.len() as u64);
                        measurement.count.bytes += labels.sum::<u64>();
                    }
                    measurement.judge(cx, log);
                }
                _ if offset < cx.storage.base(log) => measurement.judge(cx, log),
                _ => measurement.verdict = RewindView::Unreadable,
            }
        }
        self.start_read(cx);
    }

    /// The log at the front of the queue stays there until it is measured.
    fn start_read(&mut self, cx: &mut Context<impl Host>) {
        while self.reading.is_none()
            && !cx.is_draining
            && let Some(&log) = self.queue.front()
        {
            let measurement = self.by_log.get(&log);
            let open = measurement.filter(|open| open.verdict == RewindView::Measuring);
            let Some((open, shard)) = open.zip(cx.shard_of(log).cloned()) else {
                self.queue.pop_front();
                continue;
            };
            let offset = open.count.next;
            self.reading = Some((log, offset));
            cx.read_disk(&shard, log, offset, READ_BYTES, Reader::PlannedBacklog);
        }
    }

    /// Forgets the measurements that nobody waits for, and those of logs that are gone.
    pub(super) fn forget_old(&mut self, cx: &Context<impl Host>) {
        self.by_log.retain(|log, measurement| {
            cx.mono.since(measurement.asked_at) < KEPT_FOR && cx.shard_of(*log).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three segments of 1,000 records of 100 kB.
    fn stored_from(offset: u64) -> u64 {
        (3 - offset / 1000) * 100_000_000
    }

    fn verdict(limit_bytes: u64, next: u64, records: u64) -> RewindView {
        let count = Count {
            limit_bytes,
            next,
            records,
            bytes: records * 100_000,
        };
        count.verdict(3000, stored_from)
    }

    #[test]
    fn records_are_read_only_if_the_limit_lies_within_their_first_segment() {
        assert_eq!(verdict(200_000_001, 1500, 0), RewindView::Fits);
        assert_eq!(verdict(100_000_000, 1500, 0), RewindView::Fills);
        assert_eq!(verdict(160_000_000, 1500, 0), RewindView::Measuring);
        assert_eq!(verdict(1_000_000, 2999, 0), RewindView::Measuring);
    }

    #[test]
    fn a_measurement_ends_at_the_tail_at_the_limit_or_with_an_estimate() {
        assert_eq!(verdict(1_000_000, 3000, 9), RewindView::Fits);
        assert_eq!(verdict(1_000_000, 2500, 10), RewindView::Fills);
        assert_eq!(verdict(160_000_000, 1600, 100), RewindView::Fits);
        assert_eq!(verdict(140_000_000, 1600, 100), RewindView::Fills);
    }
}
