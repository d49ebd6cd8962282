//! What to keep of a segment that is rewritten.

use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::rewritten::Rewritten;
use crate::name::LogId;

/// What to keep of one log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogNeed {
    /// The id of the log that this entry applies to.
    pub log: LogId,
    /// Record extents that end at or below this offset are dropped. It is the log's durable base, or `u64::MAX` if
    /// none of its records in the segment are needed.
    pub records_above: u64,
    /// Whether events other than *truncate* and *place* are dropped, because a later segment holds a durable state
    /// extent of the log.
    pub drops_events: bool,
}

/// Which segment to rewrite, and what to keep of it.
///
/// An extent that the plan drops stays obsolete whatever happens to the logs meanwhile: bases only rise, a log emptied
/// by *place* needs nothing older, and a state extent is dropped only for a newer one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RewritePlan {
    /// Sequence of the segment.
    pub segment: u64,
    /// The segment's first and last commit group, link and original end position, for the new file's headers. They must
    /// match the contents of the old file.
    pub whole: Rewritten,
    /// The logs in the segment, ascending by id.
    pub logs: Vec<LogNeed>,
    /// Length of the segment's file before the rewrite.
    pub file_bytes: u64,
    /// Estimated length of the new file.
    pub expected_bytes: u64,
    /// The rewrite is abandoned if the new file grows beyond this. A value above `file_bytes` also makes it group the
    /// extents by log.
    pub max_bytes: u64,
}

impl RewritePlan {
    pub(crate) fn regroups(&self) -> bool {
        self.max_bytes > self.file_bytes
    }

    /// Whether the rewrite is expected to free space, rather than only to regroup.
    pub(crate) fn frees_space(&self) -> bool {
        !self.regroups() || self.expected_bytes <= self.file_bytes / 2
    }

    pub(super) fn need_of(&self, log: LogId) -> Option<LogNeed> {
        let at = self.logs.binary_search_by_key(&log, |need| need.log);
        at.ok().map(|at| self.logs[at])
    }

    /// Whether to keep an extent; `None` if the plan does not list its log.
    pub fn keeps(&self, extent: &ExtentHeader) -> Option<bool> {
        let need = self.need_of(extent.log)?;
        Some(match extent.kind {
            ExtentKind::Records => extent.end_offset() > need.records_above,
            // Always kept: these events invalidate records in older segments, which may still exist.
            ExtentKind::Truncate | ExtentKind::Place => true,
            // `changes` numbers a log's events, but is 0 in format version 1. Keep such unnumbered events: recovery
            // could not tell that they were dropped on purpose.
            ExtentKind::Base | ExtentKind::Accept | ExtentKind::Begin | ExtentKind::State => {
                !need.drops_events || extent.changes == 0
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Place;
    use crate::name::LogKind;

    #[test]
    fn the_plan_keeps_only_needed_extents() {
        let extent = |log, kind, first_offset, record_count, changes| ExtentHeader {
            kind,
            log_kind: LogKind::Stream,
            log: LogId(log),
            first_offset,
            generation: 0,
            time_us: 0,
            prev: Place::NONE,
            record_count,
            records_len: 0,
            changes,
            name_len: 0,
        };
        let need = |log, records_above, drops_events| LogNeed {
            log: LogId(log),
            records_above,
            drops_events,
        };
        let plan = RewritePlan {
            segment: 4,
            whole: Rewritten {
                first_group: 1,
                last_group: 2,
                link: (3, 4096),
                end: 8192,
                newest_time_us: 0,
                durable_group: 9,
            },
            logs: vec![need(3, 10, false), need(7, u64::MAX, true)],
            file_bytes: 1,
            expected_bytes: 1,
            max_bytes: 1,
        };
        let keeps = |log, kind, first, count, changes| {
            plan.keeps(&extent(log, kind, first, count, changes))
        };
        assert_eq!(keeps(3, ExtentKind::Records, 5, 5, 1), Some(false));
        assert_eq!(keeps(3, ExtentKind::Records, 5, 6, 1), Some(true));
        assert_eq!(keeps(3, ExtentKind::Base, 10, 0, 1), Some(true));
        assert_eq!(keeps(7, ExtentKind::Records, 99, 1, 1), Some(false));
        assert_eq!(keeps(7, ExtentKind::State, 99, 0, 1), Some(false));
        assert_eq!(keeps(7, ExtentKind::Accept, 99, 0, 1), Some(false));
        assert_eq!(keeps(7, ExtentKind::Accept, 99, 0, 0), Some(true));
        assert_eq!(keeps(7, ExtentKind::Truncate, 99, 0, 1), Some(true));
        assert_eq!(keeps(7, ExtentKind::Place, 99, 0, 1), Some(true));
        assert_eq!(keeps(5, ExtentKind::Records, 0, 1, 1), None);
    }
}
