//! Converts a view of etcd to the catalog that cores route by.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};

use super::values::{ClusterState, PublicKey, Spec};
use super::view::View;
use crate::jwks::decode_x;
use crate::queue::index_queues;
use crate::{
    Assignment, Catalog, Consistency, HostPort, NameMap, NodeIdx, NodeInfo, ShardedSpec,
    StreamRetention, Tenant, TenantKey, TenantPolicy,
};

impl View {
    /// Builds the catalog, leaving out each stream or cache for which the view lacks some shard's assignment. Each
    /// assignment lists the leader, the other replicas by node id, and then the joining ones.
    pub fn catalog(&self, source: PathBuf) -> Catalog {
        let nodes: Vec<_> = (self.nodes.iter())
            .filter_map(|(id, node)| {
                Some(NodeInfo {
                    node_id: id.clone(),
                    client_addr: node.client.as_str().into(),
                    internal_addr: HostPort::parse(&node.internal).ok()?,
                })
            })
            .collect();
        let node_index = nodes
            .iter()
            .map(|node| node.node_id.clone())
            .zip((0..=u16::MAX).map(NodeIdx))
            .collect();
        let tenants: Vec<_> = (self.tenants.iter())
            .map(|(id, tenant)| Tenant {
                id: id.clone(),
                keys: tenant.keys.iter().filter_map(tenant_key).collect(),
            })
            .filter(|tenant| !tenant.keys.is_empty() || !self.tenants[&tenant.id].trust.is_empty())
            .collect();
        let specs = self.specs.iter().filter(|(name, _)| !self.is_dormant(name));
        let sharded: Vec<_> = specs
            .filter_map(|(name, spec)| self.sharded(name, spec, &node_index))
            .collect();
        Catalog {
            queue_index: index_queues(&sharded),
            generation: Generation(0),
            source,
            sharded,
            nodes,
            node_index,
            tenant_index: tenants
                .iter()
                .map(|tenant| tenant.id.clone())
                .zip(0..)
                .collect(),
            tenants,
            policies: (self.tenants.iter())
                .map(|(id, tenant)| (id.clone(), tenant.policy()))
                .filter(|(_, policy)| *policy != TenantPolicy::default())
                .collect(),
            cluster: self
                .cluster
                .as_ref()
                .and_then(|cluster| cluster.name.clone()),
            by_hand: Default::default(),
            withheld: Default::default(),
            is_stopping: false,
            is_store_away: false,
            view: Some(self.shared()),
        }
    }

    /// Whether the shard is declared `quorum` with several replicas, but has only its leader in the replica set so far.
    /// It then accepts no writes. False while a catalog file is being imported into etcd, when no replicas are added.
    pub fn awaits_second_replica(&self, id: &ShardId) -> bool {
        let is_promised =
            |spec: &Spec| spec.consistency == Consistency::Quorum && spec.replicas > 1;
        self.shards.get(id).is_some_and(|it| it.replicas.len() == 1)
            && self
                .specs
                .get(&Name::of(id))
                .is_some_and(|it| is_promised(it))
            && self
                .cluster
                .as_ref()
                .is_some_and(|it| it.state != ClusterState::Importing)
    }

    fn sharded(
        &self,
        name: &Name,
        spec: &Spec,
        nodes: &NameMap<NodeId, NodeIdx>,
    ) -> Option<ShardedSpec> {
        let mut assignments = Vec::new();
        for (id, state) in self.shards_of(name) {
            let leader = *nodes.get(&state.leader.node)?;
            let holders = state.holders().map(|node| nodes.get(node).copied());
            let mut holders: Vec<_> = holders.collect::<Option<_>>()?;
            // Sort the replicas, so that their order is fixed for a generation. Their order in etcd can change within
            // one.
            holders[..state.replicas.len()].sort_unstable_by_key(|&node| (node != leader, node));
            if id.shard < spec.shards {
                assignments.push(Assignment {
                    replicas: holders.into(),
                    generation: state.generation,
                });
            }
        }
        (assignments.len() == spec.shards as usize).then(|| ShardedSpec {
            kind: name.kind,
            tenant: name.tenant.clone(),
            namespace: name.namespace.clone(),
            name: name.name.clone(),
            routing: spec.routing,
            replicas: spec.replicas,
            consistency: spec.consistency,
            retention: StreamRetention {
                bytes: spec.retention_bytes,
                age: spec.retention_age_s.map(Duration::from_secs),
            },
            queue: spec.queue.clone(),
            removed_groups: BTreeSet::new(),
            assignments: assignments.into(),
            line: 0,
        })
    }
}

fn tenant_key(key: &PublicKey) -> Option<TenantKey> {
    Some(TenantKey {
        kid: key.kid.clone(),
        x: decode_x(&key.x)?,
    })
}
