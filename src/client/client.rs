//! A client of one stream or cache: finds each shard's leader, and repeats requests over a failover.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::messages::{
    OwnedKind, ShardOwners, ShardOwnersView, StartAt, Subscribe, Topology, TopologyView,
};
use felix_uring_protocol::wire::client::{Message, RetryClass, encode_message};
use futures_util::future::{join_all, select_ok};
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

use crate::clock::Clock;
use crate::{Attempt, Connection, Dialler, Fault, Subscription};

const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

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

/// All who need a broker at the same time share one attempt to connect.
type Dial = Rc<OnceCell<Attempt<Rc<Connection>>>>;

pub struct Client {
    pub name: Name,
    dialler: Dialler,
    timeout: Duration,
    clock: Clock,
    brokers: RefCell<BTreeMap<String, Dial>>,
    /// The address at which each shard is tried next.
    leaders: RefCell<BTreeMap<u32, String>>,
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

impl Client {
    /// `seeds` are the client addresses of one or more brokers. A shard that is not served is tried for `timeout`.
    pub fn new(name: Name, dialler: Dialler, seeds: &[impl ToString], timeout: Duration) -> Self {
        let brokers = seeds.iter().map(|seed| (seed.to_string(), Dial::default()));
        Self {
            name,
            dialler,
            timeout,
            clock: Clock::new(),
            brokers: RefCell::new(brokers.collect()),
            leaders: RefCell::default(),
        }
    }

    /// Learns the brokers and the leaders from the first seed that answers. Without it, the client begins at a seed and
    /// follows redirects.
    pub async fn discover(&self) -> Attempt<()> {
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
        let ask = async |seed: String| {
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
        for broker in topology.brokers {
            self.brokers.borrow_mut().entry(broker.addr).or_default();
        }
        let leaders = view
            .owners
            .into_iter()
            .map(|it| it.addr.unwrap_or_else(|| seed.clone()));
        self.leaders.replace((0..).zip(leaders).collect());
        Ok(())
    }

    /// The connection to one broker, which is made again if it has ended.
    pub async fn connection(&self, addr: &str) -> Attempt<Rc<Connection>> {
        let dial = {
            let mut brokers = self.brokers.borrow_mut();
            let dial = brokers.entry(addr.to_owned()).or_default();
            if dial
                .get()
                .is_some_and(|it| !it.as_ref().is_ok_and(|it| it.quic.close_reason().is_none()))
            {
                *dial = Dial::default();
            }
            Rc::clone(dial)
        };
        let connect = async || self.in_time(self.dialler.dial(addr)).await.map(Rc::new);
        dial.get_or_init(connect).await.clone()
    }

    pub async fn close(&self) {
        let brokers = self.brokers.take();
        let open = brokers.values().filter_map(|it| it.get()?.as_ref().ok());
        join_all(open.map(|connection| connection.close())).await;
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
        self.clock.stop_during(work)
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
        mut attempt: impl AsyncFnMut(&Connection, &Outage) -> Attempt<T>,
    ) -> Attempt<T> {
        let outage = Outage::default();
        loop {
            let leader = self.leaders.borrow().get(&shard).cloned();
            let addr = leader.unwrap_or_else(|| self.other_than(String::new()));
            let token_serial = self.dialler.login.current().serial;
            let fault =
                match async { attempt(&*self.connection(&addr).await?, &outage).await }.await {
                    Ok(done) => return Ok(done),
                    Err(fault) => fault,
                };
            let since = outage.0.get().unwrap_or_else(|| self.clock.now());
            outage.0.set(Some(since));
            let failed_for = self.clock.since(since);
            if failed_for >= self.timeout {
                return Err(match fault {
                    Fault::Lost(why) => Fault::Lost(format!("shard {shard}: {why}")),
                    other => other,
                });
            }
            if fault.is_about_token() {
                let renewal = self.dialler.login.wait_for_other_than(token_serial);
                if self.clock.timeout(self.timeout, renewal).await == Some(true) {
                    continue;
                }
            }
            if !fault.is_transient() {
                return Err(fault);
            }
            let mut pause = (failed_for / 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
            let next = match &fault {
                Fault::Refused(it) if it.class() == Some(RetryClass::RetryAfter) => {
                    let wanted_ms = it.detail.as_ref().and_then(|it| it.retry_after_ms);
                    pause = wanted_ms
                        .map_or(pause, Duration::from_millis)
                        .min(self.timeout);
                    addr
                }
                Fault::Moved(Some(leader)) => leader.clone(),
                _ => self.other_than(addr),
            };
            tracing::debug!(shard, ?fault, next, "trying again");
            self.leaders.borrow_mut().insert(shard, next);
            tokio::time::sleep(pause).await;
        }
    }

    /// Any broker names the leader. A random one, since some may be cut off and name an old leader forever.
    fn other_than(&self, addr: String) -> String {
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
        let _turn = broker.subscribes.acquire().await;
        let subscribe = broker.subscribe(encode(&request)?);
        let answer = self.in_time(async { Ok(subscribe.await) }).await;
        // The event stream of a late answer would never be read, and would fill the connection's window.
        answer.inspect_err(|_| broker.quic.close(0u32.into(), b""))?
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
}
