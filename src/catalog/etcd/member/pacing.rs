//! Decides when the cores may get their next catalog.
//!
//! Building a catalog visits every shard, so the pause between two catalogs grows with the shards. A promotion does not
//! wait for that pause, because its shard is closed until the cores know its new leader. The promotions of a large
//! failover arrive in many transactions, and a catalog for each would delay the rest, so their own pause doubles while
//! they go on.

use std::time::Duration;

use felix_uring_protocol::time::MonoTime;

use super::GATHER;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// When the last catalog was sent, and the whole pause that follows it.
    sent_at: MonoTime,
    pause: Duration,
    /// Whether some shard has a new leader that the cores do not know.
    has_promotion: bool,
    /// The shorter pause for such a catalog, and until when a promotion counts as part of the same failover.
    promotion_pause: Duration,
    failover_until: MonoTime,
}

impl Pacing {
    pub(super) fn on_promotion(&mut self, now: MonoTime) {
        if !self.has_promotion && now >= self.failover_until {
            self.promotion_pause = GATHER;
        }
        self.has_promotion = true;
    }

    pub(super) fn due_at(&self) -> MonoTime {
        if self.has_promotion {
            self.sent_at + self.promotion_pause.min(self.pause)
        } else {
            self.sent_at + self.pause
        }
    }

    /// `scale` is that of the view which was sent.
    pub(super) fn on_sent(&mut self, now: MonoTime, scale: u32) {
        self.sent_at = now;
        self.pause = GATHER * scale;
        if std::mem::take(&mut self.has_promotion) {
            self.promotion_pause = self.pause.min(2 * self.promotion_pause);
            self.failover_until = now + self.pause;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Member, MemberConfig, Output, Task};
    use super::*;
    use crate::etcd::key::Key;
    use crate::etcd::shard::{Replica, ShardState};
    use crate::etcd::store::{Body, Entry, Response, WatchEvent};
    use crate::etcd::values::{Cluster, ClusterState, Id, encode};
    use felix_uring_protocol::ids::{Generation, NodeId};

    /// Enough for a pause of 250 ms.
    const SHARDS: u32 = 4_000;

    fn shard_entry(shard: u32, leader: &str, revision: u64) -> Entry {
        let node = |name| NodeId::new(name).unwrap();
        let leader = Replica {
            node: node(leader),
            storage: None,
        };
        let state = ShardState::new(Generation(revision), leader, vec![node("b"), node("c")]);
        Entry {
            key: format!("shard/stream/t/n/s/{shard:05}"),
            value: Some(encode(&state)),
            revision,
        }
    }

    /// A member that follows a catalog in which broker `b` leads all shards.
    struct Rig {
        member: Member,
        now: MonoTime,
        watch: u64,
    }

    impl Rig {
        /// Returns at the moment of the first catalog.
        fn new() -> Self {
            let config = MemberConfig {
                me: NodeId::new("a").unwrap(),
                storage: Id(2),
                process: Id(3),
                node: Default::default(),
                started_s: 0,
                lease: Duration::from_secs(10),
                confirm_after: Duration::from_secs(1),
                source: "etcd".into(),
            };
            let mut entries = vec![Entry {
                key: Key::Cluster.to_string(),
                value: Some(encode(&Cluster::new(Id(1), None, ClusterState::Running))),
                revision: 2,
            }];
            entries.extend((0..SHARDS).map(|shard| shard_entry(shard, "b", 3)));
            let now = MonoTime::ZERO;
            let mut member = Member::new(config, None, now);
            let mut watch = 0;
            while let Some(output) = member.poll(now) {
                if let Output::Request(Task::Read, _) = output {
                    let body = Body::Entries {
                        entries: entries.clone(),
                        has_more: false,
                    };
                    member.handle_response(Task::Read, Ok(Response { revision: 3, body }), now);
                } else if let Output::Watch { id, .. } = output {
                    watch = id;
                }
            }
            assert_eq!(member.view().shards.len(), SHARDS as usize);
            Self { member, now, watch }
        }

        /// Gives a shard a new generation, and returns the milliseconds until the cores are sent a catalog.
        fn assign(&mut self, shard: u32, leader: &str) -> u128 {
            let entry = shard_entry(shard, leader, self.member.view().revision + 1);
            let changed_at = self.now;
            self.member
                .handle_watch(self.watch, WatchEvent::Changed(vec![entry]), self.now);
            loop {
                match self.member.poll(self.now) {
                    Some(Output::Catalog(_)) => return self.now.since(changed_at).as_millis(),
                    Some(_) => {}
                    None => self.now = self.member.wake_at(),
                }
            }
        }
    }

    #[test]
    fn only_a_new_leader_skips_the_pause_of_a_large_catalog() {
        let mut rig = Rig::new();
        assert_eq!(rig.assign(0, "b"), 250);
        assert_eq!(rig.assign(0, "c"), 50);
        assert_eq!(rig.assign(0, "c"), 250);
    }

    #[test]
    fn the_pause_of_promotions_doubles_until_their_failover_has_ended() {
        let mut rig = Rig::new();
        let pauses = [0, 1, 2, 3, 4].map(|shard| rig.assign(shard, "c"));
        assert_eq!(pauses, [50, 100, 200, 250, 250]);
        rig.assign(5, "b");
        assert_eq!(rig.assign(5, "c"), 50);
    }
}
