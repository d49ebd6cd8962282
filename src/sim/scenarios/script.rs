//! The steps from which *scenarios* (simulator runs that follow a script, not random faults) are written.

use std::collections::BTreeMap;
use std::sync::Arc;

use felix_uring_engine::event_loop::Control;
use felix_uring_machines::cache::{CacheRequest, Operation};
use felix_uring_machines::group::GroupOp;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::ReplicateBody;
use felix_uring_protocol::ids::{ShardId, ShardKind};

use crate::catalog::{Acknowledge, Assignment, Shard, SimCatalog, TENANTS, placed_shard};
use crate::consumers::GroupAt;
use crate::core::{CoreInput, MemberMsg, Work};
use crate::disk::{LogImage, LogKey, SimLog};
use crate::env::{CoreAt, Event, Plan};
use crate::random::{Choices, Random};
use crate::workload::{Request, Subject};
use crate::world::World;

pub(super) const STREAM: usize = 0;
pub(super) const CACHE: usize = 1;

/// What a script does to a leader's request in flight.
#[derive(Debug, Clone)]
pub(crate) enum Tamper {
    Refuse(PeerCode),
    /// Sends these requests right after the leader's own, as a leader that does not wait for answers would.
    Append(Vec<ReplicateBody>),
}

/// What a script does to each run of publishes.
#[derive(Debug, Clone)]
pub(crate) enum RunTamper {
    ReplaceToken(String),
    /// The owner then sends a last answer that names no entry.
    RemoveEntries,
}

#[derive(Debug, Default)]
pub(crate) struct Wiretap {
    /// What to do to a batch, by its follower, its log, and whether it has records.
    rules: BTreeMap<(usize, SimLog, bool), Tamper>,
    /// The number of replication requests that leaders have sent.
    pub requests: u64,
    pub runs: Option<RunTamper>,
}

impl Wiretap {
    pub(crate) fn on_request(
        &mut self,
        to: usize,
        log: SimLog,
        body: &ReplicateBody,
    ) -> Option<Tamper> {
        self.requests += 1;
        let request = (to, log, !body.batch()?.2.is_empty());
        self.rules.get(&request).cloned()
    }
}

/// A cluster of single-core brokers with one stream and one cache. The first `replicas` brokers hold both, and broker 0
/// leads.
#[derive(Clone, Copy)]
pub(super) struct Setup {
    pub nodes: usize,
    pub replicas: usize,
    pub acknowledge: Acknowledge,
    /// With etcd the brokers begin stopped, and the script starts them.
    pub is_on_etcd: bool,
}

impl Setup {
    pub(super) fn quorum(nodes: usize) -> Self {
        Self {
            nodes,
            replicas: nodes,
            acknowledge: Acknowledge::Quorum,
            is_on_etcd: false,
        }
    }

    pub(super) fn etcd(nodes: usize) -> Self {
        Self {
            replicas: 3,
            is_on_etcd: true,
            ..Self::quorum(nodes)
        }
    }

    pub(super) fn leader(nodes: usize) -> Self {
        Self {
            acknowledge: Acknowledge::Leader,
            ..Self::quorum(nodes)
        }
    }

    pub(super) fn world(self, seed: u64, is_shown: bool) -> World {
        let shards = [(ShardKind::Stream, 0), (ShardKind::Cache, 0)];
        let mut world = self.stopped(seed, is_shown, &shards);
        match self.is_on_etcd {
            true => world.env.start_etcd(),
            false => (0..self.nodes).for_each(|node| world.boot(node)),
        }
        world
    }

    /// A cluster in which nothing runs yet, with a shard for each kind and index into `TENANTS`.
    pub(super) fn stopped(self, seed: u64, is_shown: bool, shards: &[(ShardKind, usize)]) -> World {
        let (mut shape, mut random) = (Choices::new(seed, 0), Random::new(seed));
        let plan = Plan {
            nodes: self.nodes,
            cores: 1,
            legacy_nodes: vec![false; self.nodes],
            sync_us: 2_000,
            ..Plan::draw(&mut shape, &mut random.upkeep)
        };
        let shard = |(index, &(kind, tenant)): (usize, &(ShardKind, usize))| {
            let nth = shards[..index].iter().filter(|it| it.0 == kind).count();
            let name = placed_shard(TENANTS[tenant], ShardKind::Stream, nth, 1);
            Shard {
                id: ShardId { kind, ..name },
                acknowledge: self.acknowledge,
            }
        };
        let shards = Vec::from_iter(shards.iter().enumerate().map(shard));
        let first = Assignment {
            generation: 0,
            leader: 0,
            replicas: (0..self.replicas).collect(),
        };
        let first = vec![first; shards.len()];
        let catalog = SimCatalog::new(self.nodes, shards, first);
        let latency_us = vec![vec![200; self.nodes]; self.nodes];
        let mut world = World::stopped(seed, is_shown, plan, random, latency_us, catalog);
        world.env.may_inject = false;
        world
    }
}

pub(super) fn key(log: SimLog) -> LogKey {
    let shard = usize::from(matches!(log, SimLog::Cache | SimLog::Counters));
    LogKey { shard, log }
}

impl World {
    /// Runs until `is_done` holds, for at most `ms`. Returns whether it holds.
    pub(crate) fn within(&mut self, ms: u64, is_done: impl Fn(&Self) -> bool) -> bool {
        let end_us = self.env.now_us + ms * 1000;
        while !is_done(self) {
            let Some((at_us, event)) = self.env.queue.pop_until(end_us) else {
                self.env.now_us = end_us;
                return false;
            };
            self.env.now_us = self.env.now_us.max(at_us);
            self.dispatch(event);
            assert_eq!(self.env.judge.violations, []);
        }
        true
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        self.within(ms, |_| false);
    }

    #[track_caller]
    pub(super) fn until(&mut self, is_done: impl Fn(&Self) -> bool) {
        assert!(
            self.within(40_000, is_done),
            "I40: the script waits in vain"
        );
    }

    #[track_caller]
    pub(super) fn until_open(&mut self) {
        self.until(|it| it.leads_openly(STREAM) && it.leads_openly(CACHE));
        self.pass(200);
    }

    #[track_caller]
    pub(super) fn until_caught_up(&mut self, node: usize, log: SimLog) {
        self.until(|it| {
            let [own, leaders] = [node, it.leader(key(log).shard)].map(|at| it.log(at, log));
            (own.tail(), own.records.last()) == (leaders.tail(), leaders.records.last())
        });
    }

    pub(super) fn leader(&self, shard: usize) -> usize {
        self.env.catalog.current(shard).leader
    }

    pub(super) fn log(&self, node: usize, log: SimLog) -> LogImage {
        self.nodes[node][0]
            .journal
            .on_disk(key(log))
            .cloned()
            .unwrap_or_default()
    }

    pub(super) fn input(&mut self, node: usize, input: CoreInput) {
        self.core_input(self.nodes[node][0].at, input);
    }

    /// Tells the broker's core to take no new work, as the control thread does after the hand-overs of a stop.
    pub(super) fn begin_drain(&mut self, node: usize) {
        self.input(node, CoreInput::Member(MemberMsg(None, Control::Drain)));
    }

    pub(super) fn kill(&mut self, node: usize) {
        self.held[node] = true;
        self.crash(node);
    }

    pub(super) fn boot(&mut self, node: usize) {
        self.held[node] = false;
        self.dispatch(Event::Restart { node });
    }

    /// Starts every broker of a cluster on etcd, and lets the cluster settle.
    pub(super) fn boot_all(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.boot(node));
        self.pass(13_000);
    }

    /// Opens an authenticated client connection, if the broker is up.
    pub(super) fn connect(&mut self, node: usize) -> Option<(CoreAt, u32)> {
        let (at, conn) = (self.core_at(node, 0)?, self.new_connection());
        self.nodes[node][0].authenticate(conn, 0, STREAM, Subject::Allowed);
        Some((at, conn))
    }

    pub(super) fn disconnect(&mut self, connection: Option<(CoreAt, u32)>) {
        if let Some((at, conn)) = connection.filter(|it| self.core_at(it.0.node, 0) == Some(it.0)) {
            self.nodes[at.node][0].disconnect(&mut self.env, conn);
        }
    }

    pub(super) fn counted(&self, what: &str) -> u64 {
        self.env.judge.readings.counts.get(what).map_or(0, |it| *it)
    }

    pub(super) fn tamper(&mut self, to: usize, log: SimLog, has_records: bool, tamper: Tamper) {
        let rules = &mut self.env.wiretap.rules;
        rules.entry((to, log, has_records)).or_insert(tamper);
    }

    /// Makes follower `to` lag: from now on, every non-empty batch of `log` that is sent to it is refused.
    pub(super) fn starve(&mut self, to: usize, log: SimLog) {
        self.tamper(to, log, true, Tamper::Refuse(PeerCode::Unavailable));
    }

    pub(super) fn stop_tampering(&mut self) {
        self.env.wiretap.rules.clear();
    }

    /// Publishes single records through a broker. Returns how many were acknowledged meanwhile.
    pub(super) fn publish(&mut self, node: usize, records: usize) -> u64 {
        let before = self.env.judge.acked_records;
        for _ in 0..records {
            self.send_publish(node);
            self.pass(30);
        }
        self.env.judge.acked_records - before
    }

    /// Publishes one record, and lets no time pass.
    pub(super) fn send_publish(&mut self, node: usize) {
        let request = self.extra_requests(STREAM).remove(0);
        self.input(node, CoreInput::Request(request));
    }

    /// Sends a cache put and a counter add, both for `key`, through broker `node`.
    pub(super) fn update(&mut self, node: usize, key: &str) {
        self.send_update(node, key);
        self.pass(30);
    }

    /// Like [`Self::update`], but lets no time pass.
    pub(super) fn send_update(&mut self, node: usize, key: &str) {
        for mut request in self.extra_requests(CACHE) {
            if let Some(Work::Cache(it)) = Arc::get_mut(&mut request).map(|it| &mut it.work) {
                it.key = key.into();
            }
            self.input(node, CoreInput::Request(request));
        }
    }

    pub(super) fn cache_op(&mut self, node: usize, key: &str, operation: Operation) {
        let work = Work::Cache(CacheRequest {
            key: key.into(),
            operation,
        });
        let request = Request {
            work,
            ..*self.extra_requests(CACHE)[0]
        };
        self.input(node, CoreInput::Request(request.into()));
    }

    pub(super) fn group(&mut self, op: GroupOp) {
        self.send_to_group(self.leader(STREAM), self.env.now_us, op);
        self.pass(40);
    }

    /// Sends `op` to the consumer group through broker `node`, and lets no time pass.
    pub(super) fn send_to_group(&mut self, node: usize, ticket: u64, op: GroupOp) {
        let at = GroupAt {
            shard: STREAM,
            group: 0,
        };
        self.env
            .judge
            .on_group_ask(self.nodes[node][0].at, at, ticket, &op);
        self.input(node, CoreInput::Group { at, ticket, op });
    }

    /// Polls the consumer group, and returns how many records it delivered.
    pub(super) fn poll(&mut self, max_records: usize) -> u64 {
        let before = self.counted("group_deliveries");
        self.group(crate::consumers::poll(max_records, 0));
        self.counted("group_deliveries") - before
    }
}
