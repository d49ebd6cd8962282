//! What happens to the queue's brokers: moves, restarts, wiped disks, joins, and the faults of the random runs.

use felix_uring_machines::group::{GroupOp, GroupReply, Poll};

use super::{Run, STREAM};
use crate::catalog::node_index;
use crate::consumers::{GROUPS, poll};
use crate::core::{GROUP_LIMITS, stream_of};
use crate::env::Fault;
use crate::etcd::FASTEST_CLOCK_RATE;

/// Longer than a sweep and a survey, in which brokers act on what they have learned of each other.
const CALM_AFTER_MS: u64 = 1_500;

impl Run<'_> {
    pub(super) fn change_brokers(&mut self) {
        match self.choices.below(12) {
            0..=3 => {
                let next = self.draw_follower();
                self.move_to(next);
            }
            4 => self.restart(self.world.leader(STREAM)),
            5 => self.wipe_a_follower(),
            6 => self.join(),
            7 => self.hold_claims_through_a_change(),
            8 => self.calm_down(),
            _ => self.strike(),
        }
    }

    fn replicas(&self) -> Vec<usize> {
        let env = &self.world.env;
        if env.etcd.is_on {
            env.state(STREAM).holders().map(node_index).collect()
        } else {
            env.catalog.current(STREAM).replicas.clone()
        }
    }

    /// Prefers the first broker, which has led before and may have trimmed the most.
    fn draw_follower(&mut self) -> usize {
        let mut followers = self.replicas();
        followers.retain(|node| *node != self.world.leader(STREAM));
        let drawn = *self.choices.pick(&followers);
        let is_first = followers.contains(&0) && self.choices.chance(500);
        if is_first { 0 } else { drawn }
    }

    fn is_healthy(&self) -> bool {
        let env = &self.world.env;
        let is_whole = if env.etcd.is_on {
            env.state(STREAM).goal.is_none() && env.is_redundant(STREAM)
        } else {
            // A damaged replica may have had a longer log than its leader, so its former end says nothing.
            let key = stream_of(STREAM);
            let tail = self.journal(self.world.leader(STREAM)).durable_tail(key);
            let mut journals = self.replicas().into_iter().map(|node| self.journal(node));
            journals.all(|journal| !journal.is_damaged(key) && journal.durable_tail(key) == tail)
        };
        is_whole
            && self.publishers.is_idle()
            && self.workers.is_idle()
            && (0..self.world.nodes.len()).all(|node| self.is_informed(node))
            && self.world.leads_openly(STREAM)
            && self.world.is_caught_up(STREAM)
    }

    /// Stops the faults and the clients, and waits for the cluster to be healthy.
    fn recover(&mut self) {
        self.world.end_faults();
        self.publishers.per_mille = 0;
        self.workers.per_mille.fill(0);
        for _ in 0..30 {
            if self.within(3_000, |run| run.is_healthy()) {
                return;
            }
            self.world.follow_remedies();
            self.world.read_files_again();
        }
        panic!("I40: the queue's cluster does not recover");
    }

    pub(super) fn calm_down(&mut self) {
        self.recover();
        self.within(CALM_AFTER_MS, |_| false);
        self.recover();
        self.may_be_rewinding = false;
        self.is_calm = true;
    }

    fn move_to(&mut self, next: usize) {
        if !self.world.env.etcd.is_on {
            // With a catalog file, the operator must see to it that the next leader has everything.
            self.recover();
        }
        let mut replicas = self.replicas();
        replicas.sort_by_key(|node| *node != next);
        self.assign(replicas);
    }

    /// Gives the shard to these brokers, of which the first leads.
    fn assign(&mut self, replicas: Vec<usize>) {
        self.is_calm = false;
        let leader = replicas[0];
        if self.world.env.etcd.is_on {
            self.world.env.set_goal(STREAM, &replicas, true);
        } else {
            self.world.reassign_shard(STREAM, leader, replicas);
        }
        self.within(5_000, |run| {
            run.world.leader(STREAM) == leader && run.world.leads_openly(STREAM)
        });
    }

    /// Stops a broker in order, and starts it again.
    fn restart(&mut self, node: usize) {
        self.is_calm = false;
        let process = self.world.core_at(node, 0);
        if process.is_none() || self.world.held[node] {
            return;
        }
        let has_died = |run: &Self| run.world.core_at(node, 0) != process;
        if self.world.env.etcd.is_on {
            self.world.env.begin_hand_over(node);
            self.within(2_000, |run| {
                has_died(run) || run.world.member(node).is_drained()
            });
        }
        self.world.begin_drain(node);
        self.within(3_000, |run| {
            has_died(run) || run.world.nodes[node][0].is_finished()
        });
        if has_died(self) {
            return;
        }
        if self.world.env.etcd.is_on {
            self.world.resume(node);
            self.world.end_process(node);
        } else {
            self.world.kill(node);
        }
        self.world.boot(node);
        self.within(5_000, |run| run.world.leads_openly(STREAM));
    }

    fn wipe(&mut self, node: usize) {
        self.is_calm = false;
        self.world.env.count_fault(Fault::DiskLost);
        self.world.wipe(node);
        self.world.boot(node);
    }

    fn wipe_a_follower(&mut self) {
        self.recover();
        if !self.world.mended(STREAM) {
            return;
        }
        let node = self.draw_follower();
        self.wipe(node);
        self.await_refill(node);
        self.move_to(node);
    }

    /// A broker without any history replaces a follower, and then leads.
    fn join(&mut self) {
        self.recover();
        let (leader, mut replicas) = (self.world.leader(STREAM), self.replicas());
        let Some(new) = (0..self.world.nodes.len()).find(|node| !replicas.contains(node)) else {
            return;
        };
        self.world.env.judge.count("joins_to_queues", 1);
        self.wipe(new);
        replicas.sort_by_key(|node| *node != leader);
        *replicas.last_mut().expect("a shard has replicas") = new;
        self.assign(replicas);
        self.await_refill(new);
        self.move_to(new);
    }

    /// The leader may take a while to notice that a replica is empty.
    fn await_refill(&mut self, node: usize) {
        self.within(10_000, |run| {
            run.journal(node).durable_tail(stream_of(STREAM)) >= run.end()
        });
        self.recover();
    }

    fn strike(&mut self) {
        self.is_calm = false;
        // These faults include false refusals, after which a leader may halt its followers until they have ended.
        self.world.env.may_inject = true;
        for _ in 0..self.choices.between(1, 3) {
            if self.choices.chance(500) {
                self.world.strike();
            } else {
                self.world.operate_once();
            }
            self.pass_up_to(700);
            if self.choices.chance(300) {
                self.operate();
            }
        }
        if self.choices.chance(700) {
            self.world.end_faults();
            self.within(8_000, |run| run.world.leads_openly(STREAM));
        }
    }

    /// I117: a member keeps its claims while the shard changes its leader as planned, or the leader restarts in order.
    fn hold_claims_through_a_change(&mut self) {
        self.calm_down();
        let group = self.choices.index(GROUPS.len());
        let visibility = GROUP_LIMITS.longest_claim;
        let until_us =
            self.world.env.now_us + visibility.as_micros() as u64 * 1000 / FASTEST_CLOCK_RATE;
        let long_poll = GroupOp::Poll(Poll {
            max_records: 2,
            visibility: Some(visibility),
            ..Poll::default()
        });
        let Some(GroupReply::Records(held)) = self.ask(group, long_poll) else {
            return;
        };
        if self.world.env.etcd.is_on && self.choices.chance(600) {
            let next = self.draw_follower();
            self.move_to(next);
        } else {
            self.restart(self.world.leader(STREAM));
        }
        let Some(GroupReply::Records(others)) = self.ask(group, poll(4, 0)) else {
            return;
        };
        let env = &mut self.world.env;
        // Two leaders compare the end of a claim by their wall clocks.
        let has_true_clocks = env.wall_offset_us.iter().all(|offset| *offset == 0);
        if env.now_us >= until_us || !has_true_clocks {
            return;
        }
        for job in held {
            env.judge.count("claims_through_changes", 1);
            if others.iter().any(|other| other.offset == job.offset) {
                let seen = format!(
                    "g{group} loses its claim of {} in a planned change",
                    job.offset
                );
                env.judge.fail(117, seen);
            }
        }
    }
}
