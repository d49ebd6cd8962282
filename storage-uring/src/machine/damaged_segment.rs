//! Which records of a core's logs a damaged segment concerns. The segment may lie in any core's directory, since logs
//! change cores between runs.

use std::ops::Range;

use super::{CommitMachine, LogRef};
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
