//! The invariants that a leader checks before it commits records, or has a follower discard or trim some.

use super::{FollowerIdx, ShardEvent, ShardLeader};
use crate::replication::leader::cursor::Want;
use crate::replication::violation::{Violation, require};

impl ShardLeader {
    /// The invariant for which this leader has closed its shard.
    pub fn violation(&self) -> Option<Violation> {
        self.violation
    }

    /// Closes the shard if `check` failed. Returns whether the leader may go on.
    pub(super) fn passes(&mut self, check: Result<(), Violation>) -> bool {
        if let (Err(violation), None) = (check, self.violation) {
            self.violation = Some(violation);
            self.opening.on_superseded();
            self.events.push_back(ShardEvent::Superseded);
        }
        self.violation.is_none()
    }

    /// Checks a new commit offset, which `followers` followers must have acknowledged.
    pub(super) fn check_commit(&self, commit: u64, followers: usize) -> Result<(), Violation> {
        let main = &self.logs[0];
        require(
            commit <= main.synced,
            "I23: a commit of records that the leader has not synced",
        )?;
        let holders = main.cursors.iter().filter(|it| it.position >= Some(commit));
        require(
            holders.clone().count() >= followers,
            "I24: a commit without a majority",
        )?;
        require(
            holders.filter(|it| it.halt.is_none()).count() >= followers,
            "I27: a commit that counts a halted follower",
        )
    }

    pub(super) fn check_request(
        &self,
        at: usize,
        follower: FollowerIdx,
        want: Want,
    ) -> Result<(), Violation> {
        let shipped = &self.logs[at];
        let base = match want {
            Want::Nothing | Want::Probe { .. } | Want::Fetch { .. } | Want::Status { .. } => {
                return Ok(());
            }
            Want::Truncation { at } => {
                return require(at >= shipped.began, "I3: a truncation of inherited records");
            }
            Want::Rebuild => {
                let halt = shipped.cursors[usize::from(follower.0)].halt;
                require(
                    halt.is_some_and(|it| it.reason.is_rebuildable()) && !self.is_named(follower),
                    "I29: a rebuild of a replica that is sound or in sync",
                )?;
                shipped.base
            }
            Want::Bootstrap | Want::Base => shipped.base,
            Want::Release { base } => base,
        };
        require(
            self.is_open(),
            "I52: a trim or rebuild by a leader that is not open",
        )?;
        require(
            base <= shipped.base,
            "I66: a trim of records that the leader keeps",
        )?;
        require(
            self.view(at).committed.is_none_or(|it| base <= it),
            "I30: a trim or rebuild above the commit offset",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MonoTime;
    use crate::replication::leader::{LogStart, ShardSpec};
    use crate::replication::{LogState, ReplicaLog};
    use felix_uring_protocol::ids::{Generation, NodeId};

    #[test]
    fn a_commit_that_breaks_an_invariant_closes_the_shard_instead() {
        for (commit, code) in [(6, "I23:"), (5, "I24:")] {
            let [me, followers @ ..] = ["a", "b", "c"].map(|it| NodeId::new(it).unwrap());
            let spec = ShardSpec {
                me,
                generation: Generation(1),
                followers: followers.into(),
                is_quorum: true,
                limits: Default::default(),
                seed: 0,
            };
            let (log, state) = (ReplicaLog::Stream, LogState::default());
            let mut leader = ShardLeader::begin(spec, &[LogStart { log, state }]).unwrap();
            leader.on_log(log, 0, 5);
            leader.events.clear();
            leader.release(commit);
            assert!(leader.violation().unwrap().0.starts_with(code));
            assert_eq!(leader.events, [ShardEvent::Superseded]);
            assert_eq!(leader.commit_offset(), None);
            assert!(!leader.wants(FollowerIdx(0), MonoTime::ZERO));
        }
    }
}
