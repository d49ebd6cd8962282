//! Which records of a core's logs a damaged segment concerns. The segment may lie in any core's directory, since logs
//! change cores between runs.

use std::ops::Range;

use super::{CommitMachine, LogRef};
use crate::ReadBatch;
use crate::error::AppendError;
use crate::format::Place;
use crate::offsets::Offsets;
use crate::survey::{SegmentId, Survey};

impl CommitMachine {
    /// The segments in the directory of `core` that hold records of the log from `offset` on, each with their end.
    pub(super) fn parts_in(
        &self,
        core: u16,
        log: LogRef,
        offset: u64,
    ) -> impl Iterator<Item = (u64, u64)> + '_ {
        let own = self
            .segments
            .parts_of(self.logs.get(log).id, offset)
            .take_while(move |_| core == self.config.core)
            .map(|(seq, _, end)| (seq, end));
        let moved = self
            .moved
            .remnants_of(log)
            .filter(move |remnant| remnant.core == core && remnant.end > offset)
            .map(|remnant| (remnant.segment, remnant.end));
        own.chain(moved)
    }

    /// The untrimmed offsets whose reads may follow a back pointer into `segment`.
    fn offsets_in(&self, segment: SegmentId, log: LogRef) -> Option<Range<u64>> {
        let state = self.logs.get(log);
        let (core, seq) = segment;
        let (_, end) = self
            .parts_in(core, log, state.base)
            .find(|(found, _)| *found == seq)?;
        Some(state.index.start_in(segment, end).max(state.base)..end)
    }

    pub(crate) fn logs_in(&self, segment: SegmentId) -> Vec<LogRef> {
        self.logs
            .refs()
            .filter(|log| self.offsets_in(segment, *log).is_some())
            .collect()
    }

    /// The log's records in `segment` that its survey does not show to be intact.
    pub(crate) fn suspects_in(&self, segment: SegmentId, log: LogRef, survey: &Survey) -> Offsets {
        let state = self.logs.get(log);
        let held = self.offsets_in(segment, log).unwrap_or_default();
        let mut suspects = Offsets::from(held.clone());
        for extent in survey.extents_of(state.id, 0..u32::MAX) {
            if !extent.is_patch {
                let place = Place::new(segment.0, segment.1, extent.position);
                let start = if extent.is_first {
                    held.start
                } else {
                    extent.offsets.start
                };
                let current = state
                    .index
                    .unreplaced(start..extent.offsets.end.min(held.end), place);
                suspects.remove(&current);
                suspects.extend(
                    extent
                        .corrupt
                        .within(current.start.max(held.start)..current.end),
                );
            }
        }
        for (offsets, Place { position, .. }) in state.index.patches_in(segment) {
            let found = survey.extents_of(state.id, position..position + 1);
            if !found.iter().any(|patch| patch.corrupt.is_empty()) {
                suspects.insert(offsets);
            }
        }
        suspects
    }

    /// Lists those `suspects` as unreadable whose checksums have failed in the survey, which saves reading them again.
    /// Returns whether there were any.
    pub(crate) fn note_corrupt(
        &mut self,
        segment: SegmentId,
        log: LogRef,
        survey: &Survey,
        suspects: &Offsets,
    ) -> bool {
        let state = self.logs.get(log);
        let on_disk_below = state.recent.oldest_offset().unwrap_or(u64::MAX);
        let extents = survey.extents_of(state.id, 0..u32::MAX).iter();
        let corrupt = extents.flat_map(|extent| extent.corrupt.within(0..on_disk_below));
        let mut corrupt = Offsets::from_iter(corrupt).intersection(suspects);
        for patched in state.index.overlaid() {
            corrupt.remove(patched);
        }
        let (core, seq) = segment;
        let detail =
            format!("records in segment {seq} of core {core} do not match their checksums");
        for offsets in corrupt.iter() {
            self.note_unreadable(log, offsets, &detail);
        }
        !corrupt.is_empty()
    }

    /// The first of `suspects` that has to be read. Removes those before it: they are dropped, patched, or known to be
    /// unreadable.
    pub(crate) fn next_suspect(
        &self,
        segment: SegmentId,
        log: LogRef,
        suspects: &mut Offsets,
    ) -> Option<u64> {
        let state = self.logs.get(log);
        suspects.remove_below(state.base);
        suspects.remove(&(state.durable_tail..u64::MAX));
        loop {
            let first = suspects.iter().next()?.start;
            let known = self.unreadable_end(log, first);
            let Some(end) = known.or_else(|| state.index.patched_outside(segment, first)) else {
                return Some(first);
            };
            suspects.remove_below(end);
        }
    }

    /// The log's offsets that lie in `segment` itself, and not only on the way to it.
    pub(crate) fn stored_in(&self, segment: SegmentId, log: LogRef) -> Offsets {
        let state = self.logs.get(log);
        let mut stored = Offsets::from(self.offsets_in(segment, log).unwrap_or_default());
        let earlier = self
            .parts_in(segment.0, log, state.base)
            .filter(|(seq, _)| *seq < segment.1);
        stored.remove_below(earlier.map(|(_, end)| end).max().unwrap_or(0));
        for offsets in state.index.overlaid() {
            stored.remove(offsets);
        }
        stored.extend(state.index.patches_in(segment).map(|(offsets, _)| offsets));
        stored.remove_below(state.queued_base);
        stored
    }

    /// How far `segment` is durable, if this core is still writing it.
    pub(crate) fn durable_end_of(&self, segment: SegmentId) -> Option<u64> {
        (segment == (self.config.core, self.durable_segment)).then_some(self.durable_end)
    }

    /// The log's offsets that are read from patches in `segment` from `position` on.
    pub(crate) fn patched_from(&self, segment: SegmentId, log: LogRef, position: u64) -> Offsets {
        let patches = self.logs.get(log).index.patches_in(segment);
        patches
            .filter(|(_, place)| u64::from(place.position) >= position)
            .map(|(offsets, _)| offsets)
            .collect()
    }

    /// Patches `offsets` with their own records in `batch`, which keep their times and labels.
    pub(crate) fn store_again(
        &mut self,
        log: LogRef,
        batch: &ReadBatch,
        offsets: Range<u64>,
        now_us: u64,
    ) -> Result<(), AppendError> {
        let index_of = |offset: u64| (offset - batch.first_offset) as usize;
        let wanted = index_of(offsets.start)..index_of(offsets.end);
        let runs = batch
            .runs()
            .map(|(run, stamp)| (run.start.max(wanted.start)..run.end.min(wanted.end), stamp));
        let runs = Vec::from_iter(runs.filter(|(run, _)| !run.is_empty()));
        // A patch has one time.
        for together in runs.chunk_by(|(_, one), (_, next)| one.time_us == next.time_us) {
            let (first, stamp) = &together[0];
            let count = together.iter().map(|(run, _)| run.len()).sum();
            let records = batch.records[first.start..][..count]
                .iter()
                .map(|record| &record[..]);
            let labels = Vec::from_iter(
                together
                    .iter()
                    .map(|(run, stamp)| (run.start - first.start, &stamp.label[..])),
            );
            let at = (log, batch.first_offset + first.start as u64);
            self.queue_patch(at, (stamp.time_us, now_us), records, &labels, None)?;
        }
        Ok(())
    }

    /// Whether records that are read from `segment` wait for a repair.
    pub(crate) fn has_unreadable_in(&self, segment: SegmentId) -> bool {
        self.all_unreadable().any(|(log, unreadable)| {
            let patches = self.logs.get(log).index.patches_in(segment);
            let mut held = patches
                .map(|(offsets, _)| offsets)
                .chain(self.offsets_in(segment, log));
            held.any(|offsets| unreadable.within(offsets).next().is_some())
        })
    }
}
