//! Measures the failover pause of requests other than publishes. For each `Operation`, one client repeats the request.
//!
//! These clients use their own stream and cache, because `failover` expects only its publishers' records in its main
//! stream.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use felix_uring_protocol::ids::{Name, NodeId};
use felix_uring_protocol::wire::client::Features;
use felix_uring_protocol::wire::client::messages::{Answer, CacheCondition};
use felix_uring_server::local_cluster::{Cluster, NAMESPACE, ShardedSpec, TENANT};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cache_client::{CachePlan, IDLE_TIMEOUT, Session, connect_with};
use crate::client::{Gaps, Progress, resolve};
use crate::cluster::move_leader;
use crate::runtime::block_on;
use crate::tenants::kinds::request;
use crate::wait::PATIENCE;

/// The name of both the stream and the cache.
const NAME: &str = "operations";
/// The value or payload of every request, in base64.
const VALUE: &str = "dmFsdWU=";
const PERIOD: Duration = Duration::from_millis(50);
/// The timeout of a handshake or request, after which the client reconnects to the surviving broker.
const TIMEOUT: Duration = Duration::from_millis(250);
/// Records that the consumer group's client publishes when it has none left to consume.
const BACKLOG: usize = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Operation {
    CachePut,
    CacheGet,
    CounterAdd,
    ConditionalPut,
    Commit,
    StateGet,
    GroupPollAck,
    SubscribeLatest,
}

impl Operation {
    const ALL: [Self; 8] = [
        Self::CachePut,
        Self::CacheGet,
        Self::CounterAdd,
        Self::ConditionalPut,
        Self::Commit,
        Self::StateGet,
        Self::GroupPollAck,
        Self::SubscribeLatest,
    ];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::CachePut => "cache put",
            Self::CacheGet => "cache get",
            Self::CounterAdd => "counter add",
            Self::ConditionalPut => "conditional put",
            Self::Commit => "commit",
            Self::StateGet => "state get",
            Self::GroupPollAck => "group poll, ack",
            Self::SubscribeLatest => "new subscription",
        }
    }
}

/// The layout of both the stream and the cache.
pub(super) fn sharded_spec() -> ShardedSpec {
    ShardedSpec {
        replicas: 3,
        consistency: Some("quorum".into()),
        ..ShardedSpec::new(NAME, 1)
    }
}

/// Makes a broker the leader of the stream and the cache.
pub(super) fn move_to(cluster: &Cluster, node: usize) -> Result<()> {
    let leader = NodeId::new(cluster.node(node).node_id())?;
    for kind in ["stream", "cache"] {
        let shard = Name::parse_shard(&format!("{kind}/{TENANT}/{NAMESPACE}/{NAME}/0"));
        let shard = shard.context("not the name of a shard")?;
        move_leader(cluster, &shard, &leader)?;
    }
    Ok(cluster.etcd().context("no etcd")?.wait_in_sync(PATIENCE)?)
}

/// The times between the successes of each operation.
pub(super) struct Pauses(BTreeMap<Operation, Arc<Gaps>>);

impl Pauses {
    pub(super) fn new() -> Self {
        Self(Operation::ALL.map(|it| (it, Arc::default())).into())
    }

    /// Returns an operation that has not succeeded since `then`, if there is any.
    pub(super) fn waiting_since(&self, then: Instant) -> Option<Operation> {
        let mut all = self.0.iter();
        all.find_map(|(operation, gaps)| (gaps.moved_since(then) == 0).then_some(*operation))
    }

    pub(super) fn longest_s(&self) -> BTreeMap<Operation, f64> {
        let all = self.0.iter();
        all.map(|(operation, gaps)| (*operation, gaps.longest().as_secs_f64()))
            .collect()
    }

    /// Runs the clients until `run` ends. `plan` must name a broker that will not be killed.
    pub(super) fn measure(&self, plan: &CachePlan, run: &Progress) -> Result<()> {
        block_on(async {
            for (operation, gaps) in &self.0 {
                tokio::task::spawn_local(repeat(*operation, plan.clone(), Arc::clone(gaps)));
            }
            while !run.is_ending() {
                sleep(PERIOD).await;
            }
            Ok(())
        })
    }
}

enum Outcome {
    Done,
    /// The operation has not succeeded; retry it at the same broker.
    Again,
    Redirected(SocketAddr),
}

async fn repeat(operation: Operation, entry: CachePlan, gaps: Arc<Gaps>) {
    let (mut plan, mut client) = (entry.clone(), None);
    loop {
        if client.is_none() {
            client = timeout(TIMEOUT, OperationClient::connect(&plan))
                .await
                .ok()
                .and_then(Result::ok);
        }
        let outcome = match &mut client {
            Some(client) => client.perform(operation).await.ok(),
            None => None,
        };
        match outcome {
            Some(Outcome::Done) => {
                gaps.note(0, Instant::now());
                // Closing the connection ends the subscription.
                client.take_if(|_| operation == Operation::SubscribeLatest);
            }
            Some(Outcome::Again) => {}
            Some(Outcome::Redirected(addr)) => (plan.broker.addr, client) = (addr, None),
            None => (plan.broker.addr, client) = (entry.broker.addr, None),
        }
        sleep(PERIOD).await;
    }
}

struct OperationClient {
    session: Session,
    request_id: u64,
    condition: CacheCondition,
}

impl OperationClient {
    async fn connect(plan: &CachePlan) -> Result<Self> {
        let connection = connect_with(plan, Features::REDIRECT, IDLE_TIMEOUT).await?;
        Ok(Self {
            session: Session::open(plan, &connection).await?,
            request_id: 0,
            condition: CacheCondition::Absent,
        })
    }

    /// Sends a request to the stream or the cache, and waits a short time for the answer.
    async fn send(&mut self, kind: &str, mut fields: Value) -> Result<Answer> {
        self.request_id += 1;
        fields["request_id"] = self.request_id.into();
        timeout(TIMEOUT, self.session.exchange(request(kind, NAME, fields))).await?
    }

    async fn perform(&mut self, operation: Operation) -> Result<Outcome> {
        let (kind, fields) = match operation {
            Operation::CachePut => ("cache_put", json!({"key": "key", "value": VALUE})),
            Operation::CacheGet => ("cache_get", json!({"key": "key"})),
            Operation::CounterAdd => ("counter_add", json!({"key": "counter", "delta": 1})),
            Operation::ConditionalPut => (
                "cache_put_if",
                json!({"key": "versioned", "value": VALUE, "condition": self.condition}),
            ),
            Operation::Commit => {
                let change = json!({"op": "put", "key": "key", "value": VALUE});
                let fields = json!({"entity_key": VALUE, "event": VALUE, "changes": [change]});
                ("commit", fields)
            }
            Operation::StateGet => ("state_get", json!({"entity_key": VALUE, "key": "key"})),
            Operation::GroupPollAck => (
                "group_poll",
                json!({"shard": 0, "group": "group", "max_records": 1}),
            ),
            Operation::SubscribeLatest => ("subscribe", json!({"shard": 0, "start": "latest"})),
        };
        let mut answer = self.send(kind, fields).await?;
        if let Answer::GroupRecords(polled) = &answer {
            answer = if let Some(record) = polled.records.first() {
                let ack = json!({"shard": 0, "group": "group", "offset": record.offset});
                self.send("group_ack", ack).await?
            } else {
                // The poll was empty. Publish more records, so that this client need not wait for the `Commit` client's
                // events.
                let batch = json!({"payloads": vec![VALUE; BACKLOG], "ack": "per_batch"});
                self.send("publish_batch", batch).await?
            };
        }
        Ok(match answer {
            Answer::CacheOk(_)
            | Answer::PlainOk(_)
            | Answer::CacheValue(_)
            | Answer::CounterValue(_)
            | Answer::CommitOk(_)
            | Answer::StateValue(_)
            | Answer::Subscribed(_) => Outcome::Done,
            Answer::CacheConditionResult(result) => {
                self.condition = result
                    .version
                    .map_or(CacheCondition::Absent, CacheCondition::Version);
                match result.applied {
                    true => Outcome::Done,
                    false => Outcome::Again,
                }
            }
            Answer::NotLeader(leader) => {
                let addr = leader.addr.and_then(|addr| resolve(&addr).ok());
                Outcome::Redirected(addr.context("the leader has no address")?)
            }
            _ => Outcome::Again,
        })
    }
}
