//! The methods of `RecoveredSet`, the result of recovery, through which each core takes its logs and segments.

use std::ops::Range;

use super::{BlindSpot, CoreEnd, Logs, RecoveredLog, RecoveredSet, RecoveryReport};
use crate::error::LogError;
use crate::format::freed::FreedRuns;
use crate::index::LogIndex;
use crate::machine::repair::Findings;
use crate::machine::{LogSeed, Loss};
use crate::name::LogName;
use crate::offsets::Offsets;
use crate::usage::SegmentTable;

impl RecoveredSet {
    /// What recovery did and found.
    pub fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// The end of the core log of `core`, and the numbers of its next commit group and segment.
    pub(crate) fn core_end(&self, core: u16) -> CoreEnd {
        let fresh = CoreEnd {
            log_end: (0, 0),
            next_group: 1,
            next_segment: 1,
        };
        self.ends.get(&core).copied().unwrap_or(fresh)
    }

    /// Names of the logs found; logs whose name was lost are left out.
    pub(crate) fn log_names(&self) -> Vec<LogName> {
        let logs = self.logs.lock();
        let mut names: Vec<LogName> = logs.values().filter_map(|log| log.name.clone()).collect();
        names.sort();
        names
    }

    /// Those of `log_names` that are damaged, or whose offsets `is_unused` does not accept.
    pub fn logs_with_data(&self, is_unused: impl Fn(&Range<u64>) -> bool) -> Vec<LogName> {
        let logs = self.logs.lock();
        logs.values()
            .filter(|log| !log.offsets.as_ref().is_some_and(&is_unused))
            .filter_map(|log| log.name.clone())
            .collect()
    }

    /// Each recovered log that has accepted a generation, with the highest one. Logs whose name was lost are left out.
    pub fn accepted(&self) -> Vec<(LogName, u64)> {
        let logs = self.logs.lock();
        let of_log = |log: &RecoveredLog| Some((log.name.clone()?, log.accepted));
        let found = logs.values().filter_map(of_log);
        found.filter(|(_, accepted)| *accepted > 0).collect()
    }

    /// The logs that no core has taken yet and that were last written on `core` in a run with `core_count` cores. A log
    /// changes cores only when the number of cores changes, so `core` still owns them. After
    /// [`Self::assign_logs`], they are the logs that `core` was given.
    pub(crate) fn logs_at_home(&self, core: u16, core_count: u16) -> Vec<LogName> {
        if let Some(assigned) = self.assigned_to(core) {
            return assigned;
        }
        let logs = self.logs.lock();
        let at_home = logs
            .values()
            .filter(|log| log.taken_by.is_none() && log.seed.home == Some((core, core_count)));
        let mut names: Vec<LogName> = at_home.filter_map(|log| log.name.clone()).collect();
        names.sort();
        names
    }

    /// The initial state of a log that recovery did not find: empty, and marked damaged if all its records may have
    /// been in a missing or unreadable part of a core log.
    pub(crate) fn unknown_seed(&self, core: u16, core_count: Option<u16>) -> LogSeed {
        let core_count = core_count.map(|it| self.data_dir.placement_id(it));
        let concerns = |spot: &&BlindSpot| {
            spot.core == core || spot.core_count.is_none() || spot.core_count != core_count
        };
        let spot = self
            .blind_spots
            .iter()
            .filter(|spot| !spot.is_restated)
            .find(concerns);
        let mut index = LogIndex::default();
        index.findings = spot.map(|_| {
            Box::new(Findings {
                loss: Loss::End,
                missing: Offsets::default(),
                corrupt: Offsets::default(),
            })
        });
        LogSeed {
            index,
            damage: spot.map(|spot| format!("all its records may be lost: {}", spot.detail).into()),
            ..LogSeed::default()
        }
    }

    /// Whether recovery found the log, or a core has opened it since.
    pub(crate) fn knows(&self, name: &LogName) -> bool {
        let logs = self.logs.lock();
        logs.contains_key(&name.id())
    }

    /// Has the cores [close](crate::machine::CommitMachine::close_log) the empty logs that `is_removed` names by name and
    /// accepted generation, in place of keeping them open. Call it before any core opens its storage.
    pub fn note_removed(&self, is_removed: impl Fn(&LogName, u64) -> bool) {
        let mut logs = self.logs.lock();
        for log in logs.values_mut().filter(|log| log.offsets == Some(0..0)) {
            log.is_removed = (log.name.as_ref()).is_some_and(|name| is_removed(name, log.accepted));
        }
    }

    pub(crate) fn is_removed(&self, name: &LogName) -> bool {
        let logs = self.logs.lock();
        logs.get(&name.id()).is_some_and(|log| log.is_removed)
    }

    /// A core has closed the log.
    pub(crate) fn forget(&self, log: crate::LogId) {
        let mut logs = self.logs.lock();
        logs.remove(&log);
        if logs.len() < logs.capacity() / 8 {
            let len = logs.len();
            logs.shrink_to(2 * len);
        }
    }

    /// Takes the locations of the damage in the directory of `core`, unless it may concern a log that is not open, or one
    /// of another core that is not whole yet.
    pub(crate) fn take_damage(
        &self,
        core: u16,
        core_count: u16,
    ) -> Option<super::accepted::Places> {
        let placement = self.data_dir.placement_id(core_count);
        let mut spots = self.blind_spots.iter().filter(|spot| spot.core == core);
        let is_own = core < core_count && spots.all(|spot| spot.core_count == Some(placement));
        let logs = self.logs.lock();
        let is_over = (is_own || self.damage.were_whole(core_count))
            && logs.values().all(|log| log.seed.damage.is_none());
        let mut segments = self.segments.lock();
        is_over.then(|| std::mem::take(&mut segments.entry(core).or_default().damaged))
    }

    /// Takes every log that was found.
    pub(crate) fn take_all(&self) -> Logs {
        let mut logs = self.logs.lock();
        logs.drain()
            .map(|(id, log)| (id, (log.name, log.seed)))
            .collect()
    }

    /// Hands a log's recovered state to `core`. A log that recovery did not find starts empty, and is marked damaged if
    /// all its records may have been lost. That decision ignores other cores' losses from runs with the same
    /// `core_count`: in those runs, only `core` can have written this log.
    pub(crate) fn take(
        &self,
        name: &LogName,
        core: u16,
        core_count: Option<u16>,
    ) -> Result<LogSeed, LogError> {
        let mut logs = self.logs.lock();
        let log = logs.entry(name.id()).or_insert_with(|| RecoveredLog {
            name: Some(name.clone()),
            seed: self.unknown_seed(core, core_count),
            accepted: 0,
            offsets: Some(0..0),
            taken_by: None,
            is_removed: false,
        });
        if let Some(held) = log.name.as_ref().filter(|held| *held != name) {
            return Err(LogError::IdCollision {
                log: name.to_string(),
                other: held.to_string(),
            });
        }
        if log.taken_by.is_some() {
            return Err(LogError::OpenElsewhere(name.to_string()));
        }
        log.taken_by = Some(core);
        let mut seed = std::mem::take(&mut log.seed);
        // Count only the log's bytes in this core's directory; `take_elsewhere` covers the other directories.
        seed.held_bytes = match self.held.get(&name.id()) {
            Some(by_core) => by_core.get(&core).copied().unwrap_or(0),
            None if seed.home.is_some_and(|(home, _)| home == core) => seed.held_bytes,
            None => 0,
        };
        let segments = self.segments.lock();
        let restated = segments
            .get(&core)
            .and_then(|of_core| of_core.restated.get(&name.id()));
        seed.restated_in = restated.copied().unwrap_or(0);
        Ok(seed)
    }

    /// Takes a log's `Remnant`s: one summary for each segment outside the directory of `core` that holds records or
    /// events of the log.
    pub(crate) fn take_elsewhere(
        &self,
        log: crate::LogId,
        core: u16,
    ) -> Vec<crate::machine::moved::Remnant> {
        let mut all = self.remnants.lock();
        let mut of_log = all.remove(&log).unwrap_or_default();
        of_log.retain(|it| it.core != core);
        of_log
    }

    /// Core directories numbered `core_count` or higher, which no core serves, that still hold extents or damage.
    pub(crate) fn retired_cores(&self, core_count: u16) -> Vec<u16> {
        let segments = self.segments.lock();
        let in_use = segments.iter().filter(|(_, it)| {
            it.table
                .iter()
                .any(|(_, segment)| !segment.logs.is_empty() || segment.is_damaged)
        });
        in_use
            .map(|(core, _)| *core)
            .filter(|core| *core >= core_count)
            .collect()
    }

    /// Hands the segments of a core directory to that core.
    pub(crate) fn take_segments(&self, core: u16) -> (SegmentTable, FreedRuns) {
        let mut segments = self.segments.lock();
        let of_core = segments.entry(core).or_default();
        (
            std::mem::take(&mut of_core.table),
            std::mem::take(&mut of_core.freed),
        )
    }
}
