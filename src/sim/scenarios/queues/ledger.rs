//! The jobs that a queue owes its groups, by what its clients and its operator were told.
//!
//! A job is *owed* to a group if its publish was acknowledged, the queue has promised to keep it for the group, and no
//! request may have finished it. Every doubt counts for the broker.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::consumers::GROUPS;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The offsets of acknowledged publishes.
    jobs: BTreeSet<u64>,
    accounts: [Account; GROUPS.len()],
}

#[derive(Debug, Default)]
struct Account {
    promise: Option<Promise>,
    maybe_finished: BTreeSet<u64>,
    /// Those of them that the operator may have discarded, which a seek back need not deliver again.
    maybe_discarded: BTreeSet<u64>,
    /// Those of them whose acks may have arrived after the latest seek or deletion.
    maybe_finished_later: BTreeSet<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Promise {
    from: u64,
    /// When the group was removed from `keep_for`, if it was.
    removed_us: Option<u64>,
}

impl Ledger {
    pub(super) fn on_published(&mut self, offsets: Range<u64>) {
        self.jobs.extend(offsets);
    }

    /// All brokers know that `keep_for` names the group, which therefore keeps the jobs from `from` on.
    pub(super) fn promise(&mut self, group: usize, from: u64) {
        let promise = &mut self.accounts[group].promise;
        *promise = Some(Promise {
            from: promise.map_or(from, |earlier| earlier.from.min(from)),
            removed_us: None,
        });
    }

    /// The group has left `keep_for`. An earlier grace period may still be running on some broker, so it stands.
    pub(super) fn on_removed(&mut self, group: usize, now_us: u64) {
        if let Some(promise) = &mut self.accounts[group].promise {
            promise.removed_us.get_or_insert(now_us);
        }
    }

    /// Ends the grace periods that began before `before_us`.
    pub(super) fn end_grace_periods(&mut self, before_us: u64) {
        for account in &mut self.accounts {
            let is_over =
                |promise: &mut Promise| promise.removed_us.is_some_and(|at_us| at_us < before_us);
            account.promise.take_if(is_over);
        }
    }

    pub(super) fn is_in_grace(&self, group: usize) -> bool {
        let promise = self.accounts[group].promise;
        promise.is_some_and(|promise| promise.removed_us.is_some())
    }

    /// A request that may finish these jobs has been sent.
    pub(super) fn on_finishing(&mut self, group: usize, offsets: Range<u64>) {
        let account = &mut self.accounts[group];
        account.maybe_finished.extend(offsets.clone());
        account.maybe_finished_later.extend(offsets);
    }

    pub(super) fn on_discarding(&mut self, group: usize, offset: u64) {
        self.on_finishing(group, offset..offset + 1);
        self.accounts[group].maybe_discarded.insert(offset);
    }

    /// A seek or a deletion is about to be sent, while the acks of `in_flight` are unanswered.
    pub(super) fn begin_rewind(&mut self, group: usize, in_flight: BTreeSet<u64>) {
        self.accounts[group].maybe_finished_later = in_flight;
    }

    /// A seek back to `position` has been confirmed. Some replica may have trimmed the jobs below `trimmed`.
    pub(super) fn on_sought_back(&mut self, group: usize, position: u64, trimmed: u64) {
        let account = &mut self.accounts[group];
        account.maybe_finished.retain(|offset| {
            *offset < position
                || account.maybe_finished_later.contains(offset)
                || account.maybe_discarded.contains(offset)
        });
        if let Some(promise) = &mut account.promise {
            promise.from = promise.from.max(trimmed);
        }
    }

    pub(super) fn on_deleted(&mut self, group: usize, trimmed: u64) {
        self.accounts[group].maybe_discarded.clear();
        self.on_sought_back(group, 0, trimmed);
    }

    pub(super) fn first_owed(&self, group: usize) -> Option<u64> {
        let account = &self.accounts[group];
        let mut promised = self.jobs.range(account.promise?.from..).copied();
        promised.find(|offset| !account.maybe_finished.contains(offset))
    }
}
