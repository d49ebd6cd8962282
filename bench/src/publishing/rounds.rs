//! The rounds of one run. They alternate between the brokers and the relay probe (the same disk
//! and network work without a broker), so that a change in the host's speed affects both alike.

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Result;

use super::accounts::{Account, Accounts, Usage};
use super::replay;
use super::result::{latency, run_result};
use super::sustained::Monitor;
use crate::baseline::{PathProbe, PathSample, one_outstanding};
use crate::client::{
    ConnectionTokens, LoadError, LoadReport, LoadSpec, Progress, Protocol, Tap, Target, TokenFile,
    trust,
};
use crate::cluster::Destination;
use crate::interrupt;
use crate::load::{Ack, Edge, LoadArgs, Placement, drive_on};
use crate::meter::{Latency, Spread, fit_series};
use crate::place::{WorkDir, random_u64};
use crate::relay::{RelayPair, RelayPlan};
use crate::report::{
    Bottleneck, GeneratorLoad, Limits, Mergeable, Replay, Round, RoundDetail, RunReport, RunResult,
};
use crate::schedule::Pace;
use crate::verify::Ledger;

/// How many UDP sockets the load generator uses if brokers may have several cores. With one socket, and so one source
/// port, the kernel would steer all connections to the same core.
const SOCKETS: usize = 16;
/// The time between two rounds that start by the clock, in which a load ends and connects again.
const ROUND_GAP: Duration = Duration::from_secs(3);

struct RelayRound {
    mb_per_s: f64,
    batches_per_s: f64,
    latency: Latency,
    cpu_s_per_gb: [f64; 2],
}

/// All rounds of one run.
pub(super) struct Rounds<'a> {
    args: &'a LoadArgs,
    placed: &'a Placement,
    work_dir: Option<&'a WorkDir>,
    run: u64,
    relay: Option<RelayPair>,
    path: Option<PathProbe>,
    path_samples: Vec<PathSample>,
    relay_rounds: Vec<RelayRound>,
    broker_rounds: Vec<LoadReport>,
    /// When each of those began.
    starts: Vec<Instant>,
    replayed_mb_per_s: Vec<f64>,
    accounts: Accounts,
    next_writer: u32,
    /// Where the load on a running cluster reports to.
    tap: Option<Arc<Tap>>,
    token_file: Option<TokenFile>,
    /// The tokens of `--connection-tokens`.
    tokens: Option<Arc<ConnectionTokens>>,
    /// Watches a run with retention on a cluster that this tool started.
    pub monitor: Option<Monitor<'a>>,
}

impl<'a> Rounds<'a> {
    /// Prepares a run. Starts the relay probe in `work_dir`, if that is given and `--no-probe` is not.
    pub(super) fn new(
        args: &'a LoadArgs,
        placed: &'a Placement,
        work_dir: Option<&'a WorkDir>,
    ) -> Result<Self> {
        let dir = work_dir.map(WorkDir::path).filter(|_| !args.no_probe);
        let plan = &placed.plan;
        let owner = plan.brokers.last().and_then(|cpus| cpus.first());
        let relay_plan = RelayPlan {
            ingress: plan
                .brokers
                .first()
                .filter(|_| !args.direct)
                .map(|cpus| cpus[0]),
            owner: owner.copied().unwrap_or(0),
            spin_us: args.broker_spin_us(),
            replicas: plan
                .brokers
                .iter()
                .filter_map(|cpus| cpus.first().copied())
                .take(usize::from(args.replicas) - 1)
                .collect(),
            await_replica: args.ack == Ack::Quorum && args.replicas > 1,
        };
        let relay = |dir: &Path| RelayPair::start(&dir.join("relay"), relay_plan);
        let path =
            |dir| PathProbe::start(dir, &placed.first_hop(args), args.payload_bytes as usize);
        let path_dir = dir.filter(|_| args.is_one_outstanding());
        let run = random_u64();
        let is_watched = work_dir.is_some() && args.has_retention();
        Ok(Self {
            args,
            placed,
            work_dir,
            run,
            relay: dir.map(relay).transpose()?,
            path: path_dir.map(path).transpose()?,
            path_samples: Vec::new(),
            relay_rounds: Vec::new(),
            broker_rounds: Vec::new(),
            starts: Vec::new(),
            replayed_mb_per_s: Vec::new(),
            accounts: Accounts::default(),
            next_writer: 0,
            tap: None,
            token_file: None,
            tokens: None,
            monitor: is_watched.then(|| Monitor::new(args, placed, run)),
        })
    }

    /// Makes the rounds outlast brokers that come and go.
    pub(super) fn on_running_cluster(
        &mut self,
        tap: Arc<Tap>,
        token_file: Option<TokenFile>,
        tokens: Option<Arc<ConnectionTokens>>,
    ) {
        self.tap = Some(tap);
        self.token_file = token_file;
        self.tokens = tokens;
    }

    /// The id that the run's records carry.
    pub(super) fn id(&self) -> u64 {
        self.run
    }

    /// Whether no round has ended yet.
    pub(super) fn is_empty(&self) -> bool {
        self.broker_rounds.is_empty()
    }

    /// Runs all rounds, or those until an interrupt.
    pub(super) fn run(&mut self, destination: &mut Destination) -> Result<(), LoadError> {
        self.accounts = Accounts::new(&destination.admins);
        self.relay_round(destination)?;
        for round in 0..self.args.rounds {
            if self.args.replay && round % 2 == 1 {
                let (plan, shards) = (
                    destination.read_plan(),
                    destination
                        .shards
                        .min(self.args.readers.unwrap_or(replay::READERS)),
                );
                let ((), rate) = replay::beside(&plan, shards, || self.broker_round(destination))?;
                self.replayed_mb_per_s.push(rate);
            } else {
                self.broker_round(destination)?;
            }
            if let Some(path) = &self.path {
                self.path_samples.push(path.sample().map_err(setup)?);
            }
            self.relay_round(destination)?;
            if interrupt::signal().is_some() {
                break;
            }
        }
        if let Some(seat) = &self.args.seat {
            seat.await_end();
        }
        // Stop the probes' processes, so that they do not disturb later measurements.
        self.relay = None;
        self.path = None;
        Ok(())
    }

    fn spec(&self, destination: &Destination) -> LoadSpec {
        let args = self.args;
        LoadSpec {
            connections: usize::from(args.connections),
            streams: usize::from(args.streams),
            in_flight: args.in_flight as usize,
            batch: args.batch,
            payload_bytes: args.payload_bytes as usize,
            pace: match args.rate {
                None => Pace::Closed,
                Some(rate) => Pace::of_records(rate, args.batch),
            },
            warmup: args.warmup,
            duration: args.duration,
            request_timeout: args.request_timeout,
            sockets: match args.cores_per_broker == 1 && args.starts_brokers() {
                true => 1,
                false => SOCKETS,
            },
            ..destination.load_spec(self.run, &self.placed.plan)
        }
    }

    fn relay_round(&mut self, destination: &Destination) -> Result<(), LoadError> {
        let spec = self.spec(destination);
        let Some(relay) = &mut self.relay else {
            return Ok(());
        };
        let spec = LoadSpec {
            protocol: Protocol::Relay,
            tls: trust(&relay.ca()).map_err(setup)?,
            targets: vec![Target {
                addr: relay.addr(),
                shards: vec![0],
            }],
            shard_count: 1,
            ..spec
        };
        let mut cpu = [[0.0; 2]; 2];
        let pair = RefCell::new(relay);
        let load = drive_on(
            "relay probe",
            spec,
            self.placed.load[1..].to_vec(),
            Arc::default(),
            |edge| {
                cpu[usize::from(edge == Edge::End)] = pair.borrow().cpu_seconds();
                Ok(())
            },
            || pair.borrow_mut().check_alive(),
        )?;
        let gb = (load.meter.bytes() as f64 / 1e9).max(1e-12);
        let [from, to] = cpu;
        self.relay_rounds.push(RelayRound {
            mb_per_s: load.meter.bytes() as f64 / load.meter.seconds() / 1e6,
            batches_per_s: load.meter.records() as f64
                / f64::from(self.args.batch)
                / load.meter.seconds(),
            latency: load.meter.latency().clone(),
            cpu_s_per_gb: [(to[0] - from[0]) / gb, (to[1] - from[1]) / gb],
        });
        Ok(())
    }

    fn broker_round(&mut self, destination: &mut Destination) -> Result<(), LoadError> {
        let mut spec = self.spec(destination);
        if self.args.idempotent {
            spec.protocol = Protocol::Idempotent(destination.names.clone());
        }
        spec.first_writer = self.next_writer;
        let tap = self.monitor.as_mut().map(|it| it.start_round(destination));
        let tap = tap.transpose().map_err(setup)?;
        let minted = destination
            .distinct_tokens(spec.connections)
            .map_err(setup)?;
        let minted = ConnectionTokens::fixed(minted).map(Arc::new);
        let mut progress = Progress::with_tap(tap.or(self.tap.clone()))
            .of_clients(self.args.keys, minted.or(self.tokens.clone()))
            .alternating(self.args.seat.clone());
        let is_ours = destination.own.is_some();
        if !is_ours {
            progress =
                progress.on_running_cluster(self.token_file.clone(), self.broker_rounds.len());
        }
        let progress = Arc::new(progress.starting_at(self.next_start()));
        let watched = RefCell::new((&mut self.monitor, destination));
        let accounts = RefCell::new(&mut self.accounts);
        let load = drive_on(
            self.args.mode(),
            spec,
            self.placed.load[1..].to_vec(),
            Arc::clone(&progress),
            |edge| {
                if let (Some(monitor), destination) = &mut *watched.borrow_mut() {
                    monitor.on_edge(edge, destination)?;
                }
                accounts.borrow_mut().on_edge(edge);
                Ok(())
            },
            || {
                if !is_ours {
                    accounts.borrow_mut().on_tick();
                }
                self.work_dir.map_or(Ok(()), WorkDir::check_reserve)?;
                match &mut *watched.borrow_mut() {
                    (Some(monitor), destination) => monitor.on_tick(destination),
                    (None, destination) => destination.check_alive(),
                }
            },
        )?;
        self.next_writer = load.next_writer;
        self.broker_rounds.push(load);
        self.starts.extend(progress.started());
        Ok(())
    }

    /// With `--start-at`, when the next round is due.
    fn next_start(&self) -> Option<Instant> {
        let period = self.args.warmup + self.args.duration + ROUND_GAP;
        let due = self.args.start_at? + period * self.broker_rounds.len() as u32;
        let left = due.duration_since(SystemTime::now()).inspect_err(|late| {
            let late_s = late.duration().as_secs_f64();
            eprintln!(
                "felix-bench: warning: a round begins {late_s:.1} s later than --start-at asks"
            );
        });
        Some(Instant::now() + left.ok()?)
    }

    pub(super) fn mergeable(&self) -> Mergeable {
        let detail = |(round, started): (&LoadReport, &Instant)| RoundDetail {
            started_s: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
                - started.elapsed().as_secs_f64(),
            histogram: round.meter.latency().buckets(),
        };
        Mergeable {
            runs: vec![format!("{:016x}", self.run)],
            rounds: self.measured().zip(&self.starts).map(detail).collect(),
        }
    }

    /// Merges all rounds' ledgers, which record whether each batch was acknowledged or refused.
    pub(super) fn ledger(&self, shards: u32) -> Ledger {
        let mut all = Ledger::new(self.run, self.args.batch, shards);
        for round in &self.broker_rounds {
            all.absorb(round.ledger.clone());
        }
        all
    }

    /// The largest UDP payload that path MTU discovery allowed on the load's connections to the brokers.
    pub(super) fn packet_bytes(&self) -> Option<u16> {
        let rounds = self.broker_rounds.iter();
        rounds.filter_map(|round| round.meter.packet_bytes).max()
    }

    /// Compares publish rates with and without a concurrent *replay* (a read of the stream from its start), if any ran.
    pub(crate) fn replay(&self) -> Option<Replay> {
        let rate = |it: &LoadReport| it.meter.records() as f64 / it.meter.seconds();
        let rates: Vec<f64> = self.broker_rounds.iter().map(rate).collect();
        Replay::of(&rates, &self.replayed_mb_per_s)
    }

    /// The share of all clients' acknowledged publishes that the brokers forwarded.
    pub(super) fn forwarded_share(&self) -> Option<f64> {
        let [local, forwarded] = [0, 1].map(|at| {
            self.accounts
                .usages()
                .map(|it| it.publishes[at])
                .sum::<u64>()
        });
        (local + forwarded > 0).then(|| forwarded as f64 / (local + forwarded) as f64)
    }

    pub(super) fn bottleneck(&self, result: &RunResult) -> Bottleneck {
        let meters = || self.measured().map(|it| &it.meter);
        let loaded_s = self
            .args
            .seat
            .as_ref()
            .map(|_| meters().map(|it| it.seconds()).sum());
        let brokers = self.accounts.brokers.iter();
        let cores = brokers.flat_map(|broker| broker.usage.cores(&broker.node_id, loaded_s));
        let mut cores: Vec<_> = cores.collect();
        let mut generator = GeneratorLoad {
            busy: Spread::of(meters().map(|meter| meter.busy())).median,
            congested: Spread::of(meters().map(|meter| meter.congested())).median,
        };
        // The tool's own clusters are on loopback, where packets wait only for a CPU.
        if self.args.starts_brokers() {
            generator.congested = 0.0;
            cores.iter_mut().for_each(|core| core.congested = 0.0);
        }
        let mut bottleneck = Bottleneck::new(result, generator, cores);
        let cpus = crate::cpu::usable_cpus().len() as f64;
        bottleneck.cpu_quota =
            felix_uring_server::preflight::cpu_quota().filter(|quota| *quota < cpus);
        bottleneck
    }

    /// Says which brokers' usage is incomplete.
    pub(super) fn account_warnings(&self) -> Vec<String> {
        self.accounts.warnings()
    }

    /// The rounds, without a last one that was interrupted in its warm-up.
    fn measured(&self) -> impl Iterator<Item = &LoadReport> {
        let rounds = self.broker_rounds.iter();
        rounds.filter(|round| round.meter.seconds() > 0.0)
    }

    /// The highest mean commit group size of any broker, in bytes.
    pub(super) fn group_bytes(&self) -> Option<u64> {
        self.accounts.usages().filter_map(Usage::group_bytes).max()
    }

    /// Builds the run's report. The caller adds the result of reading the acknowledged records back, the host's
    /// description, and the measurements of the disk's write rate and of QUIC's CPU cost.
    pub(super) fn report(&self, destination: &Destination) -> RunReport {
        let rounds = self.round_reports();
        let result = run_result(self.args, &self.broker_rounds, &rounds, destination.shards);
        let brokers = self.accounts.brokers.iter().enumerate();
        let last = self.measured().last();
        let mut report = RunReport {
            brokers: brokers
                .map(|(index, Account { node_id, usage, .. })| {
                    let role = destination.role_of(index, self.args.direct);
                    usage.report(node_id, role, result.records, result.bytes)
                })
                .collect(),
            limits: self.relay_limits(&rounds),
            series: last.map(|round| round.meter.series()).unwrap_or_default(),
            latency_curve: latency(&self.broker_rounds).curve(),
            rounds,
            result,
            ..RunReport::default()
        };
        report.workload.shards = u64::from(destination.shards);
        // Only the last round can have been cut short.
        let first = self.measured().next();
        report.workload.duration_s = first.map_or(0.0, |round| round.meter.seconds());
        fit_series(&mut report.series, report.workload.duration_s);
        report
    }

    fn round_reports(&self) -> Vec<Round> {
        let mut rounds = Vec::new();
        for (index, round) in self.measured().enumerate() {
            let meter = &round.meter;
            let mb_per_s = meter.bytes() as f64 / meter.seconds() / 1e6;
            let around: Vec<f64> = self
                .relay_rounds
                .iter()
                .skip(index)
                .take(2)
                .map(|r| r.mb_per_s)
                .collect();
            let mean = around.iter().sum::<f64>() / around.len().max(1) as f64;
            let replayed = self.replayed_mb_per_s.get(index / 2).copied();
            rounds.push(Round {
                records_per_s: meter.records() as f64 / meter.seconds(),
                mb_per_s,
                latency_us: meter.latency().summary(),
                ratio: (mean > 0.0).then(|| mb_per_s / mean),
                relay_mb_per_s: around,
                replay_mb_per_s: replayed.filter(|_| index % 2 == 1),
            });
        }
        rounds
    }

    fn relay_limits(&self, rounds: &[Round]) -> Limits {
        if self.relay_rounds.is_empty() {
            return Limits::default();
        }
        let p50s: Vec<f64> = rounds.iter().map(|r| r.latency_us.p50).collect();
        let latency = Latency::of_all(self.relay_rounds.iter().map(|r| &r.latency));
        let median =
            |of: fn(&RelayRound) -> f64| Spread::of(self.relay_rounds.iter().map(of)).median;
        let ratios = Spread::of(rounds.iter().filter_map(|r| r.ratio));
        Limits {
            ratio: Some(ratios.median),
            ratio_spread: Some(ratios),
            relay_mb_per_s: Some(Spread::of(self.relay_rounds.iter().map(|r| r.mb_per_s))),
            relay_batches_per_s: Some(median(|r| r.batches_per_s)),
            relay_latency_us: Some(latency.summary()),
            relay_cpu_s_per_gb: Some([
                median(|r| r.cpu_s_per_gb[0]),
                median(|r| r.cpu_s_per_gb[1]),
            ]),
            one_outstanding: one_outstanding(self.args.hops(), &p50s, &self.path_samples),
            ..Limits::default()
        }
    }
}

fn setup(error: anyhow::Error) -> LoadError {
    LoadError::Setup(format!("{error:#}"))
}
