//! A run on a running cluster, whose records a subscriber verifies as they are published.
//!
//! Once a record is acknowledged, nothing that the cluster does and no interrupt costs the report. What could not be
//! measured or verified is named in it.

use std::path::PathBuf;
use std::sync::Arc;

use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::wire::client::messages::OwnedKind;

use super::outcome::complete;
use super::rounds::Rounds;
use crate::client::{
    ConnectionTokens, Consumer, ShardRead, Source, StreamShard, Subscription, Tap, TokenFile,
    connected, load_failed,
};
use crate::cluster::Destination;
use crate::cpu::usable_cpus;
use crate::interrupt;
use crate::load::{LoadArgs, Placement, Verify};
use crate::remote::Remote;
use crate::report::{RunReport, ended_early};
use crate::run_args::failed;
use crate::verify::{Ledger, LiveCheck, Unverified, VerifyCounts};

const SILENT: &str = "their shard had not delivered them when the run ended";

/// A running cluster, and the load that it is given.
pub(crate) struct Running {
    remote: Remote,
    destination: Destination,
    /// The flags, with the connections that this cluster needs.
    args: LoadArgs,
    placed: Placement,
    token_file: Option<TokenFile>,
    tokens: Option<Arc<ConnectionTokens>>,
    /// The stream's replica count and consistency, if an admin port told them.
    replication: Option<(u64, String)>,
}

impl Running {
    /// From here on, an interrupt only ends the load.
    pub(crate) fn connect(args: &LoadArgs) -> Result<Self, CommandError> {
        let remote = Remote::connect(&args.remote, OwnedKind::Stream);
        let remote = remote.map_err(load_failed)?;
        let mut destination = Destination::of_remote(&remote, args.direct).map_err(load_failed)?;
        let cores = remote.admins.iter().map(|(facts, _)| facts.cores);
        let cores = cores.fold(1, u64::max) as usize;
        let args = args.fitted(destination.targets.len(), cores);
        if !args.direct && !args.mixed {
            destination.targets = remote.forwarding_targets(args.connections.into());
            if matches!(remote.layout.mode(&destination.targets), "mixed" | "direct") {
                eprintln!(
                    "felix-bench: warning: forwarding every publish takes at least two brokers in --addr and two --connections"
                );
            }
        }
        destination.targets = connected(&destination.targets, args.connections.into()).to_vec();
        let read_tokens = |path| ConnectionTokens::read(path, args.connections.into());
        let tokens = args
            .connection_tokens
            .as_deref()
            .map(read_tokens)
            .transpose();
        let tokens = tokens.map_err(|error| CommandError::usage(format!("{error:#}")))?;
        let replication = remote.replication();
        interrupt::watch()?;
        Ok(Self {
            placed: Placement::new(&args, &usable_cpus()),
            token_file: args.token_file.as_deref().and_then(TokenFile::renewable),
            tokens: tokens.map(Arc::new),
            remote,
            destination,
            args,
            replication,
        })
    }

    pub(crate) fn set_in_flight(&mut self, batches: u32) {
        self.args.in_flight = batches;
    }

    /// One run at a fixed `rate`, or in a closed loop.
    pub(crate) fn run(&mut self, rate: Option<f64>) -> Result<RunReport, CommandError> {
        let args = &LoadArgs {
            rate,
            ..self.args.clone()
        };
        let shards = StreamShard::all(&args.remote.stream, self.destination.shards);
        let tap = Arc::new(Tap::new(shards));
        let mut rounds = Rounds::new(args, &self.placed, None).map_err(failed)?;
        rounds.on_running_cluster(
            Arc::clone(&tap),
            self.token_file.clone(),
            self.tokens.clone(),
        );
        let verifier = match args.verify_mode() {
            Verify::None => None,
            Verify::Subscribe | Verify::Log => Some(self.start_verifier(rounds.id(), &tap)?),
        };
        let mut warnings = Vec::new();
        match rounds.run(&mut self.destination) {
            Ok(()) => {}
            Err(error) if rounds.is_empty() => return Err(load_failed(error)),
            Err(error) => warnings.push(ended_early(error)),
        }
        warnings.extend(interrupt::signal().map(|_| ended_early(interrupt::INTERRUPTED)));
        warnings.extend(rounds.account_warnings());
        // A broker may not know a shard's replicas before its first record.
        self.replication = self
            .replication
            .take()
            .or_else(|| self.remote.replication());
        let mut run = self.describe(args, &rounds).with_advice();
        run.caveats.warnings = warnings;
        if let Some(verifier) = verifier {
            let ledger = rounds.ledger(self.destination.shards);
            let (counts, unverified) = conclude(verifier, &tap, &ledger);
            run.verify = counts;
            run.caveats.unverified = Some(unverified);
        }
        Ok(run)
    }

    fn start_verifier(&self, run: u64, tap: &Arc<Tap>) -> Result<Consumer, CommandError> {
        let source = Source {
            plan: self.remote.plan.clone(),
            token_file: self.token_file.clone(),
            tap: Arc::clone(tap),
            cpus: Vec::new(),
        };
        let subscriptions = (0..self.destination.shards).map(|shard| Subscription {
            seeds: self.remote.addrs.clone(),
            check: LiveCheck::shared(run, self.args.batch, shard),
        });
        let mut verifier =
            Consumer::start_verifier(source, subscriptions.collect()).map_err(failed)?;
        verifier.await_subscribed();
        if let Err(error) = verifier.check_alive() {
            eprintln!(
                "felix-bench: warning: {error:#}; give a token that may subscribe, or --verify none"
            );
        }
        Ok(verifier)
    }

    fn describe(&self, args: &LoadArgs, rounds: &Rounds) -> RunReport {
        let layout = &self.remote.layout;
        let targets = &self.destination.targets;
        let mut report = rounds.report(&self.destination);
        for broker in &mut report.brokers {
            broker.role = layout.role(&broker.node_id, targets).into();
        }
        complete(args, &self.placed, &mut report, PathBuf::new());
        let workload = &mut report.workload;
        workload.mode = layout.mode(targets).into();
        workload.brokers = layout.brokers.len() as u64;
        workload.cores_per_broker = self.remote.cores_per_broker();
        workload.broker_flags.clear();
        let replication = self.replication.clone();
        (workload.replicas, workload.ack) = replication.unwrap_or((0, "unknown".into()));
        let unknown: &[_] = match workload.replicas {
            0 => &["workload.replicas", "workload.ack"],
            _ => &[],
        };
        // The brokers' counters also know of a load balancer, and of leaders that changed during the run.
        let has_all = self.remote.admins.len() >= layout.brokers.len();
        let counted = rounds.forwarded_share().filter(|_| has_all);
        let bottleneck = rounds.bottleneck(&report.result);
        RunReport {
            cluster: self.remote.facts(),
            packet_bytes: rounds.packet_bytes(),
            forwarded_share: counted.or_else(|| layout.forwarded_share(targets)),
            bottleneck: (!report.rounds.is_empty()).then_some(bottleneck),
            replay: rounds.replay(),
            mergeable: args.start_at.map(|_| rounds.mergeable()),
            caveats: self.remote.caveats(unknown, Vec::new()),
            ..report
        }
    }
}

/// Lets the verifier read the rest, and compares what it has read with `ledger`.
fn conclude(mut verifier: Consumer, tap: &Tap, ledger: &Ledger) -> (VerifyCounts, Unverified) {
    let mut counts = VerifyCounts::default();
    let mut unverified = Unverified::default();
    verifier.drain(&tap.tails());
    match verifier.finish() {
        Ok(reads) => {
            for ShardRead { check, fault } in reads {
                let why = fault.map(|fault| format!("their shard could not be read: {fault}"));
                let (read, unread) = check.finish(ledger, Some(why.as_deref().unwrap_or(SILENT)));
                counts.absorb(read);
                unverified.absorb(&unread);
            }
        }
        Err(error) => unverified.add(ledger.acked_records(), &format!("{error:#}")),
    }
    (counts, unverified)
}
