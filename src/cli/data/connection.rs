//! One connection to a broker's client port, its QUIC streams, and what can go wrong on them.

use std::cell::RefCell;
use std::fmt::Display;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_protocol::catalog::HostPort;
use felix_uring_protocol::wire::client::messages::{
    AuthOk, EventStreamHello, RefusedReason, SubscribeCursorError, Subscribed,
};
use felix_uring_protocol::wire::client::{
    Answer, ErrorCode, Frame, FrameReader, Message, PublishOutcome, ReadEvent, ReadLimits, Refusal,
    RetryClass, ToClient, WireCode,
};
use futures_util::future::select_ok;
use quinn::{ClientConfig, ConnectionError, Endpoint, RecvStream, SendStream};
use serde::de::DeserializeOwned;

use super::{CommandError, Exit};

/// A broker that is silent for so long is taken for dead.
const IDLE_TIMEOUT_MS: u32 = 3000;
const KEEP_ALIVE: Duration = Duration::from_millis(500);
const WINDOW_BYTES: u32 = 4 << 20;
/// Authenticated QUIC streams that are kept for later requests.
const IDLE_STREAMS: usize = 64;

/// Why a request did not get the answer that it asked for.
#[derive(Debug, Clone)]
pub(super) enum Fault {
    /// There is no connection, or no answer on it.
    Lost(String),
    /// The broker at this address leads the shard.
    Moved(Option<String>),
    Refused(Refusal),
    OutOfRange(SubscribeCursorError),
    Fatal(Exit, String),
}

pub(super) type Attempt<T> = Result<T, Fault>;

impl Fault {
    pub(super) fn failed(why: impl Display) -> Self {
        Self::Fatal(Exit::Failed, why.to_string())
    }

    fn lost(why: impl Display) -> Self {
        Self::Lost(why.to_string())
    }

    pub(super) fn has_code(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Refused(it) if it.code == Some(WireCode::Known(code)))
    }

    /// What a frame means that is not the expected one.
    pub(super) fn of(frame: ToClient) -> Self {
        let answer = match frame {
            ToClient::Answer(answer) => answer,
            ToClient::Ack(felix_uring_protocol::wire::client::PublishAck {
                outcome: PublishOutcome::Failed(refusal),
                ..
            }) => return Self::Refused(refusal),
            ToClient::Ack(_) | ToClient::Events(_) => {
                return Self::lost("an unexpected binary frame")
            }
        };
        match answer {
            Answer::ErrorAnswer(it) => Self::Refused(it.into()),
            Answer::PublishErrorAnswer(it) => Self::Refused(it.refusal()),
            Answer::NotLeader(it) => Self::Moved(it.addr),
            Answer::ShardMoved(it) => Self::Moved(it.addr),
            Answer::SubscriptionLagged(_) => Self::Moved(None),
            Answer::SubscribeCursorError(it) => Self::OutOfRange(it),
            Answer::PublishRefused(it) => match it.reason {
                RefusedReason::NotLeader { addr, .. } => Self::Moved(addr),
                RefusedReason::SequenceGap { .. } | RefusedReason::UnknownProducer => Self::failed(
                    "the shard no longer knows of lines that it had acknowledged; a failover can lose them unless the stream's consistency is quorum"),
                _ => Self::failed(it.message),
            },
            Answer::StreamDeleted(_) => Self::failed("the stream was removed"),
            Answer::Unsupported(_) => Self::failed("the broker runs a release without this command; upgrade it"),
            other => Self::lost(format!("the unexpected answer {}", other.type_name())),
        }
    }

    /// Whether a write that ended so may have been applied.
    pub(super) fn is_unknown(&self) -> bool {
        match self {
            Self::Lost(_) => true,
            Self::Refused(it) => it.class().is_none_or(|it| it == RetryClass::OutcomeUnknown),
            Self::Moved(_) | Self::OutOfRange(_) | Self::Fatal(..) => false,
        }
    }
}

impl From<CommandError> for Fault {
    fn from(error: CommandError) -> Self {
        Self::Fatal(error.exit, error.message)
    }
}

impl From<Fault> for CommandError {
    fn from(fault: Fault) -> Self {
        let is_denied = [
            ErrorCode::Unauthenticated,
            ErrorCode::Forbidden,
            ErrorCode::Revoked,
        ]
        .into_iter()
        .any(|it| fault.has_code(it));
        match fault {
            Fault::Lost(why) => Self::new(Exit::Unreachable, format!("no answer: {why}")),
            Fault::Moved(_) => {
                Self::failed("the shard has no leader; see `felix-uring cluster status`")
            }
            Fault::Refused(it) if is_denied => Self::new(
                Exit::Refused,
                format!("{}; see `felix-uring token inspect`", it.message),
            ),
            Fault::Refused(it) => Self::failed(it.message),
            Fault::OutOfRange(it) => Self::failed(format!(
                "offset {} is not in the shard; the nearest is {}",
                it.requested, it.available
            )),
            Fault::Fatal(exit, why) => Self::new(exit, why),
        }
    }
}

pub(super) fn quic_config(tls: &rustls::ClientConfig) -> Attempt<ClientConfig> {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![felix_uring_server::tls::CLIENT_ALPN.to_vec()];
    let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).map_err(Fault::failed)?;
    let mut transport = quinn::TransportConfig::default();
    transport
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(quinn::VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .receive_window(WINDOW_BYTES.into())
        .max_concurrent_uni_streams((felix_uring_protocol::catalog::MAX_SHARDS as u32).into());
    let mut config = ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

pub(super) struct Connection {
    pub quic: quinn::Connection,
    auth: Bytes,
    idle: RefCell<Vec<Stream>>,
    /// Held from a subscribe request until its event stream has arrived.
    subscribing: tokio::sync::Mutex<()>,
}

impl Connection {
    /// `auth` is the first frame of every QUIC stream.
    pub(super) async fn dial(
        addr: &str,
        server_name: Option<&str>,
        config: &ClientConfig,
        auth: Bytes,
    ) -> Attempt<Self> {
        let lost = |why: &dyn Display| Fault::lost(format!("{addr}: {why}"));
        let host = HostPort::parse(addr).map_err(|it| lost(&it))?;
        let connect = async |remote| {
            let endpoint = endpoint_for(remote).map_err(|it| lost(&it))?;
            let connecting =
                endpoint.connect_with(config.clone(), remote, server_name.unwrap_or(host.host()));
            match connecting.map_err(Fault::failed)?.await {
                Ok(quic) => Ok(Ok(quic)),
                // A TLS alert (RFC 9001, section 4.8) is an answer: the host's other addresses would give it too.
                Err(ConnectionError::TransportError(it)) if u64::from(it.code) >> 8 == 1 => {
                    Ok(Err(Fault::Fatal(
                        Exit::Refused,
                        format!("{addr}: {}; check --ca and --server-name", it.reason),
                    )))
                }
                Err(error) => Err(lost(&error)),
            }
        };
        let remotes = tokio::net::lookup_host(addr)
            .await
            .map_err(|it| lost(&it))?;
        let attempts = Vec::from_iter(remotes.map(|it| Box::pin(connect(it))));
        if attempts.is_empty() {
            return Err(lost(&"the name has no address"));
        }
        let quic = select_ok(attempts).await?.0?;
        Ok(Self {
            quic,
            auth,
            idle: RefCell::default(),
            subscribing: Default::default(),
        })
    }

    /// An authenticated QUIC stream.
    pub(super) async fn open(&self) -> Attempt<Stream> {
        if let Some(stream) = self.idle.borrow_mut().pop() {
            return Ok(stream);
        }
        let (send, receive) = self.quic.open_bi().await.map_err(Fault::lost)?;
        let mut stream = Stream {
            send,
            answers: Frames::new(receive),
        };
        stream.send(self.auth.clone()).await;
        stream.answers.expect::<AuthOk>().await?;
        Ok(stream)
    }

    /// Takes back a stream on which everything has been answered.
    pub(super) fn release(&self, stream: Stream) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_STREAMS {
            idle.push(stream);
        }
    }

    pub(super) async fn call<A: Message + DeserializeOwned>(&self, request: Bytes) -> Attempt<A> {
        let mut stream = self.open().await?;
        stream.send(request).await;
        let answer = stream.answers.expect().await?;
        self.release(stream);
        Ok(answer)
    }

    /// Returns the event stream.
    pub(super) async fn subscribe(&self, request: Bytes) -> Attempt<Frames> {
        let _turn = self.subscribing.lock().await;
        let id = self.call::<Subscribed>(request).await?.subscription_id;
        loop {
            let mut events = Frames::new(self.quic.accept_uni().await.map_err(Fault::lost)?);
            if events.expect::<EventStreamHello>().await?.subscription_id == id {
                return Ok(events);
            }
        }
    }
}

fn endpoint_for(remote: SocketAddr) -> std::io::Result<Endpoint> {
    let socket = match remote {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    }?;
    socket2::SockRef::from(&socket).set_recv_buffer_size(WINDOW_BYTES as usize)?;
    Endpoint::new(
        Default::default(),
        None,
        socket,
        Arc::new(quinn::TokioRuntime),
    )
}

pub(super) struct Stream {
    send: SendStream,
    pub answers: Frames,
}

impl Stream {
    /// If this fails, the next read does too, and has the broker's reason.
    pub(super) async fn send(&mut self, bytes: Bytes) {
        let _ = self.send.write_chunk(bytes).await;
    }
}

/// The frames that arrive on a QUIC stream. Its reads can be cancelled without loss.
pub(super) struct Frames {
    receive: RecvStream,
    reader: FrameReader,
}

impl Frames {
    fn new(receive: RecvStream) -> Self {
        Self {
            receive,
            reader: FrameReader::new(ReadLimits::AUTHENTICATED),
        }
    }

    async fn frame(&mut self) -> Attempt<Frame> {
        loop {
            match self.reader.next() {
                Some(ReadEvent::Frame(frame)) => return Ok(frame),
                Some(_) => return Err(Fault::lost("a frame cannot be read")),
                None => {}
            }
            let mut chunks = [const { Bytes::new() }; 32];
            let read = self
                .receive
                .read_chunks(&mut chunks)
                .await
                .map_err(Fault::lost)?;
            read.ok_or_else(|| Fault::lost("the broker has ended the request"))?;
            chunks.into_iter().for_each(|it| self.reader.push(it));
        }
    }

    pub(super) async fn next(&mut self) -> Attempt<ToClient> {
        ToClient::decode(self.frame().await?).map_err(Fault::lost)
    }

    pub(super) async fn expect<A: Message + DeserializeOwned>(&mut self) -> Attempt<A> {
        #[derive(serde::Deserialize)]
        struct Envelope {
            r#type: String,
        }
        let frame = self.frame().await?;
        match serde_json::from_slice(&frame.body) {
            Ok(Envelope { r#type }) if r#type == A::TYPE => {
                serde_json::from_slice(&frame.body).map_err(Fault::lost)
            }
            _ => Err(ToClient::decode(frame).map_or_else(Fault::lost, Fault::of)),
        }
    }
}
