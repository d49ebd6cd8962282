//! Damage that is found while the storage runs, by a reader or by the scrub.
//!
//! The scrub reports only which segment is damaged, and a reader only the records that it wanted. Every core then
//! *verifies* the segment: it reads those records of its logs that a survey does not show to be intact. That lists
//! them as unreadable, so that a replicated log can be repaired. Those that it can read are stored again: their commit's
//! header is lost, so the next start would not find them.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::time::Duration;

use shard_executor::rt::{sleep, yield_if_needed};

use super::core::Core;
use super::{Shared, Storage, read};
use crate::ReadBatch;
use crate::error::{AppendError, ReadError};
use crate::format::Place;
use crate::known_damage::{PendingSurvey, Round};
use crate::machine::{LogRef, Loss};
use crate::name::LogName;
use crate::offsets::Offsets;
use crate::segment_index::scrub::Notice;
use crate::survey::SegmentId;
use crate::walk::Unreadable;

/// How often a task looks whether a survey has ended.
const SURVEY_POLL: Duration = Duration::from_millis(5);

/// The records of one log that a survey has not shown to be intact.
struct Suspects {
    log: LogRef,
    offsets: Offsets,
    /// Where the segment ended at the survey, if it can still get patches.
    surveyed_end: Option<u64>,
}

#[derive(Default)]
pub(super) struct FoundDamage {
    /// The records that this core has yet to read in each verification. No entry while it surveys or reads.
    suspects: BTreeMap<Round, Vec<Suspects>>,
    /// The unreadable extent headers before which a search has found nothing.
    searched: HashSet<(SegmentId, u32)>,
}

impl Core {
    /// Logs that recovery refused or in which a read found damage, each with a description.
    pub(super) fn damaged_logs(&self) -> Vec<(LogName, String)> {
        let named =
            |(log, detail): (_, &str)| (self.machine.log_name(log).clone(), detail.to_owned());
        self.machine.damaged_logs().map(named).collect()
    }

    pub(super) fn on_unreadable(&mut self, log: LogRef, met: &Unreadable) {
        let place = met.place;
        if !self.machine.on_unreadable(log, met) || !place.is_some() {
            return;
        }
        self.scrubber
            .notify(Notice::Suspect(place.core, place.segment));
        let known = &self.recovered.damage;
        known.on_failed_read(place.segment_id());
        let is_own = place.core == self.config.core_index;
        // An I/O error may pass, so it is left to the scrub, which reads only this core's directory.
        if is_own && matches!(met.error, ReadError::Io(_)) {
            return;
        }
        known.begin_round(place.segment_id(), self.config.core_count);
        if is_own {
            self.machine
                .restate_after(place.segment, place.position.into());
        }
    }

    /// Passes the scrub's findings to all cores, and ends those that are repaired. Call it at each tick.
    pub(super) fn review_damage(&mut self) {
        let known = &self.recovered.damage;
        known.on_tick();
        self.met.suspects.retain(|round, suspects| {
            let is_over = suspects.is_empty() && !self.machine.has_unreadable_in(round.segment);
            if is_over {
                known.end_round(round.segment, self.config.core_index);
            }
            !is_over
        });
        self.scrub.damaged().retain(|&(core, segment), _| {
            let is_over = known.on_failed_scrub((core, segment), self.config.core_count);
            if is_over {
                tracing::info!(
                    core,
                    segment,
                    "the damaged records of a segment are no longer needed"
                );
            }
            !is_over
        });
        self.record_repairs();
    }

    pub(super) fn record_repairs(&mut self) {
        self.recorder
            .on_tick(&mut self.machine, &self.recovered, &self.scrubber);
    }

    fn start_survey(&self, segment: SegmentId, needed: u64) -> Option<PendingSurvey> {
        let written_end = self.written_end(segment.0, segment.1);
        self.recovered
            .damage
            .survey(&self.recovered.data_dir, segment, needed, written_end)
    }
}

/// Waits for a survey that covers `segment` up to position `needed`.
async fn survey(shared: &Shared, segment: SegmentId, needed: u64) -> PendingSurvey {
    let mut pending = None;
    loop {
        pending = pending.or_else(|| shared.core.borrow().start_survey(segment, needed));
        if let Some(survey) = pending.take_if(|survey| survey.get().is_some()) {
            return survey;
        }
        sleep(SURVEY_POLL).await;
    }
}

/// Makes the records before the unreadable header at `broken` reachable. Returns whether the read of `offset` is worth
/// repeating.
pub(super) async fn relink(shared: &Shared, log: LogRef, offset: u64, broken: Place) -> bool {
    let key = (broken.segment_id(), broken.position);
    let search = {
        let core = shared.core.borrow();
        if core.machine.log_state(log).is_in_flux() || core.met.searched.contains(&key) {
            return false;
        }
        core.machine.plan_search(log, offset, broken)
    };
    let Some(search) = search else {
        return false;
    };
    let planned_at = read::index_version(shared, log);
    for limit in &search.limits {
        let survey = survey(shared, limit.segment_id(), limit.position.into()).await;
        if read::index_version(shared, log) != planned_at {
            return true;
        }
        if let Some(found) = search.newest_in(survey.wait(), *limit) {
            return shared
                .core
                .borrow_mut()
                .machine
                .relink(log, offset, broken, found);
        }
    }
    shared.core.borrow_mut().met.searched.insert(key);
    false
}

impl Storage {
    /// What a refused log has lost; `None` if the log is usable.
    pub fn loss(&self, log: LogRef) -> Option<Loss> {
        self.machine().loss(log)
    }

    /// See [`CommitMachine::reopen`](crate::machine::CommitMachine::reopen).
    pub fn reopen(&self, log: LogRef, tail: u64) -> bool {
        self.machine_mut().reopen(log, tail)
    }

    /// See [`CommitMachine::unreadable`](crate::machine::CommitMachine::unreadable).
    pub fn unreadable(&self, log: LogRef) -> Vec<Range<u64>> {
        self.machine().unreadable(log)
    }

    /// See [`CommitMachine::take_failed`](crate::machine::CommitMachine::take_failed).
    pub fn take_failed(&self, log: LogRef) -> Offsets {
        self.machine_mut().take_failed(log)
    }

    /// Queues copies of a log's durable records from an offset on, which replace those. The other arguments and the
    /// completion are those of [`Self::append`].
    pub fn patch<'a, I>(
        &self,
        at: (LogRef, u64),
        now_us: u64,
        payloads: I,
        labels: &[(usize, &[u8])],
        token: u64,
    ) -> Result<(), AppendError>
    where
        I: ExactSizeIterator<Item = &'a [u8]> + Clone,
    {
        let mut core = self.shared.core.borrow_mut();
        let times = (now_us, core.append_time_us());
        core.machine.patch(at, times, payloads, labels, token)
    }

    /// Declares that every log which this core may have written before this start is open. Any other log is new, so an
    /// [unattributed loss](Self::unattributed_loss) does not close it.
    pub fn on_known_logs_opened(&self) {
        self.shared.core.borrow_mut().recorder.has_all_known_logs = true;
    }

    /// Finds out which records of this core's logs are unreadable in the segments in which the scrub or a read has found
    /// damage, on any core, so that [`Self::damaged_logs`] names their logs. Call it regularly on every core: a segment
    /// is taken off the scrub's list once all cores have patched or dropped their damaged records.
    pub async fn verify_damaged_segments(&self) {
        let rounds = {
            let mut core = self.shared.core.borrow_mut();
            core.review_damage();
            core.recovered.damage.rounds_of(core.config.core_index)
        };
        for round in rounds {
            let left = self.shared.core.borrow_mut().met.suspects.remove(&round);
            let mut suspects = match left {
                Some(suspects) => suspects,
                None => self.suspects_in(round.segment).await,
            };
            for of_log in &mut suspects {
                self.read_suspects(round.segment, of_log).await;
            }
            suspects.retain(|of_log| !of_log.offsets.is_empty());
            self.shared
                .core
                .borrow_mut()
                .met
                .suspects
                .insert(round, suspects);
        }
    }

    async fn suspects_in(&self, segment: SegmentId) -> Vec<Suspects> {
        let logs = self.machine().logs_in(segment);
        if logs.is_empty() {
            return Vec::new();
        }
        // Records that are appended during the survey are not in it.
        let tails = Vec::from_iter(logs.iter().map(|log| self.durable_tail(*log)));
        let surveyed_end = self.machine().durable_end_of(segment);
        let survey = survey(&self.shared, segment, u64::MAX).await;
        let mut suspects = Vec::new();
        for (log, tail) in logs.into_iter().zip(tails) {
            let mut offsets = self.machine().suspects_in(segment, log, survey.wait());
            offsets.remove(&(tail..u64::MAX));
            if self
                .machine_mut()
                .note_corrupt(segment, log, survey.wait(), &offsets)
            {
                self.shared
                    .core
                    .borrow()
                    .recovered
                    .damage
                    .on_failed_read(segment);
            }
            suspects.push(Suspects {
                log,
                offsets,
                surveyed_end,
            });
            yield_if_needed().await;
        }
        suspects
    }

    /// Leaves in `suspects` the records whose copies are not durable yet, and those that cannot be tried now: the log is
    /// closed, or serves them from memory.
    async fn read_suspects(&self, segment: SegmentId, suspects: &mut Suspects) {
        let log = suspects.log;
        let offsets = &mut suspects.offsets;
        if let Some(end) = suspects.surveyed_end {
            for patched in self.machine().patched_from(segment, log, end).iter() {
                offsets.remove(&patched);
            }
        }
        let mut copied = Offsets::default();
        loop {
            let Some(from) = self.machine().next_suspect(segment, log, offsets) else {
                break;
            };
            let next = match read::from_disk(&self.shared, log, from, usize::MAX, false).await {
                Ok(Some(batch)) => {
                    copied.extend(self.copy_suspects(segment, log, &batch, offsets));
                    batch.next_offset
                }
                Err(ReadError::Damaged { .. } | ReadError::Io(_)) => from,
                Ok(None) | Err(_) => break,
            };
            offsets.remove_below(next.max(from + 1));
        }
        offsets.extend(copied.iter());
    }

    /// Returns the suspects in `batch` that need a copy, and queues those copies for which there is room.
    fn copy_suspects(
        &self,
        segment: SegmentId,
        log: LogRef,
        batch: &ReadBatch,
        suspects: &Offsets,
    ) -> Vec<Range<u64>> {
        let endangered = self
            .machine()
            .stored_in(segment, log)
            .intersection(suspects);
        let ranges = Vec::from_iter(endangered.within(batch.first_offset..batch.next_offset));
        for offsets in &ranges {
            let mut core = self.shared.core.borrow_mut();
            let now_us = core.append_time_us();
            if core
                .machine
                .store_again(log, batch, offsets.clone(), now_us)
                .is_err()
            {
                // The next call tries again, and the segment counts as damaged until then.
                break;
            }
        }
        self.kick();
        ranges
    }
}
