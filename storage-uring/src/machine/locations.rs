//! Where the newest record extents of each log lie on the disk.
//!
//! The sparse index leads to one extent, and each extent to the one before it, so a log whose extents are scattered
//! among those of other logs takes one disk read after the other. With their locations, a reader fetches them together.
//! The locations only direct reads: a reader still follows and checks the back pointers.
//!
//! Invariants: a core holds at most `RUNS_MAX` runs, and forgets the oldest first; the extents in a log's runs are
//! consecutive, and were all written by this process.

use std::collections::VecDeque;

use super::CommitMachine;
use super::group::ExtentMeta;
use super::logs::LogRef;
use crate::format::Place;
use crate::walk::LocatedExtent;

const RUN_EXTENTS: usize = 64;
/// Up to 3.4 million extents in 32 MiB. Each run is in a queue of its log, which may have twice the room it needs.
const RUNS_MAX: usize = (32 << 20) / (2 * size_of::<Run>() + RUN_EXTENTS * size_of::<Location>());
/// The most extents in one read, so that its first record is not long in coming.
const READ_EXTENTS_MAX: usize = 256;

#[derive(Debug, Clone, Copy)]
struct Location {
    position: u32,
    /// The extent's length, or `u16::MAX` if it is at least that long.
    len: u16,
    records: u16,
}

/// Up to `RUN_EXTENTS` consecutive extents of one log in one segment.
#[derive(Debug)]
struct Run {
    /// Its number among all runs of the core.
    serial: u64,
    segment: u64,
    first_offset: u64,
    extents: Vec<Location>,
}

/// The runs of one log, ascending by offset.
#[derive(Debug, Default)]
struct LogRuns {
    older: VecDeque<Run>,
    /// Apart, so that adding an extent reads no memory beside this table.
    newest: Option<Run>,
    /// One past the last record in the runs.
    end: u64,
}

impl LogRuns {
    /// The runs from the one with this index on.
    fn runs_from(&self, first: usize) -> impl Iterator<Item = &Run> + Clone {
        let older = self.older.range(first.min(self.older.len())..);
        older.chain(
            self.newest
                .iter()
                .filter(move |_| first <= self.older.len()),
        )
    }

    /// How many runs begin at `offset` or before it.
    fn begun_by(&self, offset: u64) -> usize {
        let has_begun = |run: &Run| run.first_offset <= offset;
        self.older.partition_point(has_begun)
            + usize::from(self.newest.as_ref().is_some_and(has_begun))
    }

    /// Forgets so many runs, or all.
    fn forget_oldest(&mut self, runs: usize) {
        if runs > self.older.len() {
            self.newest = None;
        }
        self.older.drain(..runs.min(self.older.len()));
        if self.older.capacity() > 2 * self.older.len() {
            self.older.shrink_to_fit();
        }
    }

    /// The extents from the one that holds `from` to the end of its segment, or up to a long one. The index has an entry
    /// for each of those, and a read may not have room for several.
    fn extents_from(&self, core: u16, from: u64) -> impl Iterator<Item = LocatedExtent> + '_ {
        let runs = self.runs_from(self.begun_by(from).checked_sub(1).unwrap_or(usize::MAX));
        let segment = runs.clone().next().map(|run| run.segment);
        runs.take_while(move |run| Some(run.segment) == segment)
            .flat_map(move |run| run.located(core))
            .skip_while(move |extent| extent.end_offset <= from)
            .take_while(|extent| extent.len < u64::from(u16::MAX))
    }
}

impl Run {
    fn located(&self, core: u16) -> impl Iterator<Item = LocatedExtent> + '_ {
        let mut end_offset = self.first_offset;
        self.extents.iter().map(move |location| {
            end_offset += u64::from(location.records);
            LocatedExtent {
                place: Place::new(core, self.segment, location.position),
                len: location.len.into(),
                end_offset,
            }
        })
    }
}

/// The locations of all logs of a core.
#[derive(Default)]
pub(super) struct Locations {
    /// By the index of a log. A log is closed only when it is empty, so the next one with its index inherits no runs.
    by_log: Vec<LogRuns>,
    /// The log of each run, in the order in which the runs were begun. It may have forgotten the run already.
    oldest_first: VecDeque<LogRef>,
    first_serial: u64,
}

impl Locations {
    /// Notes a record extent that became durable.
    #[inline]
    pub(super) fn add(&mut self, extent: &ExtentMeta) {
        if self.by_log.len() <= extent.log.index() {
            self.by_log
                .resize_with(extent.log.index() + 1, LogRuns::default);
        }
        let Ok(records) = u16::try_from(extent.record_count) else {
            return self.on_cut(extent.log);
        };
        let location = Location {
            position: extent.place.position,
            len: u16::try_from(extent.total_len()).unwrap_or(u16::MAX),
            records,
        };
        let log = &mut self.by_log[extent.log.index()];
        let end = extent.first_offset + u64::from(records);
        if std::mem::replace(&mut log.end, end) != extent.first_offset {
            log.forget_oldest(usize::MAX);
        }
        match &mut log.newest {
            Some(run) if run.segment == extent.place.segment && run.extents.len() < RUN_EXTENTS => {
                run.extents.push(location);
            }
            _ => self.begin_run(extent, location),
        }
    }

    /// Forgets all extents of a log whose records were cut off: later extents point back to the ones that were cut.
    pub(super) fn on_cut(&mut self, log: LogRef) {
        self.on_base(log, u64::MAX);
    }

    /// Forgets the runs that lie wholly below `base`.
    pub(super) fn on_base(&mut self, log: LogRef, base: u64) {
        let Some(log) = self.by_log.get_mut(log.index()) else {
            return;
        };
        let begun = log.begun_by(base);
        let is_last_needed = base < log.end;
        log.forget_oldest(begun.saturating_sub(is_last_needed.into()));
    }

    #[cold]
    fn begin_run(&mut self, extent: &ExtentMeta, first: Location) {
        if self.oldest_first.len() == RUNS_MAX {
            self.forget_oldest();
        }
        let mut extents = Vec::with_capacity(RUN_EXTENTS);
        extents.push(first);
        let log = &mut self.by_log[extent.log.index()];
        let previous = log.newest.replace(Run {
            serial: self.first_serial + self.oldest_first.len() as u64,
            segment: extent.place.segment,
            first_offset: extent.first_offset,
            extents,
        });
        if let Some(previous) = previous {
            if log.older.is_empty() {
                // A queue would start with room for four, which is too much for a core with many quiet logs.
                log.older.reserve_exact(1);
            }
            log.older.push_back(previous);
        }
        self.oldest_first.push_back(extent.log);
    }

    fn forget_oldest(&mut self) {
        let Some(log) = self.oldest_first.pop_front() else {
            return;
        };
        let log = &mut self.by_log[log.index()];
        if log.runs_from(0).next().map(|run| run.serial) == Some(self.first_serial) {
            log.forget_oldest(1);
        }
        self.first_serial += 1;
    }
}

impl CommitMachine {
    /// The extents that a read of about `max_bytes` at `from` should fetch, oldest first. Empty if their locations are
    /// not known, or do not help.
    ///
    /// They start in one *window* of one segment: an aligned part whose size `window_bytes` gives for that segment.
    pub(crate) fn locate(
        &self,
        log: LogRef,
        from: u64,
        max_bytes: usize,
        window_bytes: impl FnOnce(Place) -> u32,
    ) -> Vec<LocatedExtent> {
        let Some(runs) = self.locations.by_log.get(log.index()) else {
            return Vec::new();
        };
        let mut extents = runs.extents_from(self.config.core, from);
        let tail = self.durable_tail(log);
        // A repair has replaced some records, and only the index knows which.
        let is_repaired = self.logs.get(log).index.overlaid().next().is_some();
        let Some(first) = extents.next().filter(|_| from < tail && !is_repaired) else {
            return Vec::new();
        };
        let mut bytes = first.len;
        // In a regrouped file the log's extents lie side by side, and a walk finds many of them in one read.
        if bytes < max_bytes as u64 && self.segments.is_regrouped(first.place.segment) {
            return Vec::new();
        }
        let window_bytes = window_bytes(first.place);
        let window = |extent: &LocatedExtent| extent.place.position / window_bytes;
        let mut located = vec![first];
        let mut end = first.end_offset;
        for extent in extents.take(READ_EXTENTS_MAX - 1) {
            if end >= tail || bytes >= max_bytes as u64 || window(&extent) != window(&first) {
                break;
            }
            bytes += extent.len;
            end = extent.end_offset;
            located.push(extent);
        }
        if let Some(last) = located.last_mut() {
            last.end_offset = end.min(tail);
        }
        located
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::extent::ExtentKind;

    /// Notes the extent with the one record `offset`.
    fn add(all: &mut Locations, log: LogRef, offset: u64, segment: u64) {
        let extent = ExtentMeta {
            log,
            kind: ExtentKind::Records,
            at: 0,
            first_offset: offset,
            record_count: 1,
            records_len: 100,
            name_len: 0,
            generation: 1,
            time_us: 0,
            latest_time_us: 0,
            changes: 0,
            tail_before: offset,
            generation_before: 1,
            place: Place::new(0, segment, 4096),
            prev: Place::NONE,
        };
        all.add(&extent);
    }

    fn is_located(all: &Locations, log: LogRef, offset: u64) -> bool {
        let mut extents = all.by_log[log.index()].extents_from(0, offset);
        extents.next().is_some()
    }

    #[test]
    fn the_oldest_locations_of_any_log_give_way_at_the_bound() {
        let mut all = Locations::default();
        let [idle, cut, busy] = [0, 1, 2].map(LogRef);
        add(&mut all, idle, 0, 1);
        add(&mut all, cut, 0, 1);
        all.on_cut(cut);
        let runs = RUNS_MAX as u64 + 10;
        for offset in 0..runs {
            if offset == 100 {
                add(&mut all, cut, 0, 101);
            }
            add(&mut all, busy, offset, offset + 1);
        }
        let held: usize = all.by_log.iter().map(|log| log.runs_from(0).count()).sum();
        assert_eq!(held, RUNS_MAX);
        assert!(!is_located(&all, idle, 0) && !is_located(&all, busy, 10));
        assert!(is_located(&all, cut, 0) && is_located(&all, busy, 11));

        all.on_base(busy, runs - 1);
        assert_eq!(all.by_log[busy.index()].older.capacity(), 0);
        assert!(is_located(&all, busy, runs - 1));
    }
}
