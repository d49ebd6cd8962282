//! The invariants that a follower checks before it changes its log or acknowledges records.

use felix_uring_protocol::ids::Generation;

use super::{DiskWork, FollowerLog};
use crate::replication::types::ReplicateAnswer;
use crate::replication::violation::{Violation, require};

impl FollowerLog {
    /// The invariant for which this replica has halted. It then changes nothing and refuses every request.
    #[inline]
    pub fn violation(&self) -> Option<Violation> {
        self.violation
    }

    /// Halts the replica if `check` failed. Returns whether it may go on.
    pub(super) fn passes(&mut self, check: Result<(), Violation>) -> bool {
        self.violation = self.violation.or(check.err());
        self.violation.is_none()
    }

    pub(super) fn check_work(&self, work: &DiskWork) -> Result<(), Violation> {
        let at = &self.at;
        let generation = match *work {
            DiskWork::Accept { .. } | DiskWork::Begin { .. } => return Ok(()),
            DiskWork::Append { generation, .. } => {
                require(
                    self.last_generation().is_some_and(|it| it <= generation),
                    "I13: an append outside the generation history",
                )?;
                generation
            }
            DiskWork::Truncate {
                generation, tail, ..
            } => {
                require(tail >= at.commit, "I3: a truncation of committed records")?;
                require(
                    Some(tail) >= self.match_offset(),
                    "I20: a truncation of records that match the leader's",
                )?;
                let newest = at.history.newest(at.tail);
                require(
                    newest.is_some_and(|it| it.generation < generation && it.start <= tail),
                    "I19: a truncation outside the newest older generation",
                )?;
                generation
            }
            DiskWork::RaiseBase { generation, base } => {
                require(
                    base <= at.durable_tail,
                    "I6: a trim past the synced records",
                )?;
                generation
            }
            DiskWork::Place { generation, .. } => generation,
        };
        require(
            generation >= at.accepted,
            "I10: a change for a deposed leader",
        )
    }

    pub(super) fn check_bootstrap(&self) -> Result<(), Violation> {
        require(
            self.at.base == self.at.tail,
            "I21: a bootstrap over records",
        )
    }

    pub(super) fn check_answer(
        &self,
        generation: Generation,
        answer: ReplicateAnswer,
    ) -> Result<(), Violation> {
        let ReplicateAnswer::Ok { durable_offset } = answer else {
            return Ok(());
        };
        require(
            generation == self.at.accepted,
            "I10: an acknowledgement at another generation than the accepted one",
        )?;
        require(
            durable_offset <= self.at.durable_tail,
            "I16: an acknowledgement of records that are not synced",
        )
    }
}
