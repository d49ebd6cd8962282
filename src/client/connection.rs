//! One connection to a broker's client port, and its QUIC streams.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_protocol::host_port::HostPort;
use felix_uring_protocol::limits::MAX_STREAM_SHARDS;
use felix_uring_protocol::wire::client::messages::{Auth, AuthOk, EventStreamHello, Subscribed};
use felix_uring_protocol::wire::client::{
    Frame, FrameReader, Message, ReadEvent, ReadLimits, ToClient,
};
use futures_util::future::{select_ok, try_join};
use quinn::{ClientConfig, ConnectionError, RecvStream, SendStream};
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, Semaphore};

use crate::login::Login;
use crate::pipeline::Pipelines;
use crate::{Attempt, Fault, endpoint_for};

const KEEP_ALIVES_IN_A_TIMEOUT: u32 = 6;
const LONGEST_KEEP_ALIVE: Duration = Duration::from_secs(2);
/// A broker that misses a close notices by its idle timeout, so the wait for sending one is short.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);
const WINDOW_BYTES: u32 = 4 << 20;
/// Less than the connection's window, so that an event stream that is not read leaves room for answers.
const STREAM_WINDOW_BYTES: u32 = 3 << 20;
/// Subscribe requests in flight. Further ones wait in order.
const SUBSCRIBES: u32 = 8;
/// The event streams that a broker may open at first. quinn takes memory for each, so the limit rises only with use.
const FIRST_EVENT_STREAMS: u32 = 200;
/// Authenticated QUIC streams that are kept for later requests.
const IDLE_STREAMS: usize = 64;
/// Calls in flight. Further ones wait in order. They must not wait for QUIC's limit of streams, 128 or more, which
/// never rises while earlier callers reuse their streams.
const CALLS: usize = IDLE_STREAMS;

/// How to connect to brokers and authenticate.
#[derive(Clone)]
pub struct Dialler {
    config: ClientConfig,
    server_name: Option<String>,
    pub(crate) login: Arc<Login>,
}

impl Dialler {
    /// `tls` must offer the client protocol's ALPN. Without a `server_name`, a certificate must name its broker's host.
    /// A broker that is silent for `idle_timeout` is taken for dead.
    pub fn new(
        tls: Arc<rustls::ClientConfig>,
        server_name: Option<String>,
        auth: &Auth,
        idle_timeout: Duration,
    ) -> Attempt<Self> {
        let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).map_err(Fault::failed)?;
        let keep_alive = LONGEST_KEEP_ALIVE.min(idle_timeout / KEEP_ALIVES_IN_A_TIMEOUT);
        let mut transport = crate::transport_config();
        transport
            .keep_alive_interval(Some(keep_alive))
            .max_idle_timeout(Some(idle_timeout.try_into().map_err(Fault::failed)?))
            .receive_window(WINDOW_BYTES.into())
            .max_concurrent_uni_streams(FIRST_EVENT_STREAMS.into());
        let mut config = ClientConfig::new(Arc::new(tls));
        transport.stream_receive_window(STREAM_WINDOW_BYTES.into());
        config.transport_config(Arc::new(transport));
        Ok(Self {
            config,
            server_name,
            login: Arc::new(Login::new(auth.clone())?),
        })
    }

    /// Takes later tokens from `source`. While that returns `None`, the last token stays in use.
    pub fn renew_token_from(&self, source: impl Fn() -> Option<String> + Send + 'static) {
        self.login.renew_from(Box::new(source));
    }

    /// Connects to the first address of `addr`, a `HOST:PORT`, that answers.
    pub async fn dial(&self, addr: &str) -> Attempt<Connection> {
        let lost = |why: &dyn Display| Fault::lost(format!("{addr}: {why}"));
        let host = HostPort::parse(addr).map_err(|it| lost(&it))?;
        let server_name = self.server_name.as_deref().unwrap_or(host.host());
        let connect = async |remote| {
            let endpoint =
                endpoint_for(remote, WINDOW_BYTES as usize).map_err(|error| lost(&error))?;
            let connecting = endpoint.connect_with(self.config.clone(), remote, server_name);
            match connecting.map_err(Fault::failed)?.await {
                Ok(quic) => Ok(Ok(quic)),
                // A TLS alert (RFC 9001, section 4.8) is an answer: the host's other addresses would give it too.
                Err(ConnectionError::TransportError(it)) if u64::from(it.code) >> 8 == 1 => {
                    Ok(Err(Fault::Untrusted(format!("{addr}: {}", it.reason))))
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
        Ok(Connection {
            quic,
            login: Arc::clone(&self.login),
            pipelines: Pipelines::default(),
            calls: Semaphore::new(CALLS),
            idle: RefCell::default(),
            subscribes: Semaphore::new(SUBSCRIBES as usize),
            most_subscribes: Cell::new(1),
            subscriptions: Cell::new(0),
            accepting: Mutex::default(),
            unclaimed: RefCell::default(),
        })
    }
}

pub struct Connection {
    pub quic: quinn::Connection,
    pub(crate) login: Arc<Login>,
    pub(crate) pipelines: Pipelines,
    calls: Semaphore,
    idle: RefCell<Vec<Stream>>,
    /// A permit is held from a subscribe request until its event stream has arrived.
    pub(crate) subscribes: Semaphore,
    /// The most of those permits that were held at once.
    most_subscribes: Cell<u32>,
    subscriptions: Cell<u32>,
    accepting: Mutex<()>,
    /// Event streams that have arrived, by their subscription's id.
    unclaimed: RefCell<BTreeMap<u64, Frames>>,
}

pub struct Subscription {
    pub events: Frames,
    /// The end of the shard when the subscription began.
    pub live_offset: Option<u64>,
}

impl Connection {
    /// An authenticated QUIC stream.
    pub async fn open(&self) -> Attempt<Stream> {
        let token = self.login.current();
        // A stream ends when the token with which it was opened expires.
        self.idle
            .borrow_mut()
            .retain(|stream| stream.token_serial == token.serial);
        if let Some(stream) = self.idle.borrow_mut().pop() {
            return Ok(stream);
        }
        let (send, receive) = self.quic.open_bi().await.map_err(Fault::lost)?;
        let mut stream = Stream {
            send,
            token_serial: token.serial,
            answers: Frames::new(receive),
        };
        stream.send(token.frame).await;
        stream.answers.expect::<AuthOk>().await?;
        Ok(stream)
    }

    /// Takes back a stream on which everything has been answered.
    pub fn release(&self, stream: Stream) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_STREAMS {
            idle.push(stream);
        }
    }

    pub async fn call<A: Message + DeserializeOwned>(&self, request: Bytes) -> Attempt<A> {
        let _turn = self.calls.acquire().await;
        let mut stream = self.open().await?;
        stream.send(request).await;
        let answer = stream.answers.expect().await?;
        self.release(stream);
        Ok(answer)
    }

    /// [`Self::call`], but gives up an answer of which more than `max_bytes` have arrived.
    pub(crate) async fn call_within<A: Message + DeserializeOwned>(
        &self,
        request: Bytes,
        max_bytes: usize,
    ) -> Attempt<Option<A>> {
        let _turn = self.calls.acquire().await;
        let mut stream = self.open().await?;
        stream.send(request).await;
        let Some(frame) = stream.answers.frame_within(max_bytes).await? else {
            return Ok(None);
        };
        let answer = decode_as(frame)?;
        self.release(stream);
        Ok(Some(answer))
    }

    /// Sends several requests at once. The answers come in any order, and none follows a refusal.
    pub async fn call_all<A: Message + DeserializeOwned>(
        &self,
        requests: &[Bytes],
        mut on_answer: impl FnMut(A),
    ) -> Attempt<()> {
        let _turn = self.calls.acquire().await;
        let mut stream = self.open().await?;
        let send = async {
            // If this fails, the reads do too, and have the broker's reason.
            let _ = stream.send.write_chunk(requests.concat().into()).await;
            Attempt::Ok(())
        };
        let receive = async {
            for _ in requests {
                on_answer(stream.answers.expect().await?);
            }
            Ok(())
        };
        try_join(send, receive).await?;
        self.release(stream);
        Ok(())
    }

    /// The caller holds a permit of `subscribes`.
    pub(crate) async fn subscribe(&self, request: Bytes) -> Attempt<Subscription> {
        let count = (self.subscriptions.get() + 1).min(MAX_STREAM_SHARDS as u32);
        self.subscriptions.set(count);
        // quinn tells the broker of a higher limit only once it has risen by an eighth.
        self.quic
            .set_max_concurrent_uni_streams(FIRST_EVENT_STREAMS.max(2 * count).into());
        let in_flight = SUBSCRIBES - self.subscribes.available_permits() as u32;
        if in_flight == 1 {
            // Whoever waited for these has been cancelled.
            self.unclaimed.borrow_mut().clear();
        } else if in_flight > self.most_subscribes.get() {
            // Nobody reads an event stream before its answer has come, for which the window must still have room.
            self.most_subscribes.set(in_flight);
            let window = WINDOW_BYTES + (in_flight - 1) * STREAM_WINDOW_BYTES;
            self.quic.set_receive_window(window.into());
        }
        let answer: Subscribed = self.call(request).await?;
        Ok(Subscription {
            events: self.accept_events(answer.subscription_id).await?,
            live_offset: answer.live_offset,
        })
    }

    /// Ends the connection's subscriptions and polls at once. Returns when the broker has been sent the close.
    pub async fn close(&self) {
        let sent = self.quic.stats().udp_tx.datagrams;
        let is_open = self.quic.close_reason().is_none();
        self.quic.close(0u32.into(), b"");
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while is_open && self.quic.stats().udp_tx.datagrams == sent && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The event stream of the subscription or watch `id`.
    pub async fn accept_events(&self, id: u64) -> Attempt<Frames> {
        loop {
            // The lock is given up after each stream, so that one who waits for it sees whether that was theirs.
            let _turn = self.accepting.lock().await;
            if let Some(events) = self.unclaimed.borrow_mut().remove(&id) {
                return Ok(events);
            }
            let mut events = Frames::new(self.quic.accept_uni().await.map_err(Fault::lost)?);
            let hello: EventStreamHello = events.expect().await?;
            if hello.subscription_id == id {
                return Ok(events);
            }
            let mut unclaimed = self.unclaimed.borrow_mut();
            unclaimed.insert(hello.subscription_id, events);
        }
    }
}

pub struct Stream {
    pub(crate) send: SendStream,
    pub(crate) token_serial: u64,
    pub answers: Frames,
}

impl Stream {
    /// If this fails, the next read does too, and has the broker's reason.
    pub async fn send(&mut self, bytes: Bytes) {
        let _ = self.send.write_chunk(bytes).await;
    }
}

/// The frames that arrive on a QUIC stream. Its reads can be cancelled without loss.
pub struct Frames {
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
        let frame = self.frame_within(usize::MAX).await?;
        frame.ok_or_else(|| Fault::lost("a frame cannot be read"))
    }

    /// `None` once more than `max_bytes` have arrived without a whole frame.
    async fn frame_within(&mut self, max_bytes: usize) -> Attempt<Option<Frame>> {
        let mut arrived = 0;
        loop {
            match self.reader.next() {
                Some(ReadEvent::Frame(frame)) => return Ok(Some(frame)),
                Some(_) => return Err(Fault::lost("a frame cannot be read")),
                None if arrived > max_bytes => return Ok(None),
                None => {}
            }
            let mut chunks = [const { Bytes::new() }; 32];
            let read = self
                .receive
                .read_chunks(&mut chunks)
                .await
                .map_err(Fault::lost)?;
            read.ok_or_else(|| Fault::lost("the broker has ended the request"))?;
            for chunk in chunks {
                arrived += chunk.len();
                self.reader.push(chunk);
            }
        }
    }

    pub async fn next(&mut self) -> Attempt<ToClient> {
        ToClient::decode(self.frame().await?).map_err(Fault::lost)
    }

    pub async fn expect<A: Message + DeserializeOwned>(&mut self) -> Attempt<A> {
        decode_as(self.frame().await?)
    }
}

/// Any other message than an `A` is a fault.
fn decode_as<A: Message + DeserializeOwned>(frame: Frame) -> Attempt<A> {
    #[derive(serde::Deserialize)]
    struct Envelope {
        r#type: String,
    }
    // Brokers write the type first, which saves a pass over a large answer.
    let after_type = (frame.body.strip_prefix(br#"{"type":""#))
        .and_then(|rest| rest.strip_prefix(A::TYPE.as_bytes()));
    let is_expected = after_type.is_some_and(|rest| rest.starts_with(b"\""))
        || serde_json::from_slice(&frame.body).is_ok_and(|Envelope { r#type }| r#type == A::TYPE);
    if is_expected {
        // One check of the whole text is much faster than serde's check of each string.
        let text = std::str::from_utf8(&frame.body).map_err(Fault::lost)?;
        serde_json::from_str(text).map_err(Fault::lost)
    } else {
        Err(ToClient::decode(frame).map_or_else(Fault::lost, Fault::of))
    }
}
