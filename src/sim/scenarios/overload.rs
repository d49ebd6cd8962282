//! Healthy clusters that are offered more than they can do. No shard changes its leader (I90), and the work that is done
//! is acknowledged (I91).
//!
//! Times are a real broker's, and sizes a 64th: a record stands for a batch of 256 KiB, and `DISK_RATE` for 8 MiB/s.

use felix_uring_protocol::ids::ShardKind;

use super::script::{STREAM, Setup};
use super::traffic::{Ask, Tally, Traffic};
use crate::catalog::Acknowledge;
use crate::world::World;

scenarios! {
    a_flood_meets_slow_followers: Cluster::QUORUM,
    a_flood_of_many_shards_meets_slow_followers: Cluster { streams: 12, ..Cluster::QUORUM } => a_flood_meets_slow_followers,
    a_leader_outruns_its_followers: Cluster { acknowledge: Acknowledge::Leader, streams: 6, step_ns: 0 },
    forwards_outnumber_what_the_owner_reads: Cluster::QUORUM,
    a_busy_core_leaves_the_surplus_with_its_clients: SlowCore,
    a_flood_comes_through_every_broker: Cluster::QUORUM,
    a_flood_of_puts_is_forwarded: Cluster::QUORUM,
    the_full_rate_returns_after_an_overload: Cluster::QUORUM,
    a_quiet_shard_passes_a_flooded_one: Cluster { streams: 2, ..Cluster::QUORUM },
}

/// With its headers, a record fills one block.
const RECORD_BYTES: usize = 3_700;
const BLOCK_BYTES: u64 = 4_096;
const DISK_RATE: u64 = 128 << 10;
/// Together they keep more in flight than the append queue holds.
const CLIENTS: usize = 24;
const CLIENT_WINDOW: usize = 12;
/// Queues fill during the warm-up, whose unknown outcomes count too.
const WARM_UP_S: u64 = 3;
const MEASURED_S: u64 = 10;

/// Three brokers on etcd. Broker 0 leads the streams, and a cache that comes after them.
struct Cluster {
    acknowledge: Acknowledge,
    streams: usize,
    step_ns: u64,
}

impl Cluster {
    const QUORUM: Self = Self {
        acknowledge: Acknowledge::Quorum,
        streams: 1,
        step_ns: 0,
    };

    fn world(self, seed: u64, is_shown: bool) -> World {
        let mut shards = vec![(ShardKind::Stream, 0); self.streams];
        shards.push((ShardKind::Cache, 0));
        let setup = Setup {
            acknowledge: self.acknowledge,
            ..Setup::etcd(3)
        };
        let mut world = setup.stopped(seed, is_shown, &shards);
        world.env.tenancy.has_scaled_limits = true;
        world.env.tenancy.step_ns = self.step_ns;
        world.env.start_etcd();
        world
    }
}

/// One broker that appends 250 records a second.
struct SlowCore;

impl SlowCore {
    fn world(self, seed: u64, is_shown: bool) -> World {
        let shards = [(ShardKind::Stream, 0), (ShardKind::Cache, 0)];
        let mut world = Setup::leader(1).stopped(seed, is_shown, &shards);
        world.env.tenancy.has_scaled_limits = true;
        world.env.tenancy.step_ns = 4_000_000;
        world.boot(0);
        world
    }
}

/// Writes to `shards` through `brokers`, at `factor` times the capacity.
struct Flood {
    brokers: Vec<usize>,
    shards: Vec<usize>,
    /// In records a second.
    capacity: f64,
    factor: f64,
}

#[derive(Debug)]
struct Figures {
    /// The acknowledged records, as a fraction of the capacity.
    goodput: f64,
    answers: Tally,
}

impl Flood {
    fn of_disk(disk_rate: u64) -> Self {
        Self {
            brokers: vec![0],
            shards: vec![STREAM],
            capacity: (disk_rate / BLOCK_BYTES) as f64,
            factor: 5.0,
        }
    }

    /// Checks I90, and the unknown outcomes of I91.
    fn run(&self, traffic: &mut Traffic<'_>) -> Figures {
        let mut leaders = traffic.world.leaders();
        let clients: Vec<usize> = (0..CLIENTS)
            .map(|index| self.add_client(traffic, index))
            .collect();
        traffic.run(WARM_UP_S * 1_000);
        let served_before = traffic.tally(&clients).served;
        for _ in 0..MEASURED_S {
            traffic.run(1_000);
            traffic.world.check_no_failover(&mut leaders);
        }
        let served = traffic.tally(&clients).served - served_before;
        traffic.finish();
        traffic.world.check_no_failover(&mut leaders);
        let answers = traffic.tally(&clients);
        assert!(
            answers.unknown * 100 < answers.served,
            "I91: an overload ends as {answers:?}"
        );
        Figures {
            goodput: served as f64 / MEASURED_S as f64 / self.capacity,
            answers,
        }
    }

    fn add_client(&self, traffic: &mut Traffic<'_>, index: usize) -> usize {
        let shard = self.shards[index % self.shards.len()];
        let broker = self.brokers[index / self.shards.len() % self.brokers.len()];
        let ask = match traffic.world.env.catalog.shards[shard].id.kind {
            ShardKind::Stream => Ask::Publish,
            ShardKind::Cache => Ask::Put,
        };
        let client = traffic.add(broker, shard, ask, CLIENT_WINDOW);
        traffic.set_rate(client, self.capacity * self.factor / CLIENTS as f64);
        client
    }
}

impl Figures {
    fn check_goodput(&self, least: f64) {
        let Self { goodput, answers } = self;
        assert!(
            *goodput >= least,
            "I91: an overload gets {goodput:.2} of the capacity: {answers:?}"
        );
    }
}

impl World {
    fn leaders(&self) -> Vec<usize> {
        (0..self.env.catalog.shards.len())
            .map(|shard| self.leader(shard))
            .collect()
    }

    /// I90: without a fault, a shard changes its leader only by a planned hand-over.
    fn check_no_failover(&self, leaders: &mut Vec<usize>) {
        for (shard, before) in leaders.iter().enumerate() {
            let is_kept = self.leader(shard) == *before || self.env.state(shard).clean_start;
            assert!(is_kept, "I90: shard {shard} left n{before} without a fault");
        }
        *leaders = self.leaders();
    }

    fn with_disk_rates(&mut self, disk_rates: Vec<u64>) -> Traffic<'_> {
        self.env.tenancy.disk_rates = disk_rates;
        let mut traffic = Traffic::new(self);
        traffic.record_bytes = Some(RECORD_BYTES);
        traffic
    }

    /// Floods the cluster as a random run has left it, if the seed has an overload.
    pub(crate) fn run_overload_drill(&mut self) {
        if !self.env.tenancy.has_scaled_limits || !self.env.judge.violations.is_empty() {
            return;
        }
        let brokers: Vec<usize> = (0..self.nodes.len())
            .filter(|node| self.is_up(*node))
            .collect();
        let choices = &mut self.env.tenancy.choices;
        let disk_rates = self
            .nodes
            .iter()
            .map(|_| DISK_RATE * choices.pick(&[1, 1, 1, 4]))
            .collect();
        // The first stream is of the tenant without quotas.
        let flood = Flood {
            brokers: vec![*choices.pick(&brokers), *choices.pick(&brokers)],
            factor: *choices.pick(&[2.0, 5.0]),
            ..Flood::of_disk(DISK_RATE)
        };
        // The capacity by which the overload is judged is that of the disks.
        self.env
            .all_links()
            .for_each(|link| link.bytes_per_s = None);
        self.env.judge.count("overload_drills", 1);
        flood
            .run(&mut self.with_disk_rates(disk_rates))
            .check_goodput(0.5);
    }
}

fn a_flood_meets_slow_followers(world: &mut World) {
    world.boot_all();
    let slow_rate = DISK_RATE / 4;
    let flood = Flood {
        shards: (0..world.env.catalog.shards.len() - 1).collect(),
        ..Flood::of_disk(slow_rate)
    };
    let mut traffic = world.with_disk_rates(vec![100 * DISK_RATE, slow_rate, slow_rate]);
    flood.run(&mut traffic).check_goodput(0.8);
}

/// No write waits for the followers, so only the replication window lets them answer within the leader's lease.
fn a_leader_outruns_its_followers(world: &mut World) {
    world.boot_all();
    let slow_rate = DISK_RATE / 4;
    let flood = Flood {
        shards: (0..world.env.catalog.shards.len() - 1).collect(),
        factor: 20.0,
        ..Flood::of_disk(slow_rate)
    };
    let mut traffic = world.with_disk_rates(vec![2 * DISK_RATE, slow_rate, slow_rate]);
    flood.run(&mut traffic).check_goodput(0.8);
}

/// Forwards that the owner left unread would time out on the link, and be stored afterwards.
fn forwards_outnumber_what_the_owner_reads(world: &mut World) {
    world.env.tenancy.peer_inbound_in_flight = Some(8);
    world.boot_all();
    let slow_rate = DISK_RATE / 4;
    let flood = Flood {
        brokers: vec![1, 2],
        factor: 20.0,
        ..Flood::of_disk(slow_rate)
    };
    flood
        .run(&mut world.with_disk_rates(vec![slow_rate; 3]))
        .check_goodput(0.5);
}

/// Batches of small records are read much faster than they are appended, and the clients have 10 s of them in flight.
fn a_busy_core_leaves_the_surplus_with_its_clients(world: &mut World) {
    world.pass(2_000);
    let mut traffic = Traffic::new(world);
    traffic.batch_records = 16;
    let clients: Vec<usize> = (0..160)
        .map(|_| traffic.add(0, STREAM, Ask::Publish, 1))
        .collect();
    traffic.run(9_000);
    let tally = traffic.tally(&clients);
    assert!(
        tally.served > 50 && tally.refused == 0,
        "I91: a core reads more than it can serve: {tally:?}"
    );
}

fn a_flood_comes_through_every_broker(world: &mut World) {
    world.boot_all();
    let flood = Flood {
        brokers: vec![0, 1, 2],
        ..Flood::of_disk(DISK_RATE)
    };
    flood
        .run(&mut world.with_disk_rates(vec![DISK_RATE; 3]))
        .check_goodput(0.8);
}

/// The compaction of so small a cache takes much of the disk, so only the outcomes are checked.
fn a_flood_of_puts_is_forwarded(world: &mut World) {
    world.boot_all();
    let flood = Flood {
        brokers: vec![1],
        shards: vec![super::script::CACHE],
        ..Flood::of_disk(DISK_RATE)
    };
    flood.run(&mut world.with_disk_rates(vec![DISK_RATE; 3]));
}

/// The slow disks shrink every window on the way.
fn the_full_rate_returns_after_an_overload(world: &mut World) {
    world.boot_all();
    let slow_rate = DISK_RATE / 4;
    let mut traffic = world.with_disk_rates(Vec::new());
    for (rate, least) in [(slow_rate, 0.5), (2 * DISK_RATE, 0.8)] {
        traffic.world.env.tenancy.disk_rates = vec![rate; 3];
        let flood = Flood {
            brokers: vec![0, 1],
            ..Flood::of_disk(rate)
        };
        flood.run(&mut traffic).check_goodput(least);
    }
}

fn a_quiet_shard_passes_a_flooded_one(world: &mut World) {
    world.boot_all();
    let mut traffic = world.with_disk_rates(vec![DISK_RATE; 3]);
    let quiet = [0, 1].map(|broker| traffic.add_paced(broker, STREAM + 1, Ask::Publish, 500_000));
    let flood = Flood {
        brokers: vec![0, 1],
        ..Flood::of_disk(DISK_RATE)
    };
    flood.run(&mut traffic);
    let tally = traffic.tally(&quiet);
    assert!(
        tally.refused == 0 && tally.longest_us < 3_500_000,
        "I91: a quiet shard's writes end as {tally:?}"
    );
}

/// Twice and five times the capacity, direct and forwarded, `leader` and `quorum`. `--no-capture` shows the figures.
pub(super) mod matrix {
    use super::*;

    /// A leader's core then does about as many records as a disk of `DISK_RATE`.
    const STEP_NS: u64 = 300_000;

    #[derive(Debug, Clone, Copy)]
    enum Bottleneck {
        Disk,
        Cpu,
    }

    /// The records a second of one client that keeps the leader busy, and of which none is refused.
    fn measure_capacity(traffic: &mut Traffic<'_>) -> f64 {
        let client = [traffic.add(0, STREAM, Ask::Publish, CLIENT_WINDOW)];
        traffic.run(1_000);
        traffic.reset();
        traffic.run(4_000);
        let served = traffic.tally(&client).served;
        traffic.finish();
        served as f64 / 4.0
    }

    fn run_cell(
        bottleneck: Bottleneck,
        acknowledge: Acknowledge,
        broker: usize,
        factor: f64,
    ) -> Figures {
        let mut cluster = Cluster {
            acknowledge,
            ..Cluster::QUORUM
        };
        let mut flood = Flood {
            brokers: vec![broker],
            factor,
            ..Flood::of_disk(DISK_RATE)
        };
        let mut disk_rates = Vec::new();
        match bottleneck {
            Bottleneck::Disk => disk_rates = vec![DISK_RATE; 3],
            Bottleneck::Cpu => cluster.step_ns = STEP_NS,
        }
        let mut world = cluster.world(0, false);
        world.boot_all();
        let mut traffic = world.with_disk_rates(disk_rates);
        if let Bottleneck::Cpu = bottleneck {
            flood.capacity = measure_capacity(&mut traffic);
        }
        let figures = flood.run(&mut traffic);
        assert_eq!(world.leaders(), [0, 0]);
        figures
    }

    fn run_cells(bottleneck: Bottleneck) {
        let mut cells = Vec::new();
        for acknowledge in [Acknowledge::Leader, Acknowledge::Quorum] {
            for (broker, route) in ["direct", "forwarded"].into_iter().enumerate() {
                for factor in [2.0, 5.0] {
                    let figures = run_cell(bottleneck, acknowledge, broker, factor);
                    let Tally {
                        served,
                        refused,
                        unknown,
                        longest_us,
                        ..
                    } = figures.answers;
                    println!(
                        "{bottleneck:?}, {acknowledge:?}, {route}, {factor} times: {:.2} of the capacity; {served} \
                         acknowledged within {} ms, {} refused, {unknown} unknown",
                        figures.goodput,
                        longest_us / 1_000,
                        refused - unknown,
                    );
                    cells.push(figures);
                }
            }
        }
        for figures in cells {
            figures.check_goodput(0.8);
        }
    }

    fn an_overloaded_disk_only_slows_down() {
        run_cells(Bottleneck::Disk);
    }

    fn an_overloaded_cpu_only_slows_down() {
        run_cells(Bottleneck::Cpu);
    }

    crate::suite::tests! {
        an_overloaded_disk_only_slows_down,
        an_overloaded_cpu_only_slows_down,
    }
}
