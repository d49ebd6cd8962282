//! Checks that run in release builds before a log loses data. A violation *halts* the log: it is refused like a damaged
//! one, cannot be emptied either, and keeps all its segments.
//!
//! Invariants:
//! - INV-S12: a log's commit offset and base are at most its tail, and the starts in its history ascend;
//! - INV-S13: the offset index of a log that holds records leads to its base and ends within the log.

use super::logs::LogState;
use super::{CommitMachine, Control, LogRef};
use crate::error::AppendError;
use crate::index::LogIndex;
use crate::usage::LogUse;

/// How the damage of a halted log begins.
const HALTED: &str = "INV-";

/// The invariant that a log's durable state violates, with its code.
pub(crate) fn violation(
    base: u64,
    tail: u64,
    control: &Control,
    index: &LogIndex,
) -> Option<String> {
    let commit = control.commit;
    if base > tail || commit > tail {
        Some(format!(
            "INV-S12: base {base} or commit offset {commit} is above the tail {tail}"
        ))
    } else if !control.history.is_sorted_by_key(|it| it.start) {
        Some("INV-S12: the generation history does not ascend".to_owned())
    } else if base < tail && !index.spans(base, tail) {
        Some(format!(
            "INV-S13: the index does not fit offsets {base}..{tail}"
        ))
    } else {
        None
    }
}

impl CommitMachine {
    /// Call before a truncation, a trim or the emptying of a log is queued.
    pub(super) fn check_before_removal(&mut self, log: LogRef) -> Result<(), AppendError> {
        let LogState {
            base,
            durable_tail,
            control,
            index,
            damage,
            ..
        } = self.logs.get(log);
        // While a damaged log is being emptied, its durable state is still the damaged one.
        if damage.is_none()
            && !self.logs.get(log).is_in_flux()
            && let Some(violation) = violation(*base, *durable_tail, control, index)
        {
            self.halt(log, &violation);
        }
        match self.damage(log).is_some_and(|it| it.starts_with(HALTED)) {
            true => Err(AppendError::Damaged),
            false => Ok(()),
        }
    }

    /// Checks INV-S5 against the logs' offset indexes, which are kept apart from the table that the sweep went by.
    pub(super) fn check_before_freeing(&mut self, segment: u64) -> bool {
        let needs_it = |entry: &LogUse| {
            let log = self.logs.by_id(entry.log)?;
            let state = self.logs.get(log);
            let is_read = state
                .index
                .reads_from((self.config.core, segment), state.base..state.durable_tail);
            (entry.end > state.base || is_read).then_some(log)
        };
        let entries = self
            .segments
            .get(segment)
            .into_iter()
            .flat_map(|it| &it.logs);
        let in_need = Vec::from_iter(entries.filter_map(needs_it));
        for log in &in_need {
            self.halt(
                *log,
                &format!("INV-S5: segment {segment} was to be freed with records of the log"),
            );
        }
        in_need.is_empty()
    }

    #[cold]
    fn halt(&mut self, log: LogRef, violation: &str) {
        let state = self.logs.get_mut(log);
        tracing::error!(log = %state.name, violation, "a log is halted and nothing of it is removed; report this as a bug, and restart the broker");
        state.index.findings = None;
        self.logs.set_damage(log, violation.into());
    }
}
