//! Brokers under load, each on a host of its own, meet one or two faults at a time. With three etcd servers the test only
//! undoes each fault, and the cluster must recover by itself. With a catalog file it also replaces and moves a leader.
//!
//! `FELIX_CHAOS_SECONDS` (default 40) is how long faults go on, `FELIX_CHAOS_SEED` (1) picks them, and
//! `FELIX_CHAOS_BROKERS` (4) sets 3 to 5 brokers on etcd. Their logs are kept in `FELIX_CHAOS_LOGS`, if set. Long runs
//! need a release build as `FELIX_TEST_BROKER`: a debug build recovers its logs too slowly.
//!
//! On etcd the faults named in `FELIX_CHAOS_FIRST` (`MoveReplica,DamageRecord,FillAllDisks`) run before that time starts,
//! so that a slow host covers them too.

mod checks;
mod clients;
mod disks;
mod operator;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use felix_uring_server::local_cluster::{EtcdSpec, ShardedSpec};

use self::checks::until;
use self::clients::{BULK, keep_working};
use self::disks::DAMAGED;
use self::operator::{LOG, Operator};
use crate::etcd::harness::{STREAMS, declare, prepare};
use crate::etcd::load::Load;
use crate::support::brokers::{Brokers, default_timeouts};
use crate::support::cache_client::CACHE;
use crate::support::client::Way;
use crate::support::faults::{Random, SmallDisk, WallClock, number, small_disk};
use crate::support::netns::Net;
use crate::support::replica_set::{History, replicated};

const MEMBERS: usize = 3;
/// What a full disk has left: half of the brokers' `--reserve-bytes`.
const RESERVE_LEFT: u64 = 32 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    Freeze,
    Stop,
    CutOneWay,
    CutBothWays,
    CutFromBrokers,
    CutFromEtcd,
    Unplug,
    KillEtcdLeader,
    FreezeEtcdLeader,
    StepClock,
    FillReserve,
    Compact,
    KillAll,
    FillDisk,
    FillAllDisks,
    MoveReplica,
    Rebalance,
    DamageRecord,
    LoseDisk,
    ReplaceKilledLeader,
    ReplaceFrozenLeader,
    MoveLeader,
}
use Fault::*;

const FAULTS: [Fault; 20] = [
    Kill,
    Freeze,
    Stop,
    CutOneWay,
    CutBothWays,
    CutFromBrokers,
    CutFromEtcd,
    Unplug,
    KillEtcdLeader,
    FreezeEtcdLeader,
    StepClock,
    FillReserve,
    Compact,
    KillAll,
    FillDisk,
    FillAllDisks,
    MoveReplica,
    Rebalance,
    DamageRecord,
    LoseDisk,
];
/// The faults that can be injected on top of another, because they work even if their target is already down.
const SECOND_FAULTS: &[Fault] = FAULTS.split_at(11).0;
/// The faults on top of which another can be injected.
const FIRST_FAULTS: &[Fault] = FAULTS.split_at(14).0;
const FAULTS_WITH_A_FILE: [Fault; 9] = [
    ReplaceKilledLeader,
    CutOneWay,
    MoveLeader,
    Kill,
    ReplaceFrozenLeader,
    Freeze,
    CutFromBrokers,
    Stop,
    CutBothWays,
];

struct Chaos<'a> {
    net: &'a Net,
    load: Load,
    brokers: Brokers,
    /// Empty with a catalog file.
    hosts: &'a [(SmallDisk, WallClock)],
    /// The free bytes of an empty disk.
    capacity: u64,
    /// The file that fills a disk, by broker.
    fillers: BTreeMap<usize, PathBuf>,
    random: Random,
    /// The pauses of publishers, by the kind of fault.
    pauses: BTreeMap<String, Vec<Duration>>,
    slowest_healing: Duration,
    /// `None` with etcd.
    operator: Option<Operator>,
}

impl<'a> Chaos<'a> {
    fn new(net: &'a Net, brokers: Brokers, pace: Duration) -> Self {
        Self {
            net,
            load: Load::paced(&brokers, pace),
            brokers,
            hosts: &[],
            capacity: 0,
            fillers: BTreeMap::new(),
            random: Random(number("FELIX_CHAOS_SEED", 1)),
            pauses: BTreeMap::new(),
            slowest_healing: Duration::ZERO,
            operator: None,
        }
    }

    fn strike(&mut self, fault: Fault, [node, other]: [usize; 2], etcd_leader: Option<usize>) {
        let net = self.net;
        let nodes = self.brokers.cluster.nodes().len();
        let broker = self.brokers.cluster.node_mut(node);
        match fault {
            Kill => broker.kill().unwrap(),
            Freeze if broker.pid().is_none() => {}
            Freeze => broker.sigstop().unwrap(),
            Stop => {
                let exit = broker.stop().unwrap();
                // Exit status 1 means that requests were abandoned at the shutdown deadline.
                assert!(
                    exit.status
                        .is_none_or(|it| matches!(it.code(), Some(0 | 1))),
                    "{exit}"
                );
            }
            CutOneWay => net.cut(node, other),
            CutBothWays => net.cut_both(node, other),
            CutFromBrokers => (0..nodes)
                .filter(|host| *host != node)
                .for_each(|host| net.cut_both(node, host)),
            CutFromEtcd => (nodes..nodes + MEMBERS).for_each(|host| net.cut_both(node, host)),
            Unplug => net.unplug(node),
            KillEtcdLeader => self.brokers.etcd_mut().members[etcd_leader.unwrap()].kill(),
            FreezeEtcdLeader => self.signal_etcd(etcd_leader.unwrap(), libc::SIGSTOP),
            StepClock => self.hosts[node]
                .1
                .set_offset(if node < other { 86_400 } else { -1800 }),
            FillReserve => self.fill_disks(node..node + 1, 1 << 20),
            FillDisk => self.fill_disks(node..node + 1, RESERVE_LEFT),
            FillAllDisks => self.fill_disks(0..nodes, RESERVE_LEFT),
            MoveReplica => self.move_replica(),
            Rebalance => until(|| self.change("rebalance")),
            DamageRecord => until(|| self.damage_record()),
            LoseDisk => self.lose_disk(node),
            Compact => self.brokers.compact(),
            KillAll => self.brokers.cluster.kill(),
            ReplaceKilledLeader => self.change_leader(&[Kill], Operator::replace_leader),
            // Without the cut, batches in flight could change a follower's log after the logs have been compared.
            ReplaceFrozenLeader => {
                self.change_leader(&[Freeze, CutFromBrokers], Operator::replace_leader)
            }
            MoveLeader => self.change_leader(&[], Operator::move_leader),
        }
    }

    /// Strikes the leader with `faults`, makes the change, and checks that the new leader has all that was acknowledged.
    fn change_leader(&mut self, faults: &[Fault], change: fn(&mut Operator, &Brokers)) {
        let mut operator = self.operator.take().expect("a catalog file");
        for fault in faults {
            self.strike(*fault, [operator.replicas[0], operator.replicas[1]], None);
            std::thread::sleep(Duration::from_millis(300));
        }
        change(&mut operator, &self.brokers);
        let acked = self.load.acked_records(0);
        let stored = History::records(&self.brokers, operator.replicas[0], LOG, 0);
        for (offset, record) in acked {
            assert_eq!(
                stored.get(&offset),
                Some(&record.to_string().into()),
                "at {offset}"
            );
        }
        self.operator = Some(operator);
    }

    /// The replicas of a shard to strike, the leader first.
    fn pick_replicas(&mut self) -> Vec<usize> {
        if let Some(operator) = &self.operator {
            return operator.replicas.clone();
        }
        let mut shard = self
            .brokers
            .shard(self.random.pick(&STREAMS[..self.hosts.len()]));
        shard.replicas.sort_by_key(|node| *node != shard.leader);
        shard.replicas
    }

    fn signal_etcd(&mut self, member: usize, signal: i32) {
        if let Some(process) = self.brokers.etcd_mut().members[member].process() {
            process.signal(signal).unwrap();
        }
    }

    fn heal(&mut self) {
        for filler in self.fillers.values() {
            std::fs::remove_file(filler).unwrap();
        }
        for (_, clock) in self.hosts {
            clock.set_offset(0);
        }
        for (index, node) in self.brokers.cluster.nodes_mut().iter_mut().enumerate() {
            self.net.plug(index);
            node.start().and_then(|()| node.sigcont()).unwrap();
        }
        self.net.heal_all();
        if self.operator.is_some() {
            for node in 0..self.brokers.cluster.nodes().len() {
                self.brokers.start_node(node);
            }
        } else {
            (0..MEMBERS).for_each(|member| self.signal_etcd(member, libc::SIGCONT));
            self.brokers.etcd_mut().start_all().unwrap();
            self.brokers.start_all();
        }
        self.load.wait_progress();
    }

    /// Injects `faults`, undoes them, and waits for the cluster to recover.
    fn round(&mut self, faults: &[Fault]) {
        let has_etcd = self.operator.is_none();
        let etcd_leader = has_etcd.then(|| self.brokers.etcd_leader());
        let replicas = self.pick_replicas();
        for fault in faults {
            let mut pair = [replicas[0], self.random.pick(&replicas[1..])];
            pair.rotate_left(usize::from(self.random.below(3) == 0));
            let now = time::OffsetDateTime::now_utc().time();
            println!("{now}: {fault:?} {pair:?} of {replicas:?}");
            if has_etcd && faults == [Stop] {
                // In a healthy cluster a broker has no reason to abandon requests.
                let exit = self.brokers.stop(pair[0]);
                assert!(exit.is_clean(), "{exit}");
            } else {
                self.strike(*fault, pair, etcd_leader);
            }
            if has_etcd && faults.len() == 1 {
                self.check_during(*fault, pair[0]);
            }
            std::thread::sleep(self.random.span(0, 2_500));
        }
        // Let some faults outlast the etcd lease of a broker's registration.
        let longest_ms = self.random.pick(if has_etcd {
            &[2_000, 6_000, 15_000]
        } else {
            &[100, 1_000, 6_000]
        });
        let duration = self.random.span(longest_ms / 2, longest_ms);
        if !matches!(
            faults,
            [MoveReplica | Rebalance | DamageRecord | FillAllDisks]
        ) {
            std::thread::sleep(duration);
        }
        let undone = Instant::now();
        self.heal();
        let healed = undone.elapsed();
        self.slowest_healing = self.slowest_healing.max(healed);
        let pause = self.load.take_longest_pause();
        println!("  pause {pause:.1?}; all in sync {healed:.1?} after the faults ended");
        let kind = match faults {
            [fault] => format!("{fault:?}"),
            _ => "two at once".to_owned(),
        };
        self.pauses.entry(kind).or_default().push(pause);
        if has_etcd {
            self.check_healthy();
            self.remove_ballast();
        }
    }

    fn inject_random_faults(&mut self) {
        let started = Instant::now();
        let span = Duration::from_secs(seconds());
        let has_etcd = self.operator.is_none();
        let mut untried = if has_etcd {
            FAULTS.to_vec()
        } else {
            FAULTS_WITH_A_FILE.to_vec()
        };
        while started.elapsed() < span {
            let random = &mut self.random;
            let faults = match untried.len() as u64 {
                0 if !has_etcd => vec![random.pick(&FAULTS_WITH_A_FILE)],
                _ if !has_etcd => vec![untried.remove(0)],
                0 if random.below(2) == 0 => vec![random.pick(&FAULTS)],
                0 => vec![random.pick(FIRST_FAULTS), random.pick(SECOND_FAULTS)],
                left => vec![untried.remove(random.below(left) as usize)],
            };
            self.round(&faults);
        }
    }

    fn finish(mut self) {
        let slowest_healing = self.slowest_healing;
        for (kind, pauses) in &mut self.pauses {
            pauses.sort();
            let count = pauses.len();
            println!(
                "{kind:<17}{count:>4} times, pause: median {:.1?}, longest {:.1?}",
                pauses[count / 2],
                pauses[count - 1]
            );
        }
        println!(
            "pauses include the time without a majority; all were in sync at most {slowest_healing:.1?} after it"
        );
        println!("not acknowledged: {:?}", self.load.failures());
        let acked = self.load.verify(&mut self.brokers);
        let longest = self.pauses.values().flatten().max().unwrap();
        println!("{acked} acknowledged, none lost, replicas equal, longest pause {longest:.1?}");
    }
}

fn seconds() -> u64 {
    number("FELIX_CHAOS_SECONDS", 40)
}

fn opening_faults() -> Vec<Fault> {
    let Ok(names) = std::env::var("FELIX_CHAOS_FIRST") else {
        return vec![MoveReplica, DamageRecord, FillAllDisks];
    };
    let named = |name| {
        FAULTS
            .into_iter()
            .find(|fault| format!("{fault:?}") == name)
            .expect(name)
    };
    names.split(',').map(named).collect()
}

fn run_on_etcd() {
    let nodes = number("FELIX_CHAOS_BROKERS", 4) as usize;
    let net = &Net::of(nodes + MEMBERS);
    let host = |_| (small_disk((512 + seconds()) << 20), WallClock::start());
    let hosts = &Vec::from_iter((0..nodes).map(host));
    let capacity = hosts[0].0.free();
    net.run(|| {
        let mut brokers = prepare(nodes, |spec| {
            default_timeouts(spec);
            spec.sites = net.sites();
            spec.etcd = Some(EtcdSpec {
                sites: spec.sites.split_off(nodes),
                ..EtcdSpec::new(MEMBERS)
            });
            spec.caches = vec![replicated(CACHE, 3, "quorum")];
            spec.streams.push(replicated(DAMAGED, 3, "quorum"));
            spec.streams.push(ShardedSpec {
                retention_bytes: Some(32 << 20),
                ..replicated(BULK, 3, "quorum")
            });
            // Only a read from the disk meets a damaged record.
            spec.extra_args.push("--recent-bytes=0".into());
            spec.extra_args.push("--retention-grace-s=0".into());
        });
        for (node, (disk, clock)) in brokers.cluster.nodes_mut().iter_mut().zip(hosts) {
            std::fs::remove_dir_all(node.data_dir()).unwrap();
            std::os::unix::fs::symlink(&disk.at, node.data_dir()).unwrap();
            node.command_mut().env.extend(clock.env());
            if let Some(dir) = std::env::var_os("FELIX_CHAOS_LOGS") {
                node.command_mut().log = Path::new(&dir).join(format!("{}.log", node.node_id()));
            }
        }
        brokers.start_all();
        let mut chaos = Chaos {
            hosts,
            capacity,
            ..Chaos::new(net, brokers, Duration::from_millis(250))
        };
        until(|| chaos.change("set cluster --removal-grace 0s"));
        let (acked, keys) = std::sync::mpsc::channel();
        for node in 0..nodes {
            let work = keep_working(Way::to(&chaos.brokers, node), node, acked.clone());
            chaos.load.runtime.spawn(work);
        }
        chaos.check_healthy();
        for fault in opening_faults() {
            chaos.round(&[fault]);
        }
        chaos.inject_random_faults();
        (0..nodes).for_each(|node| until(|| chaos.check_space(node)));
        let keys: Vec<_> = keys.try_iter().collect();
        until(|| chaos.load.runtime.block_on(chaos.read_back(&keys)));
        println!("{} acknowledged puts were read back", keys.len());
        chaos.check_healthy();
        chaos.finish();
    })
}

#[test_host::needs(etcd, faketime, mounts, netns)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn without_an_operator_nothing_acknowledged_is_lost() {
    run_on_etcd();
}

#[test_host::needs(netns)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn with_a_catalog_file_nothing_acknowledged_is_lost() {
    let net = &Net::of(3);
    net.run(|| {
        let brokers = Brokers::start_in(net, 3, |spec| {
            default_timeouts(spec);
            declare(spec);
            spec.extra_args.push("--quorum-timeout-ms=2000".into());
        });
        let mut chaos = Chaos::new(net, brokers, Duration::from_millis(5));
        chaos.operator = Some(Operator {
            replicas: vec![0, 1, 2],
            generation: 1,
        });
        chaos.inject_random_faults();
        chaos.finish();
    });
}
