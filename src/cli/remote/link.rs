//! Blocking connections to brokers' internal ports. One background thread runs QUIC for all of them.

use std::collections::btree_map::{BTreeMap, Entry};
use std::error::Error;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_client::{any_local, endpoint_for};
use felix_uring_machines::backup::Inquiry;
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::{CorrelationId, Generation, NodeId, ShardId};
use felix_uring_protocol::wire::internal::{
    BackupAnswer, BackupOp, BackupRequest, ErrorCode, FetchAnswer, FetchForm, FetchRequest,
    FrameReader, Hello, Message, ReadEvent, ReplicaLog, ShardRef, Text, encode, on_answer_event,
};
use felix_uring_server::race::first_success;
use felix_uring_server::tls::PeerTls;
use parking_lot::Mutex;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::workers::{Attempt, Fault};
use super::{CommandError, Exit};

/// The most requests of one link without an answer.
pub(crate) const IN_FLIGHT: usize = 16;
const IDLE_TIMEOUT_MS: u32 = 4000;
/// Covers a slow disk. A dead broker is noticed by the idle timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// In TLS 1.3 a server refuses a client's certificate only after the client has finished its handshake.
const VERDICT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an address is tried before the next one is tried too, as RFC 8305 suggests.
const HEAD_START: Duration = Duration::from_millis(250);
const RECEIVE_BUFFER_BYTES: usize = 8 << 20;

type AnyResult<T> = Result<T, Box<dyn Error>>;

pub(crate) struct Dialler {
    runtime: Handle,
    config: ClientConfig,
    me: NodeId,
    /// By local address: one for IPv4 and one for IPv6.
    endpoints: Mutex<BTreeMap<SocketAddr, Endpoint>>,
}

/// A connection on which the broker has accepted the greeting. It is closed when this is dropped.
pub(super) struct Greeted(Link);

/// One QUIC stream of a connection, with its own order of requests.
pub(crate) struct Link {
    node: NodeId,
    runtime: Handle,
    connection: Connection,
    requests: mpsc::Sender<[Bytes; 3]>,
    answers: mpsc::Receiver<ReadEvent>,
    next_id: u64,
    /// Requests that have had no answer, or a refusal.
    unanswered: usize,
}

/// One log of a shard at a generation.
#[derive(Clone, Copy)]
pub(crate) struct LogAt<'a> {
    pub shard: &'a ShardId,
    pub log: ReplicaLog,
    pub generation: Generation,
}

impl<'a> LogAt<'a> {
    /// The log of a stream's records or a cache's values.
    pub(crate) fn main(shard: &'a ShardId, generation: Generation) -> Self {
        Self {
            shard,
            log: logs_of(shard.kind)[0],
            generation,
        }
    }

    fn shard_ref(&self) -> ShardRef {
        ShardRef {
            tenant: Text::from(&self.shard.tenant),
            namespace: Text::from(&self.shard.namespace),
            stream: Text::from(&self.shard.name),
            shard: self.shard.shard,
            generation: self.generation,
        }
    }
}

impl Dialler {
    pub(crate) fn start(me: NodeId, tls: &PeerTls) -> AnyResult<Self> {
        let mut transport = felix_uring_client::transport_config();
        transport
            .keep_alive_interval(Some(Duration::from_secs(1)))
            .max_idle_timeout(Some(quinn::VarInt::from_u32(IDLE_TIMEOUT_MS).into()));
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(Arc::clone(
            tls.client_config(),
        ))?));
        config.transport_config(Arc::new(transport));
        let owner = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let runtime = owner.handle().clone();
        std::thread::Builder::new()
            .name("quic".into())
            .spawn(move || owner.block_on(std::future::pending::<()>()))?;
        Ok(Self {
            runtime,
            config,
            me,
            endpoints: Mutex::default(),
        })
    }

    fn endpoint(&self, remote: SocketAddr) -> AnyResult<Endpoint> {
        let local = any_local(remote.is_ipv4());
        match self.endpoints.lock().entry(local) {
            Entry::Occupied(known) => Ok(known.get().clone()),
            Entry::Vacant(place) => {
                let endpoint = endpoint_for(remote, RECEIVE_BUFFER_BYTES)?;
                Ok(place.insert(endpoint).clone())
            }
        }
    }

    async fn connect(&self, node: &NodeId, remote: SocketAddr) -> AnyResult<Link> {
        let connection = self
            .endpoint(remote)?
            .connect_with(self.config.clone(), remote, node.as_str())?
            .await?;
        let (mut send, receive) = connection.open_bi().await?;
        let hello = Hello {
            correlation: CorrelationId(0),
            node_id: Text::shortened(self.me.as_str()),
        };
        send.write_chunk(encode(&Message::Hello(hello))?).await?;
        Ok(Link::new(node, &self.runtime, connection, send, receive))
    }

    /// Tries the addresses of `host_port`, and keeps the first that answers.
    pub(super) fn dial(&self, node: &NodeId, host_port: &str) -> Attempt<Greeted> {
        let peer = format!("{node} at {host_port}");
        let remotes = host_port
            .to_socket_addrs()
            .map_err(|error| lost(&peer, &error))?;
        let attempt = async |remote: SocketAddr| {
            self.connect(node, remote).await.map_err(|error| {
                // The next attempt gets another source port, in case the network drops only this flow.
                self.endpoints.lock().remove(&any_local(remote.is_ipv4()));
                lost(&peer, &*error)
            })
        };
        let raced = self
            .runtime
            .block_on(first_success(remotes.map(attempt), HEAD_START));
        let link = raced.map_err(|faults| {
            // A refusal says more than the silence of another address.
            let fault = faults
                .into_iter()
                .max_by_key(|fault| matches!(fault, Fault::Fatal(_)));
            fault.unwrap_or_else(|| lost(&peer, &std::io::Error::other("its name has no address")))
        })?;
        Greeted::await_answer(link)
    }

    /// Why this end or `node` refuses the other's certificate. `None` also if `node` does not answer. Nothing is sent
    /// after the TLS handshake.
    pub(crate) fn tls_refusal(&self, node: &NodeId, host_port: &str) -> Option<String> {
        // A handshake that is refused ends the race too.
        let handshake = async |remote| {
            let endpoint = self.endpoint(remote).map_err(drop)?;
            let connecting = endpoint.connect_with(self.config.clone(), remote, node.as_str());
            match connecting.map_err(drop)?.await {
                Err(ConnectionError::TimedOut) => Err(()),
                outcome => Ok(outcome),
            }
        };
        let remotes = host_port.to_socket_addrs().ok()?;
        let error = self.runtime.block_on(async {
            match first_success(remotes.map(handshake), HEAD_START)
                .await
                .ok()?
            {
                Ok(connection) => timeout(VERDICT_TIMEOUT, connection.closed()).await.ok(),
                Err(error) => Some(error),
            }
        })?;
        match lost(&format!("{node} at {host_port}"), &error) {
            Fault::Fatal(refusal) => Some(refusal.message),
            Fault::Transient(_) => None,
        }
    }
}

fn lost(peer: &str, error: &(dyn Error + 'static)) -> Fault {
    let code = match error.downcast_ref() {
        Some(ConnectionError::TransportError(it)) => u64::from(it.code),
        Some(ConnectionError::ConnectionClosed(it)) => u64::from(it.error_code),
        _ => 0,
    };
    match code {
        // TLS alerts (RFC 9001, section 4.8).
        0x100..0x200 => CommandError::new(
            Exit::Refused,
            format!("{peer}: {error}; check internal-tls-cert and internal-tls-ca"),
        )
        .into(),
        _ => Fault::Transient(CommandError::new(
            Exit::Unreachable,
            format!("{peer} does not answer: {error}"),
        )),
    }
}

async fn write_frames(
    mut frames: mpsc::Receiver<[Bytes; 3]>,
    mut stream: SendStream,
) -> Option<()> {
    loop {
        let [head, data, _] = frames.recv().await?;
        stream.write_chunk(head).await.ok()?;
        if !data.is_empty() {
            stream.write_chunk(data).await.ok()?;
        }
    }
}

async fn read_frames(mut stream: RecvStream, frames: mpsc::Sender<ReadEvent>) -> Option<()> {
    let (mut reader, mut chunks) = (FrameReader::new(), vec![Bytes::new(); 256]);
    loop {
        let count = stream.read_chunks(&mut chunks).await.ok()??;
        for chunk in &mut chunks[..count] {
            reader.push(std::mem::take(chunk));
        }
        for frame in reader.by_ref() {
            frames.send(frame).await.ok()?;
        }
    }
}

impl Greeted {
    /// A refusal arrives only on the first stream, so no other is opened before the answer.
    fn await_answer(link: Link) -> Attempt<Self> {
        let mut greeted = Self(link);
        let frame = greeted.0.next_frame(ANSWER_TIMEOUT)?;
        match on_answer_event(frame).ok() {
            Some(Message::HelloOk(_)) => Ok(greeted),
            other => Err(greeted.0.refused("this command", other)),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.0.connection.close_reason().is_none()
    }

    pub(super) fn open_link(&self) -> Attempt<Link> {
        let Link {
            node,
            runtime,
            connection,
            ..
        } = &self.0;
        match runtime.block_on(async { timeout(ANSWER_TIMEOUT, connection.open_bi()).await }) {
            Ok(Ok((send, receive))) => {
                Ok(Link::new(node, runtime, connection.clone(), send, receive))
            }
            Ok(Err(_)) | Err(_) => Err(self.0.closed()),
        }
    }
}

impl Drop for Greeted {
    fn drop(&mut self) {
        self.0.connection.close(0u32.into(), b"");
    }
}

impl Link {
    fn new(
        node: &NodeId,
        runtime: &Handle,
        connection: Connection,
        send: SendStream,
        receive: RecvStream,
    ) -> Self {
        let (requests, unsent) = mpsc::channel(IN_FLIGHT);
        let (received, answers) = mpsc::channel(IN_FLIGHT);
        runtime.spawn(write_frames(unsent, send));
        runtime.spawn(read_frames(receive, received));
        Self {
            node: node.clone(),
            runtime: runtime.clone(),
            connection,
            requests,
            answers,
            next_id: 1,
            unanswered: 0,
        }
    }

    pub(crate) fn send(
        &mut self,
        at: LogAt,
        op: BackupOp,
        offset: u64,
        argument: u64,
        data: Bytes,
    ) -> Attempt<()> {
        let request = BackupRequest {
            correlation: CorrelationId(self.next_id),
            shard: at.shard_ref(),
            log: at.log,
            op,
            offset,
            argument,
            data,
        };
        self.send_frame(&Message::Backup(request))
    }

    /// Asks a replica about the first records among `offsets`.
    pub(crate) fn send_fetch(
        &mut self,
        at: LogAt,
        form: FetchForm,
        offsets: Range<u64>,
    ) -> Attempt<()> {
        let id = CorrelationId(self.next_id);
        let request = FetchRequest::new(id, at.shard_ref(), at.log, form, offsets);
        self.send_frame(&Message::Fetch(request))
    }

    fn send_frame(&mut self, request: &Message) -> Attempt<()> {
        self.next_id += 1;
        self.unanswered += 1;
        let frame = request.parts().map_err(CommandError::failed)?;
        self.requests
            .blocking_send(frame)
            .map_err(|_| self.closed())
    }

    /// The next answer. After an error the link must be dropped, since other answers may still be in flight.
    pub(crate) fn receive(&mut self) -> Attempt<BackupAnswer> {
        self.receive_within(ANSWER_TIMEOUT)
    }

    fn receive_within(&mut self, timeout: Duration) -> Attempt<BackupAnswer> {
        self.receive_as("backups", timeout, |answer| match answer {
            Message::BackupOk(_, answer) => Some(answer.clone()),
            _ => None,
        })
    }

    /// The same for [`Self::send_fetch`].
    pub(crate) fn receive_fetched(&mut self, timeout: Duration) -> Attempt<FetchAnswer> {
        self.receive_as("this command", timeout, |answer| match answer {
            Message::FetchOk(_, answer) => Some(answer.clone()),
            _ => None,
        })
    }

    /// `feature` is what a broker lacks that does not know the request.
    fn receive_as<T>(
        &mut self,
        feature: &str,
        timeout: Duration,
        expected: fn(&Message) -> Option<T>,
    ) -> Attempt<T> {
        let message = on_answer_event(self.next_frame(timeout)?).ok();
        let Some(answer) = message.as_ref().and_then(expected) else {
            return Err(self.refused(feature, message));
        };
        self.unanswered = self.unanswered.saturating_sub(1);
        Ok(answer)
    }

    fn next_frame(&mut self, limit: Duration) -> Attempt<ReadEvent> {
        let next = async { timeout(limit, self.answers.recv()).await };
        let frame = self.runtime.block_on(next).ok().flatten();
        frame.ok_or_else(|| self.closed())
    }

    /// The fault for a message that came in place of the expected answer.
    fn refused(&mut self, feature: &str, message: Option<Message>) -> Fault {
        let (code, detail) = match message {
            Some(Message::ReplicateError(it)) => (it.code, it.detail),
            Some(Message::ForwardPublishError(it)) => (it.code, it.detail),
            _ => (
                ErrorCode::Malformed,
                Text::shortened("its answer does not decode"),
            ),
        };
        let text = format!(
            "{}: {}",
            self.node,
            felix_uring_server::logging::one_line(detail.as_str())
        );
        match code {
            ErrorCode::UnsupportedKind => CommandError::failed(format!(
                "{} runs a release without {feature}; upgrade it",
                self.node
            ))
            .into(),
            ErrorCode::Unauthorized => CommandError::new(Exit::Refused, text).into(),
            ErrorCode::LogConflict => CommandError::new(Exit::WouldLoseData, text).into(),
            ErrorCode::Malformed | ErrorCode::FencedEpoch => CommandError::failed(text).into(),
            _ => Fault::transient(text),
        }
    }

    pub(crate) fn call(
        &mut self,
        at: LogAt,
        op: BackupOp,
        offset: u64,
        argument: u64,
    ) -> Attempt<BackupAnswer> {
        self.send(at, op, offset, argument, Bytes::new())?;
        self.receive()
    }

    /// Asks the core that holds, or would hold, the shard.
    pub(crate) fn inquire<T: Inquiry>(&mut self, shard: &ShardId) -> Attempt<T> {
        self.inquire_within(shard, ANSWER_TIMEOUT)
    }

    pub(super) fn inquire_within<T: Inquiry>(
        &mut self,
        shard: &ShardId,
        timeout: Duration,
    ) -> Attempt<T> {
        let at = LogAt::main(shard, Generation(0));
        self.send(at, BackupOp::Route, 0, T::ARGUMENT, Bytes::new())?;
        let answer = self.receive_within(timeout)?;
        serde_json::from_slice(&answer.data).map_err(|error| lost(self.node.as_str(), &error))
    }

    /// Whether the link can be used for another task.
    pub(super) fn is_idle(&self) -> bool {
        self.unanswered == 0
    }

    fn closed(&self) -> Fault {
        lost(
            self.node.as_str(),
            &self
                .connection
                .close_reason()
                .unwrap_or(ConnectionError::TimedOut),
        )
    }
}
