//! How a leader starts when the catalog is in etcd, up to its first report of in-sync replicas.
//!
//! Only an in-sync replica is promoted, so no majority has to confirm that the leader's logs are complete. The
//! followers' statuses are requested only because a follower that is ahead of the leader can reveal that the leader's
//! disk was restored from a backup.

use std::time::Duration;

use felix_uring_protocol::ids::NodeId;

use super::super::{ShardLeader, ShardSpec};
use super::{Follower, FollowerFacts, InSync, InSyncSpec};
use crate::MonoTime;
use crate::replication::leader::cursor::Want;
use crate::replication::leader::opening::{LeadRefusal, LogStart};

/// How long the leader of a `quorum` shard waits for a live follower that it needs for a majority. It could commit
/// nothing without one, and a report that lists none leaves nobody to promote if the leader then fails. The limit is
/// well below the time after which the planner replaces a leader that does not open.
const MAJORITY_PATIENCE: Duration = Duration::from_secs(2);

impl ShardLeader {
    /// Starts leading a shard that has followers and whose shard state is in etcd.
    pub fn begin_in_sync(
        mut spec: ShardSpec,
        logs: &[LogStart],
        in_sync: InSyncSpec,
        facts_of: impl Fn(&NodeId) -> FollowerFacts,
    ) -> Result<Self, LeadRefusal> {
        // A follower refuses probes until it learns of the new generation. With etcd that takes only moments, so
        // shorten the delay before a probe is retried.
        spec.limits.probe_base /= 8;
        let followers = spec.followers.iter().map(|_| Follower::default()).collect();
        let mut leader = Self::begin(spec, logs)?;
        for (log, start) in leader.logs.iter_mut().zip(logs) {
            log.own.accept_loss(in_sync.accepted_loss, &start.state);
        }
        // The in-sync replicas hold every log, which orders them without rounds.
        leader.counter_quorum = None;
        leader.in_sync = Some(Box::new(InSync {
            spec: in_sync,
            followers,
            must_report: true,
            is_starting: true,
            ..InSync::default()
        }));
        leader.on_facts(facts_of);
        Ok(leader)
    }
}

impl ShardLeader {
    /// Returns whether enough followers have answered the status request for the shard to open, and whether a
    /// registered, reachable follower has yet to answer. `None` with a catalog file.
    pub(in super::super) fn witnesses(
        &self,
        is_heard: impl Fn(usize) -> bool,
    ) -> Option<(bool, bool)> {
        let set = self.in_sync.as_ref()?;
        if set.spec.continues || set.spec.accepted_loss == Some(self.spec.generation) {
            return Some((true, false));
        }
        let (mut heard, mut are_others_gone, mut awaits) = (0, true, false);
        for (place, Follower { facts, .. }) in set.followers.iter().enumerate() {
            match (facts.is_joining, is_heard(place)) {
                (true, _) => {}
                (false, true) => heard += 1,
                (false, false) => {
                    let is_gone = facts.is_absent && facts.is_unreachable;
                    are_others_gone &= is_gone && (facts.is_leaving || !self.spec.is_quorum);
                    awaits |= !facts.is_absent && !facts.is_unreachable;
                }
            }
        }
        Some((heard >= set.minimum || are_others_gone, awaits))
    }

    /// Whether the leader may make its first report of in-sync replicas. That report replaces the previous generation's
    /// set and can list only followers that have answered their probes, so the leader waits up to `patience` for those
    /// answers, or up to [`MAJORITY_PATIENCE`].
    pub(super) fn may_report_first(&self, set: &mut InSync, now: MonoTime) -> bool {
        if set.pending.is_some() || set.fault.is_some() || set.is_catalog_away {
            return false;
        }
        let is_probed = |(place, Follower { facts, .. }): (usize, &Follower)| {
            let is_busy = |at: usize| {
                let cursor = &self.logs[at].cursors[place];
                let want = cursor.want(&self.view(at), &self.spec.limits, now);
                cursor.in_flight() > 0
                    || cursor.pause.is_some()
                    || matches!(want, Want::Probe { .. } | Want::Status { .. })
            };
            !(facts.is_joining || facts.is_absent || facts.is_unreachable)
                && (0..self.logs.len()).any(is_busy)
        };
        let complete = set
            .counted()
            .filter(|follower| follower.progress.is_complete)
            .count();
        let patience = if self.spec.is_quorum && complete < set.minimum {
            set.spec.patience.max(MAJORITY_PATIENCE)
        } else {
            set.spec.patience
        };
        let open_by = *set.probing_since.get_or_insert(now) + patience;
        !set.followers.iter().enumerate().any(is_probed) || set.is_due(open_by, now)
    }
}
