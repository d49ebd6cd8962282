//! Damage that is found while the storage runs, by a reader or by the scrub.
//!
//! The scrub reports only which segment is damaged. Reading that segment's records again, log by log, shows which logs
//! are affected, so that a replicated log can be repaired.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::core::Core;
use super::{Shared, Storage};
use crate::error::{AppendError, ReadError};
use crate::format::Place;
use crate::machine::{LogRef, Loss};
use crate::name::LogName;
use crate::recovery::{FileSource, Window};
use crate::segment_index::scrub::Notice;

const VERIFY_BYTES: usize = 256 << 10;
/// How often a read looks whether a search of segments has ended.
const SEARCH_POLL: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct FoundDamage {
    /// The segments in which a read has found damage, as (core directory, sequence number).
    segments: HashSet<(u16, u64)>,
    /// The segments for whose damage all logs were restated.
    restated_for: HashSet<(u16, u64)>,
    /// The unreadable extent headers whose predecessors have been searched for.
    searched: HashSet<(u16, u64, u32)>,
    /// The thread of a search holds a clone.
    searching: Arc<()>,
    /// See [`Storage::on_known_logs_opened`].
    pub has_all_known_logs: bool,
    /// The damage that recovery found is recorded as dealt with.
    is_accepted: bool,
}

impl Core {
    /// Logs that recovery refused or in which a read found damage, each with a description.
    pub(super) fn damaged_logs(&self) -> Vec<(LogName, String)> {
        let named =
            |(log, detail): (_, &str)| (self.machine.log_name(log).clone(), detail.to_owned());
        self.machine.damaged_logs().map(named).collect()
    }

    /// The record at `offset` cannot be read from the disk.
    pub(super) fn on_unreadable(&mut self, log: LogRef, offset: u64, error: &ReadError) {
        let detail = format!("offset {offset} cannot be read: {error}");
        self.machine
            .note_unreadable(log, offset..offset + 1, &detail);
        if let ReadError::Damaged {
            core,
            segment: segment @ 1..,
            ..
        } = *error
        {
            self.scrubber.notify(Notice::Suspect(core, segment));
            self.met.segments.insert((core, segment));
            self.restate_for((core, segment));
        }
    }

    fn restate_for(&mut self, segment: (u16, u64)) {
        if self.met.restated_for.insert(segment) {
            self.machine.restate_all();
        }
    }

    /// Once no log suffers from the damage that recovery found, records that later starts need not refuse logs for it.
    pub(super) fn accept_repaired(&mut self) {
        if self.met.is_accepted || !self.met.has_all_known_logs || !self.machine.is_repaired() {
            return;
        }
        let (core, count) = (self.config.core_index, self.config.core_count);
        let places = self.recovered.take_own_damage(core, count);
        self.met.is_accepted = places.is_some();
        if let Some(places) = places.filter(|it| !it.is_empty()) {
            self.scrubber.notify(Notice::Repaired(places));
        }
    }
}

/// Makes the records before the unreadable header at `broken` reachable, with one search at a time. Returns whether the
/// read of `offset` is worth repeating.
pub(super) async fn relink(shared: &Shared, log: LogRef, offset: u64, broken: Place) -> bool {
    let is_searching = || Arc::strong_count(&shared.core.borrow().met.searching) > 1;
    let cuts = || shared.core.borrow().machine.log_state(log).cuts;
    let (cuts_before, found) = (cuts(), Arc::new(OnceLock::new()));
    let key = (broken.core, broken.segment, broken.position);
    if !is_searching() {
        let mut core = shared.core.borrow_mut();
        let is_settled = !core.machine.log_state(log).is_in_flux();
        let search = core.machine.plan_search(log, offset, broken);
        let Some(search) = search.filter(|_| is_settled && core.met.searched.insert(key)) else {
            return false;
        };
        let layout = core.recovered.data_dir.layout.clone();
        let (found, searching) = (Arc::clone(&found), Arc::clone(&core.met.searching));
        let open = move |at: Place| {
            let file = FileSource::new(&layout.segment(at.core, at.segment)).ok()?;
            Some(Window::new(Box::new(file)))
        };
        // If the thread cannot start, the repeated read fails like the first.
        drop(crate::thread::spawn("felix-search", move || {
            found.get_or_init(|| search.run(open));
            drop(searching);
        }));
    }
    while is_searching() {
        shard_executor::rt::sleep(SEARCH_POLL).await;
    }
    if cuts() != cuts_before {
        shared.core.borrow_mut().met.searched.remove(&key);
    } else if let Some(Some(found)) = found.get() {
        shared
            .core
            .borrow_mut()
            .machine
            .relink(log, offset, broken, *found);
    }
    true
}

impl Storage {
    /// If a read has found damage in the log and no write to it is in flight, refuses the log as recovery would have.
    /// It then accepts only [`ControlEvent::Place`](crate::ControlEvent::Place). Returns whether the log was refused.
    pub fn refuse_if_damaged(&self, log: LogRef) -> bool {
        let mut machine = self.machine_mut();
        let found = machine.damaged_logs().find(|it| it.0 == log);
        let detail = found.map(|it| Arc::from(it.1));
        machine.damage(log).is_none() && detail.is_some_and(|it| machine.refuse(log, it))
    }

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

    /// Queues copies of a log's durable records from an offset on, which replace those. The other arguments and the
    /// completion are those of [`Self::append_labelled`].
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
        self.shared.core.borrow_mut().met.has_all_known_logs = true;
    }

    /// Rereads the untrimmed records in this core's segments in which the scrub found damage, so that
    /// [`Self::damaged_logs`] names their logs. A segment whose damaged records have all been patched or dropped
    /// since is taken off the scrub's list.
    pub async fn verify_damaged_segments(&self) {
        let (index, scrub) = {
            let core = self.shared.core.borrow();
            (core.config.core_index, Arc::clone(&core.scrub))
        };
        let damaged: Vec<_> = scrub.damaged().keys().copied().collect();
        for segment in damaged.into_iter().filter(|(core, _)| *core == index) {
            self.shared.core.borrow_mut().restate_for(segment);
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

    async fn is_readable(&self, log: LogRef, mut offsets: Range<u64>) -> bool {
        if self
            .unreadable(log)
            .iter()
            .any(|it| offsets.contains(&it.start))
        {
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
