//! Runs the comparisons of a shard's logs over the network, and decides how long to wait for a replica.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::etcd::shard::ShardState;
use felix_uring_catalog::etcd::view::View;
use felix_uring_machines::digest::RangeDigest;
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};
use felix_uring_protocol::wire::internal::{FetchAnswer, FetchForm, ReplicaLog};
use parking_lot::Mutex;

use super::comparison::{Comparison, Stalled};
use super::report::ShardReport;
use crate::remote::cluster::Cluster;
use crate::remote::link::LogAt;
use crate::remote::workers::{Fault, RETRY_PAUSE, Worker};

/// The wait for a broker that has used up the timeout once, so that it does not cost a timeout for each of its logs.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// However short the timeout, a busy disk gets this long for a read.
const MIN_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A broker that was given up for some log.
enum GivenUp {
    Slow,
    /// It is not asked again.
    Lost(Exit, String),
}

pub(super) struct Verifier<'a> {
    cluster: &'a Cluster,
    /// The catalog when the command began.
    first_view: Arc<View>,
    timeout: Duration,
    ignores_origin: bool,
    given_up: Mutex<BTreeMap<NodeId, GivenUp>>,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(cluster: &'a Cluster, timeout: Duration, ignores_origin: bool) -> Self {
        Self {
            cluster,
            first_view: cluster.view(),
            timeout,
            ignores_origin,
            given_up: Mutex::default(),
        }
    }

    pub(super) fn verify(
        &self,
        worker: &mut Worker,
        shard: &ShardId,
    ) -> Result<ShardReport, CommandError> {
        let mut logs = Vec::new();
        for &log in logs_of(shard.kind) {
            logs.extend(self.compare(worker, shard, log)?.map(|it| (log, it)));
        }
        let leader = self.state(shard).map(|it| it.leader.node);
        Ok(ShardReport {
            shard: shard.clone(),
            leader,
            logs,
        })
    }

    /// `None` if the name has been removed since the command began.
    fn state(&self, shard: &ShardId) -> Option<ShardState> {
        let (view, name) = (self.cluster.view(), Name::of(shard));
        let first_generation = |view: &View| view.specs.get(&name).map(|it| it.first_generation);
        let is_served = first_generation(&view) == first_generation(&self.first_view)
            && !view.is_dormant(&name);
        view.shards
            .get(shard)
            .filter(|_| is_served)
            .map(|it| ShardState::clone(it))
    }

    /// `None` if the shard is gone or has one replica.
    fn compare(
        &self,
        worker: &mut Worker,
        shard: &ShardId,
        log: ReplicaLog,
    ) -> Result<Option<Comparison>, CommandError> {
        let (mut comparison, mut replicas) = (Comparison::default(), Vec::new());
        let mut stalled_since = BTreeMap::new();
        while let Some(range) = comparison.range() {
            let Some(state) = self.state(shard).filter(|it| it.replicas.len() > 1) else {
                return Ok(None);
            };
            // What all replicas agreed on outlasts a change of leader, but says nothing about a new replica.
            if state.replicas.iter().any(|it| !replicas.contains(it)) {
                (comparison, replicas) = (Comparison::new(self.ignores_origin), state.replicas);
                continue;
            }
            let nodes = state.replicas.iter().filter(|it| comparison.includes(it));
            let (generation, asked_at) = (state.generation, Instant::now());
            let answers = self.ask(
                worker,
                nodes,
                LogAt {
                    shard,
                    log,
                    generation,
                },
                &range,
            );
            let answered_at = Instant::now();
            let outcome = match answers {
                Ok(answers) => {
                    let read = |it: &FetchAnswer| {
                        Some((
                            it.next.checked_sub(range.start)?,
                            RangeDigest::decode(&it.data)?.payload_bytes,
                        ))
                    };
                    if let Some((records, bytes)) = answers.values().filter_map(read).max() {
                        worker.pace_records(records, bytes)?;
                    }
                    comparison.on_answers(&state.leader.node, generation, answers)
                }
                Err(stalled) => Err(stalled),
            };
            let Err(stalled) = outcome else {
                stalled_since.clear();
                continue;
            };
            let mut must_wait = false;
            for (node, why) in stalled {
                let since = *stalled_since.entry(node.clone()).or_insert(asked_at);
                match self.gives_up(&node, &why, answered_at - since) {
                    true => comparison.leave_out(node, why),
                    false => must_wait = true,
                }
            }
            if must_wait {
                std::thread::sleep(RETRY_PAUSE);
                self.cluster.refresh();
            }
        }
        Ok(Some(comparison))
    }

    /// Asks all `nodes` at once.
    fn ask<'n>(
        &self,
        worker: &mut Worker,
        nodes: impl Iterator<Item = &'n NodeId>,
        at: LogAt,
        range: &Range<u64>,
    ) -> Result<BTreeMap<NodeId, FetchAnswer>, Stalled> {
        let mut send = |node| {
            if let Some(GivenUp::Lost(exit, reason)) = self.given_up.lock().get(node) {
                return Err(Fault::Fatal(CommandError::new(*exit, reason)));
            }
            worker
                .link(self.cluster, node)?
                .send_fetch(at, FetchForm::Digest, range.clone())
        };
        let sent: Vec<_> = nodes.map(|node| (node, send(node))).collect();
        let (mut answers, mut stalled) = (BTreeMap::new(), Stalled::new());
        let timeout = self.timeout.max(MIN_ANSWER_TIMEOUT);
        for (node, sent) in sent {
            match sent.and_then(|()| worker.link(self.cluster, node)?.receive_fetched(timeout)) {
                Ok(answer) => _ = answers.insert(node.clone(), answer),
                Err(Fault::Transient(why)) => stalled.push((node.clone(), why)),
                Err(Fault::Fatal(why)) => {
                    self.given_up
                        .lock()
                        .insert(node.clone(), GivenUp::Lost(why.exit, why.message.clone()));
                    stalled.push((node.clone(), why));
                }
            }
        }
        stalled.iter().for_each(|(node, _)| worker.drop_link(node));
        stalled.is_empty().then_some(answers).ok_or(stalled)
    }

    /// Whether to go on without a replica that has been stalled for `waited`.
    fn gives_up(&self, node: &NodeId, why: &CommandError, waited: Duration) -> bool {
        let (mut given_up, is_silent) = (self.given_up.lock(), why.exit == Exit::Unreachable);
        let timeout = match given_up.get(node) {
            Some(GivenUp::Lost(..)) => return true,
            Some(GivenUp::Slow) if !is_silent => SHORT_TIMEOUT.min(self.timeout),
            _ => self.timeout,
        };
        if waited >= timeout {
            let how = match is_silent {
                true => GivenUp::Lost(why.exit, why.message.clone()),
                false => GivenUp::Slow,
            };
            given_up.insert(node.clone(), how);
        }
        waited >= timeout
    }
}
