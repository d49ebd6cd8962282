//! The times of the groups' oldest unfinished records, for the metric of their age.
//!
//! A record that has left memory is read from the disk, in the background. Until then the nearest earlier record whose
//! time is known stands in for it.
//!
//! A [copy record](Label::is_copy) is no job, so the first event after it counts instead.
//!
//! Bounds: [`MAX_READS`] of one record each, or of [`SEARCH_BYTES`] after a copy record. The logs take turns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use felix_uring_catalog::NameMap;
use felix_uring_machines::stream::Label;
use storage_uring::{LogRef, ReadBatch};

use super::{Context, Host, Storage};
use crate::event_loop::context::{ReadResult, Reader};

const MAX_READS: usize = 2;
const SEARCH_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(crate) struct Ages {
    by_log: NameMap<LogRef, Times>,
    /// The logs that have records to read, each once.
    queue: VecDeque<LogRef>,
    reads: usize,
}

#[derive(Default)]
struct Times {
    known: BTreeMap<u64, FirstEvent>,
    wanted: Vec<Search>,
    is_queued: bool,
}

/// What is known of the first event at or after an offset.
#[derive(Clone, Copy)]
enum FirstEvent {
    /// Its time, in microseconds since 1970.
    At(u64),
    /// There are only copy records below this offset.
    NotBelow(u64),
    /// The read is not tried again.
    Unreadable,
}

impl FirstEvent {
    fn of(batch: &ReadBatch) -> Self {
        let mut labels = Label::of_each(batch).take(batch.records.len());
        match labels.find(|label| !label.is_copy()) {
            Some(label) if label.time_us > 0 => Self::At(label.time_us),
            None if !batch.records.is_empty() => Self::NotBelow(batch.next_offset),
            Some(_) | None => Self::Unreadable,
        }
    }
}

/// A read that looks for the first event at or after `offset`.
struct Search {
    offset: u64,
    from: u64,
    max_bytes: usize,
}

impl Ages {
    /// Names the records of the log whose ages are needed now, and forgets the others.
    pub(super) fn want(
        &mut self,
        cx: &mut Context<impl Host>,
        log: LogRef,
        offsets: BTreeSet<u64>,
    ) {
        if offsets.is_empty() && self.by_log.get(&log).is_none_or(|times| !times.is_queued) {
            self.by_log.remove(&log);
            return;
        }
        let times = self.by_log.entry(log).or_default();
        let earlier = std::mem::take(&mut times.known);
        times.wanted.clear();
        for offset in offsets {
            let (from, max_bytes) = match earlier.get(&offset) {
                None => (offset, 1),
                Some(&FirstEvent::NotBelow(end)) if end < cx.storage.durable_tail(log) => {
                    (end, SEARCH_BYTES)
                }
                Some(&first) => {
                    times.known.insert(offset, first);
                    continue;
                }
            };
            if let Some(batch) = cx.storage.read_recent(log, from, max_bytes) {
                times.known.insert(offset, FirstEvent::of(&batch));
            } else {
                times.known.extend(earlier.range(..=offset).next_back());
                times.wanted.push(Search {
                    offset,
                    from,
                    max_bytes,
                });
            }
        }
        if !times.wanted.is_empty() && !std::mem::replace(&mut times.is_queued, true) {
            self.queue.push_back(log);
        }
        self.start_reads(cx);
    }

    /// The age in seconds of a record that [`Self::want`] has named.
    pub(super) fn age_s(&self, cx: &Context<impl Host>, log: LogRef, offset: u64) -> Option<u64> {
        let (_, first) = self.by_log.get(&log)?.known.range(..=offset).next_back()?;
        match first {
            FirstEvent::At(time_us) => Some(cx.stamp_us().saturating_sub(*time_us) / 1_000_000),
            FirstEvent::NotBelow(_) => Some(0),
            FirstEvent::Unreadable => None,
        }
    }

    pub(crate) fn handle_read(
        &mut self,
        cx: &mut Context<impl Host>,
        log: LogRef,
        offset: u64,
        read: ReadResult,
    ) {
        self.reads -= 1;
        if let Some(times) = self.by_log.get_mut(&log) {
            let first = read.map_or(FirstEvent::Unreadable, |batch| FirstEvent::of(&batch));
            times.known.insert(offset, first);
        }
        self.start_reads(cx);
    }

    fn start_reads(&mut self, cx: &mut Context<impl Host>) {
        while self.reads < MAX_READS && !cx.is_draining {
            let Some(log) = self.queue.pop_front() else {
                return;
            };
            let Some(times) = self.by_log.get_mut(&log) else {
                continue;
            };
            if let Some((search, shard)) = times.wanted.pop().zip(cx.shard_of(log).cloned()) {
                self.reads += 1;
                let reader = Reader::GroupAge {
                    log,
                    offset: search.offset,
                };
                cx.read_disk(&shard, log, search.from, search.max_bytes, reader);
            }
            times.is_queued = !times.wanted.is_empty();
            self.queue.extend(times.is_queued.then_some(log));
        }
    }

    /// Forgets the logs that are led elsewhere, whose records may be replaced.
    pub(super) fn handle_catalog(&mut self, cx: &Context<impl Host>) {
        let is_led = |log| cx.shard_of(log).is_some_and(|shard| cx.is_leader(shard));
        self.by_log.retain(|log, _| is_led(*log));
        self.queue.retain(|log| self.by_log.contains_key(log));
    }
}
