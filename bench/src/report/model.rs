//! The *report*: the results of one benchmark run, as they are written to a JSON file.
//!
//! Fields are only ever added: scripts and `compare` read reports of earlier versions.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use super::bottleneck::Bottleneck;
use super::replay::Replay;
use super::sustained::Sustained;
use super::tail::Tail;
use super::tuning::Tuning;
use super::{BrokerFacts, Caveats};
use crate::meter::{LatencySummary, SeriesPoint, Spread};
use crate::verify::VerifyCounts;

/// The name and version of the report's format.
pub(crate) const SCHEMA: &str = "felix-bench/1";

/// The report of the `felix-bench forward` command, which measures publishes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct RunReport {
    /// The name and version of the report's format: [`SCHEMA`].
    pub schema: String,
    /// The parameters of the run.
    pub workload: Workload,
    /// The results of all measured rounds together; rates are those of the median round.
    pub result: RunResult,
    /// The results of each round, with the relay probe's rates before and after it.
    pub rounds: Vec<Round>,
    /// The result of checking the stored records against the acknowledgements.
    pub verify: VerifyCounts,
    /// The byte-for-byte comparison of the replicas; absent without replication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<ReplicaCounts>,
    /// Each broker's resource usage during the measured time.
    pub brokers: Vec<BrokerAccount>,
    /// The host's disk and network baselines without a broker, measured in the same run.
    pub limits: Limits,
    /// The host on which the run was measured.
    pub host: Host,
    /// Throughput and latency over the course of the last round.
    pub series: Vec<SeriesPoint>,
    /// Latency distribution: quantile and microseconds.
    pub latency_curve: Vec<(f64, f64)>,
    #[serde(default, deserialize_with = "if_readable")]
    pub cluster: Vec<BrokerFacts>,
    /// The largest UDP payload from the load generator to the brokers, if the command measures it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packet_bytes: Option<u16>,
    /// For a run at a fixed rate: the p99 latency of a publish inside the broker, of a disk write, and of a raw write
    /// without a broker.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub tail: Option<Tail>,
    /// For a run with `--replay`: how subscribers that reread the stream affected the publishers.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub replay: Option<Replay>,
    /// For a run with retention: its timeline, and the figures after the retained data has turned over.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub sustained: Option<Sustained>,
    /// The share of the publishes that went through a broker which does not own their shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_share: Option<f64>,
    #[serde(default, deserialize_with = "if_readable")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bottleneck: Option<Bottleneck>,
    /// What would raise the rate, beyond what the limit says.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub advice: Option<&'static str>,
    /// Whether to raise or lower `--cores` and `--queue-depth`; absent unless the brokers said how busy they were.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub tuning: Option<Tuning>,
    /// For a run with `--start-at`.
    #[serde(default, deserialize_with = "if_readable")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mergeable: Option<Mergeable>,
    #[serde(flatten)]
    pub caveats: Caveats,
}

/// Leaves out a part that an earlier version wrote with fewer fields, so that `plot` still draws that report.
fn if_readable<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    from: D,
) -> Result<T, D::Error> {
    let part = serde_json::Value::deserialize(from)?;
    Ok(serde_json::from_value(part).unwrap_or_default())
}

impl RunReport {
    /// The CPU time of all brokers together.
    pub(crate) fn cpu_us_per_record(&self) -> f64 {
        self.brokers
            .iter()
            .map(|broker| broker.cpu_s_per_million_records)
            .sum()
    }
}

/// The comparison of the followers' logs with their leader's, after the run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReplicaCounts {
    /// Follower logs compared; a shard of three replicas has two.
    pub copies: u64,
    /// Records compared.
    pub records: u64,
    /// Follower logs whose base, tail or bytes differ from the leader's.
    pub unequal: u64,
    /// Descriptions of the first differences.
    pub findings: Vec<String>,
}

impl ReplicaCounts {
    /// Whether every follower's log equals its leader's.
    pub(crate) fn is_equal(&self) -> bool {
        self.unequal == 0
    }
}

/// The parameters of the run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Workload {
    /// How publishes reached the owner: `forward` or `direct`; for a cluster that was already running also `mixed` or
    /// `unknown`.
    pub mode: String,
    /// Bytes of a record.
    pub payload_bytes: u64,
    /// Records of a batch.
    pub batch: u32,
    /// Client connections.
    pub connections: u64,
    /// The number of publishing QUIC streams on each connection.
    pub streams: u64,
    /// The most batches in flight on each connection.
    pub in_flight: u64,
    /// The target rate of an open loop, in records a second; null for a closed loop.
    pub rate: Option<f64>,
    /// Brokers; 0 when unknown.
    pub brokers: u64,
    /// The number of cores of each broker; 0 if it is unknown or differs between brokers.
    pub cores_per_broker: u64,
    /// Replicas of each shard; 0 when unknown.
    pub replicas: u64,
    /// Shards of the stream.
    pub shards: u64,
    /// How writes are made durable before they are acknowledged; always `fsync`.
    pub durability: String,
    /// The stream's consistency: `leader`, `quorum` or `unknown`.
    pub ack: String,
    /// Length of each measured round.
    pub duration_s: f64,
    /// Unmeasured time before each round.
    pub warmup_s: f64,
    /// Measured rounds.
    pub rounds: u64,
    /// Flags handed to the brokers.
    pub broker_flags: Vec<String>,
}

/// The results of a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunResult {
    /// Records acknowledged in the measured time, all rounds.
    pub records: u64,
    /// Payload bytes of the records counted in `records`.
    pub bytes: u64,
    /// Records a second in the median round.
    pub records_per_s: f64,
    /// 10^6 payload bytes a second in the median round.
    pub mb_per_s: f64,
    /// The median, lowest and highest of the rounds' records per second.
    pub records_per_s_spread: Spread,
    /// Records of refused batches that the tool gave up on, at once or after retries; warm-up included.
    pub failed: u64,
    /// Records that may or may not have been stored, for example after a timeout or a lost connection; warm-up
    /// included.
    pub unknown: u64,
    /// Records of refused batches that were retried. A retry sends fresh records in place of the refused ones.
    pub retried: u64,
    /// Records a second that the open loop's schedule called for; null for a closed loop.
    pub offered_per_s: Option<f64>,
    /// Scheduled records that were never sent, because the limit of batches in flight held them back.
    pub unsent: u64,
    /// Whether the load generator kept up: `self_late` is at most one in a thousand acknowledged batches.
    pub schedule_kept: bool,
    /// Batches that the tool sent over a millisecond late although it was below its limit of batches in flight.
    pub self_late: u64,
    /// The longest delay among the batches counted in `self_late`.
    pub self_late_max_us: f64,
    /// Latency of a batch, from its scheduled send time (in a closed loop, its actual one) to its acknowledgement.
    pub latency_us: LatencySummary,
    /// Acknowledged records of each shard, warm-up included.
    pub per_shard: Vec<u64>,
    /// Connections that ended during the run.
    pub connections_lost: u64,
    /// The count of each reason for a refusal or a closed connection.
    pub reasons: BTreeMap<String, u64>,
    /// CPU seconds of the load generator in the measured time.
    pub client_cpu_s: f64,
}

impl RunResult {
    /// The records that were unsent, failed or unknown.
    pub(crate) fn unacknowledged(&self) -> u64 {
        self.unsent + self.failed + self.unknown
    }
}

/// One measured round.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Round {
    /// Acknowledged records per second.
    pub records_per_s: f64,
    /// 10^6 payload bytes a second.
    pub mb_per_s: f64,
    /// Latency of a batch.
    pub latency_us: LatencySummary,
    /// The relay probe's payload rate before and after this round; empty without a probe.
    pub relay_mb_per_s: Vec<f64>,
    /// This round's rate divided by the mean of the relay probe's two rates.
    pub ratio: Option<f64>,
    /// With `--replay`, in every other round: the payload that the subscribers received, in 10^6 bytes a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay_mb_per_s: Option<f64>,
}

/// One broker's resource usage during the measured time, as it reports it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct BrokerAccount {
    /// The broker's node id.
    pub node_id: String,
    /// The broker's part in the run: `ingress`, `owner`, `both` of these, `follower`, `idle` or `unknown`.
    pub role: String,
    /// CPU seconds.
    pub cpu_s: f64,
    /// The broker's peak resident memory since it started.
    pub max_rss_bytes: u64,
    /// The number of commit groups that the broker made durable.
    pub fsyncs: u64,
    /// Bytes written to the broker's core logs, padding included.
    pub appended_bytes: u64,
    /// Mean records per commit group.
    pub commit_group_records_mean: f64,
    /// CPU seconds per million records of the run.
    pub cpu_s_per_million_records: f64,
    /// CPU seconds per 10^9 payload bytes.
    pub cpu_s_per_gb: f64,
}

/// The host's disk and network baselines without a broker, measured in the same run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Limits {
    /// The disk's throughput for synced writes without a broker, each as large as a typical commit group of the owner.
    pub disk_append_mb_per_s: Option<f64>,
    /// Bytes of each write in the measurement of `disk_append_mb_per_s`.
    pub disk_write_bytes: Option<u64>,
    /// CPU seconds per 10^9 bytes over one QUIC hop, both ends together.
    pub quic_cpu_s_per_gb: Option<f64>,
    /// The estimated maximum payload rate: the lower of the disk's rate and the rate at which QUIC, over all network
    /// hops, would saturate the CPUs.
    pub bound_mb_per_s: Option<f64>,
    /// The run's rate divided by the relay probe's: the median over the rounds.
    pub ratio: Option<f64>,
    /// The spread of `ratio` over the rounds.
    pub ratio_spread: Option<Spread>,
    /// The run's rate divided by `bound_mb_per_s`.
    pub bound_ratio: Option<f64>,
    /// The relay probe: median payload rate and its spread.
    pub relay_mb_per_s: Option<Spread>,
    /// The relay probe: batches a second.
    pub relay_batches_per_s: Option<f64>,
    /// The relay probe: latency of a batch.
    pub relay_latency_us: Option<LatencySummary>,
    /// The relay probe: CPU seconds of ingress and owner per 10^9 payload bytes.
    pub relay_cpu_s_per_gb: Option<[f64; 2]>,
    /// Publish latency compared with the time that the network round trips and the disk write take without a broker.
    /// Null unless the workload has only one record in flight.
    #[serde(default)]
    pub one_outstanding: Option<OneOutstanding>,
}

/// The latency with one record in flight, and that of QUIC round trips (echoes) and raw disk writes in the same rounds,
/// in microseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OneOutstanding {
    /// The median publish latency of each round, summarised over the rounds.
    pub p50_us: Spread,
    /// Network hops of a publish: 1 if direct, 2 if forwarded.
    pub hops: u64,
    /// Median round-trip time of a message of the record's size, with both ends sleeping while they wait.
    pub echo_p50_us: Spread,
    /// Median latency of one durable write of as many disk blocks as the record needs.
    pub write_p50_us: Spread,
    /// Latency divided by (hops x echo + write), round by round.
    pub ratio: Spread,
}

/// The host on which the run was measured.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Host {
    /// The host name.
    pub name: String,
    /// The processor's model name.
    pub cpu: String,
    /// CPUs this process may use.
    pub cpus: u64,
    /// The kernel's release.
    pub kernel: String,
    /// Total memory of the host.
    pub memory_bytes: u64,
    /// File system of the data directories.
    pub file_system: String,
    /// Where the data directories were.
    pub data_dir: String,
    /// The commit that the tool was built from.
    pub commit: String,
    /// When this description was taken, in UTC. For most commands that is at the end of the run.
    pub started_at: String,
    /// The CPUs of each broker; the last entry holds those of the load generator.
    pub placement: Vec<Vec<usize>>,
    /// Whether this is an optimised build.
    pub optimised: bool,
}

/// What a report must hold to be merged.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Mergeable {
    /// The ids of the runs in the report, so that none counts twice.
    pub runs: Vec<String>,
    pub rounds: Vec<RoundDetail>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RoundDetail {
    /// Seconds since 1970.
    pub started_s: f64,
    /// Each latency in nanoseconds that occurred, and how often.
    pub histogram: Vec<(u64, u64)>,
}
