//! The cluster that a run publishes to: one that this tool starts (its *own*), or one that is already running.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use felix_uring_protocol::wire::routing::{Routing, shard_for_key};
use felix_uring_server::local_cluster::{BrokerNode, Cluster, ClusterSpec, EtcdSpec, ShardedSpec};

use super::own::{TOKEN_TTL, choose_program, spec_of_own, stop_cleanly};
use crate::client::{
    FelixNames, LoadError, LoadSpec, Protocol, ReadPlan, ServerName, Target, direct_targets,
    fetch_width,
};
use crate::cpu::{CpuPlan, CpuShare};
use crate::load::{LoadArgs, Placement};
use crate::remote::Remote;
use crate::report::start_cluster;
use crate::schedule::Pace;

/// A cluster to publish to, with addresses and credentials.
pub(crate) struct Destination {
    /// The cluster, if this tool started it.
    pub own: Option<Cluster>,
    /// The TLS configuration, with the trusted CA.
    pub tls: Arc<rustls::ClientConfig>,
    /// The server name expected in the brokers' certificates.
    pub server_name: ServerName,
    /// Tenant, stream and token.
    pub names: FelixNames,
    /// The brokers to connect to, and the shards to publish to through each.
    pub targets: Vec<Target>,
    /// The stream's number of shards.
    pub shards: u32,
    /// For each shard, a key that routes to it.
    pub keys: Vec<Option<Bytes>>,
    /// For each shard, the index of the broker that leads it. Empty unless this tool started the cluster.
    pub owner_of: Vec<usize>,
    /// Brokers' names and admin addresses.
    pub admins: Vec<(String, SocketAddr)>,
}

impl Destination {
    /// A destination that reaches all shards through the broker that `plan` names.
    fn through(plan: ReadPlan, shards: u32, routing: Routing) -> Self {
        Self {
            own: None,
            tls: plan.tls,
            server_name: plan.server_name,
            names: plan.names,
            targets: vec![Target {
                addr: plan.addr,
                shards: (0..shards).collect(),
            }],
            shards,
            keys: keys_for(shards, routing),
            owner_of: Vec::new(),
            admins: Vec::new(),
        }
    }

    /// A destination that reaches all shards through broker `node` of a cluster that this tool started.
    pub(crate) fn of_own(cluster: Cluster, node: usize, shards: u32) -> Result<Self> {
        let mut it = Self::through(ReadPlan::of(&cluster, node)?, shards, Routing::Modulo);
        let admin = |node: &BrokerNode| (node.node_id().to_string(), node.admin_addr());
        it.admins = cluster.nodes().iter().map(admin).collect();
        it.own = Some(cluster);
        Ok(it)
    }

    /// Tokens that differ in their expiry. Empty unless this tool started the cluster.
    pub(crate) fn distinct_tokens(&self, count: usize) -> Result<Vec<String>> {
        let Some(cluster) = &self.own else {
            return Ok(Vec::new());
        };
        (0..count as u64)
            .map(|number| Ok(cluster.token(TOKEN_TTL + Duration::from_secs(number))?))
            .collect()
    }

    pub(crate) fn cluster(&mut self) -> Result<&mut Cluster> {
        self.own.as_mut().context("no cluster of our own")
    }

    /// Starts a cluster in which the first broker forwards and the other brokers lead the shards.
    pub(crate) fn start(args: &LoadArgs, dir: &Path, plan: &CpuPlan) -> Result<Self> {
        let (spec, owners) = spec_of_own(dir, plan, args.brokers.into())?;
        Self::launch(args, spec, owners)
    }

    /// Starts brokers that all lead shards. Besides the benchmark's stream, they get a second stream and a cache, both
    /// defined by `beside`.
    pub(crate) fn start_beside(
        args: &LoadArgs,
        dir: &Path,
        plan: &CpuPlan,
        beside: ShardedSpec,
    ) -> Result<Self> {
        let (mut spec, _) = spec_of_own(dir, plan, args.brokers.into())?;
        (spec.streams, spec.caches) = (vec![beside.clone()], vec![beside]);
        Self::launch(args, spec, (0..args.brokers.into()).collect())
    }

    pub(crate) fn start_placed(args: &LoadArgs, dir: &Path, placed: &Placement) -> Result<Self> {
        let (mut spec, owners) = spec_of_own(dir, &placed.plan, args.brokers.into())?;
        // `spec.cpus` has one CPU list per broker, and each broker keeps its helper threads off the other lists. An
        // extra list therefore keeps all helper threads off `placed.reserved`.
        spec.cpus.push(placed.reserved.clone());
        choose_program(&mut spec, args.broker_program.as_deref())?;
        Self::launch(args, spec, owners)
    }

    fn launch(args: &LoadArgs, mut spec: ClusterSpec, mut owners: Vec<usize>) -> Result<Self> {
        spec.etcd = (args.catalog == "etcd").then(|| EtcdSpec::new(1));
        spec.cores_per_node = usize::from(args.cores_per_broker);
        spec.queue_depth = Some(args.queue_depth);
        spec.extra_args = args.serve.serve_flags.clone();
        owners.retain(|node| Some(*node) != args.absentee());
        let owner_of: Vec<usize> = (0..args.shards as usize)
            .map(|shard| owners[shard % owners.len()])
            .collect();
        let (mut streams, mut keys) = (args.stream_specs(), Vec::new());
        for stream in &mut streams {
            stream.leaders = owner_of[keys.len()..][..stream.shards as usize].to_vec();
            keys.extend(keys_for(stream.shards, Routing::Modulo));
        }
        if args.cache_rate.is_some() {
            spec.caches.push(ShardedSpec {
                shards: 1,
                retention_bytes: None,
                ..streams[0].clone()
            });
        }
        spec.streams.splice(0..0, streams);
        let cluster = start_cluster(&spec)?;
        if let Some(etcd) = cluster.etcd() {
            etcd.wait_in_sync(Duration::from_secs(60))?;
        }
        let direct = direct_targets(owner_of.iter().map(|it| cluster.node(*it).client_addr()));
        let mut destination = Self::of_own(cluster, 0, args.shards)?;
        (destination.owner_of, destination.keys) = (owner_of, keys);
        if args.direct {
            destination.targets = direct;
        }
        Ok(destination)
    }

    pub(crate) fn of_remote(remote: &Remote, direct: bool) -> Result<Self, LoadError> {
        let width = fetch_width(&remote.plan)?;
        let admins = remote
            .admins
            .iter()
            .map(|(facts, addr)| (facts.node_id.clone(), *addr))
            .collect();
        Ok(Self {
            targets: remote.targets(direct)?,
            admins,
            ..Self::through(remote.plan.clone(), width.shards, width.routing)
        })
    }

    /// A closed-loop load on the load generator's CPU. The caller sets the batch size, payload size and duration.
    pub(crate) fn load_spec(&self, run: u64, plan: &CpuPlan) -> LoadSpec {
        LoadSpec {
            run,
            protocol: Protocol::Felix(self.names.clone()),
            targets: self.targets.clone(),
            server_name: self.server_name.clone(),
            tls: self.tls.clone(),
            connections: 1,
            streams: 1,
            in_flight: 1,
            batch: 1,
            payload_bytes: 0,
            shard_count: self.shards,
            keys: self.keys.clone(),
            pace: Pace::Closed,
            warmup: Duration::ZERO,
            duration: Duration::ZERO,
            request_timeout: Duration::from_secs(30),
            sockets: 1,
            cpu: Some(plan.client),
            share: CpuShare::Usual,
            first_writer: 0,
        }
    }

    /// The address and credentials with which records are read back over the network.
    pub(crate) fn read_plan(&self) -> ReadPlan {
        ReadPlan {
            addr: self.targets[0].addr,
            server_name: self.server_name.clone(),
            tls: self.tls.clone(),
            names: self.names.clone(),
        }
    }

    /// Fails if a broker that this tool started has exited. The error quotes the end of that broker's log output.
    pub(crate) fn check_alive(&mut self) -> Result<()> {
        for node in self.own.iter_mut().flat_map(|own| own.nodes_mut()) {
            node.check_alive()?;
        }
        Ok(())
    }

    /// Like [`Self::check_alive`], but only for the leader of shard 0: other brokers may be stopped on purpose.
    pub(crate) fn check_leader(&mut self) -> Result<()> {
        let leader = self.owner_of.first().copied();
        if let (Some(own), Some(leader)) = (&mut self.own, leader) {
            own.node_mut(leader).check_alive()?;
        }
        Ok(())
    }

    /// Stops the brokers gracefully. The error names those that did not exit cleanly.
    pub(crate) fn stop(&mut self) -> Result<()> {
        self.own.as_mut().map_or(Ok(()), stop_cleanly)
    }

    /// The data directory of the broker that owns a shard.
    pub(crate) fn data_dir_of(&self, shard: u32) -> Option<PathBuf> {
        let owner = *self.owner_of.get(shard as usize)?;
        let own = self.own.as_ref()?;
        Some(own.node(owner).data_dir().to_path_buf())
    }

    /// A broker's role in the report: `ingress`, `owner`, `both` or `idle`.
    pub(crate) fn role_of(&self, broker: usize, direct: bool) -> &'static str {
        let owns = self.owner_of.contains(&broker);
        match (owns, broker == 0 && !direct) {
            (true, true) => "both",
            (true, false) => "owner",
            (false, true) => "ingress",
            (false, false) => "idle",
        }
    }
}

/// Finds a routing key for each shard by trying `key-0`, `key-1` and so on. A stream of one shard needs no key.
pub(crate) fn keys_for(shards: u32, routing: Routing) -> Vec<Option<Bytes>> {
    if shards <= 1 {
        return vec![None; shards as usize];
    }
    let mut keys: Vec<Option<Bytes>> = vec![None; shards as usize];
    let mut missing = keys.len();
    for n in 0u64.. {
        if missing == 0 {
            break;
        }
        let key = format!("key-{n}");
        let slot = &mut keys[shard_for_key(Some(key.as_bytes()), shards, routing) as usize];
        if slot.is_none() {
            *slot = Some(key.into());
            missing -= 1;
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shard_has_a_key_that_leads_to_it() {
        for routing in [Routing::Modulo, Routing::JumpHash] {
            for shards in [2, 8, 300] {
                let keys = keys_for(shards, routing);
                assert_eq!(keys.len(), shards as usize);
                for (shard, key) in (0..).zip(&keys) {
                    assert_eq!(shard_for_key(key.as_deref(), shards, routing), shard);
                    assert!(key.is_some());
                }
            }
        }
        assert_eq!(keys_for(1, Routing::Modulo), [None]);
    }
}
