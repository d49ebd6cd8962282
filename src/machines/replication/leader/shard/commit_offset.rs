//! Advances the commit offset when the catalog is not in etcd. The leader first gives a *report* of its followers'
//! offsets to the `ReportGate`, a hook that may store it to record who may be promoted. Once the gate confirms, the
//! commit offset rises to the offset that a majority holds. The default gate confirms at once.

use super::{ReportGate, ShardEvent, ShardLeader};
use crate::replication::leader::cursor::Cursor;
use crate::replication::leader::gate::{FollowerPosition, Report, ReportId, Submitted};
use crate::replication::leader::opening::OpeningPhase;

impl<G: ReportGate> ShardLeader<G> {
    /// Handles the gate's result for the pending report `id`. Only a stored report can advance the commit offset.
    pub fn on_report(&mut self, id: ReportId, is_stored: bool) {
        let Some((_, mark)) = self.pending_report.take_if(|(pending, _)| *pending == id) else {
            return;
        };
        // Compute the majority's offset again: a follower may have halted or lost its log since the report.
        let now = self.candidate();
        if let Some(mark) = mark.filter(|mark| is_stored && now >= Some(*mark)) {
            self.release(mark);
        }
        self.advance_mark();
    }

    /// The offset that a majority holds now, if it is above the commit offset.
    fn candidate(&mut self) -> Option<u64> {
        let main = self.logs.first()?;
        let answered = main.cursors.iter().filter_map(Cursor::counted);
        self.mark.candidate(main.synced, answered)
    }

    pub(super) fn advance_mark(&mut self) {
        let is_leading = self.opening.is_leading();
        if !is_leading || self.in_sync.is_some() {
            return;
        }
        if self.mark.awaits_own_record() && self.is_inheritance_safe() {
            self.mark.admit_inherited();
        }
        let Some(candidate) = self.candidate() else {
            return;
        };
        if self.pending_report.is_some() {
            // Only one report is pending at a time. `on_report` calls this again, with the followers' newest offsets.
            return;
        }
        match self.submit(Some(candidate)) {
            Submitted::Stored => self.release(candidate),
            Submitted::Pending(id) => self.pending_report = Some((id, Some(candidate))),
        }
    }

    /// Submits a report that lists the followers that need a rebuild as halted, and so not promotable. A rebuild
    /// discards the follower's log, so it must wait until such a report is stored. The commit offset does not change.
    pub(super) fn unname_the_halted(&mut self) {
        if self.pending_report.is_none()
            && let Submitted::Pending(id) = self.submit(self.mark.get())
        {
            self.pending_report = Some((id, None));
        }
    }

    /// Submits a report of the followers' acknowledged offsets. A follower that needs any of its logs rebuilt is
    /// reported as halted, so that it is not promoted without that log.
    fn submit(&mut self, mark: Option<u64>) -> Submitted {
        self.positions.clear();
        for place in 0..self.spec.followers.len() {
            let mut cursors = self.logs.iter().filter_map(|log| log.cursors.get(place));
            let main = self.logs.first().and_then(|main| main.cursors.get(place));
            let to_rebuild = cursors.find_map(Cursor::rebuild_reason);
            self.positions.push(FollowerPosition {
                answered: main.and_then(Cursor::position),
                halted: main.and_then(Cursor::halted).or(to_rebuild),
            });
        }
        let report = Report {
            generation: self.spec.generation,
            leader_tail: self.logs.first().map_or(0, |main| main.synced),
            mark,
            // To be promoted, a follower needs every record that this broker held when it began to lead: any of them
            // may be committed.
            floor: self.logs.first().map_or(0, |main| main.own.tail),
            followers: &self.positions,
        };
        self.gate.submit(&report)
    }

    pub(super) fn release(&mut self, mark: u64) {
        self.release_on(mark, self.mark.majority() - 1);
    }

    /// Raises the commit offset to `mark`, for which a majority needs that many `followers`.
    pub(super) fn release_on(&mut self, mark: u64, followers: usize) {
        if self.opening.phase() != OpeningPhase::Fenced && self.mark.get() < Some(mark) {
            if !self.passes(self.check_commit(mark, followers)) {
                return;
            }
            self.mark.release(mark);
            self.events.push_back(ShardEvent::Marked { mark });
        }
    }

    pub(super) fn after_opening_step(&mut self, before: OpeningPhase) {
        if before != OpeningPhase::Open && self.opening.is_open() {
            self.events.push_back(ShardEvent::Opened);
            self.advance_mark();
            self.advance_counters();
        }
    }
}
