//! Logs that span several core directories, because the number of cores changed between runs.
//!
//! Each directory's `SegmentTable` (what each segment holds of each log) is built from that directory alone. This
//! module removes from it the records that were later truncated on another core, and counts a log's bytes separately
//! for each directory: the log's core sweeps only its own directory, and tracks the log's data in each segment
//! elsewhere as a `Remnant`.

use std::collections::{HashMap, HashSet};

use super::Logs;
use super::events::Chapters;
use crate::machine::moved::Remnant;
use crate::name::LogId;
use crate::usage::SegmentTable;

/// A core directory: its number, its segment table, and the boot epoch in which each segment was written, if known.
pub(crate) struct Directory<'a> {
    pub core: u16,
    pub table: &'a mut SegmentTable,
    pub epochs: &'a HashMap<u64, u64>,
}

/// The logs that span several directories. `cuts` holds, by log, core and boot epoch, the lowest offset to which the
/// log was truncated after that epoch.
#[derive(Debug, Default)]
pub(crate) struct Moved {
    cuts: HashMap<(LogId, u16, u64), u64>,
    logs: HashSet<LogId>,
}

impl Moved {
    /// Finds the logs that span several directories, and their later truncations.
    pub(super) fn find(cores: &[(u16, Chapters)]) -> Self {
        let mut found = Self::default();
        if cores.len() < 2 {
            return found;
        }
        let mut first_core: HashMap<LogId, u16> = HashMap::new();
        for (core, chapters) in cores {
            for log in chapters.logs.keys() {
                if *first_core.entry(*log).or_insert(*core) != *core {
                    found.logs.insert(*log);
                }
            }
        }
        for log in &found.logs {
            let mut pieces = Vec::new();
            for (core, chapters) in cores {
                for chapter in chapters.logs.get(log).into_iter().flatten() {
                    pieces.push((chapter.epoch, *core, chapter.lowest()));
                }
            }
            pieces.sort_unstable();
            // Going back from the newest boot epoch, track the lowest tail that the log has had since.
            let mut cut = u64::MAX;
            for (epoch, core, lowest) in pieces.into_iter().rev() {
                found.cuts.insert((*log, core, epoch), cut);
                cut = cut.min(lowest);
            }
        }
        found
    }

    /// Removes the records that were truncated in a later boot epoch from a directory's segment table.
    pub(super) fn cut(&self, directory: &mut Directory<'_>) {
        if self.logs.is_empty() {
            return;
        }
        let mut cuts = Vec::new();
        for (seq, segment) in directory.table.iter() {
            let Some(epoch) = directory.epochs.get(&seq) else {
                // The segment's header is damaged, so its boot epoch is unknown. Skipping it only delays freeing the
                // segment.
                continue;
            };
            for (at, entry) in segment.logs.iter().enumerate() {
                let cut = self.cuts.get(&(entry.log, directory.core, *epoch));
                cuts.extend(
                    cut.filter(|cut| **cut < entry.end)
                        .map(|cut| (seq, at, *cut)),
                );
            }
        }
        for (seq, at, end) in cuts {
            directory.table.cut_entry(seq, at, end);
        }
    }

    /// For each log that spans several directories, adds its untrimmed bytes in `directory` to `held`.
    pub(super) fn count(&self, directory: &Directory<'_>, logs: &Logs, held: &mut Held) {
        if self.logs.is_empty() {
            return;
        }
        for (_, segment) in directory.table.iter() {
            for entry in segment.logs.iter().filter(|it| self.logs.contains(&it.log)) {
                let base = logs.get(&entry.log).map_or(0, |(_, seed)| seed.base);
                if entry.end > base {
                    let of_log = held.entry(entry.log).or_default();
                    *of_log.entry(directory.core).or_default() += entry.bytes;
                }
            }
        }
    }
}

/// For each log that spans several core directories, its bytes in each.
pub(crate) type Held = HashMap<LogId, HashMap<u16, u64>>;

pub(super) type Remnants = HashMap<LogId, Vec<Remnant>>;

/// For each log, its end offset and bytes in each segment. Covers all core directories, since it is not yet known which
/// core will own the log.
pub(super) fn remnants(cores: &HashMap<u16, super::CoreSegments>) -> Remnants {
    let mut all = Remnants::new();
    for (core, of_core) in cores {
        for (seq, segment) in of_core.table.iter() {
            for entry in &segment.logs {
                all.entry(entry.log).or_default().push(Remnant {
                    end: entry.end,
                    bytes: entry.bytes,
                    newest_time_us: segment.newest_time_us,
                    core: *core,
                    segment: seq,
                });
            }
        }
    }
    all
}
