//! What a report tells beside its figures: caveats, and the brokers' settings and versions from their `/status`.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use felix_uring_server::local_cluster::{Cluster, ClusterSpec};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::admin;
use crate::verify::Unverified;

/// The brokers that this process has started. Of those with the same name and description, only the first is kept.
static STARTED: Mutex<Vec<BrokerFacts>> = Mutex::new(Vec::new());

/// Starts brokers, and remembers them for a report that has no `cluster` of its own.
pub(crate) fn start_cluster(spec: &ClusterSpec) -> Result<Cluster> {
    let cluster = Cluster::start(spec)?;
    // A command that needs no admin port must not fail for lack of one.
    let brokers = BrokerFacts::of_all(&cluster).unwrap_or_default();
    let mut started = STARTED.lock().unwrap_or_else(PoisonError::into_inner);
    for broker in brokers {
        let is_same = |known: &BrokerFacts| {
            known.node_id == broker.node_id && known.describe() == broker.describe()
        };
        if !started.iter().any(is_same) {
            started.push(broker);
        }
    }
    Ok(cluster)
}

pub(crate) fn started_brokers() -> Vec<BrokerFacts> {
    STARTED
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone()
}

/// The last line of such a report.
pub(crate) fn started_brokers_line() -> String {
    format!("measured      {}\n", describe_brokers(&started_brokers()))
}

/// The cores, queue depth and version of each broker. Brokers that are alike are named together.
pub(crate) fn describe_brokers(brokers: &[BrokerFacts]) -> String {
    let mut groups: Vec<(String, String)> = Vec::new();
    for broker in brokers {
        let description = broker.describe();
        match groups.iter_mut().find(|(_, known)| *known == description) {
            Some((names, _)) => *names += &format!(", {}", broker.node_id),
            None => groups.push((broker.node_id.clone(), description)),
        }
    }
    let group = |(names, description): &(String, String)| format!("{names} with {description}");
    match &groups[..] {
        [] => "brokers with unknown cores, queue depth and version; --admin asks them".into(),
        [(_, description)] => format!("brokers with {description}"),
        groups => Vec::from_iter(groups.iter().map(group)).join("; "),
    }
}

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
            .map(|core| core.snapshot.storage.queue_depth)
            .find(|depth| *depth > 0);
        let mut facts = Self {
            node_id: status.node_id,
            packet_bytes: paths.map(|path| path.mtu_bytes).max(),
            cores: status.cores.len() as u64,
            queue_depth,
            version: status.version.into(),
            commit: status.commit.into(),
            config: status.config,
        };
        // The cores of a broker that has just started may not have reported yet.
        facts.queue_depth = queue_depth.or_else(|| {
            let (_, depth) = facts.settings().find(|(name, _)| *name == "queue-depth")?;
            depth.parse().ok()
        });
        Ok(facts)
    }

    /// The brokers that a saved report of any command names.
    pub(crate) fn of_report(report: &Value) -> Vec<Self> {
        serde_json::from_value(report["cluster"].clone()).unwrap_or_default()
    }

    /// The name and value of each setting, from lines such as `spin-us = 50 # default`.
    pub(crate) fn settings(&self) -> impl Iterator<Item = (&str, &str)> {
        let lines = self.config.as_str().unwrap_or_default().lines();
        lines.filter_map(|line| match line.strip_prefix("# ") {
            Some(comment) => Some((comment.strip_suffix(" is unset")?, "unset")),
            None => line.split(" # ").next()?.split_once(" = "),
        })
    }

    /// With the commit, which tells builds of one version apart.
    pub(crate) fn version(&self) -> String {
        let version = self.version.as_str().unwrap_or("unknown");
        match self.commit.as_str() {
            None | Some("") => version.into(),
            Some(commit) => format!("{version} ({commit})"),
        }
    }

    pub(crate) fn depth(&self) -> String {
        self.queue_depth
            .map_or("unknown".into(), |depth| depth.to_string())
    }

    fn describe(&self) -> String {
        let (depth, version) = (self.depth(), self.version());
        format!(
            "cores {}, queue depth {depth}, version {version}",
            self.cores
        )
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
            out += &format!("{:<13} {}{packets}\n", broker.node_id, broker.describe());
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn brokers_are_named_only_if_they_differ() {
        let broker = |node_id, cores| json!({"node_id": node_id, "cores": cores, "queue_depth": 32, "version": "1.0", "commit": "", "config": ""});
        let report = json!({"cluster": [broker("a", 2), broker("b", 2), broker("c", 4)]});
        let brokers = BrokerFacts::of_report(&report);
        assert_eq!(
            describe_brokers(&brokers[..2]),
            "brokers with cores 2, queue depth 32, version 1.0"
        );
        assert_eq!(
            describe_brokers(&brokers),
            "a, b with cores 2, queue depth 32, version 1.0; c with cores 4, queue depth 32, version 1.0"
        );
    }
}
