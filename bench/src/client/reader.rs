//! Reading a shard back from a running cluster, as any subscriber would.
//!
//! Follows `not_leader` redirects to the leader, subscribes from the benchmark's first acknowledged offset, and stops
//! at the tail that the broker reports on subscribing. All acknowledged records lie below that tail.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_protocol::wire::client::messages::{
    Answer, Message, OwnedKind, ShardOwners, StartAt, StreamShards, Topology,
};
use felix_uring_protocol::wire::client::{
    encode_message, Features, FrameReader, ReadLimits, ToClient,
};
use felix_uring_protocol::wire::routing::Routing;
use felix_uring_server::quic::{ConnId, Pump, PumpEvent, ReadEnd, StreamId};
use shard_executor::rt;

use super::gaps::Gaps;
use super::load::{load_pump, on_core, wait};
use super::protocol::{auth_message, next_frame, FelixNames};
use super::spec::{LoadError, Progress};
use crate::remote::{resolve, Layout};

/// The read fails if the broker is silent for this long.
const PATIENCE: Duration = Duration::from_secs(15);
/// Replaces `PATIENCE` in `follow_shard`, where records flow steadily and silence suggests a lost leader.
const FOLLOW_TIMEOUT: Duration = Duration::from_millis(250);
/// The most redirects that are followed.
const MAX_REDIRECTS: usize = 4;

/// The broker to connect to, and the credentials.
#[derive(Debug, Clone)]
pub struct ReadPlan {
    /// Any broker of the cluster.
    pub addr: SocketAddr,
    /// The server name expected in the broker's TLS certificate.
    pub server_name: String,
    /// The TLS configuration, with the trusted CA.
    pub tls: Arc<rustls::ClientConfig>,
    /// Tenant, stream and token.
    pub names: FelixNames,
}

/// A stream's shard count and routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamWidth {
    /// The number of shards.
    pub shards: u32,
    /// How a key selects a shard.
    pub routing: Routing,
}

/// Asks a broker how many shards the stream has.
pub fn fetch_width(plan: &ReadPlan) -> Result<StreamWidth, LoadError> {
    let plan = plan.clone();
    on_core("reader", None, async move || {
        let names = plan.names.clone();
        let mut session = ReadSession::connect(&plan, plan.addr, PATIENCE).await?;
        let request = StreamShards {
            tenant_id: names.tenant,
            namespace: names.namespace,
            stream: names.stream.clone(),
            request_id: 1,
        };
        match session.ask(request).await? {
            Answer::StreamShardsView(view) if view.shards > 0 => Ok(StreamWidth {
                shards: view.shards,
                routing: view.routing.map_or(Routing::Modulo, Routing::from),
            }),
            Answer::StreamShardsView(_) => Err(LoadError::Refused(format!(
                "there is no stream {:?}; name one with --stream",
                names.stream
            ))),
            other => Err(unexpected(&other)),
        }
    })
}

/// Asks a broker for the client address of each shard's owner.
pub fn fetch_owners(plan: &ReadPlan) -> Result<Vec<Option<SocketAddr>>, LoadError> {
    Ok(fetch_layout(plan, OwnedKind::Stream)?
        .owner_addrs()
        .collect())
}

/// Asks a broker for all brokers, and for the owner of each shard.
pub(crate) fn fetch_layout(plan: &ReadPlan, kind: OwnedKind) -> Result<Layout, LoadError> {
    let plan = plan.clone();
    on_core("reader", None, async move || {
        let names = plan.names.clone();
        let mut session = ReadSession::connect(&plan, plan.addr, PATIENCE).await?;
        let request = ShardOwners {
            tenant_id: names.tenant,
            namespace: names.namespace,
            name: names.stream,
            kind,
            request_id: 1,
        };
        let owners = match session.ask(request).await? {
            Answer::ShardOwnersView(view) => view.owners,
            other => return Err(unexpected(&other)),
        };
        let mut brokers = std::collections::BTreeMap::new();
        if let Answer::TopologyView(view) = session.ask(Topology {}).await? {
            brokers.extend(
                view.brokers
                    .into_iter()
                    .map(|broker| (broker.node_id, broker.addr)),
            );
        }
        brokers.extend(
            owners
                .iter()
                .filter_map(|owner| owner.node_id.clone().zip(owner.addr.clone())),
        );
        Ok(Layout {
            brokers: brokers
                .into_iter()
                .map(|(node, addr)| (node, resolve(&addr).ok()))
                .collect(),
            owners: owners.into_iter().map(|owner| owner.node_id).collect(),
        })
    })
}

/// Reads a shard from `from` to its current tail, calls `each` for every record, and returns `state`.
pub fn read_shard<S: Send + 'static>(
    plan: &ReadPlan,
    shard: u32,
    from: u64,
    mut state: S,
    each: fn(&mut S, u64, &[u8]),
) -> Result<S, LoadError> {
    let plan = plan.clone();
    on_core("reader", None, async move || {
        let (mut session, end) = subscribe(&plan, shard, from, PATIENCE).await?;
        session
            .read_events(from, end, &mut |offset, payload| {
                each(&mut state, offset, payload)
            })
            .await?;
        Ok(state)
    })
}

/// Reads each of `shards` from offset 0 to its current tail, again and again, until `is_over`. Returns the bytes of
/// payload, which are those of one record of each at least.
pub(crate) fn replay_shards(
    plan: ReadPlan,
    shards: Vec<u32>,
    is_over: Arc<AtomicBool>,
) -> Result<u64, LoadError> {
    on_core("replay", None, async move || {
        let start =
            |shard| rt::spawn_local(replay_shard(plan.clone(), shard, Arc::clone(&is_over)));
        let mut bytes = 0;
        for reader in Vec::from_iter(shards.into_iter().map(start)) {
            bytes += reader.await?;
        }
        Ok(bytes)
    })
}

async fn replay_shard(
    plan: ReadPlan,
    shard: u32,
    is_over: Arc<AtomicBool>,
) -> Result<u64, LoadError> {
    let mut bytes = 0;
    let (mut session, end) = subscribe(&plan, shard, 0, PATIENCE).await?;
    let mut count = |_, payload: &[u8]| bytes += payload.len() as u64;
    session.read_events(0, end.min(1), &mut count).await?;
    while !is_over.load(Ordering::Relaxed) {
        let (mut session, end) = subscribe(&plan, shard, 0, PATIENCE).await?;
        session.is_cancelled = Some(Arc::clone(&is_over));
        session.read_events(0, end, &mut count).await?;
    }
    Ok(bytes)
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
    on_core("reader", None, async move || {
        let mut fault = None;
        while !run.is_ending() && fault.is_none() {
            let from = next;
            let Ok((mut session, _)) = subscribe(&plan, shard, from, FOLLOW_TIMEOUT).await else {
                rt::sleep(FOLLOW_TIMEOUT / 10).await;
                continue;
            };
            let mut each = |offset, _: &[u8]| {
                if offset != next {
                    fault = Some(format!(
                        "a subscriber of shard {shard} got offset {offset} in place of {next}"
                    ));
                }
                next = offset + 1;
                gaps.note(shard, Instant::now());
            };
            // A read error or timeout may mean that the leader was lost, so the loop subscribes again.
            let _ = session.read_events(from, u64::MAX, &mut each).await;
        }
        fault.map_or(Ok(()), |fault| Err(LoadError::Setup(fault)))
    })
}

/// Subscribes at the shard's leader. Returns the session and the shard's current tail.
async fn subscribe(
    plan: &ReadPlan,
    shard: u32,
    from: u64,
    timeout: Duration,
) -> Result<(ReadSession, u64), LoadError> {
    let mut addr = plan.addr;
    for _ in 0..MAX_REDIRECTS {
        let mut session = ReadSession::connect(plan, addr, timeout).await?;
        let request = plan.names.subscribe(shard, StartAt::Offset(from));
        match session.ask(request).await? {
            Answer::Subscribed(answer) => {
                let end = answer.live_offset.ok_or_else(|| {
                    LoadError::Setup("the broker did not report the log end offset".into())
                })?;
                return Ok((session, end));
            }
            Answer::NotLeader(owner) => {
                let next = owner.addr.and_then(|addr| resolve(&addr).ok());
                addr = next.ok_or_else(|| LoadError::Unreachable {
                    addr,
                    reason: format!("{} leads the shard, at no address", owner.node_id),
                })?;
            }
            other => return Err(unexpected(&other)),
        }
    }
    Err(LoadError::Unreachable {
        addr,
        reason: "the brokers send readers of the shard to each other".into(),
    })
}

fn unexpected(answer: &Answer) -> LoadError {
    match answer {
        Answer::ErrorAnswer(error) => {
            let code = error.code.as_ref().map_or("no code", |code| code.name());
            LoadError::Refused(format!("{code}: {}", error.message))
        }
        Answer::SubscribeCursorError(error) => LoadError::Refused(format!(
            "offset {} is not held any more; the log begins at {}",
            error.requested, error.available
        )),
        other => LoadError::Setup(format!("an unexpected {}", other.type_name())),
    }
}

/// One connection with one authenticated request stream.
struct ReadSession {
    /// Once this flag is true, `read_events` returns early.
    is_cancelled: Option<Arc<AtomicBool>>,
    pump: Pump,
    alarm: rt::Alarm,
    addr: SocketAddr,
    conn: ConnId,
    request: StreamId,
    answers: FrameReader,
    events: FrameReader,
    last_input: Instant,
    timeout: Duration,
}

impl ReadSession {
    async fn connect(
        plan: &ReadPlan,
        addr: SocketAddr,
        timeout: Duration,
    ) -> Result<Self, LoadError> {
        let (mut pump, dial, endpoints) = load_pump(&plan.tls, [addr.is_ipv4()].into_iter())?;
        let now = Instant::now();
        let conn = pump
            .connect(endpoints[0], addr, &plan.server_name, dial, now)
            .map_err(LoadError::setup)?;
        pump.flush(now);
        let mut session = Self {
            is_cancelled: None,
            pump,
            alarm: rt::Alarm::new(),
            addr,
            conn,
            // A placeholder id; the request stream is opened once the connection is up.
            request: StreamId::new(quinn_proto::Side::Client, quinn_proto::Dir::Bi, 0),
            answers: FrameReader::new(ReadLimits::AUTHENTICATED),
            events: FrameReader::new(ReadLimits::AUTHENTICATED),
            last_input: now,
            timeout,
        };
        while !session.turn().await? {}
        session.request = session.pump.open_bi(conn).map_err(LoadError::setup)?;
        let features = Features::ERROR_CODES | Features::REDIRECT;
        match session.ask(auth_message(&plan.names, features)).await? {
            Answer::AuthOk(_) | Answer::PlainOk(_) => Ok(session),
            other => Err(unexpected(&other)),
        }
    }

    /// Runs one turn of the QUIC driver. Returns true if the connection was established in it.
    async fn turn(&mut self) -> Result<bool, LoadError> {
        let mut is_up = false;
        let until = Instant::now() + Duration::from_millis(100);
        wait(&mut self.pump, &mut self.alarm, until).await;
        let now = Instant::now();
        self.pump.poll_io(now);
        while let Some(event) = self.pump.next_event() {
            match event {
                PumpEvent::Connected { .. } => is_up = true,
                PumpEvent::Readable { conn, stream } => {
                    self.last_input = now;
                    let reader = match stream == self.request {
                        true => &mut self.answers,
                        false => &mut self.events,
                    };
                    let end = self
                        .pump
                        .read_each(conn, stream, usize::MAX, |c| reader.push(c));
                    if let ReadEnd::Reset(code) = end {
                        return Err(self.gone(format!("a stream was reset with code {code}")));
                    }
                }
                PumpEvent::Closed { reason, .. } | PumpEvent::HandshakeFailed { reason, .. } => {
                    return Err(self.gone(reason.to_string()));
                }
                _ => {}
            }
        }
        self.pump.flush(Instant::now());
        if now > self.last_input + self.timeout {
            return Err(self.gone("no answer".into()));
        }
        rt::yield_if_needed().await;
        Ok(is_up)
    }

    fn gone(&self, reason: String) -> LoadError {
        LoadError::Unreachable {
            addr: self.addr,
            reason,
        }
    }

    async fn ask(&mut self, request: impl Message) -> Result<Answer, LoadError> {
        let request = encode_message(&request).map_err(LoadError::setup)?;
        self.pump
            .send(self.conn, self.request, request)
            .map_err(|e| self.gone(e.to_string()))?;
        self.pump.flush(Instant::now());
        self.last_input = Instant::now();
        loop {
            match next_frame(&mut self.answers).map_err(LoadError::setup)? {
                Some(ToClient::Answer(answer)) => return Ok(answer),
                Some(_) => return Err(LoadError::setup("an unexpected binary answer")),
                None => self.turn().await?,
            };
        }
    }

    async fn read_events(
        &mut self,
        from: u64,
        end: u64,
        each: &mut impl FnMut(u64, &[u8]),
    ) -> Result<(), LoadError> {
        let mut next = from;
        let is_set = |it: &Arc<AtomicBool>| it.load(Ordering::Relaxed);
        while next < end && !self.is_cancelled.as_ref().is_some_and(is_set) {
            while let Some(frame) = next_frame(&mut self.events).map_err(LoadError::setup)? {
                match frame {
                    ToClient::Events(batch) => {
                        let base = batch.base_offset.unwrap_or(next);
                        for (offset, payload) in (base..).zip(&batch.payloads) {
                            if offset < end {
                                each(offset, payload);
                            }
                        }
                        next = base + batch.payloads.len() as u64;
                    }
                    ToClient::Answer(Answer::EventStreamHello(_)) => {}
                    ToClient::Answer(other) => return Err(unexpected(&other)),
                    ToClient::Ack(_) => return Err(LoadError::setup("an ack without a publish")),
                }
            }
            if next < end {
                self.turn().await?;
            }
        }
        self.pump.close(self.conn, 0, b"done", Instant::now());
        self.pump.flush(Instant::now());
        Ok(())
    }
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `fetch_width`")]
pub fn ask_width(plan: &ReadPlan) -> Result<StreamWidth, LoadError> {
    fetch_width(plan)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `fetch_owners`")]
pub fn ask_owners(plan: &ReadPlan) -> Result<Vec<Option<SocketAddr>>, LoadError> {
    fetch_owners(plan)
}
