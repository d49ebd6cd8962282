//! Checks of the catalog files that brokers accept.

use super::Judge;
use crate::catalog::SimCatalog;
use crate::disk::LogKey;
use crate::reports::Draft;

impl Judge {
    /// I33, I34: an accepted catalog must not lower a shard's generation, or change its leader or replicas without
    /// raising the generation. Only catalog files that simulate an operator's mistake can fail this, so only they are
    /// checked.
    pub fn on_view(
        &mut self,
        catalog: &SimCatalog,
        node: usize,
        before: Option<usize>,
        version: usize,
    ) {
        if !catalog.is_wrong(version) {
            return;
        }
        for (shard, is) in catalog.file(version).iter().enumerate() {
            if catalog.leader_of(shard, is.generation) != Some(is.leader) {
                let seen = format!("n{node} is told that {is:?} leads {shard}: a second leader");
                self.fail(33, seen);
            }
            let Some(was) = before.map(|before| catalog.assignment(before, shard)) else {
                continue;
            };
            if is.generation < was.generation {
                let seen = format!("n{node} goes back from {was:?} to {is:?} of {shard}");
                self.fail(34, seen);
            } else if is.generation == was.generation && is.replicas != was.replicas {
                let seen = format!("n{node} goes from {was:?} to {is:?} of {shard} within one");
                self.fail(34, seen);
            }
        }
    }

    /// I25: each follower that a leader's report names has confirmed the report's commit offset and all records that
    /// the leader inherited.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn on_report(&mut self, node: usize, key: LogKey, draft: &Draft) {
        let of_leader = (key, draft.generation);
        let began = self
            .replication
            .leaders
            .get(&of_leader)
            .map(|log| log.began);
        let least = draft.mark.max(began.unwrap_or(0));
        let answered = self.replication.answered.get(&of_leader);
        let has_answered =
            |named: &usize| answered.and_then(|answered| answered.get(named)) >= Some(&least);
        if !draft.named.iter().all(has_answered) {
            let seen =
                format!("n{node} {key:?}: {draft:?}, answered {answered:?}, began {began:?}");
            self.fail(25, seen);
        }
    }

    /// I29: a leader must not rebuild a follower that the stored report of the leader's generation lists as in sync.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn check_unnamed(
        &mut self,
        (node, to): (usize, usize),
        key: LogKey,
        report: Option<&Draft>,
    ) {
        if report.is_some_and(|draft| draft.named.contains(&to)) {
            let seen =
                format!("n{node} rebuilds {key:?} of n{to}, which may be promoted: {report:?}");
            self.fail(29, seen);
        }
    }

    /// I25: a leader's commit offset must not exceed `stored`, the commit offset in its stored report of this
    /// generation.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn check_reported(
        &mut self,
        (node, key): (usize, LogKey),
        (generation, mark): (u64, u64),
        stored: Option<u64>,
    ) {
        if stored < Some(mark) {
            let seen =
                format!("n{node} marks {mark} of {key:?} at {generation}, reported {stored:?}");
            self.fail(25, seen);
        }
    }
}
