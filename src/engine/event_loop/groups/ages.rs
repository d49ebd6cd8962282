//! The times of the groups' oldest unfinished records, for the metric of their age.
//!
//! A record that has left memory is read from the disk, in the background. Until then the nearest earlier record whose
//! time is known stands in for it.
//!
//! Bounds: [`MAX_READS`] of one record each. The logs take turns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use felix_uring_protocol::catalog::NameMap;
use felix_uring_protocol::machines::stream::Label;
use storage_uring::{LogRef, ReadBatch};

use super::{Context, Host, Storage};
use crate::event_loop::context::{ReadResult, Reader};

const MAX_READS: usize = 2;

#[derive(Default)]
pub(crate) struct Ages {
    by_log: NameMap<LogRef, Times>,
    /// The logs that have records to read, each once.
    queue: VecDeque<LogRef>,
    reads: usize,
}

#[derive(Default)]
struct Times {
    /// In microseconds since 1970, by offset. A record that cannot be read has none, and is not tried again.
    known: BTreeMap<u64, Option<u64>>,
    wanted: Vec<u64>,
    is_queued: bool,
}

fn time_of_first(batch: &ReadBatch) -> Option<u64> {
    let time_us = Label::of_each(batch).next()?.time_us;
    (time_us > 0).then_some(time_us)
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
            if let Some(time_us) = earlier.get(&offset) {
                times.known.insert(offset, *time_us);
            } else if let Some(batch) = cx.storage.read_recent_range(log, offset..offset + 1, 1) {
                times.known.insert(offset, time_of_first(&batch));
            } else {
                times.known.extend(earlier.range(..offset).next_back());
                times.wanted.push(offset);
            }
        }
        if !times.wanted.is_empty() && !std::mem::replace(&mut times.is_queued, true) {
            self.queue.push_back(log);
        }
        self.start_reads(cx);
    }

    /// The age in seconds of a record that [`Self::want`] has named.
    pub(super) fn age_s(&self, cx: &Context<impl Host>, log: LogRef, offset: u64) -> Option<u64> {
        let (_, time_us) = self.by_log.get(&log)?.known.range(..=offset).next_back()?;
        Some(cx.stamp_us().saturating_sub((*time_us)?) / 1_000_000)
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
            let time_us = read.ok().and_then(|batch| time_of_first(&batch));
            times.known.insert(offset, time_us);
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
            if let Some((offset, shard)) = times.wanted.pop().zip(cx.shard_of(log).cloned()) {
                self.reads += 1;
                cx.read_disk(&shard, log, offset, 1, Reader::GroupAge { log, offset });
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
