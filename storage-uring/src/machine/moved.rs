//! Retention for logs with segments in another core's directory, after the number of cores has changed.
//!
//! The core that owns the log decides what has expired there, and publishes a *release*: the offset below which
//! nothing is needed. The thread that sweeps the other directory then frees or rewrites the segments.
//!
//! Invariant: a release is published only once the log has written a state extent in this run, so that recovery no
//! longer needs the log's events in those segments. A release covers only durably trimmed records. A release never
//! falls, since the log writes nothing new to those segments.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;

use super::{CommitMachine, LogRef};
use crate::name::LogId;

/// Logs examined in one call of `expire_elsewhere`.
const STEP_LOGS: usize = 64;

/// A *remnant*: what one segment in another core's directory holds of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Remnant {
    /// One past the last offset; 0 if the segment holds only events of the log.
    pub end: u64,
    pub bytes: u64,
    pub newest_time_us: u64,
    pub core: u16,
    pub segment: u64,
}

/// The release of each log that moved to another core: the offset below which its former core directories may drop its
/// records. Shared by all cores.
#[derive(Debug, Default, Clone)]
pub(crate) struct Releases {
    below: HashMap<LogId, u64>,
    version: u64,
}

#[derive(Debug, Default)]
pub(super) struct MovedLogs {
    /// The remnants of each log that is open on this core, by ascending offset.
    remnants: BTreeMap<LogRef, Vec<Remnant>>,
    next_log: u32,
    unpublished: HashMap<LogId, u64>,
    known: Releases,
}

impl MovedLogs {
    /// The log's release, if the core that owns the log has published one.
    pub(super) fn released_below(&self, log: LogId) -> Option<u64> {
        self.known.below.get(&log).copied()
    }

    /// Whether another core's directory may still have anything of the log.
    pub(super) fn was_elsewhere(&self, log: LogRef, id: LogId) -> bool {
        self.remnants.contains_key(&log)
            || self.unpublished.contains_key(&id)
            || self.known.below.contains_key(&id)
    }

    pub(super) fn remnants_of(&self, log: LogRef) -> impl Iterator<Item = &Remnant> {
        self.remnants.get(&log).into_iter().flatten()
    }

    /// The logs that have remnants.
    pub(super) fn logs(&self) -> impl Iterator<Item = LogRef> + '_ {
        self.remnants.keys().copied()
    }

    /// Bytes of the log's remnants that end above `offset`.
    pub(super) fn bytes_above(&self, log: LogRef, offset: u64) -> u64 {
        let remnants = self.remnants.get(&log).into_iter().flatten();
        remnants
            .filter(|it| it.end > offset)
            .map(|it| it.bytes)
            .sum()
    }

    /// Shortens the log's remnants after the log was durably truncated to `offset`.
    pub(super) fn on_cut(&mut self, log: LogRef, offset: u64) {
        let remnants = self.remnants.get_mut(&log).into_iter().flatten();
        for remnant in remnants.filter(|it| it.end > offset) {
            (remnant.end, remnant.bytes) = (offset, 0);
        }
    }
}

impl CommitMachine {
    /// Registers the remnants of a log that was just opened on this core.
    pub(crate) fn adopt_elsewhere(&mut self, log: LogRef, mut remnants: Vec<Remnant>) {
        if !remnants.is_empty() {
            remnants.sort_unstable();
            self.moved.remnants.insert(log, remnants);
            // Force a new state extent: one from an earlier run may predate the log's events in other directories.
            self.logs.get_mut(log).restated_in = 0;
        }
    }

    /// Applies retention to the remnants of up to `STEP_LOGS` logs, continuing where the last call stopped.
    pub(crate) fn expire_elsewhere(&mut self, wall_us: u64, now_us: u64) {
        for _ in 0..STEP_LOGS {
            let mut later = self.moved.remnants.range(LogRef(self.moved.next_log)..);
            let Some((&log, _)) = later.next() else {
                self.moved.next_log = 0;
                return;
            };
            if self.is_ending() {
                return;
            }
            self.moved.next_log = log.0 + 1;
            if self.logs.get(log).restated_in == 0 {
                self.restate(log, wall_us, now_us);
            } else {
                self.release(log);
                if let Some((end, is_by_age)) = self.expired_end(log, wall_us) {
                    self.trim_to(log, end, is_by_age, wall_us, now_us);
                }
            }
        }
    }

    fn release(&mut self, log: LogRef) {
        let state = self.logs.get(log);
        let remnants = self.moved.remnants.entry(log).or_default();
        remnants.retain(|it| it.end > state.base);
        let mut below = state.base;
        if remnants.is_empty() {
            self.moved.remnants.remove(&log);
            below = u64::MAX;
        }
        if self.moved.released_below(state.id) < Some(below) {
            self.moved.unpublished.insert(state.id, below);
        }
    }

    /// If retention allows trimming the log's oldest remnant: its end offset, and whether the age limit is the reason.
    fn expired_end(&mut self, log: LogRef, wall_us: u64) -> Option<(u64, bool)> {
        let state = self.logs.get(log);
        let keep = state.retention;
        let oldest = *self.moved.remnants.get(&log)?.first()?;
        let elsewhere = self.moved.bytes_above(log, oldest.end);
        // `held_bytes` is a cheap upper bound on `segments.bytes_above`, so testing it first often saves that scan.
        let kept = state.expiry.kept_bytes(keep.bytes);
        let is_surplus = kept > 0
            && elsewhere + state.held_bytes >= kept
            && elsewhere + self.segments.bytes_above(state.id, oldest.end) >= kept;
        let is_old = keep.is_expired(oldest.newest_time_us, wall_us) && {
            let end = self.expired_below(log, wall_us);
            let due = &mut self.logs.get_mut(log).expiry.due;
            *due = end.max(*due);
            end >= oldest.end
        };
        (is_surplus || is_old).then_some((oldest.end, is_old))
    }

    /// The offset below which all of the log's records have expired, in any core's directory. In this core's directory,
    /// the records below `end` have expired, and those in the first unexpired segment end at `next`.
    pub(super) fn expired_elsewhere_below(
        &self,
        log: LogRef,
        end: u64,
        next: u64,
        wall_us: u64,
    ) -> u64 {
        let state = self.logs.get(log);
        let remnants = self.moved.remnants.get(&log).into_iter().flatten();
        let mut expired = state.base;
        for remnant in remnants.filter(|it| it.end > state.base && it.end < next) {
            if !state.retention.is_expired(remnant.newest_time_us, wall_us) {
                // Stop before this unexpired remnant, whose start offset is unknown. If it ends at or below `end`, it
                // may start as early as `expired`. Otherwise it starts at or above `end`.
                return if remnant.end <= end {
                    expired
                } else {
                    expired.max(end)
                };
            }
            expired = remnant.end;
        }
        expired.max(end)
    }

    /// Publishes this core's releases and reads those of the other cores. If the lock is taken, leaves that to the
    /// next call.
    pub(crate) fn exchange_releases(&mut self, shared: &Mutex<Releases>) {
        let Some(mut shared) = shared.try_lock() else {
            return;
        };
        shared.version += u64::from(!self.moved.unpublished.is_empty());
        shared.below.extend(self.moved.unpublished.drain());
        if shared.version != self.moved.known.version {
            self.moved.known.clone_from(&shared);
            self.reclaim.note_change();
        }
    }

    /// For the directory of a core that no longer exists: seals the newest segment if it holds extents, so that it can
    /// be freed. An empty commit group does that, because the first group of a run always starts a new segment.
    pub(crate) fn leave_newest_segment(&mut self) {
        if self.entry(self.durable_segment, 0).is_some() {
            self.force_group();
        }
    }
}
