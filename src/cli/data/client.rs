//! A client of one stream or cache: finds each shard's leader, and repeats requests over a failover.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use felix_uring_protocol::auth::Credential;
use felix_uring_protocol::catalog::HostPort;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::messages::{
    Auth, OwnedKind, ShardOwners, ShardOwnersView, Topology, TopologyView,
};
use felix_uring_protocol::wire::client::{
    encode_message, ErrorCode, Features, Flags, Message, RetryClass,
};
use felix_uring_server::tls::admin::{client_config, system_client_config};
use futures_util::future::{join_all, select_ok};
use futures_util::{stream, StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

use super::connection::{quic_config, Attempt, Connection, Fault};
use super::{CommandError, Name, Result};
use crate::manage::seconds;

/// Shards that are asked at once.
const PARALLEL_SHARDS: usize = 32;
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// A message with the tenant and namespace of a client, and its name in the first field.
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
pub(super) use request;

// The variables are those of felixctl.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct ClientArgs {
    /// The client ports of one or more brokers, with commas between them
    #[arg(long, env = "FELIX_BROKERS", value_name = "HOST:PORT", value_delimiter = ',', value_parser = |it: &str| HostPort::parse(it.trim()))]
    addr: Vec<HostPort>,
    /// The authority of the brokers' certificates [default: this host's authorities]
    #[arg(long, env = "FELIX_CA_FILE", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The name in those certificates [default: each broker's host]
    #[arg(long, env = "FELIX_SERVER_NAME", value_name = "NAME")]
    server_name: Option<String>,
    /// A token of the tenant. Other users of this host can see a flag, so prefer the variable
    #[arg(long, env = "FELIX_AUTH_TOKEN", hide_env_values = true, value_parser = crate::token::credential)]
    token: Option<Credential>,
    /// How long to keep trying a shard that is not served
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = seconds)]
    timeout: u64,
}

/// All who need a broker at the same time share one attempt to connect.
type Dial = Rc<OnceCell<Attempt<Rc<Connection>>>>;

pub(super) struct Client {
    pub name: Name,
    config: quinn::ClientConfig,
    server_name: Option<String>,
    auth: Bytes,
    timeout: Duration,
    brokers: RefCell<BTreeMap<String, Dial>>,
    /// The address at which each shard is tried next.
    leaders: RefCell<Vec<String>>,
}

/// When the present series of failures began.
#[derive(Default)]
pub(super) struct Outage(Cell<Option<Instant>>);

impl Outage {
    pub(super) fn end(&self) {
        self.0.set(None);
    }
}

pub(super) fn encode(request: &impl Message) -> Attempt<Bytes> {
    encode_message(request).map_err(Fault::failed)
}

impl ClientArgs {
    /// Connects, does `work`, and closes the connections, which ends their subscriptions and polls at once.
    pub(super) async fn with<T>(
        &self,
        name: &Name,
        work: impl AsyncFnOnce(&Client) -> Result<T>,
    ) -> Result<T> {
        let client = self.client(name)?;
        let result = match client.discover().await {
            Ok(()) => work(&client).await,
            Err(error) => Err(error),
        };
        client.close().await;
        result
    }

    fn client(&self, name: &Name) -> Result<Client> {
        let token = self.token.as_ref().filter(|_| !self.addr.is_empty()).ok_or_else(|| CommandError::usage(
            "give --addr and --token, or set FELIX_BROKERS and FELIX_AUTH_TOKEN; for a local cluster, source the file env in its directory"))?;
        let tls = self
            .ca
            .as_deref()
            .map_or_else(system_client_config, client_config)
            .map_err(CommandError::usage)?;
        let (low, high) = Features::ALL.to_words();
        let auth = Auth {
            tenant_id: name.tenant.to_string(),
            token: token.expose().to_owned(),
            client_flags: Some(Flags::ALL.bits() & !Flags::EVENT_PUBLISHER.bits()),
            client_features: Some(low),
            client_features_hi: Some(high),
        };
        Ok(Client {
            name: name.clone(),
            config: quic_config(&tls)?,
            server_name: self.server_name.clone(),
            auth: encode(&auth)?,
            timeout: Duration::from_secs(self.timeout.max(1)),
            brokers: RefCell::new(
                self.addr
                    .iter()
                    .map(|it| (it.to_string(), Dial::default()))
                    .collect(),
            ),
            leaders: RefCell::default(),
        })
    }
}

impl Client {
    /// Learns the brokers and the leaders from the first given broker that answers.
    async fn discover(&self) -> Result<()> {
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
            if let Err(fault @ (Fault::Refused(_) | Fault::Fatal(..))) = &answers {
                refusal.set(Some(fault.clone()));
            }
            answers.map(|it| (seed, it))
        };
        let seeds = Vec::from_iter(self.brokers.borrow().keys().cloned());
        let first = select_ok(seeds.into_iter().map(|it| Box::pin(ask(it)))).await;
        let (seed, (topology, view)) = first.map_err(|last| refusal.take().unwrap_or(last))?.0;
        if view.owners.is_empty() {
            return Err(CommandError::usage(format!("there is no {}", self.name)));
        }
        for broker in topology.brokers {
            self.brokers.borrow_mut().entry(broker.addr).or_default();
        }
        let leaders = view
            .owners
            .into_iter()
            .map(|it| it.addr.unwrap_or_else(|| seed.clone()));
        self.leaders.replace(leaders.collect());
        Ok(())
    }

    async fn connection(&self, addr: &str) -> Attempt<Rc<Connection>> {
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
        let connect = async || {
            Connection::dial(
                addr,
                self.server_name.as_deref(),
                &self.config,
                self.auth.clone(),
            )
            .await
            .map(Rc::new)
        };
        dial.get_or_init(connect).await.clone()
    }

    async fn close(&self) {
        let brokers = self.brokers.take();
        let open = brokers.values().filter_map(|it| it.get()?.as_ref().ok());
        let close = async |it: &Rc<Connection>| {
            let sent = it.quic.stats().udp_tx.datagrams;
            let is_open = it.quic.close_reason().is_none();
            it.quic.close(0u32.into(), b"");
            while is_open && it.quic.stats().udp_tx.datagrams == sent {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        // A broker that misses the close notices by its idle timeout.
        let _ = tokio::time::timeout(LONGEST_PAUSE, join_all(open.map(close))).await;
    }

    /// All shards, or the chosen one.
    pub(super) fn shards(&self, chosen: Option<u32>) -> Result<Range<u32>> {
        let count = self.leaders.borrow().len() as u32;
        match chosen {
            None => Ok(0..count),
            Some(shard) if shard < count => Ok(shard..shard + 1),
            Some(_) => Err(CommandError::usage(format!(
                "{} has the shards 0 to {}",
                self.name,
                count - 1
            ))),
        }
    }

    pub(super) async fn in_time<T>(&self, attempt: impl Future<Output = Attempt<T>>) -> Attempt<T> {
        let late = |_| {
            Fault::Lost(format!(
                "waited for {} s (--timeout)",
                self.timeout.as_secs()
            ))
        };
        tokio::time::timeout(self.timeout, attempt)
            .await
            .map_err(late)?
    }

    /// Repeats `attempt` at the shard's leader until it succeeds, cannot succeed, or has failed for `--timeout`.
    /// An attempt that makes progress ends the outage.
    pub(super) async fn at_leader<T>(
        &self,
        shard: u32,
        mut attempt: impl AsyncFnMut(&Connection, &Outage) -> Attempt<T>,
    ) -> Attempt<T> {
        let outage = Outage::default();
        loop {
            let addr = self.leaders.borrow()[shard as usize].clone();
            let fault =
                match async { attempt(&*self.connection(&addr).await?, &outage).await }.await {
                    Ok(done) => return Ok(done),
                    Err(fault) => fault,
                };
            let since = outage.0.get().unwrap_or_else(Instant::now);
            outage.0.set(Some(since));
            let mut pause = (since.elapsed() / 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
            let next = match &fault {
                _ if since.elapsed() >= self.timeout || fault.has_code(ErrorCode::NotFound) => {
                    return Err(fault)
                }
                Fault::OutOfRange(_) | Fault::Fatal(..) => return Err(fault),
                Fault::Refused(it) if it.class() == Some(RetryClass::Fatal) => return Err(fault),
                Fault::Refused(it) if it.class() == Some(RetryClass::RetryAfter) => {
                    let wanted_ms = it.detail.as_ref().and_then(|it| it.retry_after_ms);
                    pause = wanted_ms
                        .map_or(pause, Duration::from_millis)
                        .min(self.timeout);
                    addr
                }
                Fault::Moved(Some(leader)) => leader.clone(),
                Fault::Moved(None) | Fault::Refused(_) | Fault::Lost(_) => self.other_than(addr),
            };
            tracing::debug!(shard, ?fault, next, "trying again");
            self.leaders.borrow_mut()[shard as usize] = next;
            tokio::time::sleep(pause).await;
        }
    }

    /// Any broker names the leader. A random one, since some may be cut off and name an old leader for ever.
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

    /// The answer of the shard's leader to a request that may be repeated.
    pub(super) async fn call<A: Message + DeserializeOwned>(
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

/// Does `work` for several shards at once, and returns the results in order.
pub(super) async fn each<S, T>(
    shards: impl IntoIterator<Item = S>,
    work: impl AsyncFn(S) -> Result<T>,
) -> Result<Vec<T>> {
    stream::iter(shards)
        .map(|it| work(it))
        .buffered(PARALLEL_SHARDS)
        .try_collect()
        .await
}
