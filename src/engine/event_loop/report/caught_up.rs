//! Finds out for `/caught-up` whether this core's logs have caught up since the start.
//!
//! Nothing is done until somebody has asked, and nothing after every log has caught up once. In between, each report
//! asks the other brokers for the offsets of the logs that have not, at most [`WINDOW`] of them at a time from each.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use felix_uring_catalog::{NameMap, NameSet, ShardRoute};
use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::standing::{
    ABSENCE_PATIENCE, Comparison, Holding, PeerRole, Standing,
};
use felix_uring_machines::replication::types::{is_main, logs_of};
use felix_uring_protocol::ids::{CorrelationId, NodeId};
use felix_uring_protocol::wire::internal::{FetchForm, FetchRequest, ShardRef};

use crate::event_loop::EventLoop;
use crate::event_loop::context::Slots;
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::links::{FetchResult, Fetcher, NoAnswer};
use crate::event_loop::replication::held_log;
use crate::shared::{Obstacle, PeerBacklog};

const WINDOW: usize = 128;

#[derive(Default)]
pub(super) struct CatchUp {
    is_complete: bool,
    caught_up: NameSet<ReplicaLogKey>,
    peers: BTreeMap<NodeId, Peer>,
    in_flight: Slots<(NodeId, ReplicaLogKey)>,
}

#[derive(Default)]
struct Peer {
    logs: NameMap<ReplicaLogKey, Comparison>,
    /// The logs to ask for once the window has room.
    queue: VecDeque<ReplicaLogKey>,
    in_flight: usize,
    unreachable_since: Option<MonoTime>,
    /// It runs a release that answers no fetches.
    is_too_old: bool,
}

/// A log that has not caught up, and a broker to compare it with.
struct Pair {
    key: ReplicaLogKey,
    node: NodeId,
    role: PeerRole,
    own: Holding,
}

impl<H: Host> EventLoop<H> {
    /// Call it with each report.
    pub(super) fn review_catch_up(&mut self) {
        let is_wanted = self.cx.state.catch_up.is_wanted() && !self.cx.is_draining;
        if !is_wanted || self.reporting.catch_up.is_complete {
            return;
        }
        let mut due: BTreeMap<NodeId, VecDeque<ReplicaLogKey>> = BTreeMap::new();
        for pair in self.judge_catch_up() {
            due.entry(pair.node).or_default().push_back(pair.key);
        }
        for (node, logs) in due {
            let peer = self
                .reporting
                .catch_up
                .peers
                .entry(node.clone())
                .or_default();
            // A pass over many logs may outlast a report, and must reach the last of them.
            if peer.in_flight == 0 {
                peer.queue = logs;
                self.ask_for_offsets(&node);
            }
        }
    }

    pub(in crate::event_loop) fn handle_offsets(&mut self, token: u64, result: FetchResult) {
        let catch_up = &mut self.reporting.catch_up;
        // Late answers find nothing once all logs have caught up.
        let Some((node, key)) = catch_up.in_flight.remove(token) else {
            return;
        };
        let peer = catch_up.peers.entry(node.clone()).or_default();
        peer.in_flight -= 1;
        peer.is_too_old = matches!(result, Err(NoAnswer::Unsupported));
        match result {
            Ok(answer) => {
                let comparison = peer.logs.entry(key).or_default();
                comparison.on_answer(self.cx.mono, &answer);
            }
            Err(NoAnswer::Failed) if self.links.reaches(&node) => {}
            Err(NoAnswer::Failed | NoAnswer::Unsupported) => peer.queue.clear(),
        }
        self.ask_for_offsets(&node);
        if self.reporting.catch_up.in_flight.len() == 0 {
            self.judge_catch_up();
        }
    }

    fn ask_for_offsets(&mut self, node: &NodeId) {
        let catch_up = &mut self.reporting.catch_up;
        let peer = catch_up.peers.entry(node.clone()).or_default();
        while peer.in_flight < WINDOW {
            let Some(key) = peer.queue.pop_front() else {
                return;
            };
            // The shard may have been removed since it was queued.
            let route = self.cx.routes.shard(&key.shard);
            let Some(Ok(shard)) = route.map(|route| ShardRef::of(&key.shard, route.generation))
            else {
                continue;
            };
            let request = FetchRequest {
                correlation: CorrelationId(0),
                shard,
                log: key.log,
                form: FetchForm::Digest,
                from: 0,
                end: 0,
            };
            peer.in_flight += 1;
            let token = catch_up.in_flight.insert((node.clone(), key));
            self.links
                .fetch(&mut self.cx, node, Fetcher::CatchUp(token), request);
        }
    }

    /// Publishes how the logs stand, and returns the pairs that have to be compared again.
    fn judge_catch_up(&mut self) -> Vec<Pair> {
        let routes = Arc::clone(&self.cx.routes);
        let mut pairs = Vec::new();
        for route in routes.shards_on(self.cx.index) {
            self.add_pairs(route, &mut pairs);
        }
        let now = self.cx.mono;
        let catch_up = &mut self.reporting.catch_up;
        let mut backlogs: BTreeMap<(NodeId, Obstacle), PeerBacklog> = BTreeMap::new();
        pairs.retain(|pair| {
            let peer = catch_up.peers.entry(pair.node.clone()).or_default();
            let standing = peer
                .logs
                .get(&pair.key)
                .map_or(Standing::Unconfirmed, |log| {
                    log.standing(now, pair.role, pair.own)
                });
            let is_absent = peer.is_absent(now, self.links.reaches(&pair.node));
            let is_uncontacted = pair.role == PeerRole::Leader
                && peer.logs.contains_key(&pair.key)
                && !self.follower.lists(&pair.key.shard);
            let (obstacle, records) = match standing {
                Standing::CaughtUp if pair.role == PeerRole::Leader => {
                    catch_up.caught_up.insert(pair.key.clone());
                    return false;
                }
                // The shard may yet go to another leader, so it is looked at until it opens.
                Standing::CaughtUp => return true,
                _ if is_absent => (Obstacle::Unreachable, 0),
                _ if peer.is_too_old => (Obstacle::TooOld, 0),
                Standing::LeaderClosed => (Obstacle::LeaderClosed, 0),
                Standing::Unconfirmed if is_uncontacted => (Obstacle::Uncontacted, 0),
                Standing::Lacking { records } if is_uncontacted => (Obstacle::Uncontacted, records),
                Standing::Unconfirmed => (Obstacle::Unconfirmed, 0),
                Standing::Lacking { records } => (Obstacle::Lacking, records),
            };
            let backlog = backlogs.entry((pair.node.clone(), obstacle)).or_default();
            backlog.logs += 1;
            backlog.records += records;
            true
        });
        if pairs.is_empty() {
            *catch_up = CatchUp {
                is_complete: true,
                ..CatchUp::default()
            };
        }
        self.cx.state.catch_up.publish(self.cx.index, backlogs);
        pairs
    }

    fn add_pairs(&mut self, route: &ShardRoute, pairs: &mut Vec<Pair>) {
        let is_leader = *self.cx.node_id(route.leader) == self.cx.me;
        if !is_leader && !route.is_follower {
            return;
        }
        let cx = self.leader.with(&mut self.cx);
        let is_open = cx.open_generation(&route.shard_id).is_some();
        let caught_up = &mut self.reporting.catch_up.caught_up;
        for &log in logs_of(route.shard_id.kind) {
            let shard = Arc::clone(&route.shard_id);
            let key = ReplicaLogKey { shard, log };
            if is_open || caught_up.contains(&key) {
                caught_up.insert(key);
                continue;
            }
            let own = Holding {
                generation: route.generation,
                is_main: is_main(log),
                durable_tail: held_log(&cx, &key).map_or(0, |log| cx.storage.durable_tail(log)),
                matched: self.follower.matched_offset(&key, route.generation),
            };
            let pair = |node, role| Pair {
                key: key.clone(),
                node: cx.node_id(node).clone(),
                role,
                own,
            };
            if !is_leader {
                pairs.push(pair(route.leader, PeerRole::Leader));
            } else if own.is_main {
                let followers = route.replicas.iter().filter(|node| **node != route.leader);
                pairs.extend(followers.map(|node| pair(*node, PeerRole::Follower)));
            }
        }
    }
}

impl Peer {
    fn is_absent(&mut self, now: MonoTime, is_reached: bool) -> bool {
        self.unreachable_since = (!is_reached).then(|| self.unreachable_since.unwrap_or(now));
        self.unreachable_since
            .is_some_and(|since| now.since(since) >= ABSENCE_PATIENCE)
    }
}
