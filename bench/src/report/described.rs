//! Wraps a benchmark report with the brokers' settings and versions, read from their `/status`.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use felix_uring_server::cluster::Cluster;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::admin;
use crate::verify::Unverified;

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
