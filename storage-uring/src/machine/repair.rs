//! Repairs a log in place: tracks its unreadable records, and stores copies of them that another replica supplies.
//!
//! Such a copy is a *patch*: a record extent below the tail, which is in no chain of back pointers and takes precedence
//! over what was stored at its offsets before. A repair removes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::group::{ExtentMeta, NewRecord, Waiter};
use super::{CommitMachine, LogRef};
use crate::error::AppendError;
use crate::format::Place;
use crate::offsets::Offsets;
use crate::walk::Unreadable;

/// What a log that recovery refused has lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Only records, at known offsets.
    Records,
    /// Perhaps also its newest records and events. What is left is a state that the log once had.
    End,
    /// An event before its end, so its state is unknown. It can only be emptied.
    State,
}

/// What recovery knows of a refused log that can be reopened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Findings {
    pub loss: Loss,
    /// Offsets without an extent, or whose extents a lost event may have truncated.
    pub missing: Offsets,
    /// Offsets of records that fail their checksums.
    pub corrupt: Offsets,
}

#[derive(Debug)]
struct Faults {
    /// The offsets that have to be read again or patched.
    offsets: Offsets,
    /// Those of them that a read has met since `take_failed`.
    failed: Offsets,
    /// Describes the first fault.
    detail: Arc<str>,
}

#[derive(Debug, Default)]
pub(super) struct Repairs {
    unreadable: BTreeMap<LogRef, Faults>,
    redirects: BTreeMap<LogRef, u64>,
    /// Logs that are owed a state extent.
    to_restate: BTreeSet<LogRef>,
    /// The segment and position at which the core log ended when all logs were last restated.
    restated_at: (u64, u64),
    /// The group that ended there, until `poll_restated` has returned it.
    restated_group: Option<u64>,
}

impl Repairs {
    pub(super) fn on_redirect(&mut self, log: LogRef) {
        *self.redirects.entry(log).or_default() += 1;
    }

    pub(super) fn owe_state(&mut self, log: LogRef) {
        self.to_restate.insert(log);
    }

    /// The log was closed.
    pub(super) fn forget(&mut self, log: LogRef) {
        self.unreadable.remove(&log);
        self.redirects.remove(&log);
        self.to_restate.remove(&log);
    }

    /// A full disk has undone a state extent of the log.
    pub(super) fn on_state_undone(&mut self, log: LogRef) {
        if self.restated_group.is_some() {
            self.to_restate.insert(log);
        }
    }
}

impl CommitMachine {
    /// What a refused log has lost; `None` if the log is usable.
    pub fn loss(&self, log: LogRef) -> Option<Loss> {
        let state = self.logs.get(log);
        let findings = state.index.findings.as_ref();
        let loss = findings.map_or(Loss::State, |it| it.loss);
        state.damage.as_ref().map(|_| loss)
    }

    /// Makes a refused log usable with the records that it has. Those that it lacks below `tail`, or below its own tail
    /// if that is higher, are [unreadable](Self::unreadable). Returns false if that is impossible.
    ///
    /// After [`Loss::End`] the caller must know that no acknowledgement depends on what may be missing beyond.
    pub fn reopen(&mut self, log: LogRef, tail: u64) -> bool {
        let state = self.logs.get_mut(log);
        let Some((mut found, detail)) = state.index.findings.take().zip(state.damage.clone())
        else {
            return false;
        };
        let tail = tail.max(state.tail);
        found.missing.insert(state.tail..tail);
        (state.damage, state.tail, state.durable_tail) = (None, tail, tail);
        state.control.history.retain(|it| it.start <= tail);
        for offsets in found.missing.iter() {
            state.index.overlay(offsets, Place::NONE);
        }
        for offsets in found.missing.iter().chain(found.corrupt.iter()) {
            self.note_unreadable(log, offsets, &detail);
        }
        // Without a state extent, the next recovery would doubt the log's end again.
        self.repairs.to_restate.insert(log);
        true
    }

    /// Notes the damage that a read has met. Returns whether some of it is new.
    pub(crate) fn on_unreadable(&mut self, log: LogRef, met: &Unreadable) -> bool {
        let first = met.offsets.iter().next().unwrap_or_default().start;
        let detail = format!("offset {first} cannot be read: {}", met.error);
        let mut is_new = false;
        for offsets in met.offsets.iter() {
            is_new |= self.unreadable_end(log, offsets.start) < Some(offsets.end);
            self.note_unreadable(log, offsets, &detail);
        }
        is_new
    }

    pub(super) fn note_unreadable(&mut self, log: LogRef, offsets: Range<u64>, detail: &str) {
        let held = offsets.start.max(self.base(log))..offsets.end.min(self.durable_tail(log));
        if !held.is_empty() {
            let faults = self
                .repairs
                .unreadable
                .entry(log)
                .or_insert_with(|| Faults {
                    offsets: Offsets::default(),
                    failed: Offsets::default(),
                    detail: detail.into(),
                });
            faults.offsets.insert(held.clone());
            faults.failed.insert(held);
        }
    }

    /// The records at `offsets` were read, patched or dropped.
    #[inline]
    pub(crate) fn forget_unreadable(&mut self, log: LogRef, offsets: Range<u64>) {
        if let Some(faults) = self.repairs.unreadable.get_mut(&log) {
            faults.offsets.remove(&offsets);
            faults.failed.remove(&offsets);
            if faults.offsets.is_empty() {
                self.repairs.unreadable.remove(&log);
                self.retry_failed_rewrites();
            }
        }
    }

    /// The offsets of a log that could not be read, ascending. A failed read adds all records that the same fault
    /// makes unreadable; a successful read or a patch takes offsets off the list.
    pub fn unreadable(&self, log: LogRef) -> Vec<Range<u64>> {
        let known = self.repairs.unreadable.get(&log).into_iter();
        known.flat_map(|faults| faults.offsets.iter()).collect()
    }

    /// The [unreadable](Self::unreadable) offsets that reads have met since the last call, be it once more.
    pub fn take_failed(&mut self, log: LogRef) -> Offsets {
        let faults = self.repairs.unreadable.get_mut(&log);
        faults
            .map(|faults| std::mem::take(&mut faults.failed))
            .unwrap_or_default()
    }

    /// Counts the log's patches and relinks, after each of which a failed read may succeed.
    pub(crate) fn redirects(&self, log: LogRef) -> u64 {
        self.repairs.redirects.get(&log).copied().unwrap_or(0)
    }

    /// The end of the unreadable range that holds `offset`.
    pub(crate) fn unreadable_end(&self, log: LogRef, offset: u64) -> Option<u64> {
        self.repairs.unreadable.get(&log)?.offsets.end_of(offset)
    }

    /// Whether the record at `offset`, or the one before it, is known to be unreadable.
    pub(crate) fn is_at_damage(&self, log: LogRef, offset: u64) -> bool {
        let faults = self.repairs.unreadable.get(&log);
        faults.is_some_and(|faults| {
            faults.offsets.contains(offset) || faults.offsets.contains(offset.saturating_sub(1))
        })
    }

    pub(super) fn all_unreadable(&self) -> impl Iterator<Item = (LogRef, &Offsets)> {
        self.repairs
            .unreadable
            .iter()
            .map(|(log, faults)| (*log, &faults.offsets))
    }

    /// The logs that are refused or have unreadable records, each with a description.
    pub fn damaged_logs(&self) -> impl Iterator<Item = (LogRef, &str)> {
        let mut logs = self.logs.ever_damaged().clone();
        logs.extend(self.repairs.unreadable.keys());
        // The handle of a closed log leads to the log that has taken its index.
        logs.retain(|log| self.logs.get(*log).handle == *log);
        logs.into_iter().filter_map(|log| {
            let unreadable = || Some(&*self.repairs.unreadable.get(&log)?.detail);
            Some((log, self.damage(log).or_else(unreadable)?))
        })
    }

    /// Queues copies of the durable records from offset `first` on, which replace those. The other arguments and the
    /// completion are those of [`Self::append`].
    pub fn patch<'a, I>(
        &mut self,
        at: (LogRef, u64),
        times: (u64, u64),
        payloads: I,
        labels: &[(usize, &[u8])],
        token: u64,
    ) -> Result<(), AppendError>
    where
        I: ExactSizeIterator<Item = &'a [u8]> + Clone,
    {
        self.queue_patch(at, times, payloads, labels, Some(token))
    }

    /// Without a `token` there is no completion.
    pub(super) fn queue_patch<'a, I>(
        &mut self,
        (log, first): (LogRef, u64),
        (time_us, now_us): (u64, u64),
        payloads: I,
        labels: &[(usize, &[u8])],
        token: Option<u64>,
    ) -> Result<(), AppendError>
    where
        I: ExactSizeIterator<Item = &'a [u8]> + Clone,
    {
        self.check_usable(log)?;
        let state = self.logs.get(log);
        let (tail, generation) = (state.tail, state.generation);
        let range = first..first.saturating_add(payloads.len() as u64);
        if first < state.queued_base || range.end > state.settled_tail() {
            return Err(AppendError::OutOfRange);
        }
        let total = self.check_fits(log, payloads.clone(), labels)?;
        self.check_queue(total)?;
        self.check_space_for_records(log, total, None)?;
        // A patch gets commit groups of its own, so that it shares no extent with an append.
        self.close_open();
        self.logs.get_mut(log).tail = first;
        let mut first_group = None;
        for (index, payload) in payloads.enumerate() {
            let begun = &labels[..labels.partition_point(|(at, _)| *at <= index)];
            let record = NewRecord {
                payload,
                label: begun.last().map_or(&[], |(_, label)| label),
                has_same_label: false,
            };
            self.ensure_room(log, None, generation, now_us, record.len());
            let Some(open) = self.open.as_mut() else {
                break;
            };
            first_group = first_group.or(Some((open.ordinal, open.position)));
            open.push_record(
                self.writer.tail(),
                &mut self.logs,
                log,
                generation,
                time_us,
                record,
            );
            if let Some(extent) = open.lists.extents.last_mut() {
                (extent.prev, extent.tail_before) = (Place::PATCH, tail);
            }
        }
        self.logs.get_mut(log).tail = tail;
        self.close_open();
        if let Some(token) = token {
            self.wait_for_newest(Waiter {
                token,
                log,
                range,
                first_group,
                refused: None,
            });
        }
        Ok(())
    }

    #[cold]
    pub(super) fn apply_patch(&mut self, extent: &ExtentMeta) {
        let offsets = extent.first_offset..extent.first_offset + u64::from(extent.record_count);
        let state = self.logs.get_mut(extent.log);
        state.index.overlay(offsets.clone(), extent.place);
        self.repairs.on_redirect(extent.log);
        self.segments.on_patch(state.id, offsets.end);
        self.forget_unreadable(extent.log, offsets);
    }

    /// Has the sweep give every log a state extent after damage at this position. Damage may hide whose extents it
    /// destroyed, and the next recovery would then doubt the end of each log that has written nothing since.
    pub(crate) fn restate_after(&mut self, segment: u64, position: u64) {
        if (segment, position) >= self.repairs.restated_at {
            self.repairs.restated_at = (self.durable_segment, self.durable_end);
            self.repairs.restated_group = Some(self.durable_group);
            self.repairs.to_restate.extend(self.logs.refs());
        }
    }

    /// Queues state extents that logs are owed.
    pub(super) fn restate_owed(&mut self, wall_us: u64, now_us: u64) {
        let owed = self.repairs.to_restate.iter().take(self.step_entries);
        for log in Vec::from_iter(owed.copied()) {
            let may_queue = !self.is_ending();
            // The damage may have taken the only copy of the log's name.
            self.logs.get_mut(log).named_in = 0;
            if self.damage(log).is_some() || (may_queue && self.restate(log, wall_us, now_us)) {
                self.repairs.to_restate.remove(&log);
            }
        }
    }

    /// Whether every log is whole, and the state extents that say so are durable.
    pub(crate) fn is_repaired(&self) -> bool {
        self.repairs.to_restate.is_empty()
            && self.damaged_logs().next().is_none()
            && !self.logs.iter().any(|state| state.restating)
            && self
                .moved
                .logs()
                .all(|log| self.logs.get(log).restated_in > 0)
    }

    /// Once the damage is repaired, returns the group after which every log has a durable state extent.
    pub(crate) fn poll_restated(&mut self) -> Option<u64> {
        self.repairs.restated_group.filter(|_| self.is_repaired())?;
        self.repairs.restated_group.take()
    }

    /// No log suffers from the damage that recovery found, so its segments may be freed like others.
    pub(crate) fn on_damage_accepted(&mut self) {
        self.segments.is_damage_accepted = true;
        self.reclaim.note_change();
    }
}
