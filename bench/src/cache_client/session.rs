//! A client that sends cache requests on one QUIC stream.
//!
//! It uses quinn on one tokio thread, so that the broker's own QUIC driver, which is under test, is not also the
//! client.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use felix_uring_client::{Connection, Stream};
use felix_uring_protocol::wire::client::messages::{
    Answer, CacheDelete, CacheGet, CachePut, CacheWatch, CounterAdd, CounterGet, Message,
};
use felix_uring_protocol::wire::client::{Blob, Features, ToClient, encode_message};
use felix_uring_server::local_cluster::Cluster;

use crate::client::{ReadPlan, refusal_text};

/// After this long without an answer, a request fails.
const PATIENCE: Duration = Duration::from_secs(10);
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The most watches on one connection: few enough to stay below a broker's default limit on QUIC streams.
pub(crate) const WATCHES_OF_A_CONNECTION: usize = 200;

/// The broker and cache to send requests to, and the prefix of the keys.
#[derive(Clone)]
pub(crate) struct CachePlan {
    pub broker: ReadPlan,
    /// Keeps this run's keys apart from those of applications and of earlier runs.
    pub key_prefix: String,
}

impl CachePlan {
    pub(crate) fn of(cluster: &Cluster, node: usize) -> Result<Self> {
        Ok(Self {
            broker: ReadPlan::of(cluster, node)?,
            key_prefix: "key".into(),
        })
    }
}

/// An authenticated QUIC stream that carries one cache request at a time.
pub(crate) struct Session {
    stream: Stream,
    plan: CachePlan,
    next_request: u64,
}

/// The outcome of a request.
pub(crate) enum Reply {
    Done,
    Value(Option<Bytes>),
    Sum(Option<i64>),
    Refused(String),
}

pub(crate) async fn connect(plan: &CachePlan) -> Result<Connection> {
    connect_with(plan, Features::ERROR_CODES, IDLE_TIMEOUT).await
}

pub(crate) async fn connect_with(
    plan: &CachePlan,
    features: Features,
    idle_timeout: Duration,
) -> Result<Connection> {
    let broker = &plan.broker;
    let addr = broker.host_port(broker.addr).into();
    Ok(Connection::to(addr, broker.pool(idle_timeout), broker.login(features)?).await?)
}

/// Sends a request about a key, with the session's tenant, namespace, cache and next request id.
macro_rules! request {
    ($self:ident, $name:ident, $key:expr $(, $field:ident: $value:expr)*) => {{
        $self.next_request += 1;
        let request = $name {
            tenant_id: $self.plan.broker.names.tenant.clone(),
            namespace: $self.plan.broker.names.namespace.clone(),
            cache: $self.plan.broker.names.stream.clone(),
            key: $key,
            request_id: $self.next_request.into(),
            $($field: $value,)*
        };
        $self.reply(&request).await
    }};
}

impl Session {
    pub(crate) async fn open(plan: &CachePlan, connection: &Connection) -> Result<Self> {
        let opened = tokio::time::timeout(PATIENCE, connection.open()).await;
        Ok(Self {
            stream: opened
                .context("no answer in time")?
                .context("the token was not accepted")?,
            plan: plan.clone(),
            next_request: 0,
        })
    }

    pub(crate) async fn ask<M: Message>(&mut self, message: &M) -> Result<Answer> {
        let frame = encode_message(message).context("a request cannot be encoded")?;
        self.exchange(frame).await
    }

    pub(crate) async fn exchange(&mut self, frame: Bytes) -> Result<Answer> {
        self.stream.send(frame).await;
        tokio::time::timeout(PATIENCE, self.answer())
            .await
            .context("no answer in time")?
    }

    pub(crate) async fn answer(&mut self) -> Result<Answer> {
        match self.stream.answers.next().await? {
            ToClient::Answer(answer) => Ok(answer),
            other => bail!("not an answer: {other:?}"),
        }
    }

    async fn reply<M: Message>(&mut self, message: &M) -> Result<Reply> {
        Ok(match self.ask(message).await? {
            Answer::CacheOk(_) | Answer::PlainOk(_) => Reply::Done,
            Answer::CacheValue(value) => Reply::Value(value.value.map(|blob| blob.0)),
            Answer::CounterValue(sum) => Reply::Sum(sum.value),
            Answer::ErrorAnswer(error) => Reply::Refused(refusal_text(&error.into())),
            other => bail!("an unexpected answer: {other:?}"),
        })
    }

    pub(crate) async fn get(&mut self, key: u64) -> Result<Reply> {
        request!(self, CacheGet, self.name_of(key))
    }

    /// Gets a key's value. A refusal is an error.
    pub(crate) async fn value_of(&mut self, key: &str) -> Result<Option<Bytes>> {
        match request!(self, CacheGet, key.to_owned())? {
            Reply::Value(value) => Ok(value),
            Reply::Refused(why) => bail!("{key} cannot be read: {why}"),
            Reply::Done | Reply::Sum(_) => bail!("the answer does not match the request"),
        }
    }

    pub(crate) async fn sum(&mut self, key: u64) -> Result<Reply> {
        request!(self, CounterGet, self.name_of(key))
    }

    pub(crate) async fn put(&mut self, key: u64, value: Bytes) -> Result<Reply> {
        request!(self, CachePut, self.name_of(key), value: Blob(value), ttl_ms: None)
    }

    pub(crate) async fn delete(&mut self, key: u64) -> Result<Reply> {
        request!(self, CacheDelete, self.name_of(key))
    }

    pub(crate) async fn add(&mut self, key: u64, delta: i64) -> Result<Reply> {
        request!(self, CounterAdd, self.name_of(key), delta: delta)
    }

    /// Watches a key; `answer` then returns its changes. Start a connection's watches one at a time: each assumes that
    /// the broker's next unidirectional QUIC stream is meant for it.
    pub(crate) async fn watch(&mut self, connection: &Connection, key: u64) -> Result<()> {
        let request = CacheWatch {
            tenant_id: self.plan.broker.names.tenant.clone(),
            namespace: self.plan.broker.names.namespace.clone(),
            cache: self.plan.broker.names.stream.clone(),
            key: Some(self.name_of(key)),
            prefix: None,
            shard: None,
            from_offset: None,
            retained: false,
            subscription_id: None,
        };
        match self.ask(&request).await? {
            Answer::CacheWatchStarted(watch) => {
                self.stream.answers = connection.accept_events(watch.subscription_id).await?
            }
            other => bail!("the watch was refused: {other:?}"),
        }
        Ok(())
    }

    fn name_of(&self, key: u64) -> String {
        format!("{}-{key:08}", self.plan.key_prefix)
    }
}
