//! Client connections: their streams, requests and subscriptions.
//!
//! Bounds: frames of 64 KiB before a stream has authenticated and 16 MiB after; unanswered requests
//! and unsent answers of a stream; request bytes in flight of a connection. Past the last three the
//! stream is not read, and flow control holds the client back. Bytes of incomplete frames are bounded
//! by connection and by core: a stream that exceeds that is refused.

mod access;
mod acks;
mod answers;
mod at_leader;
mod auth;
mod batch;
mod cache;
mod events;
mod group;
mod group_status;
mod hand_over;
mod held;
mod inspect;
mod isolation;
mod publish;
mod quota;
mod requests;
mod reservations;
mod room;
mod stream;
mod subscribe;
mod subscriptions;
mod trim;
mod usage;
mod watch;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::{NameMap, NameSet};
use felix_uring_machines::client_session::{
    CacheRoutes, ClientHabits, ConnectionClose, ConnectionSession, WatchResumes,
};
use felix_uring_machines::quota::Direction;
use felix_uring_machines::scheduler::Activity;
use felix_uring_machines::stop::NextWrite;
use felix_uring_protocol::wire::client::messages::GroupRecords;

use super::context::{Admission, Context, LastWrite, Timer, Waiter};
use super::forwarding::{ForwardEnd, ForwardWork, Forwards};
use super::host::{Host, Network};
use super::links::Links;
use super::replication::Leader;
use crate::metrics::{CloseReason as ClosedBy, ConnectionRole};
use crate::shared::CountedPool;
use crate::transport::{ConnId, StreamId, StreamMap};
use auth::Identity;
use stream::{Stream, StreamState};
use subscriptions::Subscriptions;

#[derive(Default)]
pub(super) struct Clients {
    /// Streams are boxed: the table of a client's dozens of streams is half empty.
    conns: NameMap<ConnId, (Connection, StreamMap<Box<StreamState>>)>,
    shared: Shared,
    accepted: u64,
}

/// What the streams of all connections share.
#[derive(Default)]
struct Shared {
    access: access::Schedule,
    acks: acks::AckScratch,
    /// Its clones count the streams that wait for the key of their token.
    awaiting_keys: Rc<()>,
    subscriptions: Subscriptions,
    answers: answers::Answers,
    usage: usage::Usage,
    /// Bytes reserved for the rest of incomplete frames.
    reserved_bytes: usize,
    /// Streams that are not read until their answers have left.
    backlogged: NameSet<(ConnId, StreamId)>,
    isolated: Option<isolation::Isolated>,
    hand_overs: hand_over::HandOvers,
}

struct Connection {
    remote: SocketAddr,
    session: ConnectionSession,
    /// Unique among the connections of all cores.
    serial: u64,
    /// Lives as long as the connection, which tells the consumer groups whether a member is still there.
    presence: Arc<()>,
    /// Of the stream that authenticated last: the others mostly show the same token.
    last_identity: Option<Rc<Identity>>,
    access: access::ConnectionAccess,
    /// One for each tenant that has authenticated on it.
    admissions: Vec<Admission>,
    /// Bytes of publishes and cache operations that are not answered.
    in_flight_bytes: usize,
    /// Bytes of incomplete frames.
    buffered_bytes: usize,
    /// Bytes reserved for the rest of those frames.
    reserved_bytes: usize,
    /// Streams that are not read until something is answered.
    paused: Vec<StreamId>,
    waiting: answers::Waiting,
    usage: usage::ConnectionUsage,
    last_write: LastWrite,
    next_write: NextWrite,
    habits: ClientHabits,
    pool: Option<CountedPool>,
    last_subscription_id: u64,
    cache_routes: CacheRoutes,
    watch_resumes: WatchResumes,
}

impl Connection {
    fn resume_paused(&mut self, cx: &mut Context<impl Host>, id: ConnId) {
        if self.in_flight_bytes < cx.settings.client_in_flight_bytes {
            cx.read_again
                .extend(self.paused.drain(..).map(|it| (id, it)));
        }
    }
}

/// The parts that a request needs to reach the owner of its shard.
pub(super) struct Router<'a> {
    pub leader: &'a mut Leader,
    pub links: &'a mut Links,
    pub forwards: &'a mut Forwards,
}

impl Clients {
    pub(super) fn handle_connected(
        &mut self,
        cx: &mut Context<impl Host>,
        conn: ConnId,
        remote: SocketAddr,
    ) {
        cx.metrics.connections_opened.inc(ConnectionRole::Client);
        let mut session = ConnectionSession::new(cx.mono, cx.settings.auth_timeout);
        if cx.is_draining {
            session.begin_drain(cx.mono, cx.settings.drain_patience);
        }
        if let Some(at) = session.deadline() {
            cx.timers.push(at, Timer::ClientConn { conn });
        }
        let client = Connection {
            remote,
            session,
            serial: u64::from(cx.index) << 48 | self.accepted,
            presence: Arc::new(()),
            last_identity: None,
            access: access::ConnectionAccess::default(),
            admissions: Vec::new(),
            in_flight_bytes: 0,
            buffered_bytes: 0,
            reserved_bytes: 0,
            paused: Vec::new(),
            waiting: Default::default(),
            usage: Default::default(),
            last_write: LastWrite::default(),
            next_write: NextWrite::default(),
            habits: ClientHabits::default(),
            pool: None,
            last_subscription_id: 0,
            cache_routes: CacheRoutes::default(),
            watch_resumes: WatchResumes::default(),
        };
        self.accepted += 1;
        self.conns.insert(conn, (client, StreamMap::default()));
        cx.metrics.client_connections.set(self.conns.len() as u64);
    }

    pub(super) fn handle_stream_opened(
        &mut self,
        cx: &Context<impl Host>,
        conn: ConnId,
        stream: StreamId,
        bi: bool,
    ) {
        if let Some((client, streams)) = self.conns.get_mut(&conn) {
            streams.insert(stream, Box::new(StreamState::new(cx, bi)));
            if client.habits.on_stream_opened(bi, streams.len()) {
                client.pool = Some(cx.state.client_pools.add(client.remote));
            }
        }
    }

    pub(super) fn handle_outcome(
        &mut self,
        cx: &mut Context<impl Host>,
        work: ForwardWork,
        end: ForwardEnd,
    ) {
        match work {
            ForwardWork::Publish(_, publish) => self.publish_forwarded(cx, publish, end),
            ForwardWork::Cache(_, request) => self.cache_forwarded(cx, *request, end),
        }
    }

    /// The client reads no more of a stream.
    pub(super) fn handle_stream_stopped(
        &mut self,
        cx: &mut Context<impl Host>,
        id: (ConnId, StreamId),
    ) {
        self.shared.subscriptions.handle_stream_stopped(cx, id);
        cx.recount_unread(id);
        self.respond(cx, id, 0, |stream| {
            stream.state.session.on_client_deaf();
            if let Some(poll) = stream.state.poll.take() {
                cancel_poll(stream.cx, poll);
                // Goes nowhere, but the stream is owed nothing afterwards.
                stream.answer(GroupRecords {
                    records: Vec::new(),
                    request_id: 0,
                });
            }
        });
    }

    pub(super) fn handle_stream_timer(
        &mut self,
        cx: &mut Context<impl Host>,
        id: (ConnId, StreamId),
    ) {
        self.respond(cx, id, 0, |stream| {
            stream.state.has_timer = false;
            stream.retry_authentication();
            stream.retry_opening();
            stream.review_hand_over();
            stream.state.session.on_time(stream.cx.mono);
        });
    }

    pub(super) fn handle_timer(&mut self, cx: &mut Context<impl Host>, conn: ConnId) {
        self.handle_access_timer(cx, conn);
        let Some((client, streams)) = self.conns.get_mut(&conn) else {
            return;
        };
        let owed = streams.values().map(|it| it.session.owed()).sum();
        let Some(close) = client.session.poll_close(cx.mono, owed) else {
            return;
        };
        tracing::debug!(remote = %client.remote, why = close.reason(), "closing a client connection");
        cx.metrics.connections_closed.inc(match close {
            ConnectionClose::AuthenticationTimeout => ClosedBy::ClientAuthTimeout,
            ConnectionClose::ShuttingDown => ClosedBy::ClientDraining,
        });
        self.handle_closed(cx, conn);
        let reason = match close {
            ConnectionClose::ShuttingDown if !cx.is_draining => "cut off from the cluster",
            _ => close.reason(),
        };
        cx.pump.close(conn, close.code(), reason.as_bytes(), cx.now);
    }

    pub(super) fn handle_closed(&mut self, cx: &mut Context<impl Host>, conn: ConnId) {
        if let Some((mut client, streams)) = self.conns.remove(&conn) {
            self.shared.access.forget(conn, &mut client.access);
            cx.metrics.client_connections.set(self.conns.len() as u64);
            self.shared.usage.release(&mut client.usage);
            self.shared.reserved_bytes -= client.reserved_bytes;
            cx.forget_unread(conn);
            self.shared.subscriptions.handle_closed(cx, conn);
            for poll in streams.values().filter_map(|it| it.poll) {
                cancel_poll(cx, poll);
            }
        }
    }

    /// From now on no new work is taken; what is owed is answered.
    pub(super) fn drain(&mut self, cx: &mut Context<impl Host>, patience: Duration) {
        self.shared.subscriptions.end_watches(cx);
        for (client, streams) in self.conns.values_mut() {
            client.session.begin_drain(cx.mono, patience);
            streams.values_mut().for_each(|it| it.session.begin_drain());
        }
    }

    /// The stop is cut short. Answers keep their order, so a publish without an outcome would also withhold those
    /// behind it.
    pub(super) fn time_out_publishes(&mut self, cx: &mut Context<impl Host>) {
        let mut owing = Vec::new();
        for (conn, (_, streams)) in &self.conns {
            let streams = streams.iter().filter(|(_, state)| state.session.owed() > 0);
            owing.extend(streams.map(|(stream, _)| (*conn, *stream)));
        }
        let all_late_at = cx.mono + cx.settings.stream_limits.answer_timeout;
        for id in owing {
            self.respond(cx, id, 0, |stream| {
                stream.state.session.on_time(all_late_at)
            });
        }
    }

    pub(super) fn conn_ids(&self) -> impl Iterator<Item = ConnId> + '_ {
        self.conns.keys().copied()
    }

    pub(super) fn next_writes(&self) -> impl Iterator<Item = &NextWrite> {
        self.conns.values().map(|(client, _)| &client.next_write)
    }

    pub(super) fn subscriptions(&self) -> &Subscriptions {
        &self.shared.subscriptions
    }

    pub(super) fn subscriptions_mut(&mut self) -> &mut Subscriptions {
        &mut self.shared.subscriptions
    }

    pub(super) fn owns(&self, conn: ConnId) -> bool {
        self.conns.contains_key(&conn)
    }

    pub(super) fn connections(&self) -> usize {
        self.conns.len()
    }

    /// The bytes of incomplete frames, and those reserved for their rest.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.shared.usage.buffered.total() + self.shared.reserved_bytes
    }

    /// Answers on a stream, releases the request's bytes and resumes the connection's paused streams.
    fn respond<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: (ConnId, StreamId),
        bytes: usize,
        answer: impl FnOnce(&mut Stream<'_, H>),
    ) {
        if let Some((conn, usage)) = self.with_stream(cx, id, answer) {
            conn.in_flight_bytes -= bytes;
            usage.recount(conn);
            conn.resume_paused(cx, id.0);
        }
    }

    /// Gives a stream an input, if it still exists, and carries out what its session decides.
    fn with_stream<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: (ConnId, StreamId),
        input: impl FnOnce(&mut Stream<'_, H>),
    ) -> Option<(&mut Connection, &mut usage::Usage)> {
        let (conn, streams) = self.conns.get_mut(&id.0)?;
        let Some(state) = streams.get_mut(&id.1) else {
            return Some((conn, &mut self.shared.usage));
        };
        let mut stream = Stream {
            cx,
            id,
            conn,
            state,
            shared: &mut self.shared,
        };
        let sent_before = stream.cx.metrics.client_bytes_out.get();
        input(&mut stream);
        stream.run_actions();
        let sent = stream.cx.metrics.client_bytes_out.get() - sent_before;
        stream.count_bytes(Direction::Out, sent);
        let tenant = stream.conn.usage.tenant;
        stream.cx.charge_bytes(tenant, Activity::Answering, sent);
        if stream.state.session.is_ended() {
            stream.drop_held();
            stream.count_buffered(0);
            stream.count_reserved(0);
            stream.count_unserved(0);
            if let Some(poll) = streams.remove(&id.1).and_then(|it| it.poll) {
                cancel_poll(cx, poll);
            }
            if streams.is_empty() && conn.pool.take().is_some() {
                self.shared.subscriptions.reclaim_all(cx, id.0);
            }
        } else if let (false, Some(at)) = (state.has_timer, state.session.next_deadline()) {
            state.has_timer = true;
            let (conn, stream) = id;
            cx.timers.push(at, Timer::ClientStream { conn, stream });
        }
        self.shared.usage.recount(conn);
        Some((conn, &mut self.shared.usage))
    }
}

/// A poll that nobody waits for must not claim records.
fn cancel_poll(cx: &mut Context<impl Host>, id: u64) {
    if let Some(Waiter::Group(poll)) = cx.waiter(id) {
        cx.cancel(poll.core, &poll.shard.clone(), id);
    }
}
