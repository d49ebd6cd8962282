//! A test client that publishes and reads the acks, subscribes, and can send arbitrary bytes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use felix_uring::tls::CLIENT_ALPN;
use felix_uring::wire::client::messages::{Auth, StartAt, Subscribe};
use felix_uring::wire::client::{
    AckGranularity, AckRequest, Answer, Blob, FrameReader, Payloads, PublishAck, PublishBatch,
    PublishOutcome, ReadEvent, ReadLimits, Refusal, RetryClass, ToClient, encode_message,
};
use felix_uring_server::local_cluster::{NAMESPACE, TENANT};
use serde_json::Value;

use super::brokers::Brokers;
use super::transport::{Dial, dial};
use super::{PATIENCE, within};

/// The frame flags that this client announces support for in `auth`: the same as the `felix-client` crate.
const FLAGS: u16 = 0x1FFF;
const FEATURES: u32 = 0xFB77_FFFF;
const FEATURES_HI: u32 = 0xF;
const PUBLISH_PIPELINE: u32 = 0x8000;

/// A connection to one broker.
pub struct Client {
    pub conn: quinn::Connection,
    endpoint: quinn::Endpoint,
}

impl Client {
    /// Connects to a node of a cluster, offering the ALPN protocol `felix/1`.
    pub async fn connect(brokers: &Brokers, node: usize) -> Self {
        let addr = brokers.cluster.node(node).client_addr();
        let connected = Self::dial(addr, brokers.cluster.ca(), Some(CLIENT_ALPN));
        let connected = within(PATIENCE, "a client connection", connected).await;
        connected.unwrap_or_else(|e| panic!("{e}"))
    }

    /// Connects to an address.
    pub async fn dial(
        addr: SocketAddr,
        ca: &Path,
        alpn: Option<&[u8]>,
    ) -> Result<Self, quinn::ConnectionError> {
        let (endpoint, conn) = dial(Dial {
            addr,
            server_name: "localhost",
            ca,
            alpn,
            identity: None,
        })
        .await?;
        Ok(Self { conn, endpoint })
    }

    /// Connects again from the same socket.
    pub async fn redial(&mut self) {
        let connecting = self
            .endpoint
            .connect(self.conn.remote_address(), "localhost");
        let connected = within(PATIENCE, "a client connection", connecting.expect("a dial")).await;
        self.conn = connected.unwrap_or_else(|e| panic!("{e}"));
    }

    /// Opens a bidirectional QUIC stream without authenticating.
    pub async fn open(&self) -> Stream {
        let (send, recv) = self.conn.open_bi().await.expect("a stream");
        Stream::of(send, recv)
    }

    /// Opens a QUIC stream and authenticates with `token` for `tenant`. Any answer but `auth_ok` is the error.
    #[allow(clippy::result_large_err, reason = "tests match on the refusal")]
    pub async fn stream_of(&self, tenant: &str, token: &str) -> Result<Stream, Answer> {
        let mut stream = self.open().await;
        stream.send(auth(tenant, token)).await;
        match stream.answers.answer().await {
            Answer::AuthOk(_) => Ok(stream),
            other => Err(other),
        }
    }

    /// Opens a QUIC stream and authenticates with `token` for `TENANT`; a refusal fails the test.
    pub async fn stream(&self, token: &str) -> Stream {
        let opened = self.stream_of(TENANT, token).await;
        opened.unwrap_or_else(|answer| panic!("refused: {answer:?}"))
    }

    /// Like `stream`, but without announcing the `PUBLISH_PIPELINE` feature, so publishes may be answered in any order.
    pub async fn stream_without_window(&self, token: &str) -> Stream {
        let mut stream = self.open().await;
        let features = FEATURES & !PUBLISH_PIPELINE;
        stream.send(auth_offering(TENANT, token, features)).await;
        assert!(matches!(stream.answers.answer().await, Answer::AuthOk(_)));
        stream
    }

    /// Subscribes to shard 0 of a stream.
    pub async fn subscribe(&self, token: &str, stream: &str, start: StartAt) -> Events {
        let mut request = self.stream(token).await;
        request.send(subscribe_frame(stream, start)).await;
        match request.answers.answer().await {
            Answer::Subscribed(_) => {}
            other => panic!("not subscribed: {other:?}"),
        }
        let accepted = within(PATIENCE, "an event stream", self.conn.accept_uni()).await;
        let mut answers = Answers::new(accepted.expect("an event stream"));
        match answers.answer().await {
            Answer::EventStreamHello(_) => Events { answers },
            other => panic!("no hello: {other:?}"),
        }
    }
}

/// The `auth` frame, with which a client must begin each QUIC stream.
pub fn auth(tenant: &str, token: &str) -> Bytes {
    auth_offering(tenant, token, FEATURES)
}

fn auth_offering(tenant: &str, token: &str, features: u32) -> Bytes {
    encode_message(&Auth {
        tenant_id: tenant.into(),
        token: token.into(),
        client_flags: Some(FLAGS),
        client_features: Some(features),
        client_features_hi: Some(FEATURES_HI),
    })
    .expect("a frame")
}

/// Encodes `request` as a JSON frame, addressed to the stream or cache `name` in `TENANT` and `NAMESPACE`.
pub fn json_request(name: &str, mut request: Value) -> Vec<u8> {
    let kind = request["type"].to_string();
    let is_cached = kind.contains("cache") || kind.contains("counter");
    request[if is_cached { "cache" } else { "stream" }] = name.into();
    (request["tenant_id"], request["namespace"]) = (TENANT.into(), NAMESPACE.into());
    json_frame(&request)
}

/// Encodes `request` as a JSON frame, as it is.
pub fn json_frame(request: &Value) -> Vec<u8> {
    let body = request.to_string();
    let length = (body.len() as u32).to_be_bytes();
    [b"FLX1\0\x01\0\0", &length[..], body.as_bytes()].concat()
}

/// Sends `request` for the stream or cache `name` with request id 1, and returns the answer.
pub async fn call(stream: &mut Stream, name: &str, mut request: Value) -> Value {
    request["request_id"] = 1.into();
    stream.send(json_request(name, request)).await;
    stream.answers.json().await
}

/// `text` as a binary field of a JSON request.
pub fn blob(text: &str) -> Value {
    serde_json::json!(Blob(text.to_owned().into()))
}

/// A frame that subscribes to shard 0 of `stream` in `TENANT` and `NAMESPACE`.
pub fn subscribe_frame(stream: &str, start: StartAt) -> Bytes {
    encode_message(&Subscribe {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: stream.into(),
        subscription_id: None,
        start: Some(start),
        shard: None,
        queue_capacity: None,
        end: None,
    })
    .expect("a frame")
}

/// A frame that publishes `payloads` to `stream` in `TENANT` and `NAMESPACE`, and asks for one ack.
pub fn publish_frame<P: AsRef<[u8]>>(request_id: u64, stream: &str, payloads: &[P]) -> Bytes {
    PublishBatch {
        ack: Some(AckRequest {
            request_id,
            granularity: AckGranularity::PerBatch,
        }),
        producer: None,
        key: None,
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: stream.into(),
        payloads: Payloads::from_slices(payloads).expect("payloads"),
    }
    .encode()
    .expect("a frame")
}

/// A client's bidirectional QUIC stream, for requests and their answers.
pub struct Stream {
    pub send: quinn::SendStream,
    pub answers: Answers,
    next_request: u64,
}

impl Stream {
    /// Wraps the two halves of a QUIC stream.
    pub fn of(send: quinn::SendStream, recv: quinn::RecvStream) -> Self {
        Self {
            send,
            answers: Answers::new(recv),
            next_request: 1,
        }
    }

    /// Sends bytes as they are.
    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        // Ignore a write error: if the broker has ended the stream, the next read reports that.
        let _ = self.send.write_all(bytes.as_ref()).await;
    }

    /// Sends a publish without waiting, and returns its request id.
    pub async fn start_publish<P: AsRef<[u8]>>(&mut self, stream: &str, payloads: &[P]) -> u64 {
        let id = self.next_request;
        self.next_request += 1;
        self.send(publish_frame(id, stream, payloads)).await;
        id
    }

    /// Publishes one record and waits for the answer.
    pub async fn publish(&mut self, stream: &str, payload: impl AsRef<[u8]>) -> PublishOutcome {
        let id = self.start_publish(stream, &[payload]).await;
        let ack = self.answers.ack().await;
        assert_eq!(ack.request_id, id);
        ack.outcome
    }

    /// Publishes one record that must be acknowledged, and returns its offset.
    pub async fn must_publish(&mut self, stream: &str, payload: impl AsRef<[u8]>) -> u64 {
        match self.publish(stream, payload).await {
            PublishOutcome::Accepted { offset } => offset.expect("an offset"),
            PublishOutcome::Failed(refusal) => panic!("{refusal:?}"),
        }
    }

    /// Repeats a publish until it is acknowledged, as a client does while a shard or link is down.
    pub async fn publish_until_taken(&mut self, stream: &str) {
        let deadline = std::time::Instant::now() + PATIENCE;
        while let PublishOutcome::Failed(refusal) = self.publish(stream, b"again").await {
            assert!(
                std::time::Instant::now() < deadline,
                "still refused: {refusal:?}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// The error code and retry class of a refused publish. Panics if the publish was accepted.
pub fn refusal(outcome: PublishOutcome) -> (String, RetryClass) {
    match outcome {
        PublishOutcome::Accepted { offset } => panic!("accepted at {offset:?}"),
        PublishOutcome::Failed(refusal) => code_and_class(&refusal),
    }
}

/// A refusal's error code and retry class.
pub fn code_and_class(refusal: &Refusal) -> (String, RetryClass) {
    let code = refusal.code.as_ref().expect("a code");
    (
        code.name().to_string(),
        refusal.class().expect("a class of retry"),
    )
}

/// Reads the frames that a broker sends on one QUIC stream.
pub struct Answers {
    recv: quinn::RecvStream,
    reader: FrameReader,
}

/// How a stream of answers ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The broker finished the stream between two frames.
    Finished,
    /// The stream was reset, or its connection was lost.
    Broken(String),
}

impl Answers {
    pub fn new(recv: quinn::RecvStream) -> Self {
        Self {
            recv,
            reader: FrameReader::new(ReadLimits::AUTHENTICATED),
        }
    }

    /// The next frame, decoded; or how the QUIC stream ended.
    pub async fn next(&mut self) -> Result<ToClient, End> {
        loop {
            if let Some(event) = self.reader.next() {
                let ReadEvent::Frame(frame) = event else {
                    panic!("the broker sent {event:?}");
                };
                return Ok(ToClient::decode(frame).expect("a frame of the protocol"));
            }
            match self.recv.read_chunk(1 << 20, true).await {
                Ok(Some(chunk)) => self.reader.push(chunk.bytes),
                Ok(None) => {
                    assert_eq!(self.reader.finish(), Ok(()), "a torn frame");
                    return Err(End::Finished);
                }
                Err(error) => return Err(End::Broken(error.to_string())),
            }
        }
    }

    /// The next frame's raw body, for large frames that a debug build would be slow to decode.
    pub async fn undecoded(&mut self) -> Bytes {
        loop {
            if let Some(ReadEvent::Frame(frame)) = self.reader.next() {
                return frame.body;
            }
            let chunk = self.recv.read_chunk(1 << 20, true).await.expect("a stream");
            self.reader.push(chunk.expect("a frame").bytes);
        }
    }

    /// The next frame, which must be a JSON message.
    pub async fn answer(&mut self) -> Answer {
        match within(PATIENCE, "an answer", self.next()).await {
            Ok(ToClient::Answer(answer)) => answer,
            other => panic!("not an answer: {other:?}"),
        }
    }

    /// The next frame, which must be a JSON message, decoded and re-encoded as an untyped `Value`.
    pub async fn json(&mut self) -> Value {
        let frame = self.answer().await.encode().expect("a frame");
        serde_json::from_slice(&frame[12..]).expect("JSON")
    }

    /// The next frame, which must be the answer to a publish.
    pub async fn ack(&mut self) -> PublishAck {
        match within(PATIENCE, "an ack", self.next()).await {
            Ok(ToClient::Ack(ack)) => ack,
            other => panic!("not an ack: {other:?}"),
        }
    }

    /// Reads to the end of the stream, and returns the frames before it.
    pub async fn read_to_end(&mut self) -> (Vec<ToClient>, End) {
        let mut frames = Vec::new();
        loop {
            match within(PATIENCE, "the end of a stream", self.next()).await {
                Ok(frame) => frames.push(frame),
                Err(end) => return (frames, end),
            }
        }
    }
}

/// A subscription's events.
pub struct Events {
    answers: Answers,
}

impl Events {
    /// The next records with their offsets: at least `count`, because whole batches are read.
    pub async fn take(&mut self, count: usize) -> Vec<(u64, Bytes)> {
        let mut records = Vec::with_capacity(count);
        while records.len() < count {
            match within(PATIENCE, "an event", self.answers.next()).await {
                Ok(ToClient::Events(batch)) => {
                    let base = batch.base_offset.expect("offsets were offered");
                    records.extend((base..).zip(batch.payloads));
                }
                other => panic!("not events: {other:?}"),
            }
        }
        records
    }

    /// Skips events, and returns the next JSON message, such as the one that ends the subscription, or how the QUIC
    /// stream ended.
    pub async fn last_words(&mut self) -> Result<Answer, End> {
        loop {
            match within(PATIENCE, "the end of a subscription", self.answers.next()).await {
                Ok(ToClient::Events(_)) => {}
                Ok(ToClient::Answer(answer)) => return Ok(answer),
                Ok(ToClient::Ack(ack)) => panic!("an ack on an event stream: {ack:?}"),
                Err(end) => return Err(end),
            }
        }
    }
}

/// The address, CA and token that a client needs to connect to one broker.
#[derive(Clone)]
pub struct Way {
    addr: SocketAddr,
    ca: PathBuf,
    token: String,
}

impl Way {
    pub fn to(brokers: &Brokers, node: usize) -> Self {
        // The token must outlast long runs and jumps of the wall clock.
        let token = brokers.cluster.token(Duration::from_secs(30 * 86_400));
        Self {
            addr: brokers.cluster.node(node).client_addr(),
            ca: brokers.cluster.ca().into(),
            token: token.expect("a token"),
        }
    }

    /// Connects and opens an authenticated QUIC stream; `None` if the broker is unreachable or refuses the token.
    pub async fn stream(&self) -> Option<(Client, Stream)> {
        let dialled = Client::dial(self.addr, &self.ca, Some(CLIENT_ALPN));
        let client = dialled.await.ok()?;
        let (send, recv) = client.conn.open_bi().await.ok()?;
        let mut stream = Stream::of(send, recv);
        stream.send(auth(TENANT, &self.token)).await;
        match stream.answers.next().await {
            Ok(ToClient::Answer(Answer::AuthOk(_))) => Some((client, stream)),
            Ok(_) | Err(_) => None,
        }
    }
}
