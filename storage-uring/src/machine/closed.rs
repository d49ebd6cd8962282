//! Empty logs that their owner no longer needs, such as those of a removed stream.
//!
//! A *closed* log keeps a short note of its state, from which it can be opened again. Once a single segment has anything
//! of it, that segment is freed without a state extent, and the log is gone with its note and its accepted generation.
//!
//! Invariant INV-S15: a log's last segment never goes before its others, so recovery finds either its state or nothing.

use std::collections::HashMap;

use super::CommitMachine;
use super::control::Control;
use super::logs::{LogRef, LogSeed};
use crate::error::LogError;
use crate::name::{LogId, LogName};

#[derive(Debug)]
pub(super) struct ClosedLog {
    encoded_name: Box<[u8]>,
    generation: u64,
    control: Control,
    /// As in `LogState`. If several segments hold the log, it is the newest of them.
    pub restated_in: u64,
}

pub(super) type ClosedLogs = HashMap<LogId, ClosedLog>;

impl CommitMachine {
    /// Releases the handle of an empty log, which may then vanish from the disk with its accepted generation. Opening its
    /// name again is safe at any time.
    ///
    /// Returns false if a write has to become durable first; call it again then. After true, `log` must not be used.
    /// A log that has records or damage stays as it is, and so does one that another core's directory holds too.
    pub fn close_log(&mut self, log: LogRef, time_us: u64, now_us: u64) -> bool {
        if !self.may_close(log) || self.try_close_log(log) {
            return true;
        }
        if !self.has_state_in_last_segment(log) && !self.is_ending() {
            self.restate(log, time_us, now_us);
        }
        false
    }

    /// [`Self::close_log`] if that takes no write. Returns whether the log was closed.
    pub(crate) fn try_close_log(&mut self, log: LogRef) -> bool {
        let state = self.logs.get(log);
        let is_ready = self.is_settled(log)
            && !state.restating
            && !state.awaits_state
            && self.has_state_in_last_segment(log);
        if !(is_ready && self.may_close(log)) {
            return false;
        }
        self.forget_handle(log);
        let state = self.logs.close(log);
        if self.segments.segments_of(state.id).next().is_some() {
            let closed = ClosedLog {
                encoded_name: state.encoded_name,
                generation: state.generation,
                control: state.control,
                restated_in: state.restated_in,
            };
            self.closed_logs.insert(state.id, closed);
        }
        true
    }

    fn may_close(&self, log: LogRef) -> bool {
        let state = self.logs.get(log);
        state.handle == log
            && state.tail == 0
            && state.damage.is_none()
            && !self.moved.was_elsewhere(log, state.id)
    }

    /// Whether the log's other segments can be freed without a further state extent.
    fn has_state_in_last_segment(&self, log: LogRef) -> bool {
        let state = self.logs.get(log);
        let mut newest_first = self.segments.segments_of(state.id).rev();
        let newest = newest_first.next();
        newest_first.next().is_none() || newest == Some(state.restated_in)
    }

    fn forget_handle(&mut self, log: LogRef) {
        let state = self.logs.get_mut(log);
        self.trims.remove(log, state);
        if state.commit_is_unsaved {
            self.commit_offsets.unsaved.retain(|other| *other != log);
        }
        if state.base_rise_is_unpolled {
            self.raised.retain(|other| *other != log);
        }
        self.pins.remove(&log);
        self.repairs.forget(log);
    }

    /// Opens a log. If it is closed, its note takes the place of `seed`.
    pub(super) fn open_or_reopen(
        &mut self,
        name: &LogName,
        seed: LogSeed,
    ) -> Result<LogRef, LogError> {
        let id = name.id();
        if let Some(log) = self
            .logs
            .find(name)?
            .filter(|log| self.reopened.remove(log))
        {
            return Ok(log);
        }
        let Some(closed) = self.closed_logs.get(&id) else {
            return self.logs.add(name, seed);
        };
        if let Some(other) = LogName::decode(&closed.encoded_name).filter(|other| other != name) {
            return Err(LogError::IdCollision {
                log: name.to_string(),
                other: other.to_string(),
            });
        }
        let seed = LogSeed {
            generation: closed.generation,
            control: closed.control.clone(),
            restated_in: closed.restated_in,
            ..LogSeed::default()
        };
        let log = self.logs.add(name, seed)?;
        self.closed_logs.remove(&id);
        if let Some(segment) = self.segments.segments_of(id).next_back() {
            // If the log's last segment is being freed, a state extent must precede its next event, or recovery would find a gap.
            self.logs.get_mut(log).awaits_state = !self.reclaim.try_keep(segment);
        }
        // Also because closed logs get none after damage.
        self.repairs.owe_state(log);
        Ok(log)
    }

    /// Opens closed logs whose last segment is unneeded while an older one stays, so that they get a state extent.
    pub(super) fn reopen_closed(&mut self, logs: &[LogId]) {
        for id in logs {
            let closed = self.closed_logs.get(id);
            if let Some(name) = closed.and_then(|closed| LogName::decode(&closed.encoded_name)) {
                // The name was open before, so it fits and has no rival.
                let log = self.open_or_reopen(&name, LogSeed::default());
                self.reopened.extend(log);
            }
        }
    }

    /// Closes the logs of [`Self::reopen_closed`] again, once their state extents are durable.
    pub(super) fn close_reopened(&mut self) {
        let mut reopened = std::mem::take(&mut self.reopened);
        reopened.retain(|log| !self.try_close_log(*log));
        self.reopened = reopened;
    }

    /// Drops the notes of the closed logs of which only `segment`, which has been freed, had anything.
    pub(super) fn forget_closed_in(&mut self, segment: u64) {
        let Some(freed) = self
            .segments
            .get(segment)
            .filter(|_| !self.closed_logs.is_empty())
        else {
            return;
        };
        for entry in &freed.logs {
            if self.segments.is_only_segment(entry.log, segment) {
                self.closed_logs.remove(&entry.log);
            }
        }
        self.closed_logs.shrink_to(2 * self.closed_logs.len());
    }
}
