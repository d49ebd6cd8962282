//! The report of the cache benchmark, as JSON and as text.

use serde::{Deserialize, Serialize};

use super::RunOutcome;
use super::args::{CacheArgs, Mix};
use super::check::CacheVerify;
use super::passes::CompactionEffect;
use crate::meter::LatencySummary;
use crate::report::Host;
use crate::units::{count, micros};

/// The name and version of the report's format.
const SCHEMA: &str = "felix-bench-cache/1";

/// The parameters and results of one run of `felix-bench cache`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheReport {
    pub schema: String,
    pub workload: CacheWorkload,
    pub result: CacheResult,
    pub verify: CacheVerify,
    pub probe: Option<CacheProbe>,
    pub memory: CacheMemory,
    pub recovery: Option<CacheRecovery>,
    /// Latency during compaction and outside it; measured only with `--compaction`.
    pub compaction: Option<CompactionEffect>,
    pub host: Host,
}

/// The parameters of the run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheWorkload {
    /// How requests reach the leader: through another broker (`forward`) or `direct`. For an existing cluster
    /// (`--addr`) it can also be `mixed` (some of each) or `unknown`.
    pub mode: String,
    pub mix: Mix,
    pub keys: u64,
    pub value_bytes: u64,
    pub theta: f64,
    pub in_flight: u64,
    pub connections: u64,
    pub brokers: u64,
    pub cores_per_broker: u64,
    pub shards: u64,
    pub duration_s: f64,
    pub warmup_s: f64,
    pub broker_flags: Vec<String>,
}

/// The results of a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheResult {
    pub operations: u64,
    pub operations_per_s: f64,
    pub refused: u64,
    pub first_refusal: Option<String>,
    pub get_us: LatencySummary,
    pub put_us: LatencySummary,
    pub delete_us: LatencySummary,
    pub add_us: LatencySummary,
    /// CPU seconds of the load generator, including the initial put of every key.
    pub client_cpu_s: f64,
}

/// The latency of a get without other load, and of bare QUIC round trips (echoes) over the same hops.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheProbe {
    pub lone_get_us: LatencySummary,
    /// Echo latency between client and broker: the median of the rounds' medians.
    pub echo_client_us: f64,
    /// Echo latency between brokers; null when nothing is forwarded.
    pub echo_peer_us: Option<f64>,
    /// The median latency of a get divided by the sum of the echo latencies.
    pub ratio: f64,
}

/// The memory that the keys take in the broker that leads shard 0.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheMemory {
    /// Resident bytes before the first key.
    pub rss_before_bytes: u64,
    /// Resident bytes after the run.
    pub rss_after_bytes: u64,
    /// Memory of the cache's key index, without the values, as the broker reports it.
    pub index_bytes: u64,
    /// Memory of the values, as the broker reports it.
    pub value_bytes: u64,
    /// Compaction passes during the run.
    pub compactions: u64,
    pub copied_records: u64,
}

/// Measurements of a cache leader's restart after it was killed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct CacheRecovery {
    /// Seconds from the broker's restart until it was ready.
    pub ready_s: f64,
    /// Seconds from readiness until every shard has loaded its key index and answered a get.
    pub first_answer_s: f64,
    /// Resident bytes once every shard has answered.
    pub rss_bytes: u64,
}

pub(super) fn make(args: &CacheArgs, outcome: RunOutcome, host: Host) -> CacheReport {
    let measured = &outcome.measured;
    let probe = (outcome.lone_get.count() > 0).then(|| {
        let client = outcome.echo_client.at(0.5);
        let peer = (outcome.echo_peer.count() > 0).then(|| outcome.echo_peer.at(0.5));
        let lone_get_us = outcome.lone_get.summary();
        CacheProbe {
            lone_get_us,
            echo_client_us: client,
            echo_peer_us: peer,
            ratio: lone_get_us.p50 / (client + peer.unwrap_or(0.0)).max(1e-9),
        }
    });
    CacheReport {
        schema: SCHEMA.into(),
        workload: CacheWorkload {
            mode: if args.direct { "direct" } else { "forward" }.into(),
            mix: args.mix,
            keys: args.keys as u64,
            value_bytes: args.value_bytes,
            theta: args.theta,
            in_flight: args.in_flight as u64,
            connections: args.connections as u64,
            brokers: u64::from(args.brokers),
            cores_per_broker: u64::from(args.cores_per_broker),
            shards: u64::from(args.shards),
            duration_s: args.duration.as_secs_f64(),
            warmup_s: args.warmup.as_secs_f64(),
            broker_flags: args.serve.serve_flags.clone(),
        },
        result: CacheResult {
            operations: measured.operations,
            operations_per_s: measured.operations as f64 / args.duration.as_secs_f64().max(1e-9),
            refused: measured.refused,
            first_refusal: outcome.first_refusal.clone(),
            get_us: measured.get.summary(),
            put_us: measured.put.summary(),
            delete_us: measured.delete.summary(),
            add_us: measured.add.summary(),
            client_cpu_s: outcome.client_cpu_s,
        },
        verify: outcome.verify,
        probe,
        memory: outcome.memory.clone(),
        recovery: outcome.recovery.clone(),
        compaction: outcome.compaction,
        host,
    }
}

impl CacheReport {
    /// Formats the report as text.
    pub(crate) fn render(&self) -> String {
        let (w, r, v) = (&self.workload, &self.result, &self.verify);
        let mut out = format!(
            "cache    {} of {} keys of {} bytes, theta {}, {} in flight: {} operations/s\n",
            w.mode,
            w.keys,
            w.value_bytes,
            w.theta,
            w.in_flight,
            count(r.operations_per_s)
        );
        for (name, latency) in [
            ("get", &r.get_us),
            ("put", &r.put_us),
            ("delete", &r.delete_us),
            ("add", &r.add_us),
        ] {
            if latency.count > 0 {
                out += &format!(
                    "{name:8} p50 {}  p99 {}  max {}  ({})\n",
                    micros(latency.p50),
                    micros(latency.p99),
                    micros(latency.max),
                    latency.count
                );
            }
        }
        if let Some(probe) = &self.probe {
            let peer = probe
                .echo_peer_us
                .map_or(String::new(), |us| format!(" + {}", micros(us)));
            out += &format!(
                "lone get p50 {}  p99 {}, echo {}{peer}: ratio {:.2}\n",
                micros(probe.lone_get_us.p50),
                micros(probe.lone_get_us.p99),
                micros(probe.echo_client_us),
                probe.ratio
            );
        }
        self.render_memory(&mut out);
        out += &format!(
            "checked  {} answers: {} wrong, {} missing, {} corrupt; {} not judged, {} refused{}\n",
            v.checked,
            v.wrong,
            v.missing,
            v.corrupt,
            v.unjudged,
            r.refused,
            r.first_refusal
                .as_ref()
                .map_or(String::new(), |why| format!(" ({why})"))
        );
        out
    }

    /// Formats the sections on memory, recovery and compaction.
    fn render_memory(&self, out: &mut String) {
        if self.memory == CacheMemory::default() {
            return;
        }
        let (m, keys) = (&self.memory, self.workload.keys.max(1));
        let grown = m.rss_after_bytes.saturating_sub(m.rss_before_bytes);
        *out += &format!(
            "memory   {} bytes a key by the broker's account, {} of its process; values {} MiB\n",
            m.index_bytes / keys,
            grown.saturating_sub(m.value_bytes) / keys,
            m.value_bytes >> 20,
        );
        if let Some(recovery) = &self.recovery {
            *out += &format!(
                "reopened ready in {:.2} s, every shard read after {:.2} s more, {} MiB resident\n",
                recovery.ready_s,
                recovery.first_answer_s,
                recovery.rss_bytes >> 20
            );
        }
        if let Some(effect) = &self.compaction {
            *out += &format!(
                "compaction {} passes, {} records copied in {:.1} s: p99 {} during ({}), {} otherwise ({}), ratio {:.2}\n",
                m.compactions,
                m.copied_records,
                effect.copying_s,
                micros(effect.during_us.p99),
                effect.during_us.count,
                micros(effect.otherwise_us.p99),
                effect.otherwise_us.count,
                effect.p99_ratio
            );
        }
    }
}
