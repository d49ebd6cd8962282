//! Wraps a benchmark report with the brokers' settings and versions, read from their `/status`.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use felix_uring_server::local_cluster::Cluster;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::RunReport;
use crate::admin;
use crate::verify::Unverified;

/// The largest UDP payload at an MTU of 1500.
const ETHERNET_PACKET_BYTES: u64 = 1472;
/// A batch of this size about fills a jumbo frame. With small ones, most CPU time goes to requests and not to packets.
const JUMBO_BATCH_BYTES: u64 = 8 << 10;
const JUMBO_ADVICE: &str = "batches were bound by CPU at an MTU of 1500 or less; jumbo frames (an MTU of 9000) make them cheaper";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BrokerFacts {
    pub node_id: String,
    pub cores: u64,
    pub queue_depth: Option<u64>,
    /// The largest UDP payload on the broker's links to other brokers; `None` without links.
    packet_bytes: Option<u64>,
    version: Value,
    commit: Value,
    /// Every setting in force, without secrets.
    config: Value,
}

impl BrokerFacts {
    pub(crate) fn fetch(addr: SocketAddr) -> Result<Self> {
        let status = admin::status(addr, admin::TIMEOUT)?;
        let node_id = status["node_id"]
            .as_str()
            .with_context(|| format!("{addr} is not a broker's admin port"))?;
        let links = status["peers"].as_array().into_iter().flatten();
        Ok(Self {
            node_id: node_id.into(),
            packet_bytes: links
                .filter_map(|it| it["path"]["mtu_bytes"].as_u64())
                .max(),
            cores: status["cores"].as_array().map_or(0, Vec::len) as u64,
            queue_depth: status["cores"][0]["storage"]["queue_depth"].as_u64(),
            version: status["version"].clone(),
            commit: status["commit"].clone(),
            config: status["config"].clone(),
        })
    }

    pub(crate) fn of_all(cluster: &Cluster) -> Result<Vec<Self>> {
        cluster
            .nodes()
            .iter()
            .map(|node| Self::fetch(node.admin_addr()))
            .collect()
    }
}

/// The warning of a run that did not last its `--duration`.
pub(crate) fn ended_early(why: impl std::fmt::Display) -> String {
    format!("the run ended early, and the figures are those of its time so far: {why}")
}

#[derive(Debug, Serialize)]
pub(crate) struct Described<R> {
    #[serde(flatten)]
    pub report: R,
    pub cluster: Vec<BrokerFacts>,
    /// The largest UDP payload from the load generator to the brokers, if the command measures it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packet_bytes: Option<u16>,
    /// For a run at a fixed rate: the p99 latency of a publish inside the broker, of a disk write, and of a raw write
    /// without a broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tail: Option<crate::forward::Tail>,
    /// For a run with `--replay`: how subscribers that reread the stream affected the publishers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replay: Option<crate::forward::Replay>,
    /// For a run with retention: its timeline, and the figures after the retained data has turned over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sustained: Option<crate::forward::Sustained>,
    /// The share of the publishes that went through a broker which does not own their shard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_share: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bottleneck: Option<crate::forward::Bottleneck>,
    /// What would raise the rate, beyond what the limit says.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<&'static str>,
    /// For a run with `--start-at`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mergeable: Option<crate::merge::Mergeable>,
    /// The paths of report fields whose value could not be determined. Such a field is 0 if it is numeric.
    pub unknown: Vec<String>,
    /// For a verified run on a running cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unverified: Option<Unverified>,
    /// What a reader of the figures must know: that the run ended early, or that a broker restarted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl<R> Described<R> {
    pub(crate) fn new(report: R, cluster: Vec<BrokerFacts>) -> Self {
        Self {
            report,
            cluster,
            packet_bytes: None,
            tail: None,
            replay: None,
            sustained: None,
            forwarded_share: None,
            bottleneck: None,
            advice: None,
            mergeable: None,
            unknown: Vec::new(),
            unverified: None,
            warnings: Vec::new(),
        }
    }

    pub(crate) fn has_unverified(&self) -> bool {
        self.unverified.as_ref().is_some_and(|it| it.records > 0)
    }

    /// Formats the inner report with `own`, then adds the optional measurements, the brokers and the unknown fields.
    pub(crate) fn render(&self, own: impl Fn(&R) -> String) -> String {
        let mut out = own(&self.report);
        out.extend(self.unverified.as_ref().map(ToString::to_string));
        for warning in &self.warnings {
            out += &format!("WARNING       {warning}\n");
        }
        out.push('\n');
        if let Some(sustained) = &self.sustained {
            out += &format!("{sustained}\n");
        }
        out.extend(self.forwarded_share.map(super::text::forwarded));
        if let Some(bottleneck) = &self.bottleneck {
            out += &format!("{bottleneck}\n");
        }
        if let Some(advice) = self.advice {
            out += &format!("advice        {advice}\n");
        }
        if let Some(replay) = self.replay {
            out += &format!("replay        {replay}\n");
        }
        if let Some(tail) = self.tail {
            out += &format!("p99           {tail}\n");
        }
        if let Some(bytes) = self.packet_bytes {
            out += &format!("client        packets of {bytes} bytes to the brokers\n");
        }
        for broker in &self.cluster {
            let packets = broker.packet_bytes.map_or(String::new(), |bytes| {
                format!(", packets of {bytes} bytes to other brokers")
            });
            let depth = broker
                .queue_depth
                .map_or("unknown".into(), |depth| depth.to_string());
            out += &format!(
                "{:<13} cores {}, queue depth {depth}{packets}\n",
                broker.node_id, broker.cores
            );
        }
        if !self.unknown.is_empty() {
            out += &format!("unknown       {}\n", self.unknown.join(", "));
        }
        if self.cluster.is_empty() {
            out.push_str("              with --admin the brokers are asked for their settings\n");
        }
        out
    }
}

impl Described<RunReport> {
    /// Suggests jumbo frames if a core was the limit while it handled large batches in small packets.
    pub(crate) fn with_advice(mut self) -> Self {
        let workload = &self.report.workload;
        let has_batches = workload.payload_bytes * u64::from(workload.batch) >= JUMBO_BATCH_BYTES;
        let is_bound = self
            .bottleneck
            .as_ref()
            .is_some_and(|it| it.is_bound_by_cores());
        let from_load = self.packet_bytes.map(u64::from);
        // Only the largest packet of a hop tells its MTU, since an idle link may not have discovered it yet.
        let between_brokers = self
            .cluster
            .iter()
            .filter_map(|broker| broker.packet_bytes)
            .max();
        let mut hops = from_load.into_iter().chain(between_brokers);
        let has_small_packets = hops.any(|bytes| bytes <= ETHERNET_PACKET_BYTES);
        self.advice = (has_batches && is_bound && has_small_packets).then_some(JUMBO_ADVICE);
        self
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A run of batches that a core limited, with these packets from the load and between the brokers.
    fn run(from_load: u16, between_brokers: Option<u64>) -> Described<RunReport> {
        let mut report = RunReport::default();
        report.workload.payload_bytes = 1024;
        report.workload.batch = 64;
        let broker = json!({
            "node_id": "n", "cores": 1, "packet_bytes": between_brokers, "version": "", "commit": "", "config": {},
        });
        let run = Described {
            packet_bytes: Some(from_load),
            ..Described::new(report, vec![serde_json::from_value(broker).unwrap()])
        };
        limited(run, "core", 0.0)
    }

    fn limited(mut run: Described<RunReport>, limit: &str, cpu_wait: f64) -> Described<RunReport> {
        let core = json!({"node_id": "n", "core": 0, "busy": 0.6, "disk_busy": 0.1, "cpu_wait": cpu_wait, "clients": 1});
        let bottleneck = json!({"limit": limit, "load_busy": 0.3, "cores": [core]});
        run.bottleneck = serde_json::from_value(bottleneck).unwrap();
        run
    }

    fn suggests_jumbo_frames(run: Described<RunReport>) -> bool {
        let text = run.with_advice().render(|_| String::new());
        text.contains("jumbo frames")
    }

    #[test]
    fn jumbo_frames_are_suggested_if_any_hop_has_small_packets() {
        assert!(suggests_jumbo_frames(run(1472, None)));
        assert!(suggests_jumbo_frames(run(1452, Some(8952))));
        assert!(suggests_jumbo_frames(run(8952, Some(1452))));
        assert!(!suggests_jumbo_frames(run(8952, Some(8952))));
        assert!(!suggests_jumbo_frames(run(8952, None)));
    }

    #[test]
    fn jumbo_frames_are_suggested_only_for_batches_that_a_core_held_back() {
        for (limit, cpu_wait, is_suggested) in [
            ("none", 0.3, true),
            ("none", 0.1, false),
            ("disk", 0.3, false),
            ("load_generator", 0.0, false),
            ("in_flight", 0.0, false),
        ] {
            let run = limited(run(1452, None), limit, cpu_wait);
            assert_eq!(
                suggests_jumbo_frames(run),
                is_suggested,
                "{limit} {cpu_wait}"
            );
        }
        let mut singles = run(1452, None);
        singles.report.workload.batch = 1;
        assert!(!suggests_jumbo_frames(singles));
    }
}
