//! Whether a broker is cut off from its cluster, and which shards it can then still serve.
//!
//! Such a broker cannot learn that its shards have failed over, so unless it refuses its clients they wait until the
//! network partition heals. It keeps its leaderships, so its shards resume when the peers return, even without etcd.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_uring_protocol::ids::NodeId;

use crate::MonoTime;

/// How long both etcd and a majority of the brokers must be unreachable before this broker counts as isolated. Longer
/// than a leader election in etcd.
const PATIENCE: Duration = Duration::from_secs(2);

/// The peers that this broker cannot reach while it is cut off from its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Isolation {
    unreachable: BTreeSet<NodeId>,
}

impl Isolation {
    /// Whether a shard's leader and a majority of its replicas are on this side of the partition.
    pub fn can_serve<'a>(
        &self,
        leader: &NodeId,
        replicas: impl ExactSizeIterator<Item = &'a NodeId>,
    ) -> bool {
        let all = replicas.len();
        let reached = replicas.filter(|it| self.reaches(it));
        self.reaches(leader) && reached.count() * 2 > all
    }

    pub fn reaches(&self, node: &NodeId) -> bool {
        !self.unreachable.contains(node)
    }

    /// Whether every shard that could be served under `before` still can.
    pub fn is_within(&self, before: &Self) -> bool {
        self.unreachable.is_subset(&before.unreachable)
    }
}

#[derive(Debug, Default)]
pub struct IsolationDetector {
    since: Option<MonoTime>,
}

impl IsolationDetector {
    /// Reports isolation once etcd and more than half of all brokers have been unreachable for `PATIENCE`. The count
    /// `brokers` includes this broker. In an even split neither side is isolated, since neither has a majority.
    pub fn observe(
        &mut self,
        now: MonoTime,
        has_catalog: bool,
        brokers: usize,
        unreachable: BTreeSet<NodeId>,
    ) -> Option<Isolation> {
        if has_catalog || unreachable.len() * 2 <= brokers {
            self.since = None;
            return None;
        }
        (now >= *self.since.get_or_insert(now) + PATIENCE).then_some(Isolation { unreachable })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(names: &str) -> BTreeSet<NodeId> {
        let node = |name: char| NodeId::new(&name.to_string()).unwrap();
        names.chars().map(node).collect()
    }

    fn at(s: u64) -> MonoTime {
        MonoTime::ZERO + Duration::from_secs(s)
    }

    #[test]
    fn only_a_minority_without_etcd_is_isolated() {
        for (has_catalog, brokers, unreachable, expected) in [
            (false, 3, "bc", true),
            (true, 3, "bc", false),
            (false, 3, "", false),
            (false, 3, "b", false),
            (false, 1, "", false),
            (false, 2, "b", false),
            (false, 4, "cd", false),
            (false, 5, "cde", true),
        ] {
            let mut detector = IsolationDetector::default();
            let mut observe = |s| detector.observe(at(s), has_catalog, brokers, nodes(unreachable));
            assert_eq!((observe(0), observe(1)), (None, None));
            assert_eq!(observe(2).is_some(), expected, "{brokers} {unreachable}");
        }
    }

    #[test]
    fn a_return_of_etcd_or_a_peer_ends_it_and_restarts_the_wait() {
        for (has_catalog, unreachable) in [(true, "bc"), (false, "b")] {
            let mut detector = IsolationDetector::default();
            detector.observe(at(0), false, 3, nodes("bc"));
            assert!(detector.observe(at(2), false, 3, nodes("bc")).is_some());
            let back = detector.observe(at(3), has_catalog, 3, nodes(unreachable));
            assert_eq!(back, None);
            assert_eq!(detector.observe(at(4), false, 3, nodes("bc")), None);
        }
    }

    #[test]
    fn a_shard_needs_its_leader_and_a_majority_on_this_side() {
        let unreachable = nodes("cde");
        let isolation = Isolation { unreachable };
        for (leader, replicas, expected) in [
            ("a", "a", true),
            ("b", "abc", true),
            ("a", "ac", false),
            ("a", "acd", false),
            ("c", "abc", false),
        ] {
            let leader = NodeId::new(leader).unwrap();
            let serves = isolation.can_serve(&leader, nodes(replicas).iter());
            assert_eq!(serves, expected, "{leader} {replicas}");
        }
    }
}
