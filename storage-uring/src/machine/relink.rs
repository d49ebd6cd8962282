//! Reaches the records before an unreadable extent header.
//!
//! A read follows back pointers, so a lost header hides the earlier extents of its index interval, although they are
//! intact and may be the last copies. A survey of the segments shows the newest of them, and the interval is split there.

use super::{CommitMachine, LogRef};
use crate::format::Place;
use crate::name::LogId;
use crate::survey::Survey;

/// A search for the record extent of a log that precedes an unreadable one.
#[derive(Debug)]
pub(crate) struct Search {
    log: LogId,
    /// The first extent of the interval. No truncation lies within an interval, so all its extents count.
    first: Place,
    /// The segments to search, newest first, each with the position below which the extent lies.
    pub limits: Vec<Place>,
}

impl CommitMachine {
    /// Plans the search after a read of `offset` has failed at the header at `broken`. `None` if that hides nothing.
    pub(crate) fn plan_search(&self, log: LogRef, offset: u64, broken: Place) -> Option<Search> {
        let state = self.logs.get(log);
        let first = state
            .index
            .first_of_interval(offset)
            .filter(|first| *first != broken)?;
        let mut earlier = vec![first.segment];
        if first.core == broken.core {
            earlier = self
                .parts_in(first.core, log, offset)
                .map(|(seq, _)| seq)
                .collect();
            earlier.retain(|seq| (first.segment..broken.segment).contains(seq));
            earlier.sort_unstable();
        }
        let mut limits = vec![broken];
        limits.extend(
            earlier
                .iter()
                .rev()
                .map(|seq| Place::new(first.core, *seq, u32::MAX)),
        );
        Some(Search {
            log: state.id,
            first,
            limits,
        })
    }

    /// Applies the result of a search, and returns whether that has changed the index. The log must not have been
    /// truncated since the search was planned.
    pub(crate) fn relink(
        &mut self,
        log: LogRef,
        offset: u64,
        broken: Place,
        (found, end): (Place, u64),
    ) -> bool {
        let state = self.logs.get_mut(log);
        self.repairs.on_redirect(log);
        state
            .index
            .split(offset, (found, end.min(state.durable_tail)), broken)
    }
}

impl Search {
    /// The extent's location and end offset, if it is in the segment of `limit`.
    pub(crate) fn newest_in(&self, survey: &Survey, limit: Place) -> Option<(Place, u64)> {
        let has_first = self.first.segment_id() == limit.segment_id();
        let start = if has_first { self.first.position } else { 0 };
        let extents = survey.extents_of(self.log, start..limit.position);
        let newest = extents.iter().rfind(|extent| !extent.is_patch)?;
        let position = newest.position;
        Some((Place { position, ..limit }, newest.offsets.end))
    }
}
