//! Measures the failover pause of requests other than publishes. For each kind, one client repeats the request.
//!
//! They use a stream and a cache of their own, so that the verified stream holds only the load's records.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{ensure, Context, Result};
use bytes::Bytes;
use felix_uring::cluster::{Cluster, ShardedSpec, NAMESPACE, TENANT};
use felix_uring::wire::client::messages::{
    AckMode, Answer, CacheCondition, CacheGet, CachePut, CachePutIf, Commit, CounterAdd, GroupAck,
    GroupPoll, PublishJsonBatch, StartAt, StateChange, StateGet, Subscribe,
};
use felix_uring::wire::client::{Blob, Features};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::cache::session::{connect, CachePlan, Session};
use crate::client::{Gaps, Progress};
use crate::lose::PATIENCE;
use crate::remote::resolve;

/// The name of both the stream and the cache.
const NAME: &str = "operations";
const PERIOD: Duration = Duration::from_millis(50);
/// The timeout of a handshake or request, after which the client reconnects to the surviving broker.
const TIMEOUT: Duration = Duration::from_millis(250);
/// Records that the group's client publishes when it has none left.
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

    pub fn label(self) -> &'static str {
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
    let etcd = cluster.etcd().context("no etcd")?;
    let (keys, to) = (etcd.keys()?, cluster.node(node).node_id());
    for kind in ["stream", "cache"] {
        let name = format!("{kind}/{TENANT}/{NAMESPACE}/{NAME}");
        let state = keys
            .get(&format!("shard/{name}/00000"))
            .with_context(|| format!("{name} has no shard"))?;
        let leader = state["leader"]["node"].as_str().context("no leader")?;
        if leader == to {
            continue;
        }
        let run = |flags: &[&str]| {
            let output = Command::new(std::env::current_exe()?)
                .args([
                    "broker-cluster",
                    "move",
                    &format!("{name}/0"),
                    "--yes",
                    "--wait",
                ])
                .args([
                    "--catalog",
                    &etcd.url(),
                    &format!("--timeout={}s", PATIENCE.as_secs()),
                ])
                .args(flags)
                .output()?;
            let said = String::from_utf8_lossy(&output.stderr);
            ensure!(
                output.status.success(),
                "{name} did not move to {to}: {said}"
            );
            Ok(())
        };
        let mut replicas = state["replicas"].as_array().into_iter().flatten();
        if !replicas.any(|it| it.get("node").unwrap_or(it) == to) {
            run(&["--from", leader, "--to", to])?;
        }
        run(&["--leader", to])?;
    }
    Ok(etcd.wait_in_sync(PATIENCE)?)
}

/// The times between the successes of each operation.
pub(super) struct Pauses(BTreeMap<Operation, Arc<Gaps>>);

impl Pauses {
    pub fn new() -> Self {
        Self(Operation::ALL.map(|it| (it, Arc::default())).into())
    }

    /// An operation that has not succeeded since then.
    pub fn waiting_since(&self, then: Instant) -> Option<Operation> {
        let mut all = self.0.iter();
        all.find_map(|(operation, gaps)| (gaps.moved_since(then) == 0).then_some(*operation))
    }

    pub fn longest_s(&self) -> BTreeMap<Operation, f64> {
        let all = self.0.iter();
        all.map(|(operation, gaps)| (*operation, gaps.longest().as_secs_f64()))
            .collect()
    }

    /// Runs the clients until the run ends. The plan names a broker that survives.
    pub fn measure(&self, plan: &CachePlan, run: &Progress) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            for (operation, gaps) in &self.0 {
                tokio::spawn(repeat(*operation, plan.clone(), Arc::clone(gaps)));
            }
            while !run.is_ending() {
                sleep(PERIOD).await;
            }
        });
        Ok(())
    }
}

enum Outcome {
    Done,
    /// The same broker is asked again.
    Again,
    Redirected(SocketAddr),
}

async fn repeat(operation: Operation, entry: CachePlan, gaps: Arc<Gaps>) {
    let (mut plan, mut client) = (entry.clone(), None);
    loop {
        if client.is_none() {
            client = timeout(TIMEOUT, Client::connect(&plan))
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
            Some(Outcome::Redirected(addr)) => (plan.addr, client) = (addr, None),
            None => (plan.addr, client) = (entry.addr, None),
        }
        sleep(PERIOD).await;
    }
}

struct Client {
    _connection: (quinn::Endpoint, quinn::Connection),
    session: Session,
    request_id: u64,
    condition: CacheCondition,
}

/// Sends a request to the stream or the cache, and waits a short time for the answer.
macro_rules! request {
    ($self:ident, $name:ident { $target:ident, $($fields:tt)* }) => {{
        let request = $name {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            $target: NAME.into(),
            $($fields)*
        };
        timeout(TIMEOUT, $self.session.ask(&request)).await??
    }};
}

fn blob() -> Blob {
    Blob(Bytes::from_static(b"value"))
}

impl Client {
    async fn connect(plan: &CachePlan) -> Result<Self> {
        let connection = connect(plan).await?;
        let features = Features::ERROR_CODES | Features::REDIRECT;
        Ok(Self {
            session: Session::open_with(plan, &connection.1, features).await?,
            _connection: connection,
            request_id: 0,
            condition: CacheCondition::Absent,
        })
    }

    fn next_id(&mut self) -> u64 {
        self.request_id += 1;
        self.request_id
    }

    async fn perform(&mut self, operation: Operation) -> Result<Outcome> {
        let (request_id, key) = (self.next_id(), "key".to_owned());
        let answer = match operation {
            Operation::CachePut => request!(
                self,
                CachePut {
                    cache,
                    key,
                    value: blob(),
                    ttl_ms: None,
                    request_id: Some(request_id)
                }
            ),
            Operation::CacheGet => request!(
                self,
                CacheGet {
                    cache,
                    key,
                    request_id: Some(request_id)
                }
            ),
            Operation::CounterAdd => request!(
                self,
                CounterAdd {
                    cache,
                    key: "counter".into(),
                    delta: 1,
                    request_id
                }
            ),
            Operation::ConditionalPut => request!(
                self,
                CachePutIf {
                    cache,
                    key: "versioned".into(),
                    value: blob(),
                    ttl_ms: None,
                    condition: self.condition,
                    request_id
                }
            ),
            Operation::Commit => request!(
                self,
                Commit {
                    stream,
                    entity_key: blob(),
                    event: blob(),
                    changes: vec![StateChange::Put { key, value: blob() }],
                    expected_offset: None,
                    shard: None,
                    request_id
                }
            ),
            Operation::StateGet => request!(
                self,
                StateGet {
                    stream,
                    entity_key: blob(),
                    key,
                    shard: None,
                    request_id
                }
            ),
            Operation::GroupPollAck => self.consume(request_id).await?,
            Operation::SubscribeLatest => request!(
                self,
                Subscribe {
                    stream,
                    subscription_id: None,
                    start: Some(StartAt::Latest),
                    shard: Some(0),
                    queue_capacity: None
                }
            ),
        };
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

    /// Polls one record and acknowledges it. It publishes its own, so that it does not depend on the commits.
    async fn consume(&mut self, request_id: u64) -> Result<Answer> {
        let group = || "group".to_owned();
        let polled = request!(
            self,
            GroupPoll {
                stream,
                shard: 0,
                group: group(),
                max_records: 1,
                wait_ms: 0,
                consumer: None,
                reclaim: false,
                visibility_ms: 0,
                request_id
            }
        );
        let Answer::GroupRecords(polled) = polled else {
            return Ok(polled);
        };
        let request_id = self.next_id();
        Ok(match polled.records.first() {
            Some(record) => request!(
                self,
                GroupAck {
                    stream,
                    shard: 0,
                    group: group(),
                    offset: record.offset,
                    request_id
                }
            ),
            None => request!(
                self,
                PublishJsonBatch {
                    stream,
                    payloads: vec![blob(); BACKLOG],
                    key: None,
                    shard: None,
                    ack: Some(AckMode::PerBatch),
                    request_id: Some(request_id)
                }
            ),
        })
    }
}
