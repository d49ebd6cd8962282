//! Brokers under load, each on a host of its own, meet one or two faults at a time. With three etcd servers the test only
//! undoes each fault, and the cluster must recover by itself. With a catalog file it also replaces and moves a leader.
//!
//! `FELIX_CHAOS_SECONDS` (default 40) is how long faults go on, `FELIX_CHAOS_SEED` (1) picks them, and
//! `FELIX_CHAOS_BROKERS` (4) sets 3 to 5 brokers on etcd. Their logs are kept in `FELIX_CHAOS_LOGS`, if set. Long runs
//! need a release build as `FELIX_TEST_BROKER`: a debug build recovers its logs too slowly.

mod operator;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use felix_uring::cluster::{EtcdSpec, ShardedSpec};
use felix_uring::wire::client::PublishOutcome;
use tokio::time::timeout;

use self::operator::{Operator, LOG};
use crate::etcd::harness::{declare, prepare, STREAMS};
use crate::etcd::load::Load;
use crate::support::brokers::{default_timeouts, Brokers};
use crate::support::faults::{number, small_disk, Random, SmallDisk, WallClock};
use crate::support::netns::Net;
use crate::support::replica_set::{client, History};

const MEMBERS: usize = 3;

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
    FillDisk,
    Compact,
    KillAll,
    ReplaceKilledLeader,
    ReplaceFrozenLeader,
    MoveLeader,
}
use Fault::*;

const FAULTS: [Fault; 14] = [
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
    FillDisk,
    Compact,
    KillAll,
];
/// The faults that can be injected on top of another, because they work even if their target is already down.
const SECOND_FAULTS: &[Fault] = FAULTS.split_at(11).0;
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
    filler: Option<PathBuf>,
    /// `None` with etcd.
    operator: Option<Operator>,
}

impl Chaos<'_> {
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
            FillDisk => self.fill_disk(node),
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
    fn pick_replicas(&self, random: &mut Random) -> Vec<usize> {
        if let Some(operator) = &self.operator {
            return operator.replicas.clone();
        }
        let mut shard = self
            .brokers
            .shard(random.pick(&STREAMS[..self.hosts.len()]));
        shard.replicas.sort_by_key(|node| *node != shard.leader);
        shard.replicas
    }

    fn signal_etcd(&mut self, member: usize, signal: i32) {
        if let Some(process) = self.brokers.etcd_mut().members[member].process() {
            process.signal(signal).unwrap();
        }
    }

    /// Fills a broker's disk with a file, then publishes until its preallocated segments are full too.
    fn fill_disk(&mut self, node: usize) {
        // Undoing an earlier `StepClock` takes up to two seconds to reach the broker. Wait, or the broker could reject
        // the client's token as expired.
        std::thread::sleep(Duration::from_secs(3));
        self.filler = Some(self.hosts[node].0.fill(1 << 20));
        self.load.runtime.block_on(async {
            for bytes in [256 << 10, 4 << 10] {
                let (_client, mut stream) = client(&self.brokers, node).await;
                let (name, record) = (ballast(node).name, vec![0; bytes]);
                // Also stop on a timeout: the last publish may wait for disk space instead of being refused.
                let patience = Duration::from_secs(5);
                while let Ok(PublishOutcome::Accepted { .. }) =
                    timeout(patience, stream.publish(&name, &record)).await
                {}
            }
        });
    }

    fn heal(&mut self) {
        if let Some(filler) = self.filler.take() {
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

    fn run(mut self) {
        let started = Instant::now();
        let span = Duration::from_secs(seconds());
        let mut random = Random(number("FELIX_CHAOS_SEED", 1));
        let has_etcd = self.operator.is_none();
        let mut pauses: BTreeMap<String, Vec<Duration>> = BTreeMap::new();
        let mut slowest_healing = Duration::ZERO;
        let mut untried = if has_etcd {
            FAULTS.to_vec()
        } else {
            FAULTS_WITH_A_FILE.to_vec()
        };
        while started.elapsed() < span {
            let faults = match untried.len() as u64 {
                0 if !has_etcd => vec![random.pick(&FAULTS_WITH_A_FILE)],
                _ if !has_etcd => vec![untried.remove(0)],
                0 if random.below(2) == 0 => vec![random.pick(&FAULTS)],
                0 => vec![random.pick(&FAULTS), random.pick(SECOND_FAULTS)],
                left => vec![untried.remove(random.below(left) as usize)],
            };
            let etcd_leader = has_etcd.then(|| self.brokers.etcd_leader());
            let replicas = self.pick_replicas(&mut random);
            for fault in &faults {
                let mut pair = [replicas[0], random.pick(&replicas[1..])];
                pair.rotate_left(usize::from(random.below(3) == 0));
                let now = time::OffsetDateTime::now_utc().time();
                println!("{now}: {fault:?} {pair:?} of {replicas:?}");
                self.strike(*fault, pair, etcd_leader);
                std::thread::sleep(random.span(0, 2_500));
            }
            // Let some faults outlast the etcd lease of a broker's registration.
            let longest_ms = random.pick(if has_etcd {
                &[2_000, 6_000, 15_000]
            } else {
                &[100, 1_000, 6_000]
            });
            std::thread::sleep(random.span(longest_ms / 2, longest_ms));
            let undone = Instant::now();
            self.heal();
            let healed = undone.elapsed();
            slowest_healing = slowest_healing.max(healed);
            let pause = self.load.take_longest_pause();
            println!("  pause {pause:.1?}; all in sync {healed:.1?} after the faults ended");
            let kind = match faults[..] {
                [fault] => format!("{fault:?}"),
                _ => "two at once".to_owned(),
            };
            pauses.entry(kind).or_default().push(pause);
        }
        for (kind, pauses) in &mut pauses {
            pauses.sort();
            let count = pauses.len();
            println!(
                "{kind:<17}{count:>4} times, pause: median {:.1?}, longest {:.1?}",
                pauses[count / 2],
                pauses[count - 1]
            );
        }
        println!("pauses include the time without a majority; all were in sync at most {slowest_healing:.1?} after it");
        println!("not acknowledged: {:?}", self.load.failures());
        let acked = self.load.verify(&mut self.brokers);
        let longest = pauses.values().flatten().max().unwrap();
        println!(
            "{:.0?}: {acked} acknowledged, none lost, replicas equal, longest pause {longest:.1?}",
            started.elapsed()
        );
    }
}

fn seconds() -> u64 {
    number("FELIX_CHAOS_SECONDS", 40)
}

fn ballast(node: usize) -> ShardedSpec {
    ShardedSpec::new(&format!("ballast{node}"), 1).led_by(&[node])
}

fn run_on_etcd() -> Option<()> {
    let nodes = number("FELIX_CHAOS_BROKERS", 4) as usize;
    let net = &Net::or_skip(nodes + MEMBERS, "chaos")?;
    let host = |_| Some((small_disk((512 + seconds()) << 20)?, WallClock::or_skip()?));
    let hosts = &(0..nodes).map(host).collect::<Option<Vec<_>>>()?;
    net.run(|| {
        let mut brokers = prepare(nodes, |spec| {
            default_timeouts(spec);
            spec.sites = net.sites();
            spec.etcd = Some(EtcdSpec {
                sites: spec.sites.split_off(nodes),
                ..EtcdSpec::new(MEMBERS)
            });
            spec.streams.extend((0..nodes).map(ballast));
        })?;
        for (node, (disk, clock)) in brokers.cluster.nodes_mut().iter_mut().zip(hosts) {
            std::fs::remove_dir_all(node.data_dir()).unwrap();
            std::os::unix::fs::symlink(&disk.at, node.data_dir()).unwrap();
            node.command_mut().env.extend(clock.env());
            if let Some(dir) = std::env::var_os("FELIX_CHAOS_LOGS") {
                node.command_mut().log = Path::new(&dir).join(format!("{}.log", node.node_id()));
            }
        }
        brokers.start_all();
        let load = Load::paced(&brokers, Duration::from_millis(250));
        let chaos = Chaos {
            net,
            load,
            brokers,
            hosts,
            filler: None,
            operator: None,
        };
        chaos.run();
        Some(())
    })
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn without_an_operator_nothing_acknowledged_is_lost() {
    run_on_etcd();
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn with_a_catalog_file_nothing_acknowledged_is_lost() {
    let Some(net) = &Net::or_skip(3, "chaos") else {
        return;
    };
    net.run(|| {
        let brokers = Brokers::start_in(net, 3, |spec| {
            default_timeouts(spec);
            declare(spec);
            spec.extra_args.push("--quorum-timeout-ms=2000".into());
        });
        let chaos = Chaos {
            net,
            load: Load::paced(&brokers, Duration::from_millis(5)),
            brokers,
            hosts: &[],
            filler: None,
            operator: Some(Operator {
                replicas: vec![0, 1, 2],
                generation: 1,
            }),
        };
        chaos.run();
    });
}
