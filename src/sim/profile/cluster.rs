//! The brokers of a profile, and the network between them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use felix_uring_catalog::{Catalog, CatalogDraft, DraftAssignment, DraftSharded, parse_catalog};
use felix_uring_engine::event_loop::host::{CLIENT_ENDPOINT, Host};
use felix_uring_engine::event_loop::{Control, CoreSettings, EventLoop, Setup};
use felix_uring_engine::metrics::MetricsHub;
use felix_uring_engine::shared::{NodeInfo, SharedAgreement, SharedState};
use felix_uring_engine::transport::{ConnId, EndpointId, Side, StreamId};
use felix_uring_protocol::ids::{NodeId, ShardKind};

use super::disk::{Device, ProfileDisk};
use super::host::{Clock, ProfileHost};
use super::members::{Members, Update};
use super::{Input, MAX_STEPS, Scene, Turn, Work};
use crate::catalog::{draft_node, draft_tenant, shard_id};
use crate::random::Choices;

const BROKERS: usize = 3;
const STEP_US: u64 = 100;
const ACCEPTING_ENDPOINT: EndpointId = EndpointId(1);
const DIALLING_ENDPOINT: EndpointId = EndpointId(2);

/// The broker that takes the publishes. It leads no shard.
pub(super) const INGRESS: usize = 0;

pub(super) fn leader_of(shard: u32) -> usize {
    1 + shard as usize % (BROKERS - 1)
}

/// A broker's end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct End {
    node: usize,
    core: usize,
    conn: ConnId,
}

/// The bytes that were written to each QUIC stream, by its connection.
pub(super) type Written = BTreeMap<(End, StreamId), BytesMut>;

struct Core {
    event_loop: Box<EventLoop<ProfileHost>>,
    host: ProfileHost,
    device: Rc<RefCell<Device>>,
    is_busy: bool,
}

impl Core {
    fn is_due(&self) -> bool {
        let paced_until_us = self.device.borrow().paced_until_us;
        self.is_busy
            || paced_until_us.is_some_and(|due_us| due_us <= self.host.clock.get())
            || self.host.io.borrow().has_input()
            || self.device.borrow().has_completions()
            || self.event_loop.next_deadline() <= self.host.now()
    }
}

struct Broker {
    id: NodeId,
    state: Arc<SharedState>,
    cores: Vec<Core>,
}

impl Broker {
    fn start(node: usize, scene: &Scene, catalog: &Arc<Catalog>, clock: &Clock) -> Self {
        let cores = scene.cores;
        let id = catalog.nodes()[node].node_id.clone();
        let mut settings = CoreSettings::new(id.clone(), cores as u16);
        if !scene.shares_commits {
            settings.commit_interval_us = 0;
        }
        let settings = Arc::new(settings);
        let metrics = Vec::from_iter((0..cores).map(|_| Arc::default()));
        let info = NodeInfo {
            cores,
            ..NodeInfo::default()
        };
        let state = SharedState::new(info, MetricsHub::new(metrics.clone()));
        let agreement = Arc::<SharedAgreement>::default();
        let serial = Rc::default();
        let epoch = Instant::now();
        let start = |index: u16| {
            let setup = Setup {
                index,
                settings: Arc::clone(&settings),
                catalog: Arc::clone(catalog),
                metrics: Arc::clone(&metrics[usize::from(index)]),
                state: Arc::clone(&state),
                agreement: Arc::clone(&agreement),
            };
            let host = ProfileHost {
                io: Rc::default(),
                clock: Rc::clone(clock),
                epoch,
                serial: Rc::clone(&serial),
                choices: Choices::new(node as u64, index.into()),
                publishes_status: scene.publishes_status,
            };
            let device = Rc::default();
            let disk = ProfileDisk::new(index, scene, Rc::clone(&device), Rc::clone(clock));
            let mut event_loop =
                EventLoop::new(setup, host.clone(), host.clone(), disk, host.clone());
            event_loop.start();
            Core {
                event_loop: event_loop.into(),
                host,
                device,
                is_busy: true,
            }
        };
        let cores = (0..cores as u16).map(start).collect();
        Self { id, state, cores }
    }

    /// Gives turns to the cores until none has work.
    fn run(&mut self, turn: Turn) {
        while self.cores.iter().any(Core::is_due) {
            for core in self.cores.iter_mut().filter(|core| core.is_due()) {
                core.is_busy = turn(&mut core.event_loop);
            }
            for (from, core) in self.cores.iter().enumerate() {
                for (to, message) in core.host.io.borrow_mut().sent.drain(..) {
                    let mut io = self.cores[to].host.io.borrow_mut();
                    io.received.push_back((from, message));
                }
            }
        }
    }

    fn tell_cores(&self, control: impl Fn() -> Control) {
        for core in &self.cores {
            core.host.io.borrow_mut().controls.push_back(control());
        }
    }

    fn on_update(&self, update: &Update) {
        match update {
            Update::Catalog(catalog) => {
                // As in a real broker, no core builds the routes.
                let cores = self.cores.len() as u16;
                self.state.routing.routes(catalog, &self.id, cores);
                self.tell_cores(|| Control::Catalog(Arc::clone(catalog)));
            }
            Update::Stored(id) => self.tell_cores(|| Control::Stored(id.clone())),
        }
    }
}

pub(super) struct Cluster {
    brokers: Vec<Broker>,
    /// `None` with a catalog file.
    members: Option<Members>,
    clock: Clock,
    /// The other end of each connection between brokers.
    peers: BTreeMap<End, End>,
    to_brokers: Written,
    pub to_clients: Written,
}

impl Cluster {
    /// Returns once all shards are open.
    pub(super) fn start(scene: &Scene) -> Self {
        let file = catalog_file(scene);
        let members = scene.is_on_etcd.then(|| Members::start(&file));
        let clock = Clock::default();
        let start = |node| {
            let stored = members.as_ref().map(|members| members.catalog(node));
            Broker::start(node, scene, stored.as_ref().unwrap_or(&file), &clock)
        };
        let mut cluster = Self {
            brokers: (0..BROKERS).map(start).collect(),
            members,
            clock,
            peers: BTreeMap::new(),
            to_brokers: Written::new(),
            to_clients: Written::new(),
        };
        for _ in 0..MAX_STEPS {
            cluster.step(Input::Both, EventLoop::turn);
            // A shard with one replica is open from the start.
            if scene.replicas == 1 || (0..scene.shards).all(|shard| cluster.is_open(shard)) {
                return cluster;
            }
        }
        panic!("the shards do not open");
    }

    fn is_open(&self, shard: u32) -> bool {
        let id = shard_id(ShardKind::Stream, shard);
        let cores = &self.brokers[leader_of(shard)].cores;
        let mut leaders = cores.iter().filter_map(|core| core.event_loop.leader(&id));
        leaders.any(|leader| leader.takes_writes())
    }

    /// The first core of a broker.
    pub(super) fn event_loop(&mut self, node: usize) -> &mut EventLoop<ProfileHost> {
        &mut self.brokers[node].cores[0].event_loop
    }

    /// Takes steps until `time` has passed.
    pub(super) fn pass(&mut self, time: std::time::Duration, turn: Turn) {
        for _ in 0..time.as_micros() as u64 / STEP_US {
            self.step(Input::Both, turn);
        }
    }

    /// Adds up a number of all cores.
    pub(super) fn sum(&self, of_core: impl Fn(&EventLoop<ProfileHost>) -> u64) -> u64 {
        let cores = self.brokers.iter().flat_map(|broker| &broker.cores);
        cores.map(|core| of_core(&core.event_loop)).sum()
    }

    pub(super) fn is_quiet(&self) -> bool {
        let mut cores = self.brokers.iter().flat_map(|broker| &broker.cores);
        self.to_brokers.is_empty() && cores.all(|core| core.device.borrow().is_idle())
    }

    pub(super) fn connect_client(&mut self, node: usize, core: usize) -> End {
        self.accept(node, core, CLIENT_ENDPOINT, "")
    }

    fn accept(&self, node: usize, core: usize, endpoint: EndpointId, name: &str) -> End {
        let mut io = self.brokers[node].cores[core].host.io.borrow_mut();
        let conn = io.add_connection();
        io.connect(conn, endpoint, Side::Server, name);
        End { node, core, conn }
    }

    /// Writes bytes that the broker receives in the next step that brings frames.
    pub(super) fn send(&mut self, to: End, stream: StreamId, bytes: &Bytes) {
        let written = self.to_brokers.entry((to, stream)).or_default();
        written.extend_from_slice(bytes);
    }

    /// Ends a client's side of a stream, of which the broker has read everything.
    pub(super) fn finish(&mut self, to: End, stream: StreamId) {
        let mut io = self.brokers[to.node].cores[to.core].host.io.borrow_mut();
        io.finish(to.conn, stream);
    }

    pub(super) fn step(&mut self, input: Input, turn: Turn) {
        self.step_of(STEP_US, input, turn);
    }

    /// A step that takes so many microseconds.
    pub(super) fn step_of(&mut self, us: u64, input: Input, turn: Turn) {
        self.clock.set(self.clock.get() + us);
        if matches!(input, Input::Frames | Input::Both) {
            for ((to, stream), bytes) in std::mem::take(&mut self.to_brokers) {
                let mut io = self.brokers[to.node].cores[to.core].host.io.borrow_mut();
                io.receive(to.conn, stream, bytes.freeze());
            }
        }
        if matches!(input, Input::SyncedWrites | Input::Both) {
            for core in self.brokers.iter().flat_map(|broker| &broker.cores) {
                core.device.borrow_mut().sync();
            }
        }
        for broker in &mut self.brokers {
            broker.run(turn);
        }
        for node in 0..BROKERS {
            for core in 0..self.brokers[node].cores.len() {
                self.take_outputs(node, core);
            }
            if let Some(members) = &mut self.members {
                for update in members.poll(node, self.clock.get()) {
                    self.brokers[node].on_update(&update);
                }
            }
        }
    }

    fn take_outputs(&mut self, node: usize, core: usize) {
        let io = Rc::clone(&self.brokers[node].cores[core].host.io);
        let mut io = io.borrow_mut();
        for (conn, to) in std::mem::take(&mut io.dialled) {
            // A link leads to the peer's core with the same index.
            let name = self.brokers[node].id.as_str();
            let accepted = self.accept(to, core, ACCEPTING_ENDPOINT, name);
            let name = self.brokers[to].id.as_str();
            io.connect(conn, DIALLING_ENDPOINT, Side::Client, name);
            let dialled = End { node, core, conn };
            self.peers.insert(dialled, accepted);
            self.peers.insert(accepted, dialled);
        }
        for (conn, stream, bytes) in io.written.drain(..) {
            let from = End { node, core, conn };
            let written = match self.peers.get(&from) {
                Some(to) => self.to_brokers.entry((*to, stream)),
                None => self.to_clients.entry((from, stream)),
            };
            written.or_default().extend_from_slice(&bytes);
        }
        if let Some(members) = &mut self.members {
            for notice in io.notices.drain(..) {
                members.notify(node, notice, self.clock.get());
            }
        }
    }
}

fn catalog_file(scene: &Scene) -> Arc<Catalog> {
    let shards = scene.shards;
    let is_replicated = scene.replicas > 1;
    let name = |node: usize| format!("n{node}");
    let is_cache = matches!(scene.work, Work::Gets | Work::Puts);
    let stream = shard_id(
        if is_cache {
            ShardKind::Cache
        } else {
            ShardKind::Stream
        },
        0,
    );
    let sharded = DraftSharded {
        tenant: stream.tenant.to_string(),
        namespace: stream.namespace.to_string(),
        name: stream.name.to_string(),
        shards,
        replicas: scene.replicas as u16,
        consistency: is_replicated.then(|| "quorum".into()),
        ..DraftSharded::default()
    };
    let assignment = |shard| DraftAssignment {
        kind: stream.kind.word().to_string(),
        tenant: sharded.tenant.clone(),
        namespace: sharded.namespace.clone(),
        name: sharded.name.clone(),
        shard,
        leader: name(leader_of(shard)),
        replicas: (0..BROKERS)
            .filter(|node| is_replicated || *node == leader_of(shard))
            .map(name)
            .collect(),
        generation: Some(0),
    };
    let draft = CatalogDraft {
        nodes: (0..BROKERS).map(draft_node).collect(),
        tenants: vec![draft_tenant(&sharded.tenant)],
        assignments: (0..shards).map(assignment).collect(),
        streams: Vec::from_iter((!is_cache).then(|| sharded.clone())),
        caches: Vec::from_iter(is_cache.then(|| sharded.clone())),
        ..CatalogDraft::default()
    };
    let text = draft.to_toml().expect("a draft is TOML");
    let no_files = &mut |_: &Path| Err(std::io::ErrorKind::NotFound.into());
    let catalog = parse_catalog(Path::new("catalog.toml"), &text, no_files);
    catalog.expect("valid").into()
}
