//! Asks the brokers what they serve, since the catalog that a command was given may not be theirs: an outdated copy of
//! the file, or an etcd that has lost writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::NodeId;

use super::format::{BrokerFacts, Gap, access_digest};
use super::{Result, Selection};
use crate::remote::cluster::Cluster;
use crate::remote::workers::{Pool, RETRY_PAUSE};

const JOBS: u8 = 32;
/// How long a change of the catalog may take to reach the brokers.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub(super) struct Survey {
    pub view: Arc<View>,
    /// Brokers that are down are absent.
    pub brokers: BTreeMap<NodeId, BrokerFacts>,
    /// The selected names and tenants that `view` does not have as brokers serve them.
    pub differences: Vec<Gap>,
}

impl Survey {
    pub(super) fn take(cluster: &Cluster, selection: &Selection) -> Result<Self> {
        let (view, mut first_difference) = (cluster.view(), None);
        let mut nodes = Vec::from_iter(view.nodes.keys().cloned());
        // Any core can answer, so any name serves as the address.
        let anywhere = Name::parse_shard("stream/any/any/any/0").expect("a valid name");
        loop {
            let answers = Pool::new(JOBS, 0).run("brokers asked", &nodes, |worker, node| {
                let facts = worker
                    .link(cluster, node)
                    .and_then(|it| it.inquire(&anywhere));
                Ok(facts.ok().map(|facts| (node.clone(), facts)))
            })?;
            let brokers = BTreeMap::from_iter(answers.into_iter().flatten());
            let view = cluster.reload()?;
            let all = brokers
                .iter()
                .flat_map(|(node, facts)| differences(&view, selection, node, facts));
            let by_name = BTreeMap::from_iter(all.map(|it| (it.name.clone(), it)));
            if by_name.is_empty()
                || first_difference.get_or_insert_with(Instant::now).elapsed() > SETTLE_TIME
            {
                let differences = by_name.into_values().collect();
                return Ok(Self {
                    view,
                    brokers,
                    differences,
                });
            }
            nodes = brokers.into_keys().collect();
            std::thread::sleep(3 * RETRY_PAUSE);
        }
    }

    /// The median of the brokers' clocks when they were asked.
    pub(super) fn time_s(&self) -> Option<u64> {
        let mut times = Vec::from_iter(self.brokers.values().map(|it| it.now_s));
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// Of the brokers' default limits, the one that keeps most applies. 0 is no limit.
    pub(super) fn default_retention(&self, limit: fn(&BrokerFacts) -> u64) -> u64 {
        let limits = self.brokers.values().map(limit);
        limits.max_by_key(|it| (*it == 0, *it)).unwrap_or(0)
    }
}

fn differences(view: &View, selection: &Selection, node: &NodeId, facts: &BrokerFacts) -> Vec<Gap> {
    let is_lagging = |key: Key| facts.revision.is_some_and(|it| it < view.revision_of(&key));
    let remedy = match view.cluster {
        Some(_) => "see `felix-uring cluster status`",
        None => "give this command the catalog that the brokers have",
    };
    let mut gaps = Vec::new();
    for name in facts.names.iter().filter_map(|it| Name::parse(it)) {
        if selection.selects(&name)
            && !view.specs.contains_key(&name)
            && !is_lagging(Key::Gone(name.clone()))
        {
            gaps.push(Gap::new(
                name,
                None,
                format!("{node} serves it, but the catalog lacks it; {remedy}"),
            ));
        }
    }
    for (id, tenant) in view
        .tenants
        .iter()
        .filter(|it| selection.selects_tenant(it.0))
    {
        let (key, expected) = (
            Key::Tenant(id.clone()),
            access_digest(&tenant.keys, &tenant.policy()),
        );
        if facts
            .access
            .get(id.as_str())
            .is_some_and(|it| *it != expected)
            && !is_lagging(key.clone())
        {
            gaps.push(Gap::new(
                key,
                None,
                format!("{node} has other keys or revocations than the catalog; {remedy}"),
            ));
        }
    }
    gaps
}
