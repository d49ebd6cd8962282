//! A follower that returns with a backlog: publishers notice little of it, and it catches up however busy they are (I80).

use std::collections::BTreeMap;

use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::ToClient;
use felix_uring_protocol::wire::client::ack::PublishOutcome;
use felix_uring_protocol::wire::internal::Payloads;

use super::script::Setup;
use crate::catalog::{Assignment, SimCatalog};
use crate::core::stream_of;
use crate::random::Choices;
use crate::workload::{Subject, unmarked_record};
use crate::world::World;

scenarios! {
    a_catch_up_shares_the_leaders_core: LEADERS_CORE => |world| compare_latencies(world, LEADERS_CORE),
    a_catch_up_shares_the_followers_core: ALL_CORES => |world| compare_latencies(world, ALL_CORES),
    a_catch_up_shares_the_followers_disk: ALL_DISKS => |world| compare_latencies(world, ALL_DISKS),
    a_follower_catches_up_beside_a_flood: LEADERS_CORE => |world| catch_up_beside_flood(world, LEADERS_CORE),
    a_follower_catches_up_with_flooded_disks: ALL_DISKS => |world| catch_up_beside_flood(world, ALL_DISKS),
}

const BROKERS: usize = 3;
const RETURNING: usize = 2;
const SHARDS: usize = 6;
/// The length of a measurement, and of the backlog.
const PUBLISHES: usize = 1_000;
/// The publishes that a flood keeps in flight.
const FLOOD_WINDOW: usize = 48;

/// Three brokers that all hold every shard of a `quorum` stream.
#[derive(Clone, Copy)]
struct Cluster {
    /// The first so many brokers lead the shards.
    leaders: usize,
    step_ns: u64,
    disk_rate: Option<u64>,
    record_bytes: usize,
    /// Sizes are a 64th of a real broker's.
    is_scaled: bool,
}

/// A batch of the backlog takes 2.5 ms to read and send, as one of 1 MiB does at 400 MB/s.
const LEADERS_CORE: Cluster = Cluster {
    leaders: 1,
    step_ns: 10_000,
    disk_rate: None,
    record_bytes: 1_000,
    is_scaled: false,
};

/// A record stands for 256 KiB, which take 0.3 ms to receive, append, read or send.
const ALL_CORES: Cluster = Cluster {
    leaders: BROKERS,
    step_ns: 20_000,
    record_bytes: 3_700,
    is_scaled: true,
    ..LEADERS_CORE
};

/// The rate stands for 192 MiB/s.
const ALL_DISKS: Cluster = Cluster {
    step_ns: 0,
    disk_rate: Some(3 << 20),
    ..ALL_CORES
};

impl Cluster {
    fn world(self, seed: u64, is_shown: bool) -> World {
        let shards = [(ShardKind::Stream, 0); SHARDS];
        let mut world = Setup::quorum(BROKERS).stopped(seed, is_shown, &shards);
        let env = &mut world.env;
        let assignments = (0..SHARDS).map(|shard| Assignment {
            leader: shard % self.leaders,
            ..env.catalog.current(shard).clone()
        });
        env.catalog = SimCatalog::new(BROKERS, env.catalog.shards.clone(), assignments.collect());
        env.network.shares_batches = true;
        env.plan.sync_us = 1_000;
        env.tenancy.step_ns = self.step_ns;
        env.tenancy.has_wide_limits = true;
        env.tenancy.has_scaled_limits = self.is_scaled;
        if let Some(rate) = self.disk_rate {
            env.tenancy.disk_rates = vec![rate; BROKERS];
        }
        (0..BROKERS).for_each(|node| world.boot(node));
        world
    }
}

#[derive(Clone, Copy)]
enum Load {
    Flood,
    /// Open loop: each publish is sent when it is due, at random gaps of this mean, however many are unanswered.
    Offered {
        gap_us: u64,
    },
}

/// One publisher for each shard whose leader is up.
struct Publishers<'a> {
    world: &'a mut World,
    record_bytes: usize,
    choices: Choices,
    /// The shard and connection of each.
    connections: Vec<(usize, u32)>,
    last_id: u64,
    /// When each unanswered publish was due, by request id.
    pending: BTreeMap<u64, u64>,
    latencies_us: Vec<u64>,
}

impl<'a> Publishers<'a> {
    fn new(world: &'a mut World, cluster: Cluster) -> Self {
        let mut publishers = Self {
            choices: Choices::new(world.env.tenancy.choices.number(), 0),
            world,
            record_bytes: cluster.record_bytes,
            connections: Vec::new(),
            last_id: 0,
            pending: BTreeMap::new(),
            latencies_us: Vec::new(),
        };
        publishers.connect();
        publishers.world.pass(1_000);
        publishers
    }

    fn connect(&mut self) {
        self.connections.clear();
        for shard in 0..SHARDS {
            let leader = self.world.leader(shard);
            if self.world.is_up(leader) {
                self.world.until(|world| world.leads_openly(shard));
                let conn = self.world.new_connection();
                self.world.subscribers.scripted.push(conn);
                self.world.nodes[leader][0].authenticate(conn, 0, shard, Subject::Allowed);
                self.connections.push((shard, conn));
            }
        }
    }

    /// Publishes until `is_done`, and waits for the answers. Returns how long that took, in microseconds.
    fn run(&mut self, load: Load, is_done: impl Fn(&Self) -> bool) -> u64 {
        let start_us = self.world.env.now_us;
        self.latencies_us.clear();
        while !is_done(self) {
            self.publish();
            match load {
                Load::Flood => self.await_answers(FLOOD_WINDOW - 1),
                Load::Offered { gap_us } => {
                    let due_us = self.world.env.now_us + self.choices.between(0, 2 * gap_us);
                    self.pass_until(due_us);
                }
            }
        }
        self.await_answers(0);
        self.world.env.now_us - start_us
    }

    fn publish(&mut self) {
        self.last_id += 1;
        let (shard, conn) = *self.choices.pick(&self.connections);
        let record = unmarked_record(self.last_id, self.record_bytes);
        let payloads = Payloads::from_slices([record]).expect("it fits");
        let leader = self.world.leader(shard);
        let env = &mut self.world.env;
        self.world.nodes[leader][0].send_publish(env, conn, shard, self.last_id, payloads);
        self.pending.insert(self.last_id, env.now_us);
    }

    fn await_answers(&mut self, max_pending: usize) {
        while self.pending.len() > max_pending {
            self.world.until(World::has_unclaimed_frames);
            self.take_answers();
        }
    }

    fn pass_until(&mut self, end_us: u64) {
        while let Some((at_us, event)) = self.world.env.queue.pop_until(end_us) {
            self.world.env.now_us = self.world.env.now_us.max(at_us);
            self.world.dispatch(event);
            self.take_answers();
        }
        self.world.env.now_us = end_us;
    }

    fn take_answers(&mut self) {
        for (_, frame) in self.world.take_unclaimed_frames() {
            match frame {
                ToClient::Ack(ack) if matches!(ack.outcome, PublishOutcome::Accepted { .. }) => {
                    let due_us = self.pending.remove(&ack.request_id).expect("it was sent");
                    self.latencies_us.push(self.world.env.now_us - due_us);
                }
                other => panic!("I80: a publisher gets {other:?}"),
            }
        }
    }

    fn has_sent_enough(&self) -> bool {
        self.latencies_us.len() + self.pending.len() >= PUBLISHES
    }

    /// Of the last run.
    fn p99_us(&mut self) -> u64 {
        self.latencies_us.sort_unstable();
        self.latencies_us[self.latencies_us.len() * 99 / 100]
    }

    /// Lets a broker miss a flood, and publishes from when it begins to catch up until it has.
    fn run_catch_up(&mut self, load: Load) {
        self.world.kill(RETURNING);
        self.connect();
        self.run(Load::Flood, Self::has_sent_enough);
        self.world.boot(RETURNING);
        self.world.until(|world| lag(world) < PUBLISHES);
        self.connect();
        assert!(lag(self.world) > PUBLISHES / 2, "little backlog is left");
        let took_us = self.run(load, |publishers| {
            let lag = lag(publishers.world);
            assert!(
                publishers.latencies_us.len() < 3 * PUBLISHES,
                "I80: a follower still lacks {lag} records after three times its backlog"
            );
            lag <= FLOOD_WINDOW
        });
        self.world.env.judge.count("catch_up_ms", took_us / 1_000);
        self.world.until(|world| lag(world) == 0);
    }
}

/// The records that the leaders have and the returning broker lacks.
fn lag(world: &World) -> usize {
    let tail = |node: usize, shard| world.nodes[node][0].journal.durable_tail(stream_of(shard));
    let lags = (0..SHARDS).map(|shard| tail(world.leader(shard), shard) - tail(RETURNING, shard));
    lags.sum::<u64>() as usize
}

/// At 0.6 of the capacity, the p99 during a catch-up is within three times the usual one.
fn compare_latencies(world: &mut World, cluster: Cluster) {
    let mut publishers = Publishers::new(world, cluster);
    let flood_us = publishers.run(Load::Flood, Publishers::has_sent_enough);
    let capacity = PUBLISHES as u64 * 1_000_000 / flood_us;
    let load = Load::Offered {
        gap_us: 1_000_000 / (capacity * 6 / 10),
    };
    publishers.run(load, Publishers::has_sent_enough);
    let usual_us = publishers.p99_us();
    publishers.run_catch_up(load);
    let during_us = publishers.p99_us();

    let judge = &mut world.env.judge;
    judge.count("capacity_per_s", capacity);
    judge.count("usual_p99_us", usual_us);
    judge.count("catch_up_p99_us", during_us);
    assert!(
        during_us <= 3 * usual_us,
        "I80: a catch-up raises the p99 from {usual_us} to {during_us} us"
    );
}

fn catch_up_beside_flood(world: &mut World, cluster: Cluster) {
    // A disk that the new records alone keep busy could never gain on them.
    if let Some(rate) = world.env.tenancy.disk_rates.get_mut(RETURNING) {
        *rate *= 2;
    }
    Publishers::new(world, cluster).run_catch_up(Load::Flood);
}
