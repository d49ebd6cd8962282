//! The result of the `peers` command, which compares this broker with Redis and NATS, as JSON, table and plot.

use std::collections::BTreeMap;
use std::io::Write;

use serde::{Deserialize, Serialize};

use super::System;
use crate::chart;
use crate::group::PhaseResult;
use crate::meter::{LatencySummary, Spread};
use crate::report::{Host, RunReport};
use crate::units::{count, micros};

pub(crate) const SCHEMA: &str = "felix-bench-peers/1";

/// One server's measurements in one round.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Sample {
    pub records_per_s: f64,
    pub latency_us: LatencySummary,
    /// The server's CPU seconds per second.
    pub server_cpus: f64,
    pub load_cpus: f64,
    /// Records that the server held after the round, warm-up included.
    pub stored: u64,
}

impl Sample {
    pub(super) fn of(run: &RunReport) -> Self {
        Self {
            records_per_s: run.result.records_per_s,
            latency_us: run.result.latency_us,
            server_cpus: run.brokers.iter().map(|b| b.cpu_s).sum::<f64>() / run.workload.duration_s,
            load_cpus: run.result.client_cpu_s / run.workload.duration_s,
            stored: run.verify.checked,
        }
    }
}

impl From<&PhaseResult> for Sample {
    fn from(result: &PhaseResult) -> Self {
        Self {
            records_per_s: result.records_per_s,
            latency_us: result.acks_us,
            server_cpus: result.server_cpu_s / result.seconds,
            load_cpus: result.client_cpu_s / result.seconds,
            stored: result.finished,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct SystemReport {
    system: System,
    records_per_s: Spread,
    /// The rate divided by that of Redis in the same round.
    ratio_to_redis: Option<Spread>,
    /// The same for Redis with TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ratio_to_redis_tls: Option<Spread>,
    rounds: Vec<Sample>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ShapeReport {
    shape: String,
    systems: Vec<SystemReport>,
}

impl ShapeReport {
    pub(super) fn new(shape: String, samples: &[(System, Vec<Sample>)]) -> Self {
        let ratio = |rounds: &[Sample], to: System| {
            let (_, theirs) = samples.iter().find(|(system, theirs)| {
                *system == to && theirs.iter().all(|round| round.records_per_s > 0.0)
            })?;
            let pairs = rounds.iter().zip(theirs);
            Some(Spread::of(
                pairs.map(|(a, b)| a.records_per_s / b.records_per_s),
            ))
        };
        let systems = samples.iter().map(|(system, rounds)| SystemReport {
            system: *system,
            records_per_s: Spread::of(rounds.iter().map(|r| r.records_per_s)),
            ratio_to_redis: ratio(rounds, System::Redis),
            ratio_to_redis_tls: ratio(rounds, System::RedisTls),
            rounds: rounds.clone(),
        });
        Self {
            shape,
            systems: systems.collect(),
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PeersReport {
    pub schema: String,
    pub versions: BTreeMap<String, String>,
    pub shapes: Vec<ShapeReport>,
    pub host: Host,
}

impl PeersReport {
    pub(crate) fn print(&self, out: &mut dyn Write) -> std::io::Result<()> {
        for shape in &self.shapes {
            writeln!(
                out,
                "{:<48} records/s        p50        p99  CPU us/record  load CPU  to Redis",
                shape.shape
            )?;
            for row in &shape.systems {
                let median = |of: fn(&Sample) -> f64| Spread::of(row.rounds.iter().map(of)).median;
                let mut ratio = row.ratio_to_redis.map_or("-".into(), |r| r.text(2));
                if let Some(with_tls) = row.ratio_to_redis_tls {
                    ratio += &format!("; with TLS {}", with_tls.text(2));
                }
                // A replay has no latency.
                let latency = |of| {
                    Some(median(of))
                        .filter(|us| *us > 0.0)
                        .map_or("-".into(), micros)
                };
                writeln!(
                    out,
                    "  {:<45} {:>10} {:>10} {:>10} {:>14.2} {:>7.0} %  {ratio}",
                    row.system.name(),
                    count(row.records_per_s.median),
                    latency(|s| s.latency_us.p50),
                    latency(|s| s.latency_us.p99),
                    median(|s| s.server_cpus * 1e6 / s.records_per_s),
                    median(|s| s.load_cpus * 100.0),
                )?;
            }
            writeln!(out)?;
        }
        for (program, version) in &self.versions {
            writeln!(out, "{program} {version}")?;
        }
        writeln!(out, "Every server held what it had acknowledged.")
    }

    pub(crate) fn draw(&self, brokers: String) -> anyhow::Result<String> {
        let title = "Records a second on one replica, each synced before its answer (median and range of the rounds)";
        let count = self.shapes.len();
        let (rows, columns) = (count.div_ceil(2).max(1), count.clamp(1, 2));
        chart::figure(title, &[brokers], rows, columns, 170, |panels| {
            for (panel, shape) in panels.iter().zip(&self.shapes) {
                let bars = shape.systems.iter().map(|row| {
                    let is_ours = row.system.peer().is_none();
                    (row.system.name(), row.records_per_s, is_ours)
                });
                // Only the shapes with keys name their shards.
                let caption = if shape.shape.contains("shards") {
                    shape.shape.clone()
                } else {
                    format!("{}, 1 shard", shape.shape)
                };
                chart::bars(panel, &caption, &Vec::from_iter(bars))?;
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_compared_with_each_redis_that_ran() {
        let ran = |system, records_per_s| {
            let sample = Sample {
                records_per_s,
                ..Sample::default()
            };
            (system, vec![sample])
        };
        let samples = [
            ran(System::Direct, 60.0),
            ran(System::Redis, 120.0),
            ran(System::RedisTls, 30.0),
        ];
        let rows = |samples| serde_json::json!(ShapeReport::new(String::new(), samples).systems);
        let all = rows(&samples);
        assert_eq!(all[0]["ratio_to_redis"]["median"], 0.5);
        assert_eq!(all[0]["ratio_to_redis_tls"]["median"], 2.0);
        assert_eq!(all[2]["system"], "redis-tls");
        assert!(rows(&samples[..2])[0].get("ratio_to_redis_tls").is_none());
    }
}
