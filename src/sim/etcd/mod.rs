//! Simulator runs with the catalog in etcd: every broker runs the real `Member`, and the planner promotes leaders.
//!
//! `store` models etcd, `transport` the network to it, and `broker` a process with its catalog member. `acts` has the
//! faults and operator commands, `reuse` the removal and recreation of streams and caches, and `check` the invariants.

mod acts;
mod broker;
mod check;
mod losses;
mod reuse;
mod store;
mod transport;

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_catalog::etcd::import;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::ShardState;
use felix_uring_catalog::etcd::store::{Revision, Step};
use felix_uring_catalog::etcd::values::{Cluster, ClusterState, Id, Spec, TenantKeys};
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::ids::Name;

use super::catalog::node_index;
use super::env::{Env, Event};
use super::random::Choices;
use super::world::World;
use broker::{Broker, Input};
use transport::Transport;

pub(super) use acts::FASTEST_CLOCK_RATE;
pub(super) use store::Store;
pub(super) use transport::Fate;

/// How often the simulated etcd expires leases and sends undelivered changes to the brokers' watches.
const TICK_US: u64 = 250_000;

/// A scheduled event for the simulated etcd or for a broker's catalog member.
#[derive(Debug)]
pub(crate) struct EtcdEvent(Due);

#[derive(Debug)]
enum Due {
    Tick,
    /// A broker's request reaches etcd. The number identifies it in `Transport`.
    Request(u64),
    Member(usize, Id, Input),
    /// The writes of a second planner, which fault injection runs beside the elected one, reach etcd.
    Planned(Vec<Step>),
    /// The deadline by which every shard must have opened after faults have stopped.
    Deadline,
    /// The operator promotes this broker and accepts the loss.
    AcceptLoss {
        shard: usize,
        node: usize,
    },
}

/// The simulated etcd and the brokers' catalog members; idle in a run with a catalog file.
#[derive(Debug)]
pub(super) struct Etcd {
    pub is_on: bool,
    /// Whether registration and leader leases are shortened, so that a seed sees more failovers.
    pub is_hurried: bool,
    /// Whether streams and caches are removed and declared again under the same name; see [`reuse`].
    pub reuses_names: bool,
    /// `None` if the operator accepts no losses; see [`losses`].
    pub losses: Option<Choices>,
    pub store: Store,
    /// The catalog as etcd holds it now.
    pub view: View,
    pub brokers: Vec<Broker>,
    pub transport: Transport,
    pub down_until_us: u64,
    pub full_until_us: u64,
    /// For each etcd revision that raised a generation: the index of the resulting catalog in `SimCatalog`'s history.
    versions: BTreeMap<Revision, usize>,
    watch: check::Watch,
    choices: Choices,
}

impl Etcd {
    pub(super) fn new(seed: u64, nodes: usize) -> Self {
        Self {
            is_on: false,
            is_hurried: false,
            reuses_names: false,
            losses: None,
            store: Store::default(),
            view: View::default(),
            brokers: (0..nodes).map(Broker::new).collect(),
            transport: Transport::default(),
            down_until_us: 0,
            full_until_us: 0,
            versions: BTreeMap::from([(0, 0)]),
            watch: check::Watch::default(),
            choices: Choices::new(seed, 50),
        }
    }

    fn lease(&self) -> Duration {
        Duration::from_secs(if self.is_hurried { 3 } else { 10 })
    }
}

impl Env {
    /// Imports the run's initial catalog into the simulated etcd, before any broker runs.
    pub(super) fn start_etcd(&mut self) {
        (self.etcd.is_on, self.judge.promises.is_on) = (true, true);
        let mut cluster = Cluster::new(Id(1), None, ClusterState::Running);
        // A scenario decides who leads.
        cluster.limits.return_after_s = 0;
        if self.etcd.is_hurried {
            cluster.limits.replace_after_s = *self.etcd.choices.pick(&[0, 2]);
            cluster.limits.return_after_s = *self.etcd.choices.pick(&[0, 0, 2]);
        }
        let mut steps = import::steps_with_slots(&self.catalog.parsed(0), &[]);
        steps.push(Step::put(&Key::Cluster, 0, &cluster));
        self.write_store(&steps);
        for shard in 0..self.catalog.shards.len() {
            self.edit_state(shard, |it| {
                drop(it.unknown.insert("of_a_later_release".into(), 1.into()))
            });
        }
        self.etcd_in(TICK_US, Due::Tick);
    }

    fn etcd_in(&mut self, after_us: u64, due: Due) {
        self.schedule(after_us, Event::Etcd(EtcdEvent(due)));
    }

    pub(super) fn state(&self, shard: usize) -> &ShardState {
        &self.etcd.view.shards[&self.catalog.shards[shard].id]
    }

    fn shard_key(&self, shard: usize) -> Key {
        Key::Shard(self.catalog.shards[shard].id.clone())
    }

    pub(super) fn edit_state(&mut self, shard: usize, edit: impl FnOnce(&mut ShardState)) {
        let mut state = self.state(shard).clone();
        edit(&mut state);
        self.put(&self.shard_key(shard), &state);
    }

    pub(super) fn edit_spec(&mut self, shard: usize, edit: impl FnOnce(&mut Spec)) {
        let name = Name::of(&self.catalog.shards[shard].id);
        let mut spec = Spec::clone(&self.etcd.view.specs[&name]);
        edit(&mut spec);
        self.put(&Key::Spec(name), &spec);
    }

    /// Lets leaders return to their preferred brokers.
    pub(super) fn set_return_after_s(&mut self, seconds: u64) {
        let stored = self.etcd.view.cluster.as_deref();
        let mut cluster = stored.expect("the run is on etcd").clone();
        cluster.limits.return_after_s = seconds;
        self.put(&Key::Cluster, &cluster);
    }

    pub(super) fn revoke_in_store(&mut self) {
        for (id, tenant) in self.etcd.view.tenants.clone() {
            let mut tenant = TenantKeys::clone(&tenant);
            tenant.revoked.insert(super::workload::REVOCABLE.into(), 1);
            self.put(&Key::Tenant(id), &tenant);
        }
    }

    fn put(&mut self, key: &Key, value: &impl serde::Serialize) {
        self.write_store(&[Step::put(key, self.etcd.view.revision_of(key), value)]);
    }

    pub(super) fn write_store(&mut self, steps: &[Step]) {
        self.etcd.store.write(steps).expect("without leases");
        self.follow_store();
    }

    /// Passes etcd's new changes to the checkers, the simulator's history of assignments and the brokers' watches.
    fn follow_store(&mut self) {
        let (from, to) = (self.etcd.view.revision + 1, self.etcd.store.revision);
        for entry in self.etcd.store.changes(from, to).to_vec() {
            self.note(|| {
                format!(
                    "etcd {} {} = {}",
                    entry.revision,
                    entry.key,
                    entry.value.as_deref().unwrap_or("deleted")
                )
            });
            self.etcd.view.apply(&entry);
            assert_eq!(self.etcd.view.unreadable.first_key_value(), None);
            let is_written = |shard: &usize| self.shard_key(*shard).to_string() == entry.key;
            let shard = (0..self.catalog.shards.len()).find(is_written);
            let Some(shard) = shard.filter(|_| !self.etcd.reuses_names) else {
                continue;
            };
            self.check_stored(shard);
            let state = self.state(shard);
            if state.generation.0 > self.catalog.current(shard).generation {
                let leader = node_index(&state.leader.node);
                let replicas = state.holders().map(node_index).collect();
                let version = self.catalog.assign(shard, leader, replicas);
                self.etcd.versions.insert(entry.revision, version);
            }
        }
        self.etcd.view.revision = to;
        if from <= to {
            self.etcd.watch.written_at_us = self.now_us;
            self.feed_watches();
        }
    }
}

impl World {
    pub(super) fn on_etcd(&mut self, EtcdEvent(due): EtcdEvent) {
        match due {
            Due::Tick => {
                let (now_us, etcd) = (self.env.now_us, &mut self.env.etcd);
                etcd.store.is_full = now_us < etcd.full_until_us;
                match now_us < etcd.down_until_us {
                    true => etcd.store.restart_leases(now_us),
                    false => etcd.store.expire_leases(now_us),
                }
                self.env.follow_store();
                self.env.feed_watches();
                self.env.etcd_in(TICK_US, Due::Tick);
                self.note_open_shards();
                self.watch_disks();
            }
            Due::Request(number) => drop(self.env.deliver(number)),
            Due::Member(node, process, input) => self.member_input(node, process, input),
            Due::Planned(steps) => self.env.write_store(&steps),
            Due::AcceptLoss { shard, node } => self.accept_loss(shard, node),
            Due::Deadline => self.check_deadline(),
        }
    }
}
