//! A client of one stream or cache: finds each shard's leader, and repeats requests over a failover.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::messages::{
    OwnedKind, ShardOwners, ShardOwnersView, StartAt, Subscribe, Topology, TopologyView,
};
use felix_uring_protocol::wire::client::{ErrorCode, Message, RetryClass, encode_message};
use futures_util::future::{LocalBoxFuture, select_ok};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;

use crate::clock::{Clock, ClockStop};
use crate::{Attempt, Connection, Fault, Login, Pool, Subscription};

const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);
/// After so long in a handshake, another broker is asked whether the shard has a new leader. The handshake goes on.
const DIAL_PATIENCE: Duration = Duration::from_millis(250);
/// Shards that are asked at once.
const PARALLEL_SHARDS: usize = 32;

/// A message with the tenant and namespace of a client, and its name in the first field.
#[macro_export]
macro_rules! request {
    ($client:expr, $message:ident { $name:ident, $($fields:tt)* }) => {
        $message {
            tenant_id: $client.name.tenant.to_string(),
            namespace: $client.name.namespace.to_string(),
            $name: $client.name.name.to_string(),
            $($fields)*
        }
    };
}

pub struct Client {
    pub name: Name,
    pool: Rc<Pool>,
    login: Arc<Login>,
    timeout: Duration,
    /// How long a request is repeated while its leader refuses it as `overloaded`.
    pub overload_timeout: Duration,
    clock: Clock,
    brokers: RefCell<BTreeMap<Rc<str>, Option<Rc<Connection>>>>,
    /// The address at which each shard is tried next.
    leaders: RefCell<BTreeMap<u32, Rc<str>>>,
}

/// An attempt that has failed, with the broker and the token that it used.
struct Failure {
    shard: u32,
    addr: Rc<str>,
    token_serial: u64,
    fault: Fault,
}

/// When the present series of failures began, by the client's clock.
#[derive(Default)]
pub struct Outage(Cell<Option<Duration>>);

impl Outage {
    pub fn end(&self) {
        self.0.set(None);
    }
}

pub fn encode(request: &impl Message) -> Attempt<Bytes> {
    encode_message(request).map_err(Fault::failed)
}

/// Does `work` for several shards at once, and returns the results in order.
pub async fn each_shard<S, T, E>(
    shards: impl IntoIterator<Item = S>,
    work: impl AsyncFn(S) -> Result<T, E>,
) -> Result<Vec<T>, E> {
    stream::iter(shards)
        .map(|shard| work(shard))
        .buffered(PARALLEL_SHARDS)
        .try_collect()
        .await
}

impl Client {
    /// `seeds` are the client addresses of one or more brokers. A shard that is not served is tried for `timeout`.
    pub fn new(
        name: Name,
        pool: Rc<Pool>,
        login: Arc<Login>,
        seeds: &[impl ToString],
        timeout: Duration,
    ) -> Self {
        let brokers = seeds.iter().map(|seed| (seed.to_string().into(), None));
        Self {
            name,
            pool,
            login,
            timeout,
            overload_timeout: timeout,
            clock: Clock::new(),
            brokers: RefCell::new(brokers.collect()),
            leaders: RefCell::default(),
        }
    }

    /// A client with the same login and knowledge of the cluster that uses `pool`.
    pub fn through(&self, pool: Rc<Pool>) -> Self {
        let seeds = Vec::from_iter(self.brokers.borrow().keys().cloned());
        let login = Arc::clone(&self.login);
        Self {
            leaders: self.leaders.clone(),
            overload_timeout: self.overload_timeout,
            ..Self::new(self.name.clone(), pool, login, &seeds, self.timeout)
        }
    }

    /// Learns the brokers and the leaders from the first seed that answers. Without it, the client begins at a seed and
    /// follows redirects. Returns the brokers' addresses.
    pub async fn discover(&self) -> Attempt<Vec<Rc<str>>> {
        let kind = match self.name.kind {
            ShardKind::Stream => OwnedKind::Stream,
            ShardKind::Cache => OwnedKind::Cache,
        };
        let owners = encode(&request!(
            self,
            ShardOwners {
                name,
                kind,
                request_id: 0
            }
        ))?;
        // A refusal says more than another broker's silence.
        let refusal = Cell::new(None);
        let ask = async |seed: Rc<str>| {
            let answers = self
                .in_time(async {
                    let broker = self.connection(&seed).await?;
                    let topology: TopologyView = broker.call(encode(&Topology {})?).await?;
                    Ok((
                        topology,
                        broker.call::<ShardOwnersView>(owners.clone()).await?,
                    ))
                })
                .await;
            if let Err(fault @ (Fault::Refused(_) | Fault::Untrusted(_) | Fault::Fatal(_))) =
                &answers
            {
                refusal.set(Some(fault.clone()));
            }
            answers.map(|it| (seed, it))
        };
        let seeds = Vec::from_iter(self.brokers.borrow().keys().cloned());
        let first = select_ok(seeds.into_iter().map(|it| Box::pin(ask(it)))).await;
        let (seed, (topology, view)) = first.map_err(|last| refusal.take().unwrap_or(last))?.0;
        if view.owners.is_empty() {
            return Err(Fault::Missing(format!("there is no {}", self.name)));
        }
        let leaders = view.owners.iter();
        let leaders = leaders.map(|owner| self.note_broker(owner.addr.as_deref().unwrap_or(&seed)));
        self.leaders.replace((0..).zip(leaders).collect());
        let brokers = topology.brokers.iter();
        Ok(brokers
            .map(|broker| self.note_broker(&broker.addr))
            .collect())
    }

    /// Returns the one copy of the address, which all its shards share.
    fn note_broker(&self, addr: &str) -> Rc<str> {
        let mut brokers = self.brokers.borrow_mut();
        let known = brokers.get_key_value(addr);
        let addr = known.map_or_else(|| addr.into(), |(known, _)| Rc::clone(known));
        brokers.entry(Rc::clone(&addr)).or_default();
        addr
    }

    fn open_connection(&self, addr: &str) -> Option<Rc<Connection>> {
        let connection = self.brokers.borrow().get(addr)?.clone();
        connection.filter(|connection| connection.link.is_open())
    }

    /// The connection to one broker, which is made again if it has ended.
    pub async fn connection(&self, addr: &str) -> Attempt<Rc<Connection>> {
        if let Some(connection) = self.open_connection(addr) {
            return Ok(connection);
        }
        let addr = self.note_broker(addr);
        let pool = Rc::clone(&self.pool);
        let connect = Connection::to(Rc::clone(&addr), pool, Arc::clone(&self.login));
        let new = self.in_time(connect).await?;
        // Another request may have waited for the same handshake.
        let connection = self.open_connection(&addr).unwrap_or_else(|| Rc::new(new));
        let mut brokers = self.brokers.borrow_mut();
        brokers.insert(addr, Some(Rc::clone(&connection)));
        Ok(connection)
    }

    /// [`Self::connection`], but does not wait out the handshake with a dead leader.
    async fn connection_to_leader(&self, addr: &Rc<str>) -> Attempt<Rc<Connection>> {
        if let Some(connection) = self.open_connection(addr) {
            return Ok(connection);
        }
        let connect = Box::pin(self.connection(addr));
        if self.brokers.borrow().len() == 1 {
            return connect.await;
        }
        let silent = || Fault::Lost(format!("{addr}: timed out"));
        // All shards of a dead leader share one wait.
        let patience = DIAL_PATIENCE.saturating_sub(self.pool.slot(addr)?.dialling_for());
        let connected = self.clock.timeout(patience, connect).await;
        connected.ok_or_else(silent)?
    }

    /// Ends the QUIC streams that are kept for later requests, which makes room in a shared pool.
    pub fn end_idle_streams(&self) {
        self.brokers
            .borrow_mut()
            .values_mut()
            .for_each(|connection| *connection = None);
    }

    /// Closes all connections of the pool, which ends their subscriptions and polls at once.
    pub async fn close(&self) {
        self.pool.close().await;
    }

    /// All shards, or the chosen one. Call [`Self::discover`] first.
    pub fn shards(&self, chosen: Option<u32>) -> Attempt<Range<u32>> {
        let count = self.leaders.borrow().len() as u32;
        match chosen {
            None => Ok(0..count),
            Some(shard) if shard < count => Ok(shard..shard + 1),
            Some(_) => Err(Fault::Missing(format!(
                "{} has the shards 0 to {}",
                self.name,
                count - 1
            ))),
        }
    }

    /// Runs `work`, which blocks this thread, as a write to a pager does. Its time counts towards no timeout.
    pub fn blocking<T>(&self, work: impl FnOnce() -> T) -> T {
        let _stop = self.stop_clock();
        work()
    }

    /// For an owner that does not poll the client's requests for a while. That time counts towards no timeout.
    pub fn stop_clock(&self) -> ClockStop<'_> {
        self.clock.stop()
    }

    /// Awaits something other than a broker in an attempt of [`Self::at_leader`], without prolonging the outage.
    pub async fn aside<T>(&self, outage: &Outage, wait: impl Future<Output = T>) -> T {
        let began = self.clock.now();
        let result = wait.await;
        let waited = self.clock.since(began);
        outage.0.set(outage.0.get().map(|since| since + waited));
        result
    }

    pub async fn in_time<T>(&self, attempt: impl Future<Output = Attempt<T>>) -> Attempt<T> {
        let late = || Fault::Lost(format!("waited for {} s", self.timeout.as_secs()));
        self.clock
            .timeout(self.timeout, attempt)
            .await
            .ok_or_else(late)?
    }

    /// Repeats `attempt` at the shard's leader until it succeeds, cannot succeed, or has failed for the timeout.
    /// An attempt that makes progress ends the outage.
    pub async fn at_leader<T>(
        &self,
        shard: u32,
        attempt: impl AsyncFnMut(&Connection, &Outage) -> Attempt<T>,
    ) -> Attempt<T> {
        self.at_leader_within(self.timeout, shard, attempt).await
    }

    /// [`Self::at_leader`] that gives up after an outage of `timeout`.
    pub async fn at_leader_within<T>(
        &self,
        timeout: Duration,
        shard: u32,
        mut attempt: impl AsyncFnMut(&Connection, &Outage) -> Attempt<T>,
    ) -> Attempt<T> {
        let outage = Outage::default();
        loop {
            let leader = self.leaders.borrow().get(&shard).cloned();
            let addr = leader.unwrap_or_else(|| self.other_than("".into()));
            let token_serial = self.login.current().serial;
            let tried = async { attempt(&*self.connection_to_leader(&addr).await?, &outage).await };
            let fault = match tried.await {
                Ok(done) => return Ok(done),
                Err(fault) => fault,
            };
            let failure = Failure {
                shard,
                addr,
                token_serial,
                fault,
            };
            self.prepare_retry(failure, &outage, timeout).await?;
        }
    }

    /// Chooses the next broker and pauses, or returns the fault if it is final. Boxed, so that it is compiled once and
    /// takes no room in a request that succeeds.
    fn prepare_retry<'a>(
        &'a self,
        failure: Failure,
        outage: &'a Outage,
        mut timeout: Duration,
    ) -> LocalBoxFuture<'a, Attempt<()>> {
        let Failure {
            shard,
            addr,
            token_serial,
            fault,
        } = failure;
        Box::pin(async move {
            let since = outage.0.get().unwrap_or_else(|| self.clock.now());
            outage.0.set(Some(since));
            let failed_for = self.clock.since(since);
            if fault.has_code(ErrorCode::Overloaded) {
                timeout = timeout.min(self.overload_timeout);
            }
            if failed_for >= timeout {
                return Err(match fault {
                    Fault::Lost(why) => Fault::Lost(format!("shard {shard}: {why}")),
                    other => other,
                });
            }
            if fault.is_about_token() {
                let renewal = self.login.wait_for_other_than(token_serial);
                if self.clock.timeout(self.timeout, renewal).await == Some(true) {
                    return Ok(());
                }
            }
            if !fault.is_transient() {
                return Err(fault);
            }
            let mut pause = (failed_for / 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
            let next = match &fault {
                Fault::Refused(it) if it.class() == Some(RetryClass::RetryAfter) => {
                    let wanted_ms = it.detail.as_ref().and_then(|it| it.retry_after_ms);
                    pause = wanted_ms.map_or(pause, Duration::from_millis).min(timeout);
                    addr
                }
                Fault::Moved(Some(leader)) => self.note_broker(leader),
                _ => self.other_than(addr),
            };
            tracing::debug!(shard, ?fault, %next, "trying again");
            self.leaders.borrow_mut().insert(shard, next);
            tokio::time::sleep(pause).await;
            Ok(())
        })
    }

    /// Any broker names the leader. A random one, since some may be cut off and name an old leader forever.
    fn other_than(&self, addr: Rc<str>) -> Rc<str> {
        use rand::seq::IteratorRandom;
        let other = self
            .brokers
            .borrow()
            .keys()
            .filter(|it| **it != addr)
            .choose(&mut rand::rng())
            .cloned();
        other.unwrap_or(addr)
    }

    /// Subscribes at `broker`, in an attempt of [`Self::at_leader`].
    pub async fn subscribe(
        &self,
        broker: &Connection,
        shard: u32,
        start: StartAt,
    ) -> Attempt<Subscription> {
        let request = request!(
            self,
            Subscribe {
                stream,
                subscription_id: None,
                start: Some(start),
                shard: Some(shard),
                queue_capacity: None,
                end: None
            }
        );
        // The wait for earlier subscriptions has no limit: their answers queue behind the events of a backlog.
        let _turn = broker.link.subscribes.acquire().await;
        let subscribe = broker.subscribe(encode(&request)?);
        let answer = self.in_time(async { Ok(subscribe.await) }).await;
        // The event stream of a late answer would never be read, and would fill the connection's window.
        answer.inspect_err(|_| broker.quic().close(0u32.into(), b""))?
    }

    /// The answer of the shard's leader to a request that may be repeated.
    pub async fn call<A: Message + DeserializeOwned>(
        &self,
        shard: u32,
        request: &impl Message,
    ) -> Attempt<A> {
        let frame = encode(request)?;
        self.at_leader(shard, async |broker, _| {
            self.in_time(broker.call(frame.clone())).await
        })
        .await
    }

    /// The answer of the shard's leader to a write that must not be repeated once it may have been applied.
    pub(crate) async fn call_once<A: Message + DeserializeOwned>(
        &self,
        shard: u32,
        request: &impl Message,
    ) -> Attempt<A> {
        let frame = encode(request)?;
        let attempt = async |broker: &Connection, _: &Outage| {
            let is_sent = Cell::new(false);
            let call = broker.call_noting(frame.clone(), &is_sent);
            match self.in_time(call).await {
                Err(fault) if is_sent.get() && fault.is_unknown() => {
                    Err(Fault::Unknown(Box::new(fault)))
                }
                answer => answer,
            }
        };
        self.at_leader(shard, attempt).await
    }
}
