//! The faults and operator commands that are simulated only when the catalog is in etcd.

use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::planner::{Planner, Presence};
use felix_uring_catalog::etcd::shard::Goal;
use felix_uring_catalog::etcd::values::{Cluster, Id, Intent, Node};
use felix_uring_machines::MonoTime;

use super::Due;
use crate::catalog::node_index;
use crate::core::logs_of_shard;
use crate::disk::Journal;
use crate::env::{Env, Fault};
use crate::world::World;

/// Time after faults stop within which every shard must open: two registration leases of the default length.
const REOPEN_BOUND_US: u64 = 20_000_000;
/// The speeds of brokers' clocks, in thousandths of true time. They differ by as much as leader leases tolerate.
const CLOCK_RATES: [u64; 3] = [1000, 1000, FASTEST_CLOCK_RATE];
pub(crate) const FASTEST_CLOCK_RATE: u64 = 1240;

impl Env {
    pub(crate) fn draw_clock_rates(&mut self) {
        for broker in &mut self.etcd.brokers {
            broker.clock_rate = *self.etcd.choices.pick(&CLOCK_RATES);
        }
    }

    pub(crate) fn draw_etcd(&mut self) {
        let etcd = &mut self.etcd;
        etcd.is_hurried = true;
        etcd.transport.faults_per_mille = *etcd.choices.pick(&[0, 30, 120]);
        let zones = *etcd.choices.pick(&[1, 1, 2, 3]);
        for (node, broker) in etcd.brokers.iter_mut().enumerate() {
            broker.clock_rate = *etcd.choices.pick(&CLOCK_RATES);
            broker.zone = (zones > 1).then(|| format!("z{}", node % zones));
        }
        self.start_etcd();
        for shard in 0..self.catalog.shards.len() {
            if self.etcd.choices.chance(200) {
                self.edit_spec(shard, |spec| spec.all_in_sync = true);
            }
        }
    }

    pub(crate) fn set_intent(&mut self, node: usize, intent: Intent) {
        let id = self.catalog.nodes[node].clone();
        if let Some(known) = self
            .etcd
            .view
            .nodes
            .get(&id)
            .filter(|it| it.intent != intent)
        {
            self.put(
                &Key::Node(id),
                &Node {
                    intent,
                    ..Node::clone(known)
                },
            );
        }
    }

    pub(crate) fn set_goal(&mut self, shard: usize, nodes: &[usize], first_leads: bool) {
        let replicas = nodes
            .iter()
            .map(|it| self.catalog.nodes[*it].clone())
            .collect();
        self.edit_state(shard, |it| {
            it.goal = Some(Goal {
                replicas,
                first_leads,
            })
        });
    }

    pub(crate) fn set_move_rate(&mut self, bytes_per_s: u64) {
        let mut cluster = Cluster::clone(self.etcd.view.cluster.as_ref().expect("it runs"));
        cluster.limits.move_bytes_per_second = bytes_per_s;
        self.put(&Key::Cluster, &cluster);
    }

    pub(crate) fn set_replicas(&mut self, shard: usize, count: usize) {
        let (id, state) = (&self.catalog.shards[shard].id, self.state(shard));
        if count < state.target().len() {
            let kept = self.etcd.view.narrowed(id, state, count);
            self.set_goal(shard, &Vec::from_iter(kept.iter().map(node_index)), false);
        }
        self.edit_spec(shard, |spec| spec.replicas = count as u16);
    }

    /// Cuts a broker off from all others, but not from etcd.
    pub(crate) fn cut_off(&mut self, node: usize, for_us: u64) {
        for other in (0..self.plan.nodes).filter(|other| *other != node) {
            self.cut_both_ways(node, other, for_us);
        }
    }

    /// Runs a second planner beside the elected one. Its writes reach etcd after the given delay.
    pub(crate) fn plan_beside(&mut self, lands_after_us: u64) {
        let (mut presence, view) = (Presence::default(), &self.etcd.view);
        presence.observe(view, MonoTime::ZERO);
        let steps = Planner::default().plan(view, &presence, MonoTime::from_micros(self.now_us));
        self.etcd_in(lands_after_us, Due::Planned(steps));
    }

    /// Deletes a broker's registration, as when etcd ends its lease early.
    pub(crate) fn end_registration(&mut self, node: usize) {
        let key = Key::Live(self.catalog.nodes[node].clone());
        self.write_store(&[super::Step::delete(&key, self.etcd.view.revision_of(&key))]);
    }

    pub(crate) fn heal_etcd(&mut self) {
        (self.etcd.down_until_us, self.etcd.full_until_us) = (0, 0);
        for node in 0..self.plan.nodes {
            self.etcd.brokers[node].cut_until_us = 0;
            self.set_intent(node, Intent::Active);
        }
    }

    pub(crate) fn await_reopening(&mut self) {
        self.etcd_in(REOPEN_BOUND_US, Due::Deadline);
    }
}

impl World {
    /// Injects one fault or runs one operator command, usually aimed at the shard's leader.
    pub(crate) fn act_on_etcd(&mut self, shard: usize) {
        use Fault::*;
        if self.maybe_plan_loss(shard) {
            return;
        }
        let (env, nodes) = (&mut self.env, self.nodes.len());
        let (choices, leader) = (&mut env.etcd.choices, env.catalog.current(shard).leader);
        let (other, for_us) = (choices.index(nodes), choices.between(200_000, 6_000_000));
        let (node, until_us) = (*choices.pick(&[leader, other]), env.now_us + for_us);
        let acts = [
            Crash,
            LeaderIsolated,
            DiskLost,
            DiskLost,
            DiskLost,
            StoreOutage,
            CutFromStore,
            StoreFull,
            StoreCompacted,
            SilentWatch,
            SecondPlanner,
            SecondPlanner,
            OrderlyStop,
            Drain,
            MoveBegun,
            MoveBegun,
            ReplicasChanged,
        ];
        let (act, coin) = (*choices.pick(&acts), choices.chance(500));
        env.note(|| format!("etcd: {act:?}, n{node}, shard {shard}, {for_us} us, {coin}"));
        match act {
            Crash => self.crash(node),
            LeaderIsolated => {
                env.cut_off(leader, for_us);
                env.etcd.brokers[leader].cut_until_us = if coin { until_us } else { 0 };
            }
            DiskLost => match self.can_lose_a_disk() {
                true => self.wipe(node),
                false => return,
            },
            StoreOutage => env.etcd.down_until_us = until_us,
            CutFromStore => env.etcd.brokers[node].cut_until_us = until_us,
            StoreFull => env.etcd.full_until_us = until_us,
            StoreCompacted => {
                env.etcd.store.compacted = env.etcd.store.revision;
                env.etcd.store.restart_leases(env.now_us);
            }
            SilentWatch => env.silence_watch(node),
            SecondPlanner => {
                if coin {
                    env.silence_watch(leader);
                }
                env.end_registration(leader);
                env.plan_beside(for_us / 1000);
                env.plan_beside(for_us);
            }
            OrderlyStop => env.stop_in_order(node),
            Drain => env.set_intent(
                node,
                if coin {
                    Intent::Draining
                } else {
                    Intent::Leaving
                },
            ),
            MoveBegun => {
                let count = env.state(shard).target().len();
                env.set_goal(
                    shard,
                    &Vec::from_iter((other..other + count).map(|it| it % nodes)),
                    coin,
                );
            }
            _ => env.set_replicas(shard, 2.max(other + 1)),
        }
        self.env.count_fault(act);
        self.send_burst(shard, for_us);
    }

    /// Whether a disk can be wiped without data loss: every shard has an open leader, in-sync replicas for a majority
    /// and no replica under repair, and no leader's write to etcd is in flight.
    pub(crate) fn can_lose_a_disk(&mut self) -> bool {
        (0..self.env.catalog.shards.len()).all(|shard| {
            self.leads_openly(shard) && self.mended(shard) && self.env.is_redundant(shard)
        })
    }

    /// The broker dies and comes back with an empty data directory.
    pub(crate) fn wipe(&mut self, node: usize) {
        self.crash(node);
        let env = &mut self.env;
        env.etcd.brokers[node].storage = Id(env.etcd.choices.number());
        env.etcd.brokers[node].remembered = None;
        env.guards.on_wiped(node, env.now_us);
        for core in &mut self.nodes[node] {
            core.journal = Journal::default();
        }
        for shard in 0..env.catalog.shards.len() {
            for key in logs_of_shard(env, shard) {
                env.judge
                    .on_log_replaced(node, key, env.catalog.current(shard).generation);
            }
        }
    }
}
