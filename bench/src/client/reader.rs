//! Reading a shard back from a running cluster, as any subscriber would.
//!
//! Follows `not_leader` redirects to the leader, subscribes from the benchmark's first acknowledged offset, and stops
//! at the tail that the broker reports on subscribing. All acknowledged records lie below that tail.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use felix_uring_client::{
    Attempt, Client, Connection, Dialler, Fault, Login, Pool, Subscription, encode,
};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Namespace, ShardKind, StreamName, TenantId};
use felix_uring_protocol::wire::client::messages::{
    OwnedKind, ShardOwners, ShardOwnersView, StartAt, StreamShards, StreamShardsView, Topology,
    TopologyView,
};
use felix_uring_protocol::wire::client::{Features, ToClient};
use felix_uring_protocol::wire::routing::Routing;
use futures_util::future::try_join_all;

use super::address::{HostAddr, ServerName};
use super::gaps::Gaps;
use super::layout::Layout;
use super::protocol::{FelixNames, auth_message, refusal_text};
use super::spec::{LoadError, Progress};
use super::token_file::TokenFile;
use crate::runtime::block_on;

/// The read fails if the broker is silent for this long.
const PATIENCE: Duration = Duration::from_secs(15);
/// Replaces `PATIENCE` in `follow_shard`, where records flow steadily and silence suggests a lost leader.
const FOLLOW_TIMEOUT: Duration = Duration::from_millis(250);
/// That of the published clients.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// The broker to connect to, and the credentials.
#[derive(Debug, Clone)]
pub(crate) struct ReadPlan {
    /// Any broker of the cluster.
    pub addr: SocketAddr,
    /// The server name expected in the broker's TLS certificate.
    pub server_name: ServerName,
    /// The TLS configuration, with the trusted CA.
    pub tls: Arc<rustls::ClientConfig>,
    /// Tenant, stream and token.
    pub names: FelixNames,
}

impl ReadPlan {
    pub(crate) fn login(&self, features: Features) -> Attempt<Arc<Login>> {
        Login::new(auth_message(&self.names, Features::ERROR_CODES | features))
    }

    pub(crate) fn pool(&self, idle_timeout: Duration) -> Rc<Pool> {
        let fixed_name = match &self.server_name {
            ServerName::Fixed(name) => Some(name.clone()),
            ServerName::Host(_) => None,
        };
        Pool::exclusive(Dialler::new(
            Arc::clone(&self.tls),
            fixed_name,
            idle_timeout,
        ))
    }

    /// What a [`Dialler`] of this plan is given to reach `addr`.
    pub(crate) fn host_port(&self, addr: SocketAddr) -> String {
        match &self.server_name {
            ServerName::Host(hosts) if let Some(host) = hosts.get(&addr) => {
                format!("{host}:{}", addr.port())
            }
            _ => addr.to_string(),
        }
    }

    /// A client of the stream that begins at `addr`.
    fn client(&self, timeout: Duration) -> Attempt<Client> {
        self.client_at(&[self.addr], None, timeout)
    }

    pub(crate) fn client_at(
        &self,
        seeds: &[SocketAddr],
        token_file: Option<TokenFile>,
        timeout: Duration,
    ) -> Attempt<Client> {
        let name = Name {
            kind: ShardKind::Stream,
            tenant: TenantId::new(&self.names.tenant).map_err(Fault::failed)?,
            namespace: Namespace::new(&self.names.namespace).map_err(Fault::failed)?,
            name: StreamName::new(&self.names.stream).map_err(Fault::failed)?,
        };
        let login = self.login(Features::REDIRECT | Features::SUBSCRIPTION_LAGGED)?;
        if let Some(file) = token_file {
            login.renew_from(move || file.read());
        }
        let seeds: Vec<_> = seeds.iter().map(|seed| self.host_port(*seed)).collect();
        Ok(Client::new(
            name,
            self.pool(IDLE_TIMEOUT),
            login,
            &seeds,
            timeout,
        ))
    }

    /// Does `work` on a thread of its own, since the caller may be in a runtime already.
    fn run<T: Send>(&self, work: impl AsyncFnOnce() -> Attempt<T> + Send) -> Result<T, LoadError> {
        let run = || block_on(async { Ok(work().await) });
        let ended = std::thread::scope(|scope| scope.spawn(run).join());
        let ended = ended.map_err(|_| LoadError::setup("a reader panicked"))?;
        ended
            .map_err(LoadError::setup)?
            .map_err(|fault| self.load_error(fault))
    }

    /// Puts `questions` to the broker at `addr`, once.
    fn ask<T: Send>(
        &self,
        questions: impl AsyncFnOnce(&Connection) -> Attempt<T> + Send,
    ) -> Result<T, LoadError> {
        self.run(async || {
            let client = self.client(PATIENCE)?;
            let broker = client.connection(&self.host_port(self.addr)).await?;
            let answers = client.in_time(questions(&broker)).await;
            client.close().await;
            answers
        })
    }

    fn load_error(&self, fault: Fault) -> LoadError {
        match fault {
            Fault::Lost(_) | Fault::Moved(_) | Fault::Unknown(_) | Fault::Untrusted(_) => {
                LoadError::Unreachable {
                    addr: self.addr,
                    reason: fault.to_string(),
                }
            }
            Fault::Refused(refusal) => LoadError::Refused(refusal_text(&refusal)),
            Fault::OutOfRange(_)
            | Fault::Missing(_)
            | Fault::Invalid(_)
            | Fault::Deleted(_)
            | Fault::UnknownProducer
            | Fault::Unsupported => LoadError::Refused(fault.to_string()),
            Fault::Fatal(error) => LoadError::setup(error),
        }
    }
}

/// A stream's shard count and routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamWidth {
    /// The number of shards.
    pub shards: u32,
    /// How a key selects a shard.
    pub routing: Routing,
}

/// Asks a broker how many shards the stream has.
pub(crate) fn fetch_width(plan: &ReadPlan) -> Result<StreamWidth, LoadError> {
    let names = &plan.names;
    let request = StreamShards {
        tenant_id: names.tenant.clone(),
        namespace: names.namespace.clone(),
        stream: names.stream.clone(),
        request_id: 1,
    };
    let view: StreamShardsView = plan.ask(async |broker| broker.call(encode(&request)?).await)?;
    if view.shards == 0 {
        return Err(LoadError::Refused(format!(
            "there is no stream {:?}; name one with --stream",
            names.stream
        )));
    }
    Ok(StreamWidth {
        shards: view.shards,
        routing: view.routing.map_or(Routing::Modulo, Routing::from),
    })
}

/// Asks a broker for the client address of each shard's owner.
pub(crate) fn fetch_owners(plan: &ReadPlan) -> Result<Vec<Option<SocketAddr>>, LoadError> {
    Ok(fetch_layout(plan, OwnedKind::Stream)?
        .owner_addrs()
        .collect())
}

/// Asks a broker for all brokers, and for the owner of each shard.
pub(crate) fn fetch_layout(plan: &ReadPlan, kind: OwnedKind) -> Result<Layout, LoadError> {
    let names = plan.names.clone();
    let request = ShardOwners {
        tenant_id: names.tenant,
        namespace: names.namespace,
        name: names.stream,
        kind,
        request_id: 1,
    };
    plan.ask(async |broker| {
        let ShardOwnersView { owners, .. } = broker.call(encode(&request)?).await?;
        let TopologyView { brokers } = broker.call(encode(&Topology {})?).await?;
        let listed = brokers
            .into_iter()
            .map(|broker| (broker.node_id, broker.addr));
        let leading = owners
            .iter()
            .filter_map(|owner| owner.node_id.clone().zip(owner.addr.clone()));
        let (mut brokers, mut advertised) = (BTreeMap::new(), Vec::new());
        for (node, addr) in BTreeMap::from_iter(listed.chain(leading)) {
            let resolved = HostAddr::resolve(&addr).ok();
            brokers.insert(node, resolved.as_ref().map(|it| it.addr));
            advertised.extend(resolved);
        }
        Ok(Layout {
            brokers,
            advertised,
            owners: owners.into_iter().map(|owner| owner.node_id).collect(),
        })
    })
}

/// Reads a shard from `from` to its current tail, calls `each` for every record, and returns `state`.
pub(crate) fn read_shard<S: Send + 'static>(
    plan: &ReadPlan,
    shard: u32,
    from: u64,
    mut state: S,
    each: fn(&mut S, u64, &[u8]),
) -> Result<S, LoadError> {
    plan.run(async || {
        let visit = |offset, payload: &[u8]| {
            each(&mut state, offset, payload);
            ControlFlow::Continue(())
        };
        read(plan.client(PATIENCE)?, shard, from, Until::Tail, visit).await
    })?;
    Ok(state)
}

/// Reads each of `shards` from its start to its current tail, again and again, until `is_over`. Returns the bytes of
/// payload, which are those of one record of each at least.
pub(crate) fn replay_shards(
    plan: ReadPlan,
    shards: Vec<u32>,
    is_over: Arc<AtomicBool>,
) -> Result<u64, LoadError> {
    let replay = async |shard| -> Attempt<u64> {
        let mut bytes = 0;
        loop {
            let count = |_, payload: &[u8]| {
                bytes += payload.len() as u64;
                if is_over.load(Ordering::Relaxed) {
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            };
            let client = plan.client(PATIENCE)?;
            let start = client.bounds(shard).await?.start;
            read(client, shard, start, Until::Tail, count).await?;
            if is_over.load(Ordering::Relaxed) {
                return Ok(bytes);
            }
        }
    };
    let bytes = plan.run(async || try_join_all(shards.into_iter().map(&replay)).await)?;
    Ok(bytes.into_iter().sum())
}

/// Reads a shard from `next` on, across changes of leader, and passes each record's arrival time to `gaps`, which
/// measures pauses in delivery. Ends once the load (`run`) is ending and no more records arrive.
pub(crate) fn follow_shard(
    plan: ReadPlan,
    shard: u32,
    mut next: u64,
    gaps: Arc<Gaps>,
    run: Arc<Progress>,
) -> Result<(), LoadError> {
    plan.run(async || {
        let mut misplaced = None;
        while !run.is_ending() {
            let from = next;
            let visit = |offset, _: &[u8]| {
                if offset != next {
                    misplaced = Some(offset);
                    return ControlFlow::Break(());
                }
                next += 1;
                gaps.note(shard, Instant::now());
                ControlFlow::Continue(())
            };
            // An error or a timeout may mean that the leader was lost, so the loop subscribes again.
            let _ = read(
                plan.client(FOLLOW_TIMEOUT)?,
                shard,
                from,
                Until::Silence,
                visit,
            )
            .await;
            if let Some(offset) = misplaced {
                return Err(Fault::failed(format!(
                    "a subscriber of shard {shard} got offset {offset} in place of {next}"
                )));
            }
            tokio::time::sleep(FOLLOW_TIMEOUT / 10).await;
        }
        Ok(())
    })
}

/// Where a read ends.
enum Until {
    /// At the tail that the shard has when the read begins.
    Tail,
    /// With an error, once nothing has arrived for the client's timeout.
    Silence,
}

/// Subscribes at the shard's leader, gives `visit` each record with its offset, and closes the client.
async fn read(
    client: Client,
    shard: u32,
    from: u64,
    until: Until,
    mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
) -> Attempt<()> {
    let start = StartAt::Offset(from);
    let subscribed = client.at_leader(shard, async |broker, _| {
        client.subscribe(broker, shard, start).await
    });
    let Subscription {
        mut events,
        live_offset,
    } = subscribed.await?;
    let end = match until {
        Until::Tail => live_offset
            .ok_or_else(|| Fault::failed("the broker did not report the log end offset"))?,
        Until::Silence => u64::MAX,
    };
    let mut next = from;
    while next < end {
        let batch = match client.in_time(events.next()).await? {
            ToClient::Events(batch) => batch,
            other => return Err(Fault::of(other)),
        };
        let base = batch.base_offset.unwrap_or(next);
        next = base + batch.payloads.len() as u64;
        let mut records = (base..end).zip(&batch.payloads);
        if records.any(|(offset, payload)| visit(offset, payload).is_break()) {
            break;
        }
    }
    client.close().await;
    Ok(())
}
