//! What a report tells beside its figures: caveats, and the brokers' settings and versions from their `/status`.

use std::net::SocketAddr;

use anyhow::Result;
use felix_uring_server::local_cluster::Cluster;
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
    pub packet_bytes: Option<u64>,
    version: Value,
    commit: Value,
    /// Every setting in force, without secrets.
    config: Value,
}

impl BrokerFacts {
    pub(crate) fn fetch(addr: SocketAddr) -> Result<Self> {
        let status = admin::status(addr, admin::TIMEOUT)?;
        let paths = status
            .peers
            .iter()
            .filter_map(|peer| peer.item.path.as_ref());
        let queue_depth = status
            .reports()
            .next()
            .map(|core| core.snapshot.storage.queue_depth);
        Ok(Self {
            node_id: status.node_id,
            packet_bytes: paths.map(|path| path.mtu_bytes).max(),
            cores: status.cores.len() as u64,
            queue_depth,
            version: status.version.into(),
            commit: status.commit.into(),
            config: status.config,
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

/// What limits the worth of a report's figures.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Caveats {
    /// The paths of report fields whose value could not be determined. Such a field is 0 if it is numeric.
    pub unknown: Vec<String>,
    /// For a verified run on a running cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unverified: Option<Unverified>,
    /// What a reader of the figures must know: that the run ended early, or that a broker restarted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Caveats {
    pub(crate) fn has_unverified(&self) -> bool {
        self.unverified.as_ref().is_some_and(|it| it.records > 0)
    }

    /// The end of a report's text: the warnings, any further `measurements`, the brokers and the unknown fields.
    pub(super) fn render(&self, measurements: &str, cluster: &[BrokerFacts]) -> String {
        let mut out = String::from_iter(self.unverified.as_ref().map(ToString::to_string));
        for warning in &self.warnings {
            out += &format!("WARNING       {warning}\n");
        }
        out.push('\n');
        out.push_str(measurements);
        for broker in cluster {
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
        if cluster.is_empty() {
            out.push_str("              with --admin the brokers are asked for their settings\n");
        }
        out
    }
}

/// Adds the brokers and the caveats to the report of `cache`, `subscribe`, `group` or `sweep`.
#[derive(Debug, Serialize)]
pub(crate) struct WithCluster<R> {
    #[serde(flatten)]
    pub report: R,
    pub cluster: Vec<BrokerFacts>,
    #[serde(flatten)]
    pub caveats: Caveats,
}

impl<R> WithCluster<R> {
    pub(crate) fn new(report: R, cluster: Vec<BrokerFacts>) -> Self {
        Self {
            report,
            cluster,
            caveats: Caveats::default(),
        }
    }

    /// `own` formats the inner report.
    pub(crate) fn render(&self, own: impl Fn(&R) -> String) -> String {
        own(&self.report) + &self.caveats.render("", &self.cluster)
    }
}
