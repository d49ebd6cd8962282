//! Loads from several hosts: `forward --start-at` starts them together, and `merge` adds up their reports.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit};

use crate::meter::{Latency, Spread, merge_series};
use crate::report::{self, Bottleneck, Mergeable, RoundDetail, RunReport, RunResult};
use crate::run_args::OutputArgs;

/// Rates are added only if their rounds began within this share of their duration.
const MAX_SKEW: f64 = 0.1;

#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # On each host, with the same time\n  \
    felix-bench forward --addr a:5000,b:5000 --ca ca.pem --start-at \"$TIME\" --json \"$(hostname).json\"\n\n  \
    # Then, with all the files\n  \
    felix-bench merge load1.json load2.json --json all.json\n\n\
    Rates are added, and percentiles come from the sum of the histograms. The hosts' clocks must agree.")]
pub(crate) struct MergeArgs {
    /// Reports of `forward --start-at`
    #[arg(required = true, num_args = 2.., value_name = "REPORT")]
    reports: Vec<PathBuf>,
    /// Write the merged report to a file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

pub(crate) fn run_merge(args: &MergeArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let mut all = read(&args.reports[0])?;
    for path in &args.reports[1..] {
        let refused =
            |why| CommandError::usage(format!("{} cannot be merged: {why}", path.display()));
        all.absorb(read(path)?).map_err(refused)?;
    }
    let all = all.with_advice();
    let text = all.render();
    let output = OutputArgs {
        data_dir: None,
        json: args.json.clone(),
    };
    match output.finish(out, &text, &all, all.verify.is_clean())? {
        Exit::Done if all.caveats.has_unverified() => Ok(Exit::Failed),
        exit => Ok(exit),
    }
}

fn read(path: &Path) -> Result<RunReport, CommandError> {
    const COMPLAINT: &str = "is no report of `forward --start-at`";
    let report: RunReport = report::read_json(path, COMPLAINT)?;
    let refused = |why| CommandError::usage(format!("{} {COMPLAINT}: {why}", path.display()));
    report.merged_details().map_err(refused)?;
    Ok(report)
}

impl RunReport {
    /// The parts that are optional in a report, but that a merge needs.
    fn merged_details(&self) -> Result<(Mergeable, Bottleneck), &'static str> {
        let mergeable = self.mergeable.clone().ok_or("missing field `mergeable`")?;
        let bottleneck = self
            .bottleneck
            .clone()
            .ok_or("missing field `bottleneck`")?;
        Ok((mergeable, bottleneck))
    }

    /// Adds what `other` knows of the cluster and of its own run. One tool may have had `--admin`, and another not.
    fn absorb_description(&mut self, other: &Self) {
        for broker in &other.cluster {
            if self
                .cluster
                .iter()
                .all(|known| known.node_id != broker.node_id)
            {
                self.cluster.push(broker.clone());
            }
        }
        let all = &mut self.workload;
        let more = &other.workload;
        if all.replicas == 0 {
            all.replicas = more.replicas;
            all.ack.clone_from(&more.ack);
        }
        if all.cores_per_broker == 0 {
            all.cores_per_broker = more.cores_per_broker;
        }
        self.caveats
            .unknown
            .retain(|field| other.caveats.unknown.contains(field));
        self.packet_bytes = self.packet_bytes.max(other.packet_bytes);
        if let Some(more) = &other.caveats.unverified {
            self.caveats.unverified.get_or_insert_default().absorb(more);
        }
        for warning in &other.caveats.warnings {
            if !self.caveats.warnings.contains(warning) {
                self.caveats.warnings.push(warning.clone());
            }
        }
    }

    fn check(&self, ours: &Mergeable, other: &Self, theirs: &Mergeable) -> Result<(), String> {
        let shape = |it: &Self, detail: &Mergeable| {
            let load = &it.workload;
            let times = (load.warmup_s, load.duration_s, detail.rounds.len());
            (
                load.payload_bytes,
                load.batch,
                load.in_flight,
                load.shards,
                load.rate.is_some(),
                times,
            )
        };
        if shape(self, ours) != shape(other, theirs) {
            return Err(
                "its workload differs in more than the number of connections and the rate".into(),
            );
        }
        if theirs.runs.iter().any(|it| ours.runs.contains(it)) {
            return Err("its run is in an earlier report already".into());
        }
        let rounds = ours.rounds.iter().zip(&theirs.rounds);
        let skew_s = rounds
            .map(|(a, b)| (a.started_s - b.started_s).abs())
            .fold(0.0, f64::max);
        match skew_s > MAX_SKEW * self.workload.duration_s {
            true => Err(format!(
                "its rounds began up to {skew_s:.1} s apart from the others; give all the same --start-at, with time to connect"
            )),
            false => Ok(()),
        }
    }

    fn absorb(&mut self, other: Self) -> Result<(), String> {
        let (mut ours, bottleneck) = self.merged_details()?;
        let (theirs, other_bottleneck) = other.merged_details()?;
        self.check(&ours, &other, &theirs)?;
        self.absorb_description(&other);
        let weight = other.result.records as f64
            / (self.result.records + other.result.records).max(1) as f64;
        self.forwarded_share = self
            .forwarded_share
            .zip(other.forwarded_share)
            .map(|(a, b)| a + (b - a) * weight);
        // Each tool saw the brokers' whole work, so one account is kept.
        let mut cores = bottleneck.cores;
        if other.brokers.len() > self.brokers.len() {
            (self.brokers, cores) = (other.brokers, other_bottleneck.cores);
        }
        let generator = bottleneck.generator.max(other_bottleneck.generator);
        if self.workload.mode != other.workload.mode {
            self.workload.mode = "mixed".into();
        }
        self.workload.connections += other.workload.connections;
        self.workload.rate = sum(self.workload.rate, other.workload.rate);
        add_counts(&mut self.result, other.result);
        self.verify.absorb(other.verify);
        merge_series(&mut self.series, other.series);
        for (round, more) in self.rounds.iter_mut().zip(other.rounds) {
            round.records_per_s += more.records_per_s;
            round.mb_per_s += more.mb_per_s;
        }
        ours.runs.extend(theirs.runs);
        for (round, more) in ours.rounds.iter_mut().zip(theirs.rounds) {
            round.histogram.extend(more.histogram);
        }
        self.summarise(&mut ours.rounds);
        self.mergeable = Some(ours);
        self.bottleneck = Some(Bottleneck::new(&self.result, generator, cores));
        Ok(())
    }

    /// Computes again the figures that cannot be added.
    fn summarise(&mut self, details: &mut [RoundDetail]) {
        let mut all = Latency::new();
        for (round, detail) in self.rounds.iter_mut().zip(details) {
            let latency = Latency::of_buckets(&detail.histogram);
            (round.latency_us, detail.histogram) = (latency.summary(), latency.buckets());
            all.absorb(&latency);
        }
        let result = &mut self.result;
        (result.latency_us, self.latency_curve) = (all.summary(), all.curve());
        result.records_per_s_spread = Spread::of(self.rounds.iter().map(|it| it.records_per_s));
        result.records_per_s = result.records_per_s_spread.median;
        result.mb_per_s = Spread::of(self.rounds.iter().map(|it| it.mb_per_s)).median;
        for broker in &mut self.brokers {
            broker.cpu_s_per_million_records = broker.cpu_s * 1e6 / result.records.max(1) as f64;
            broker.cpu_s_per_gb = broker.cpu_s * 1e9 / result.bytes.max(1) as f64;
        }
    }
}

fn sum(a: Option<f64>, b: Option<f64>) -> Option<f64> {
    Some(a? + b?)
}

fn add_counts(all: &mut RunResult, more: RunResult) {
    all.records += more.records;
    all.bytes += more.bytes;
    all.failed += more.failed;
    all.unknown += more.unknown;
    all.retried += more.retried;
    all.offered_per_s = sum(all.offered_per_s, more.offered_per_s);
    all.unsent += more.unsent;
    all.schedule_kept &= more.schedule_kept;
    all.self_late += more.self_late;
    all.self_late_max_us = all.self_late_max_us.max(more.self_late_max_us);
    all.connections_lost += more.connections_lost;
    all.client_cpu_s += more.client_cpu_s;
    for (sum, records) in all.per_shard.iter_mut().zip(more.per_shard) {
        *sum += records;
    }
    for (reason, count) in more.reasons {
        *all.reasons.entry(reason).or_default() += count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Round;

    /// A run of one second whose records all took equally long.
    fn part(started_s: f64, records: u64, latency_ns: u64) -> RunReport {
        let mut report = RunReport::default();
        (report.workload.duration_s, report.result.records) = (1.0, records);
        report.rounds = vec![Round {
            records_per_s: records as f64,
            ..Round::default()
        }];
        let rounds = vec![RoundDetail {
            started_s,
            histogram: vec![(latency_ns, records)],
        }];
        let runs = vec![records.to_string()];
        report.mergeable = Some(Mergeable { runs, rounds });
        report.bottleneck = Some(Bottleneck::new(
            &report.result,
            Default::default(),
            Vec::new(),
        ));
        report
    }

    #[test]
    fn rates_are_added_and_percentiles_are_those_of_all_records() {
        let (mut all, mut slow) = (part(5.0, 950, 1000), part(5.01, 50, 2000));
        slow.verify.missing = 1;
        all.absorb(slow).unwrap();
        let RunResult {
            records_per_s,
            latency_us,
            ..
        } = all.result;
        assert_eq!(
            (records_per_s, latency_us.p90, latency_us.p99),
            (1000.0, 1.0, 2.0)
        );
        assert!(!all.verify.is_clean());
    }

    #[test]
    fn what_one_report_knows_is_kept() {
        let mut all = part(5.0, 1, 1);
        all.caveats.unknown.push("workload.replicas".into());
        let mut asked = part(5.0, 2, 1);
        let broker =
            r#"{"node_id":"n1","cores":4,"queue_depth":256,"version":"1","commit":"","config":{}}"#;
        asked.cluster.push(serde_json::from_str(broker).unwrap());
        asked.workload.replicas = 3;
        asked
            .caveats
            .unverified
            .get_or_insert_default()
            .add(7, "trimmed");
        all.absorb(asked).unwrap();
        let text = all.render();
        for kept in ["cores 4, queue depth 256", "replicas 3", "7: trimmed"] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
        assert!(!text.contains("workload.replicas"), "{text}");
    }

    #[test]
    fn runs_whose_sum_would_mislead_are_refused() {
        let (mut all, mut larger) = (part(5.0, 1, 1), part(5.0, 2, 1));
        larger.workload.batch += 1;
        for (other, why) in [
            (all.clone(), "already"),
            (part(5.5, 2, 1), "0.5 s apart"),
            (larger, "differs"),
        ] {
            assert!(all.absorb(other).unwrap_err().contains(why), "{why}");
        }
    }
}
