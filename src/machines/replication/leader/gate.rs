//! The *gate*: a hook that can hold back a new commit offset until the catalog has stored a report of the followers'
//! offsets.
//!
//! Brokers and the simulator use only [`MajorityAlone`], which holds nothing back; with etcd, commits wait for the
//! in-sync replicas without this hook. The trait remains because it is public.

use felix_uring_protocol::ids::Generation;

use super::halt::HaltReason;

/// The id of a pending report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReportId(pub u64);

/// One follower's entry in a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerPosition {
    /// The highest offset that the follower acknowledged at this generation.
    pub answered: Option<u64>,
    pub halted: Option<HaltReason>,
}

/// What the leader of a shard knows of its followers, at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report<'a> {
    pub generation: Generation,
    /// The leader's synced tail, read after the followers' offsets.
    pub leader_tail: u64,
    /// The commit offset that takes effect once this report is stored.
    pub mark: Option<u64>,
    /// The end of the leader's log when it began, or resumed, to lead.
    pub floor: u64,
    /// One entry for each follower, in the order of the replica set.
    pub followers: &'a [FollowerPosition],
}

impl Report<'_> {
    /// The indexes of the followers that may be promoted on this report: they have acknowledged the
    /// commit offset and all records that this leader inherited.
    pub fn caught_up(&self) -> impl Iterator<Item = usize> + '_ {
        let least = self.mark.unwrap_or(self.leader_tail).max(self.floor);
        let all = self.followers.iter().enumerate();
        all.filter(move |(_, follower)| {
            follower.halted.is_none() && follower.answered.is_some_and(|at| at >= least)
        })
        .map(|(at, _)| at)
    }
}

/// The immediate result of submitting a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Submitted {
    /// The report counts as stored, so the commit offset may advance to the report's `mark`.
    Stored,
    /// The report is being stored; the result is passed to [`ShardLeader::on_report`](super::ShardLeader::on_report).
    Pending(ReportId),
}

/// Stores a leader's reports in the catalog. An implementation that stores nothing returns `Submitted::Stored` at once.
pub trait ReportGate {
    /// Whether a new leader is chosen by comparing logs, not from stored reports. If so, inherited records are
    /// committed only together with a record that this leader wrote (see [`super::QuorumMark::new`]).
    const COMPARES_LOGS: bool;

    /// Starts storing `report`. A shard has at most one pending report.
    fn submit(&mut self, report: &Report<'_>) -> Submitted;

    /// Whether no stored report of this generation lists `follower` as caught up, so that its replica may be discarded.
    fn is_unnamed(&self, follower: usize) -> bool;
}

/// The gate that stores no reports, and so never delays the commit offset.
#[derive(Debug, Clone, Copy, Default)]
pub struct MajorityAlone;

impl ReportGate for MajorityAlone {
    const COMPARES_LOGS: bool = true;

    fn submit(&mut self, _report: &Report<'_>) -> Submitted {
        Submitted::Stored
    }

    fn is_unnamed(&self, _follower: usize) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_names_only_who_holds_the_commit_offset_and_the_floor() {
        let at = |answered| FollowerPosition {
            answered,
            halted: None,
        };
        let mut followers = [at(Some(19)), at(Some(20)), at(None), at(Some(25))];
        followers[3].halted = Some(HaltReason::Diverged);
        let mut report = Report {
            generation: Generation(3),
            leader_tail: 25,
            mark: Some(20),
            floor: 10,
            followers: &followers,
        };
        assert_eq!(report.caught_up().collect::<Vec<_>>(), [1]);
        report.floor = 22;
        assert_eq!(report.caught_up().count(), 0);
        (report.floor, report.mark) = (0, None);
        assert_eq!(report.caught_up().count(), 0, "without a mark: the tail");
    }
}
