//! `cache --beside-publishes`: compares forwarded publishes, puts and conditional puts of the same payload size,
//! measured one after the other.
//!
//! All are driven by one load loop with the same connections, the same number in flight and one record in each request,
//! so that any difference comes from the brokers and the protocol. Each key's newest put is read back at the end.

use std::path::Path;

use anyhow::{Result, bail};
use felix_uring_server::local_cluster::Cluster;
use serde::{Deserialize, Serialize};

use super::args::CacheArgs;
use super::start;
use crate::cache_client::{CachePlan, read_back_puts};
use crate::client::{KEYS_OF_A_WRITER, LoadSpec, Protocol};
use crate::cluster::Destination;
use crate::cpu::{CpuPlan, cpu_seconds};
use crate::load::{Edge, drive};
use crate::meter::{Latency, LatencySummary, Spread};
use crate::place::random_u64;
use crate::report::{Host, describe_host};
use crate::runtime::block_on;
use crate::units::{count, micros};

const SCHEMA: &str = "felix-bench-cache-puts/1";

/// The results of one request type (publish, put or conditional put) over all rounds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OneKind {
    /// Requests acknowledged a second, over the rounds.
    pub per_s: Spread,
    pub latency_us: LatencySummary,
    /// CPU time per request of the forwarding broker.
    pub ingress_cpu_us: Spread,
    pub owner_cpu_us: Spread,
    /// The load generator's CPU time per request.
    pub client_cpu_us: Spread,
    pub acknowledged: u64,
}

/// The report of `cache --beside-publishes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PutsReport {
    pub schema: String,
    pub value_bytes: u64,
    pub connections: u64,
    pub in_flight: u64,
    pub rounds: u64,
    pub duration_s: f64,
    pub puts: OneKind,
    pub publishes: OneKind,
    /// The put rate divided by the publish rate of the same round.
    pub ratio: Spread,
    /// Not measured if a connection has more requests in flight than keys, because a conditional put needs the version
    /// from the answer to the previous put of its key.
    #[serde(default)]
    pub conditional_puts: OneKind,
    /// The conditional put rate divided by the put rate of the same round.
    #[serde(default)]
    pub conditional_ratio: Spread,
    /// Puts read back: the newest of each key.
    pub read_back: u64,
    pub host: Host,
}

/// The result of one round of one kind of request.
struct PutsRound {
    per_s: f64,
    cpu_us: [f64; 3],
    latency: Latency,
    acknowledged: u64,
}

pub(super) fn run(args: &CacheArgs, plan: &CpuPlan, dir: &Path) -> Result<PutsReport> {
    let mut destination = Destination::of_own(start(args, None, plan, dir)?, 0, 1)?;
    let run = random_u64();
    let mut kinds = [Protocol::Felix, Protocol::Puts, Protocol::PutsIf]
        .map(|it| (it(destination.names.clone()), Vec::new()));
    let knows_versions = (args.in_flight / args.connections) as u64 <= KEYS_OF_A_WRITER;
    let (count, mut next_writer) = (2 + usize::from(knows_versions), 0);
    for round in 0..args.rounds {
        // Alternate the order, so that a change in the host's speed favours no kind.
        for nth in 0..count {
            let (protocol, rounds) = &mut kinds[if round % 2 == 0 { nth } else { count - 1 - nth }];
            let spec = LoadSpec {
                protocol: protocol.clone(),
                connections: args.connections,
                in_flight: (args.in_flight / args.connections).max(1),
                payload_bytes: args.value_bytes as usize,
                warmup: args.warmup,
                duration: args.duration,
                request_timeout: std::time::Duration::from_secs(10),
                first_writer: next_writer,
                ..destination.load_spec(run, plan)
            };
            rounds.push(one_round(destination.cluster()?, spec, &mut next_writer)?);
        }
    }
    let [publishes, puts, puts_if] = kinds.map(|(_, rounds)| rounds);
    let put: u64 = puts
        .iter()
        .chain(&puts_if)
        .map(|round| round.acknowledged)
        .sum();
    let owner = CachePlan::of(destination.cluster()?, usize::from(args.brokers) - 1)?;
    let read_back = block_on(read_back_puts(owner, run, next_writer, put))?;
    destination.stop()?;
    let ratio = |a: &[PutsRound], b: &[PutsRound]| {
        Spread::of(a.iter().zip(b).map(|(a, b)| a.per_s / b.per_s))
    };
    Ok(PutsReport {
        schema: SCHEMA.into(),
        value_bytes: args.value_bytes,
        connections: args.connections as u64,
        in_flight: args.in_flight as u64,
        rounds: args.rounds as u64,
        duration_s: args.duration.as_secs_f64(),
        ratio: ratio(&puts, &publishes),
        conditional_ratio: ratio(&puts_if, &puts),
        conditional_puts: kind_of(puts_if),
        puts: kind_of(puts),
        publishes: kind_of(publishes),
        read_back,
        host: describe_host(dir, plan),
    })
}

fn one_round(cluster: &Cluster, spec: LoadSpec, next_writer: &mut u32) -> Result<PutsRound> {
    let pids = [0, cluster.nodes().len() - 1].map(|node| cluster.node(node).pid());
    let mut cpu = [[0.0; 2]; 2];
    let at_edge = |edge| {
        cpu[usize::from(edge == Edge::End)] = pids.map(cpu_seconds);
        Ok(())
    };
    let report = drive("puts", spec, at_edge, || Ok(()))?;
    let [from, to] = cpu;
    *next_writer = report.next_writer;
    let tally = &report.tally;
    if tally.failed + tally.unknown + tally.refusals > 0 {
        bail!("requests were refused or lost: {:?}", tally.reasons);
    }
    let measured = report.meter.records().max(1) as f64;
    let each = |seconds: f64| seconds * 1e6 / measured;
    Ok(PutsRound {
        per_s: measured / report.meter.seconds(),
        cpu_us: [
            each(to[0] - from[0]),
            each(to[1] - from[1]),
            each(report.cpu_s),
        ],
        latency: report.meter.latency().clone(),
        acknowledged: tally.acked,
    })
}

fn kind_of(rounds: Vec<PutsRound>) -> OneKind {
    let cpu = |at: usize| Spread::of(rounds.iter().map(|round| round.cpu_us[at]));
    let latency = Latency::of_all(rounds.iter().map(|round| &round.latency));
    OneKind {
        per_s: Spread::of(rounds.iter().map(|round| round.per_s)),
        latency_us: latency.summary(),
        ingress_cpu_us: cpu(0),
        owner_cpu_us: cpu(1),
        client_cpu_us: cpu(2),
        acknowledged: rounds.iter().map(|round| round.acknowledged).sum(),
    }
}

impl PutsReport {
    /// Formats the report as text.
    pub(crate) fn render(&self) -> String {
        let mut out = format!(
            "puts beside publishes, forwarded: {} bytes, {} connections, {} in flight, {} rounds of {} s\n",
            self.value_bytes, self.connections, self.in_flight, self.rounds, self.duration_s
        );
        for (name, kind) in [
            ("puts", &self.puts),
            ("publishes", &self.publishes),
            ("puts if", &self.conditional_puts),
        ] {
            out += &format!(
                "{name:10} {}/s ({} to {})  p50 {}  p99 {}  CPU each: ingress {:.1} us, owner {:.1} us, client {:.1} us\n",
                count(kind.per_s.median),
                count(kind.per_s.min),
                count(kind.per_s.max),
                micros(kind.latency_us.p50),
                micros(kind.latency_us.p99),
                kind.ingress_cpu_us.median,
                kind.owner_cpu_us.median,
                kind.client_cpu_us.median,
            );
        }
        out += &format!(
            "ratio      {}; {} keys read back, every acknowledged put accounted for\n",
            self.ratio.text(2),
            self.read_back
        );
        let ratio = self.conditional_ratio.text(2);
        out + &format!("conditional puts to puts {ratio}\n")
    }
}
