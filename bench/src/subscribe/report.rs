//! The report of the `subscribe` command, as JSON and as text. Fields named `bare_*` hold the results of the *fan-out
//! probe*, a baseline server without broker logic.

use serde::{Deserialize, Serialize};

use super::FanRounds;
use super::args::SubscribeArgs;
use super::check::FanoutVerify;
use super::spec::FanReport;
use crate::baseline::one_outstanding;
use crate::meter::{Latency, LatencySummary, Spread};
use crate::report::{Host, OneOutstanding};
use crate::units::{count, micros};

/// The name and version of the report's format.
const SCHEMA: &str = "felix-bench-subscribe/1";
/// The network hops of a record: publisher to broker, and broker to subscriber.
const HOPS: u32 = 2;

/// The parameters and results of one run of `subscribe`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SubscribeReport {
    pub schema: String,
    pub workload: FanoutWorkload,
    pub result: FanoutResult,
    pub limits: FanoutLimits,
    pub verify: FanoutVerify,
    pub rounds: Vec<FanoutRound>,
    pub host: Host,
}

/// The parameters of the run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FanoutWorkload {
    pub subscribers: u64,
    pub payload_bytes: u64,
    pub batch: u64,
    pub in_flight: u64,
    pub cores_per_broker: u64,
    pub duration_s: f64,
    pub warmup_s: f64,
    pub broker_flags: Vec<String>,
}

/// The results of a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FanoutResult {
    /// Records received a second, summed over the subscribers; the median of the rounds.
    pub deliveries_per_s: f64,
    pub deliveries_per_s_spread: Spread,
    pub mb_per_s: f64,
    /// Latency from sending a batch to its arrival, with one sample per subscriber.
    pub latency_us: LatencySummary,
    /// The broker's CPU time per delivered record.
    pub broker_cpu_us_per_delivery: f64,
    /// CPU seconds of the load generator.
    pub client_cpu_s: f64,
    /// Latency with one record in flight and one subscriber.
    pub lone_us: LatencySummary,
}

/// The baselines without a broker, measured in the same run. Null with `--no-probe`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FanoutLimits {
    /// The delivery rate divided by the fan-out probe's: the median over the rounds.
    pub ratio: Option<f64>,
    pub ratio_spread: Option<Spread>,
    /// CPU time per delivery divided by the fan-out probe's.
    pub cpu_ratio: Option<f64>,
    pub bare_deliveries_per_s: Option<Spread>,
    pub bare_latency_us: Option<LatencySummary>,
    pub bare_cpu_us_per_delivery: Option<f64>,
    /// The latency of a single record, compared with the total time of one durable write and two QUIC round trips.
    pub one_outstanding: Option<OneOutstanding>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FanoutRound {
    pub deliveries_per_s: f64,
    pub latency_us: LatencySummary,
    /// The fan-out probe's rates before and after this round.
    pub bare_deliveries_per_s: Vec<f64>,
    pub ratio: Option<f64>,
}

fn rate(report: &FanReport) -> f64 {
    report.deliveries as f64 / report.seconds.max(1e-9)
}

fn cpu_us_per_delivery(reports: &[FanReport]) -> f64 {
    let cpu: f64 = reports.iter().map(|r| r.server_cpu_s).sum();
    let deliveries: u64 = reports.iter().map(|r| r.deliveries).sum();
    cpu * 1e6 / deliveries.max(1) as f64
}

fn latency(reports: &[FanReport]) -> LatencySummary {
    Latency::of_all(reports.iter().map(|r| &r.latency)).summary()
}

pub(super) fn make(args: &SubscribeArgs, all: &FanRounds, host: Host) -> SubscribeReport {
    let rounds: Vec<FanoutRound> = all
        .broker
        .iter()
        .enumerate()
        .map(|(index, round)| {
            let around: Vec<f64> = all.bare.iter().skip(index).take(2).map(rate).collect();
            let mean = around.iter().sum::<f64>() / around.len().max(1) as f64;
            FanoutRound {
                deliveries_per_s: rate(round),
                latency_us: round.latency.summary(),
                ratio: (mean > 0.0).then(|| rate(round) / mean),
                bare_deliveries_per_s: around,
            }
        })
        .collect();
    let mut verify = FanoutVerify::default();
    for round in all.broker.iter().chain(&all.lone) {
        verify.absorb(&round.verify);
    }
    let rates = Spread::of(rounds.iter().map(|r| r.deliveries_per_s));
    SubscribeReport {
        schema: SCHEMA.into(),
        workload: FanoutWorkload {
            subscribers: u64::from(args.subscribers),
            payload_bytes: args.payload_bytes,
            batch: u64::from(args.batch),
            in_flight: u64::from(args.in_flight),
            cores_per_broker: u64::from(args.cores_per_broker),
            duration_s: args.duration.as_secs_f64(),
            warmup_s: args.warmup.as_secs_f64(),
            broker_flags: args.serve.serve_flags.clone(),
        },
        result: FanoutResult {
            deliveries_per_s: rates.median,
            deliveries_per_s_spread: rates,
            mb_per_s: rates.median * args.payload_bytes as f64 / 1e6,
            latency_us: latency(&all.broker),
            broker_cpu_us_per_delivery: cpu_us_per_delivery(&all.broker),
            client_cpu_s: all.broker.iter().map(|r| r.client_cpu_s).sum(),
            lone_us: latency(&all.lone),
        },
        limits: limits(all, &rounds),
        verify,
        rounds,
        host,
    }
}

fn limits(all: &FanRounds, rounds: &[FanoutRound]) -> FanoutLimits {
    if all.bare.is_empty() {
        return FanoutLimits::default();
    }
    let ratios = Spread::of(rounds.iter().filter_map(|r| r.ratio));
    let bare_cpu = cpu_us_per_delivery(&all.bare);
    let lone_p50s: Vec<f64> = all.lone.iter().map(|r| r.latency.at(0.5)).collect();
    FanoutLimits {
        ratio: Some(ratios.median),
        ratio_spread: Some(ratios),
        cpu_ratio: Some(cpu_us_per_delivery(&all.broker) / bare_cpu.max(1e-9)),
        bare_deliveries_per_s: Some(Spread::of(all.bare.iter().map(rate))),
        bare_latency_us: Some(latency(&all.bare)),
        bare_cpu_us_per_delivery: Some(bare_cpu),
        one_outstanding: one_outstanding(HOPS, &lone_p50s, &all.path),
    }
}

impl SubscribeReport {
    /// Formats the report as text.
    pub(crate) fn render(&self) -> String {
        let (w, r, l, v) = (&self.workload, &self.result, &self.limits, &self.verify);
        let mut out = format!(
            "fan-out  {} subscribers, {} x {} bytes, {} in flight: {} deliveries/s, {:.1} MB/s ({} to {})\n",
            w.subscribers,
            w.batch,
            w.payload_bytes,
            w.in_flight,
            count(r.deliveries_per_s),
            r.mb_per_s,
            count(r.deliveries_per_s_spread.min),
            count(r.deliveries_per_s_spread.max),
        );
        out += &format!(
            "latency  p50 {}  p99 {}  max {}\n",
            micros(r.latency_us.p50),
            micros(r.latency_us.p99),
            micros(r.latency_us.max)
        );
        if r.broker_cpu_us_per_delivery > 0.0 {
            out += &format!(
                "cpu      broker {:.3} us a delivery\n",
                r.broker_cpu_us_per_delivery
            );
        }
        out += &format!(
            "lone     one record at a time: p50 {}  p99 {}\n",
            micros(r.lone_us.p50),
            micros(r.lone_us.p99)
        );
        self.render_limits(&mut out, l);
        out += &format!(
            "checked  {} deliveries: {} missing, {} duplicated, {} corrupt, {} misplaced\n",
            v.checked, v.missing, v.duplicated, v.corrupt, v.misplaced
        );
        out
    }

    fn render_limits(&self, out: &mut String, l: &FanoutLimits) {
        if let (Some(ratio), Some(bare)) = (&l.ratio_spread, &l.bare_deliveries_per_s) {
            let p99 = l
                .bare_latency_us
                .as_ref()
                .map_or(0.0, |latency| latency.p99);
            *out += &format!(
                "bare     {} deliveries/s, p99 {}, {:.3} us of CPU each: ratio {}, CPU {:.2}\n",
                count(bare.median),
                micros(p99),
                l.bare_cpu_us_per_delivery.unwrap_or(0.0),
                ratio.text(2),
                l.cpu_ratio.unwrap_or(0.0),
            );
        }
        if let Some(one) = &l.one_outstanding {
            *out += &format!(
                "         lone p50 {} by {} echoes of {} and a write of {}: {}\n",
                micros(one.p50_us.median),
                one.hops,
                micros(one.echo_p50_us.median),
                micros(one.write_p50_us.median),
                one.ratio.text(2),
            );
        }
    }
}
