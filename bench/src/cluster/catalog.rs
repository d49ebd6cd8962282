//! Changes the catalog of a running cluster that this tool has started on etcd.
//!
//! Each function writes one key, and returns once the brokers have carried the change out. Nobody else uses the cluster,
//! so none makes the checks with which `felix-uring cluster` protects an operator.

use std::time::Duration;

use anyhow::{Context, Result};
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::{Goal, ShardState};
use felix_uring_catalog::etcd::store::{Revision, Step};
use felix_uring_catalog::etcd::values::{self, Spec, TenantKeys};
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::ids::{Name, NodeId, ShardId, TenantId};
use felix_uring_server::local_cluster::{Cluster, TENANT};

use crate::admin;
use crate::wait::wait_until_every;

/// Each attempt reads the whole catalog, which must not keep etcd from the brokers.
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Makes leaderships stay where they are when a broker returns.
pub(crate) fn keep_leaders(cluster: &Cluster) -> Result<()> {
    write(cluster, &|view| {
        let stored = view.cluster.as_ref().context("no cluster in etcd")?;
        let mut next = values::Cluster::clone(stored);
        next.limits.set_return_after_s(0);
        Ok(Step::put(&Key::Cluster, stored.revision, &next))
    })?;
    wait_until_served(cluster, "the planner's new limits", &|_| true)
}

/// Makes `leader` lead a shard. If it holds no replica, it takes that of the present leader.
pub(crate) fn move_leader(cluster: &Cluster, shard: &ShardId, leader: &NodeId) -> Result<()> {
    let has_arrived = |view: &View| {
        let state = view.shards.get(shard);
        state.is_some_and(|state| state.leader.node == *leader && !state.is_changing())
    };
    if has_arrived(&cluster.etcd().context("no etcd")?.view()?) {
        return Ok(());
    }
    write(cluster, &|view| {
        let state = view.shards.get(shard);
        let state = state.with_context(|| format!("there is no shard {shard}"))?;
        let mut replicas = state.target().to_vec();
        let place_of = |node| replicas.iter().position(|replica| replica == node);
        let place = place_of(leader).or(place_of(&state.leader.node));
        let place = place.with_context(|| format!("{shard} is leaving its leader already"))?;
        replicas[place] = leader.clone();
        replicas.swap(0, place);
        let next = ShardState {
            goal: Some(Goal {
                replicas,
                first_leads: true,
            }),
            goal_is_balancing: false,
            ..ShardState::clone(state)
        };
        Ok(Step::put(&Key::Shard(shard.clone()), state.revision, &next))
    })?;
    wait_until_served(cluster, &format!("the move of {shard}"), &has_arrived)
}

/// Adds a tenant whose tokens are signed with the cluster's key, like those of its first tenant.
pub(crate) fn create_tenant(cluster: &Cluster, tenant: &TenantId) -> Result<()> {
    write(cluster, &|view| {
        let first = view.tenants.get(&TenantId::new(TENANT)?);
        let keys = TenantKeys {
            keys: first.context("no first tenant")?.keys.clone(),
            ..TenantKeys::default()
        };
        Ok(Step::put(&Key::Tenant(tenant.clone()), 0, &keys))
    })?;
    wait_until_served(cluster, "the new tenant", &|_| true)
}

/// Adds a stream, whose shards the planner places.
pub(crate) fn create_stream(cluster: &Cluster, name: &Name, spec: &Spec) -> Result<()> {
    write(cluster, &|view| {
        let (first_generation, first_offset) = view.next_use(name).context("no offsets left")?;
        let spec = Spec {
            first_generation,
            first_offset,
            ..spec.clone()
        };
        Ok(Step::put(&Key::Spec(name.clone()), 0, &spec))
    })?;
    let is_ready =
        |state: &ShardState| !state.is_changing() && state.replicas.len() >= spec.replicas.into();
    wait_until_served(cluster, &format!("the shards of {name}"), &|view| {
        let ready = view.shards_of(name).filter(|(_, state)| is_ready(state));
        ready.count() == spec.shards as usize
    })
}

/// Makes the step anew for as long as a broker writes its key first.
fn write(cluster: &Cluster, step: &dyn Fn(&View) -> Result<Step>) -> Result<()> {
    let etcd = cluster.etcd().context("no etcd")?;
    wait_until_every(POLL_PERIOD, "a write to the catalog", || {
        let view = etcd.view()?;
        Ok(etcd.write(&view, step(&view)?)?)
    })
}

/// Waits until the catalog `is_done`, and every broker serves its clients by such a catalog.
fn wait_until_served(cluster: &Cluster, what: &str, is_done: &dyn Fn(&View) -> bool) -> Result<()> {
    let etcd = cluster.etcd().context("no etcd")?;
    let mut revision = 0;
    wait_until_every(POLL_PERIOD, what, || {
        let view = etcd.view()?;
        revision = view.last_change();
        Ok(is_done(&view))
    })?;
    wait_until_every(POLL_PERIOD, what, || Ok(is_served(cluster, revision)))
}

/// A broker that does not answer serves no clients either.
fn is_served(cluster: &Cluster, revision: Revision) -> bool {
    let nodes = cluster.nodes().iter();
    let mut statuses = nodes.flat_map(|node| admin::status(node.admin_addr(), admin::TIMEOUT));
    statuses.all(|status| !status.serves_catalog_before(revision))
}
