//! Stops, drains and moves over links that are far, narrow or overloaded (I93 to I96).
//!
//! Times are a real broker's, and sizes a 64th, as in [`super::overload`]. The seed draws the cluster, its links, its
//! timeouts and the load, so each script covers a range of them.

use std::time::Duration;

use felix_uring_catalog::etcd::values::Intent;
use felix_uring_protocol::ids::ShardKind;

use super::script::{STREAM, Setup};
use super::traffic::{Ask, Traffic};
use crate::catalog::{Acknowledge, node_index};
use crate::core::stream_of;
use crate::random::Choices;
use crate::workload::unmarked_record;
use crate::world::World;

scenarios! {
    a_stop_keeps_what_the_links_can_carry: Sites::LEADER,
    a_stop_names_the_records_that_it_leaves_behind: Sites::LEADER,
    a_stop_outlasts_a_failed_request_to_etcd: Sites::LEADER,
    an_overloaded_leader_stream_is_drained: Sites::LEADER => drain,
    an_overloaded_quorum_stream_is_drained: Sites::QUORUM => drain,
    an_overloaded_leader_stream_is_moved: Sites::LEADER => move_leader,
    an_overloaded_quorum_stream_is_moved: Sites::QUORUM => move_leader,
    an_overloaded_stream_moves_a_replica: Sites { spare: 1, ..Sites::LEADER } => move_replica,
    overloaded_leader_streams_pass_a_rolling_restart: Sites::LEADER => restart_in_turn,
    overloaded_quorum_streams_pass_a_rolling_restart: Sites::QUORUM => restart_in_turn,
    evening_out_holds_no_writer_for_a_follower_far_behind: Sites::LEADER,
    commits_avoid_a_far_follower: Sites::QUORUM,
    commits_avoid_a_narrow_link: Sites::QUORUM,
    an_even_cluster_keeps_its_in_sync_replicas: Sites::QUORUM,
    a_drawn_act_meets_a_drawn_network: Sites { acknowledge: None, spare: 1 },
}

const RECORD_BYTES: usize = 3_700;
/// What a record takes of a link, with the headers of its frame and its share of requests without records.
const WIRE_BYTES: u64 = 4_096;
/// The script looks at the cluster this often.
const STEP_MS: u64 = 20;
/// The longest that a forwarded request takes (I40).
const FORWARD_MS: u64 = 10_000;
/// What a planned act may take beyond its backlog: the planner's timeouts, and the writes to etcd.
const ACT_ALLOWANCE_MS: u64 = 25_000;

/// Three or five brokers on etcd that hold up to three streams, which broker 0 leads.
struct Sites {
    /// `None` if the seed decides.
    acknowledge: Option<Acknowledge>,
    /// Further brokers, which hold nothing.
    spare: usize,
}

impl Sites {
    const LEADER: Self = Self {
        acknowledge: Some(Acknowledge::Leader),
        spare: 0,
    };
    const QUORUM: Self = Self {
        acknowledge: Some(Acknowledge::Quorum),
        spare: 0,
    };

    fn world(self, seed: u64, is_shown: bool) -> World {
        let mut choices = Choices::new(seed, 110);
        let drawn = *choices.pick(&[Acknowledge::Leader, Acknowledge::Quorum]);
        let replicas = *choices.pick(&[3, 3, 3, 5]);
        let setup = Setup {
            nodes: replicas + self.spare,
            replicas,
            acknowledge: self.acknowledge.unwrap_or(drawn),
            is_on_etcd: true,
        };
        let mut shards = vec![(ShardKind::Stream, 0); choices.between(1, 3) as usize];
        shards.push((ShardKind::Cache, 0));
        let mut world = setup.stopped(seed, is_shown, &shards);
        world.env.tenancy.has_scaled_limits = true;
        world.env.start_etcd();
        world
    }
}

/// Publishers that send to whichever broker leads their stream, as clients do after a redirect.
struct Load<'a> {
    traffic: Traffic<'a>,
    /// For each stream, its client and that client's broker.
    current: Vec<Option<(usize, usize)>>,
    /// Every client so far, with its stream.
    all: Vec<(usize, usize)>,
    /// Of each stream.
    records_per_s: f64,
}

impl<'a> Load<'a> {
    /// Starts the cluster, and offers it so many records a second in all.
    fn start(world: &'a mut World, records_per_s: f64) -> Self {
        world.boot_all();
        let streams = world.env.catalog.shards.len() - 1;
        let mut traffic = Traffic::new(world);
        traffic.record_bytes = Some(RECORD_BYTES);
        Self {
            traffic,
            current: vec![None; streams],
            all: Vec::new(),
            records_per_s: records_per_s / streams as f64,
        }
    }

    /// Draws unequal links, and offers up to twice what the widest of them carries until the followers lag.
    fn overload(world: &'a mut World) -> Self {
        let mut choices = world.draw_choices();
        let widest = choices.between(12, 24) * WIRE_BYTES;
        for link in world.env.all_links() {
            link.delay_us = *choices.pick(&[200, 200, 5_000, 30_000]);
            link.bytes_per_s = Some(choices.between(widest * 3 / 4, widest));
        }
        let factor = *choices.pick(&[1.3, 2.0]);
        let mut load = Self::start(world, (widest / WIRE_BYTES) as f64 * factor);
        load.run(choices.between(3_000, 5_000));
        load
    }

    fn world(&mut self) -> &mut World {
        self.traffic.world
    }

    fn streams(&self) -> std::ops::Range<usize> {
        0..self.current.len()
    }

    fn run(&mut self, ms: u64) {
        self.within(ms, |_| false);
    }

    /// Runs until `is_done` holds, for at most `ms`. Returns whether it holds.
    fn within(&mut self, ms: u64, is_done: impl Fn(&World) -> bool) -> bool {
        for _ in 0..ms.div_ceil(STEP_MS) {
            if is_done(self.traffic.world) {
                break;
            }
            self.streams().for_each(|shard| self.follow_leader(shard));
            self.traffic.run(STEP_MS);
        }
        is_done(self.traffic.world)
    }

    fn follow_leader(&mut self, shard: usize) {
        let leader = self.traffic.world.leader(shard);
        let is_up = self.traffic.world.is_up(leader);
        let moved = self.current[shard].take_if(|(_, broker)| *broker != leader || !is_up);
        if let Some((client, _)) = moved {
            self.traffic.pause(client);
        }
        if self.current[shard].is_none() && is_up {
            let client = self.traffic.add(leader, shard, Ask::Publish, 64);
            self.traffic.set_rate(client, self.records_per_s);
            self.current[shard] = Some((client, leader));
            self.all.push((client, shard));
        }
    }

    fn clients(&self) -> Vec<usize> {
        self.all.iter().map(|(client, _)| *client).collect()
    }

    /// How long the narrowest link needs for what the followers lack that lag most.
    fn backlog_ms(&mut self) -> u64 {
        let streams = self.streams();
        let world = self.world();
        let lag = |shard| world.nodes[world.leader(shard)][0].lag(shard).unwrap_or(0);
        let records: u64 = streams.map(lag).sum();
        let narrowest = world.env.all_links().filter_map(|it| it.bytes_per_s).min();
        narrowest.map_or(0, |rate| records * WIRE_BYTES * 1000 / rate)
    }

    /// I94: a drain or a move ends in a time that its backlog bounds. The writers keep half of a follower's rate, and two
    /// followers may have to catch up one after the other.
    fn finish_act(&mut self, what: &str, is_done: impl Fn(&World) -> bool) {
        let bound_ms = ACT_ALLOWANCE_MS + 6 * self.backlog_ms();
        let began_us = self.world().env.now_us;
        let has_ended = self.within(bound_ms, is_done);
        assert!(has_ended, "I94: {what} takes more than {bound_ms} ms");
        let took_ms = (self.world().env.now_us - began_us) / 1000;
        self.traffic.note("longest_planned_act_ms", took_ms);
    }

    fn drain(&mut self, node: usize) {
        self.world().env.set_intent(node, Intent::Draining);
        self.finish_act("a drain", |world| world.is_drained(node));
    }

    /// While a broker is drained, no stream runs ahead of its in-sync replicas.
    fn check_in_sync_replicas_catch_up(&mut self) {
        let streams = self.streams();
        self.finish_act("catching up beside a drained broker", |world| {
            streams.clone().all(|shard| {
                let leader = &world.nodes[world.leader(shard)][0];
                let tail = leader.journal.durable_tail(stream_of(shard));
                leader
                    .commit_offset(shard)
                    .is_some_and(|commit| tail <= commit + 24)
            })
        });
    }

    /// Stops a broker as its control thread does after SIGTERM. Returns the work that it reports as unfinished.
    fn stop(&mut self, node: usize, deadline: Duration) -> Vec<String> {
        let half_ms = deadline.as_millis() as u64 / 2;
        let deadline_us = self.world().env.now_us + deadline.as_micros() as u64;
        self.world().env.begin_hand_over(node);
        self.within(half_ms, |world| world.member(node).is_drained());
        self.world().begin_drain(node);
        let left_ms = deadline_us.saturating_sub(self.world().env.now_us) / 1000;
        self.within(left_ms, |world| world.nodes[node][0].is_finished());
        let unfinished = self.world().nodes[node][0].unfinished();
        self.world().end_process(node);
        unfinished
    }

    /// Starts a stopped broker once others lead, and ends the overload.
    fn recover(&mut self, node: usize) {
        self.run(2_000);
        self.world().boot(node);
        self.settle();
    }

    fn settle(&mut self) {
        for client in self.clients() {
            self.traffic.pause(client);
        }
        for link in self.world().env.all_links() {
            link.bytes_per_s = None;
        }
        self.traffic.run(3_000);
        let streams = self.streams();
        let world = self.world();
        world.until(|it| streams.clone().all(|shard| it.is_settled(shard)));
    }

    /// The stream and offset of each acknowledged record that its leader does not have.
    fn lost(&self) -> Vec<(usize, u64)> {
        let world = &*self.traffic.world;
        let mut lost = Vec::new();
        for &(client, shard) in &self.all {
            let journal = &world.nodes[world.leader(shard)][0].journal;
            let log = journal.on_disk(stream_of(shard)).expect("it is open");
            for &(id, offset) in self.traffic.acknowledged(client) {
                if log.record(offset) != Some(&unmarked_record(id, RECORD_BYTES)) {
                    lost.push((shard, offset));
                }
            }
        }
        lost
    }

    fn check_nothing_lost(&self) {
        let lost = self.lost();
        assert!(lost.is_empty(), "I93: a planned act loses {lost:?}");
    }

    /// I93: a stop names every record that is lost, and leaves none behind that the links could carry in time.
    fn check_stop(&mut self, deadline: Duration) -> Vec<String> {
        // The rest is for the writes to etcd, and for what is acknowledged before the leader finds its followers lagging.
        let spare_ms = (deadline.as_millis() as u64).checked_sub(self.backlog_ms() + 3_000);
        let unfinished = self.stop(0, deadline);
        // Publishes that arrive meanwhile are forwarded over the same narrow links, and are no part of the backlog.
        let may_be_left = |line: &String| match spare_ms {
            None => true,
            Some(spare_ms) => spare_ms < FORWARD_MS && line.contains("forwarded requests"),
        };
        assert!(
            unfinished.iter().all(may_be_left),
            "I93: a stop has time, and leaves {unfinished:?}"
        );
        self.recover(0);
        for (shard, offset) in self.lost() {
            let name = self.world().env.catalog.shards[shard].id.to_string();
            let is_named = |line: &String| names_record(line, &name, offset);
            assert!(
                unfinished.iter().any(is_named),
                "I93: a stop loses offset {offset} of {name}, and reports {unfinished:?}"
            );
        }
        unfinished
    }

    /// I96: once the leader has had some seconds to notice, no publish takes `bound_ms`, and nothing is written to etcd.
    fn check_speed(&mut self, bound_ms: u64) {
        self.run(12_000);
        self.traffic.reset();
        let revision = self.world().env.etcd.store.revision;
        self.run(5_000);
        let tally = self.traffic.tally(&self.clients());
        assert!(
            tally.longest_us < bound_ms * 1000 && tally.refused == 0,
            "I96: commits wait for a slow follower: {tally:?}"
        );
        let writes = self.world().env.etcd.store.revision - revision;
        assert!(writes == 0, "I96: in-sync replicas change {writes} times");
    }
}

/// Whether a line of a stop's report has the form "SHARD: acknowledged records FIRST to LAST", around `offset`.
fn names_record(line: &str, shard: &str, offset: u64) -> bool {
    let Some(rest) = line.strip_prefix(&format!("{shard}: acknowledged records ")) else {
        return false;
    };
    let mut numbers = rest.split(' ').filter_map(|word| word.parse::<u64>().ok());
    let range = numbers.next().zip(numbers.next());
    range.is_some_and(|(first, last)| (first..=last).contains(&offset))
}

impl World {
    pub(super) fn draw_choices(&mut self) -> Choices {
        Choices::new(self.env.random.workload.number(), 0)
    }

    pub(super) fn in_sync_of(&self, shard: usize) -> Vec<usize> {
        let replicas = self.env.state(shard).in_sync.iter();
        replicas.map(|replica| node_index(&replica.node)).collect()
    }

    /// Whether the shard is open, could fail over, and is not moving.
    fn is_settled(&self, shard: usize) -> bool {
        let state = self.env.state(shard);
        self.leads_openly(shard)
            && self.env.is_redundant(shard)
            && state.goal.is_none()
            && state.successor.is_none()
    }

    /// Whether no shard needs the broker any more.
    pub(super) fn is_drained(&self, node: usize) -> bool {
        (0..self.env.catalog.shards.len()).all(|shard| {
            self.leader(shard) != node
                && self.is_settled(shard)
                && !self.in_sync_of(shard).contains(&node)
        })
    }

    fn replicas(&self) -> Vec<usize> {
        self.env.catalog.current(STREAM).replicas.clone()
    }

    /// A follower that the commits of the first stream do not wait for.
    fn spare_follower(&self) -> usize {
        let is_spare = |node: &usize| *node != 0 && !self.in_sync_of(STREAM).contains(node);
        self.replicas()
            .into_iter()
            .rfind(is_spare)
            .expect("a majority is not all")
    }
}

fn a_stop_keeps_what_the_links_can_carry(world: &mut World) {
    let mut load = Load::overload(world);
    let deadline = Duration::from_millis(load.backlog_ms() + 3_000);
    load.check_stop(deadline);
}

fn a_stop_names_the_records_that_it_leaves_behind(world: &mut World) {
    let mut load = Load::overload(world);
    load.run(5_000);
    let unfinished = load.check_stop(Duration::from_millis(200));
    assert!(
        !unfinished.is_empty() && !load.lost().is_empty(),
        "the script loses nothing"
    );
}

/// As when a host stops its member of etcd together with its broker.
fn a_stop_outlasts_a_failed_request_to_etcd(world: &mut World) {
    let mut load = Load::start(world, 20.0);
    load.run(1_000);
    let env = &mut load.world().env;
    env.etcd.brokers[0].cut_until_us = env.now_us + 2_500_000;
    load.within(2_400, |world| world.member(0).trouble().is_some());
    load.check_stop(Duration::from_secs(10));
    let is_handed_over = load.world().env.state(STREAM).clean_start;
    assert!(is_handed_over, "I90: an orderly stop ends in a failover");
}

fn drain(world: &mut World) {
    let mut load = Load::overload(world);
    load.drain(0);
    load.settle();
    load.check_nothing_lost();
}

fn finish_move(mut load: Load<'_>, leader: usize) {
    load.finish_act("a move", |world| {
        world.leader(STREAM) == leader && world.is_settled(STREAM)
    });
    load.settle();
    load.check_nothing_lost();
}

fn move_leader(world: &mut World) {
    let mut load = Load::overload(world);
    let mut replicas = load.world().replicas();
    let next = load.world().spare_follower();
    replicas.sort_by_key(|node| *node != next);
    load.world().env.set_goal(STREAM, &replicas, true);
    finish_move(load, next);
}

/// The leader's own replica moves to the spare broker.
fn move_replica(world: &mut World) {
    let mut load = Load::overload(world);
    let mut replicas = load.world().replicas();
    replicas[0] = replicas.len();
    load.world().env.set_goal(STREAM, &replicas, true);
    let spare = replicas[0];
    let began_at = load.world().nodes[0][0]
        .journal
        .durable_tail(stream_of(STREAM));
    let is_filled = |world: &World| {
        world.nodes[spare][0]
            .journal
            .durable_tail(stream_of(STREAM))
            >= began_at
    };
    assert!(load.within(60_000, is_filled), "I94: a copy does not end");
    finish_move(load, spare);
}

fn restart_in_turn(world: &mut World) {
    let mut load = Load::overload(world);
    for node in load.world().replicas() {
        load.drain(node);
        load.check_in_sync_replicas_catch_up();
        let unfinished = load.stop(node, Duration::from_secs(10));
        assert!(unfinished.is_empty(), "I93: a drain leaves {unfinished:?}");
        load.world().boot(node);
        load.run(3_000);
    }
    load.settle();
    load.check_nothing_lost();
}

/// I95.
fn evening_out_holds_no_writer_for_a_follower_far_behind(world: &mut World) {
    let mut load = Load::start(world, 20.0);
    let next = load.world().spare_follower();
    let narrow = Some(5 * WIRE_BYTES);
    (load.world().env).edit_links_of(next, |link| link.bytes_per_s = narrow);
    load.run(5_000);
    let mut replicas = load.world().replicas();
    replicas.sort_by_key(|node| *node != next);
    let env = &mut load.world().env;
    env.edit_state(STREAM, |state| state.goal_is_balancing = true);
    env.set_goal(STREAM, &replicas, true);
    load.traffic.reset();
    load.run(8_000);
    let tally = load.traffic.tally(&load.clients());
    assert!(
        tally.refused == 0 && tally.longest_us < 100_000,
        "I95: writers wait for a follower that is far behind: {tally:?}"
    );
    let is_asked = load.world().env.state(STREAM).successor.is_some();
    assert!(is_asked, "the planner has named no successor");
}

fn commits_avoid_a_far_follower(world: &mut World) {
    let round_trip_ms = world.draw_choices().between(30, 70);
    let mut load = Load::start(world, 20.0);
    let far = load.world().in_sync_of(STREAM)[0];
    (load.world().env).edit_links_of(far, |link| link.delay_us = round_trip_ms * 500);
    load.check_speed(round_trip_ms);
}

/// The link carries the load, so its follower never falls behind. It only answers late.
fn commits_avoid_a_narrow_link(world: &mut World) {
    let mut load = Load::start(world, 12.0);
    let narrow = load.world().in_sync_of(STREAM)[0];
    (load.world().env).edit_links_of(narrow, |link| link.bytes_per_s = Some(40 * WIRE_BYTES));
    load.check_speed(20);
}

fn an_even_cluster_keeps_its_in_sync_replicas(world: &mut World) {
    for link in world.env.all_links() {
        link.delay_us = 10_000;
        link.bytes_per_s = Some(16 * WIRE_BYTES);
    }
    let mut load = Load::start(world, 14.0);
    let revision = load.world().env.etcd.store.revision;
    load.run(30_000);
    let writes = load.world().env.etcd.store.revision - revision;
    assert!(writes == 0, "I96: in-sync replicas change {writes} times");
}

/// The script that random seeds run.
fn a_drawn_act_meets_a_drawn_network(world: &mut World) {
    let mut choices = world.draw_choices();
    let is_quorum = world.env.catalog.needs_majority(STREAM);
    match choices.below(8) {
        0 => drain(world),
        1 => move_leader(world),
        2 => move_replica(world),
        3 => a_stop_outlasts_a_failed_request_to_etcd(world),
        4 if is_quorum => commits_avoid_a_far_follower(world),
        5 if is_quorum => commits_avoid_a_narrow_link(world),
        4 => evening_out_holds_no_writer_for_a_follower_far_behind(world),
        _ => {
            let deadline = Duration::from_millis(choices.across(100, 600_000));
            Load::overload(world).check_stop(deadline);
        }
    }
}
