//! Damage that is found while the storage runs, by a reader or by the scrub.
//!
//! The scrub reports only which segment is damaged. Reading that segment's records again, log by log, shows which logs
//! are affected, so that a replicated log can be rebuilt.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::core::Core;
use super::Storage;
use crate::error::ReadError;
use crate::machine::LogRef;
use crate::name::LogName;

const VERIFY_BYTES: usize = 256 << 10;

pub(super) struct ReadDamage {
    pub offset: u64,
    /// The log's count of truncations at the time of the read; a later truncation may have dropped the record.
    pub cuts: u32,
    pub detail: String,
}

#[derive(Default)]
pub(super) struct FoundDamage {
    pub by_log: HashMap<LogRef, ReadDamage>,
    /// The segments in which a read has found damage, as (core directory, sequence number).
    pub segments: HashSet<(u16, u64)>,
}

impl Core {
    fn read_damage(&self, log: LogRef) -> Option<&str> {
        let (met, state) = (self.met.by_log.get(&log)?, self.machine.log_state(log));
        (met.offset >= state.base && met.cuts == state.cuts).then_some(&met.detail)
    }

    /// Logs that recovery refused or in which a read found damage, each with a description.
    pub(super) fn damaged_logs(&self) -> Vec<(LogName, String)> {
        let refused = self
            .machine
            .each_log()
            .filter_map(|log| Some((log, log.damage.as_deref()?)));
        let met = self.met.by_log.keys();
        let met =
            met.filter_map(|log| Some((self.machine.log_state(*log), self.read_damage(*log)?)));
        refused
            .chain(met)
            .map(|(log, detail)| (LogName::clone(&log.name), detail.to_owned()))
            .collect()
    }
}

impl Storage {
    /// If a read has found damage in the log and no write to it is in flight, refuses the log as recovery would have.
    /// It then accepts only [`ControlEvent::Place`](crate::ControlEvent::Place). Returns whether the log was refused.
    pub fn refuse_if_damaged(&self, log: LogRef) -> bool {
        let mut core = self.shared.core.borrow_mut();
        let Some(detail) = core.read_damage(log).map(Arc::from) else {
            return false;
        };
        let is_refused = core.machine.refuse(log, detail);
        if is_refused {
            core.met.by_log.remove(&log);
        }
        is_refused
    }

    /// Rereads the untrimmed records in this core's segments in which the scrub found damage, so that
    /// [`Self::damaged_logs`] names their logs. A segment whose damaged records have all been dropped since is taken
    /// off the scrub's list.
    pub async fn verify_damaged_segments(&self) {
        let (index, scrub) = {
            let core = self.shared.core.borrow();
            (core.config.core_index, Arc::clone(&core.scrub))
        };
        let damaged: Vec<_> = scrub.damaged().keys().copied().collect();
        for segment in damaged.into_iter().filter(|(core, _)| *core == index) {
            let parts = self.shared.core.borrow().machine.records_in(segment.1);
            let mut is_whole = true;
            for (log, offsets) in parts {
                is_whole &= self.is_readable(log, offsets).await;
            }
            // If no read has found the damage, it may be in a header that the next recovery needs: keep reporting it.
            if is_whole && self.shared.core.borrow().met.segments.contains(&segment) {
                scrub.damaged().remove(&segment);
                tracing::info!(
                    core = index,
                    segment = segment.1,
                    "the damaged records of a segment are no longer needed"
                );
            }
        }
    }

    async fn is_readable(&self, log: LogRef, mut offsets: std::ops::Range<u64>) -> bool {
        if self.shared.core.borrow().read_damage(log).is_some() {
            return false;
        }
        while !offsets.is_empty() {
            match self.read(log, offsets.start, VERIFY_BYTES).await {
                Ok(batch) if batch.next_offset > offsets.start => offsets.start = batch.next_offset,
                Err(ReadError::Trimmed { base, .. }) if base > offsets.start => {
                    offsets.start = base
                }
                Ok(_) | Err(_) => return false,
            }
        }
        true
    }
}
