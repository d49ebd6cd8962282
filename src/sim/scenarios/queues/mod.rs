//! An operator works on a queue while its publishers and workers run, and its brokers change and fail.
//!
//! No job that the queue has promised to keep is lost (I114), not even during a removed group's grace period (I115). The
//! backlog limit refuses what it must and nothing else (I116), and claims survive planned changes of leader (I117).
//!
//! `publishers`, `workers` and `operator` are the clients, `brokers` is what happens to the cluster, and `ledger` knows
//! which jobs are owed. `refusals` has short scripts for single rules.

mod brokers;
mod ledger;
mod operator;
mod publishers;
pub(super) mod refusals;
mod workers;

use std::time::Duration;

use felix_uring_catalog::queue::{QueueSettings, queue_of};
use felix_uring_protocol::ids::ShardKind;

use super::script::{STREAM, Setup};
use crate::consumers::{GROUPS, GroupAt, group_name};
use crate::core::stream_of;
use crate::disk::Journal;
use crate::etcd::FASTEST_CLOCK_RATE;
use crate::random::Choices;
use crate::world::World;
use ledger::Ledger;
use publishers::Publishers;
use workers::Workers;

scenarios! {
    a_queue_is_operated_on_etcd: Queue(Setup::etcd(4)) => operate,
    a_queue_is_operated_with_a_file: Queue(Setup { replicas: 3, ..Setup::quorum(4) }) => operate,
}

const ROUNDS: usize = 7;
/// How long the clients take to react.
const STEP_MS: u64 = 25;
/// How long a core may take to apply new settings.
const APPLIED_AFTER_US: u64 = 50_000;

/// A cluster with one `quorum` stream and a spare broker.
struct Queue(Setup);

impl Queue {
    fn world(self, seed: u64, is_shown: bool) -> World {
        let mut world = self.0.stopped(seed, is_shown, &[(ShardKind::Stream, 0)]);
        world.env.etcd.is_on = self.0.is_on_etcd;
        world
    }
}

struct Run<'w> {
    world: &'w mut World,
    choices: Choices,
    ledger: Ledger,
    publishers: Publishers,
    workers: Workers,
    /// The newest settings. No two versions are equal.
    settings: QueueSettings,
    /// Since when each broker has been running with them.
    informed_since_us: Vec<Option<u64>>,
    /// The operator's changes of settings, seeks, deletions and redrives so far.
    changes: u64,
    /// The leader may be about to store a position that is lower than the one on its disk.
    may_be_rewinding: bool,
    /// Nothing has disturbed the cluster since it was found healthy.
    is_calm: bool,
}

fn operate(world: &mut World) {
    let mut run = Run::start(world);
    for _ in 0..ROUNDS {
        run.work();
        for _ in 0..run.choices.between(1, 2) {
            run.operate();
            run.pass_up_to(300);
        }
        run.change_brokers();
    }
    run.finish();
}

fn group_at(group: usize) -> GroupAt {
    GroupAt {
        shard: STREAM,
        group,
    }
}

impl<'w> Run<'w> {
    fn start(world: &'w mut World) -> Self {
        let mut choices = Choices::new(world.env.random.workload.number(), 0);
        let settings = operator::draw_settings(&mut choices, 0);
        let env = &mut world.env;
        env.declare_queue(STREAM, settings.clone(), choices.clone());
        env.guards.grace = Some(Duration::from_secs(*choices.pick(&[6, 60, 60])));
        env.keep_for(*choices.pick(&[300_000, 300_000, 1_500_000]));
        if choices.chance(400) {
            // Retention goes by segments, so replicas reach their limits at very different times.
            env.trim_only_on(0);
        }
        env.consumers.collect_replies();
        env.network.shares_batches = true;
        env.judge.has_resends = true;
        env.judge.count("operated_queues", 1);
        world.has_bursts = false;
        // With this, the remedies include deleting a replica that has diverged.
        world.last_words = 1;
        if world.env.etcd.is_on {
            world.env.draw_clock_rates();
            world.env.start_etcd();
        }
        let nodes = world.nodes.len();
        for node in 0..nodes {
            world.make_cores(node, 0, Vec::new());
            world.boot(node);
        }
        let mut run = Self {
            world,
            choices,
            ledger: Ledger::default(),
            publishers: Publishers::new(),
            workers: Workers::default(),
            settings,
            informed_since_us: vec![None; nodes],
            changes: 0,
            may_be_rewinding: false,
            is_calm: false,
        };
        run.calm_down();
        run
    }

    /// Lets the clients run for a while, each at a pace of its own, and often leaves retention some time afterwards.
    fn work(&mut self) {
        self.publishers.draw_pace(&mut self.choices);
        self.workers.draw_pace(&mut self.choices);
        self.pass_up_to(1_200);
        if self.choices.chance(600) {
            self.publishers.per_mille = 0;
            self.pass_up_to(2_000);
            self.publishers.draw_pace(&mut self.choices);
            self.workers.draw_pace(&mut self.choices);
        }
    }

    /// Names all groups again, and requires that they get every job which they are owed.
    fn finish(&mut self) {
        self.calm_down();
        self.set(QueueSettings {
            keep_for: GROUPS.map(String::from).into(),
            ..QueueSettings::default()
        });
        self.workers.finish_everything();
        for _ in 0..40 {
            let Some((group, _)) = self.first_lacking() else {
                return;
            };
            self.redrive_all(group);
            self.within(1_000, |run| run.first_lacking().is_none());
        }
        let lacking = self.first_lacking();
        assert_eq!(lacking, None, "I114: a group never gets a kept job");
    }

    /// A group that is owed a job, and that job.
    fn first_lacking(&self) -> Option<(usize, u64)> {
        (0..GROUPS.len()).find_map(|group| Some((group, self.first_owed(group)?)))
    }

    fn first_owed(&self, group: usize) -> Option<u64> {
        // The manual warns against promoting a broker whose companion logs are being rebuilt.
        let is_exempt = self.world.env.judge.may_lack_dead_letters(STREAM);
        self.ledger.first_owed(group).filter(|_| !is_exempt)
    }

    fn pass_up_to(&mut self, most_ms: u64) {
        let ms = self.choices.below(most_ms);
        self.within(ms, |_| false);
    }

    /// Runs until `is_done` holds, for at most `ms`. Returns whether it holds.
    fn within(&mut self, ms: u64, is_done: impl Fn(&mut Self) -> bool) -> bool {
        for _ in 0..ms.div_ceil(STEP_MS) {
            if is_done(self) {
                return true;
            }
            self.step();
        }
        is_done(self)
    }

    fn step(&mut self) {
        self.send_publishes();
        self.send_polls();
        self.world.pass(STEP_MS);
        self.world.end_grace_periods();
        self.end_grace_periods();
        self.follow_settings();
        self.hear_groups();
        for (conn, frame) in self.world.take_unclaimed_frames() {
            self.hear_publish(conn, &frame);
            self.hear_skip(conn, &frame);
        }
        self.check_kept();
    }

    /// A grace period ends by the fastest clock. As the manual says, it also ends with the last broker that knew the
    /// group, and with a catalog file that broker must be a replica.
    fn end_grace_periods(&mut self) {
        let env = &self.world.env;
        let grace = env.guards.grace.expect("the run has guards");
        let grace_us = grace.as_micros() as u64 * 1000 / FASTEST_CLOCK_RATE;
        let replicas = &env.catalog.current(STREAM).replicas;
        let witnesses =
            (0..env.plan.nodes).filter(|node| env.etcd.is_on || replicas.contains(node));
        let remembered_from_us = witnesses.map(|node| env.guards.wiped_us(node)).min();
        let before_us = env
            .now_us
            .saturating_sub(grace_us)
            .max(remembered_from_us.unwrap_or(0));
        self.ledger.end_grace_periods(before_us);
    }

    /// Notes which brokers have the newest settings. Once all do, the named groups keep what no replica has trimmed.
    fn follow_settings(&mut self) {
        let env = &self.world.env;
        let shard = &env.catalog.shards[STREAM].id;
        for (node, since_us) in self.informed_since_us.iter_mut().enumerate() {
            let accepted = env.accepted_catalog(node);
            let is_informed = self.world.paused[node].is_none()
                && accepted.is_some_and(|catalog| *queue_of(catalog, shard) == self.settings);
            *since_us = is_informed.then(|| since_us.unwrap_or(env.now_us));
        }
        for group in 0..GROUPS.len() {
            if self.is_kept_by_all(group) {
                self.ledger.promise(group, self.trimmed(group));
            }
        }
    }

    fn is_informed(&self, node: usize) -> bool {
        let since_us = self.informed_since_us[node];
        since_us.is_some_and(|since_us| self.world.env.now_us >= since_us + APPLIED_AFTER_US)
    }

    fn is_named(&self, group: usize) -> bool {
        self.settings.keep_for.contains(group_name(group))
    }

    fn is_kept_by_all(&self, group: usize) -> bool {
        self.is_named(group) && (0..self.world.nodes.len()).all(|node| self.is_informed(node))
    }

    /// The highest offset to which a replica has ever trimmed the stream.
    fn trimmed(&self, group: usize) -> u64 {
        self.world.env.judge.trimmed_for(group_at(group))
    }

    fn journal(&self, node: usize) -> &Journal {
        &self.world.nodes[node][0].journal
    }

    /// The offset after the last record that any replica has.
    fn end(&self) -> u64 {
        let tail = |node| self.journal(node).seen(stream_of(STREAM)).tail();
        (0..self.world.nodes.len()).map(tail).max().unwrap_or(0)
    }

    /// I114, I115: a leader that serves has every job that is owed.
    fn check_kept(&mut self) {
        if !self.world.leads_openly(STREAM) {
            return;
        }
        let leader = self.world.leader(STREAM);
        let base = self.journal(leader).seen(stream_of(STREAM)).base();
        for group in 0..GROUPS.len() {
            if let Some(owed) = self.first_owed(group).filter(|owed| *owed < base) {
                let invariant = if self.ledger.is_in_grace(group) {
                    115
                } else {
                    114
                };
                let seen = format!("n{leader} leads from {base} on, but g{group} is owed {owed}");
                self.world.env.judge.fail(invariant, seen);
            }
        }
    }
}
