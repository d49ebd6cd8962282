//! A scripted peer that listens: plays the owner of a shard for a real ingress broker.
//!
//! It answers `Hello` like a broker and hands every other request to the test, which decides what is answered and when.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use felix_uring::ids::{CorrelationId, Generation, Offset};
use felix_uring::wire::internal::{
    CacheOk, CacheOp, ErrorCode, ForwardPublish, FrameReader, Hello, Message, NotLeader, ReadEvent,
    Refusal, Text, decode_body, encode,
};
use tokio::sync::mpsc;

use super::brokers::Brokers;
use super::follower::unsupported;
use super::transport::{Identity, listen_as_peer};
use super::{PATIENCE, within};

pub struct ScriptedOwner {
    requests: mpsc::UnboundedReceiver<Request>,
    cache_requests: mpsc::UnboundedReceiver<CacheRequest>,
    connections: Arc<Mutex<Vec<quinn::Connection>>>,
    /// The number of incoming connection attempts.
    pub attempts: Arc<AtomicU64>,
    _endpoint: quinn::Endpoint,
}

/// A forwarded publish that waits for its answer.
pub struct Request {
    pub publish: ForwardPublish,
    /// The QUIC stream on which the request arrived.
    pub stream: quinn::StreamId,
    send: Arc<tokio::sync::Mutex<quinn::SendStream>>,
}

/// A forwarded cache operation that waits for its answer.
pub struct CacheRequest {
    pub op: CacheOp,
    send: Arc<tokio::sync::Mutex<quinn::SendStream>>,
}

/// The channels that pass requests to the test.
#[derive(Clone)]
struct Senders {
    publishes: mpsc::UnboundedSender<Request>,
    cache: mpsc::UnboundedSender<CacheRequest>,
}

impl ScriptedOwner {
    /// Listens where the catalog says node `index` is, with that node's certificate.
    pub fn start(brokers: &Brokers, index: usize) -> Self {
        let identity = brokers.peer_identity(index);
        Self::start_as(brokers, index, &identity, &format!("node-{}", index + 1))
    }

    /// Like `start`, with another certificate or another node name in the answer to `Hello`.
    pub fn start_as(brokers: &Brokers, index: usize, identity: &Identity, greets: &str) -> Self {
        let addr: SocketAddr = brokers.cluster.node(index).internal_addr();
        Self::listen(brokers, addr, identity, greets).0
    }

    /// Listens on a free port, and also returns its address.
    pub fn start_anywhere(
        brokers: &Brokers,
        identity: &Identity,
        greets: &str,
    ) -> (Self, SocketAddr) {
        let anywhere = (std::net::Ipv4Addr::LOCALHOST, 0).into();
        Self::listen(brokers, anywhere, identity, greets)
    }

    fn listen(
        brokers: &Brokers,
        addr: SocketAddr,
        identity: &Identity,
        greets: &str,
    ) -> (Self, SocketAddr) {
        let endpoint = listen_as_peer(addr, identity, brokers.cluster.ca());
        let addr = endpoint.local_addr().expect("a bound socket");
        let (publishes, requests) = mpsc::unbounded_channel();
        let (cache, cache_requests) = mpsc::unbounded_channel();
        let sender = Senders { publishes, cache };
        let owner = Self {
            requests,
            cache_requests,
            connections: Arc::default(),
            attempts: Arc::default(),
            _endpoint: endpoint.clone(),
        };
        let (connections, attempts) = (owner.connections.clone(), owner.attempts.clone());
        let greets = greets.to_string();
        tokio::spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                attempts.fetch_add(1, Ordering::Relaxed);
                let (sender, greets) = (sender.clone(), greets.clone());
                let connections = connections.clone();
                tokio::spawn(async move {
                    let Ok(conn) = incoming.await else { return };
                    connections.lock().expect("no panic").push(conn.clone());
                    while let Ok((send, recv)) = conn.accept_bi().await {
                        let task = serve(send, recv, sender.clone(), greets.clone());
                        tokio::spawn(task);
                    }
                });
            }
        });
        (owner, addr)
    }

    /// The next forwarded publish.
    pub async fn next(&mut self) -> Request {
        let next = within(PATIENCE, "a forwarded publish", self.requests.recv());
        next.await.expect("the listener lives")
    }

    /// The next forwarded publish, if one has arrived.
    pub fn try_next(&mut self) -> Option<Request> {
        self.requests.try_recv().ok()
    }

    /// The next forwarded cache operation.
    pub async fn next_cache(&mut self) -> CacheRequest {
        let next = within(PATIENCE, "a cache operation", self.cache_requests.recv());
        next.await.expect("the listener lives")
    }

    /// The next cache operation, if one has arrived.
    pub fn try_next_cache(&mut self) -> Option<CacheRequest> {
        self.cache_requests.try_recv().ok()
    }

    /// Closes every connection at once.
    pub fn close_connections(&self) {
        for conn in self.connections.lock().expect("no panic").drain(..) {
            conn.close(0u32.into(), b"scripted");
        }
    }
}

async fn serve(
    send: quinn::SendStream,
    mut recv: quinn::RecvStream,
    sender: Senders,
    greets: String,
) {
    let stream = send.id();
    let send = Arc::new(tokio::sync::Mutex::new(send));
    let mut reader = FrameReader::new();
    while let Ok(Some(chunk)) = recv.read_chunk(1 << 20, true).await {
        reader.push(chunk.bytes);
        for event in reader.by_ref() {
            let ReadEvent::Frame { kind, body } = event else {
                panic!("the broker sent {event:?}");
            };
            match decode_body(kind, body).expect("a readable request") {
                // This peer knows only kinds 1 to 24.
                request if kind.is_optional() => {
                    let refusal = unsupported(request.correlation().0);
                    let _ = send.lock().await.write_all(&refusal).await;
                }
                Message::Hello(hello) => {
                    let ok = Message::HelloOk(Hello {
                        correlation: hello.correlation,
                        node_id: Text::shortened(&greets),
                    });
                    let _ = send.lock().await.write_all(&bytes_of(&ok)).await;
                }
                Message::ForwardPublish(publish) => {
                    let request = Request {
                        publish,
                        stream,
                        send: send.clone(),
                    };
                    if sender.publishes.send(request).is_err() {
                        return;
                    }
                }
                Message::CacheOp(op) => {
                    let send = send.clone();
                    if sender.cache.send(CacheRequest { op, send }).is_err() {
                        return;
                    }
                }
                other => panic!("unexpected request {other:?}"),
            }
        }
    }
}

fn bytes_of(message: &Message) -> bytes::Bytes {
    encode(message).expect("a frame")
}

impl CacheRequest {
    /// Answers that the operation succeeded, with `value` as its result.
    pub async fn done(&self, value: Option<&'static [u8]>) {
        let answer = Message::CacheOk(CacheOk {
            correlation: self.op.correlation,
            value: value.map(bytes::Bytes::from_static),
        });
        self.answer(answer).await;
    }

    pub async fn refuse(&self, code: ErrorCode) {
        let answer = Message::CacheError(Refusal {
            correlation: self.op.correlation,
            code,
            detail: Text::shortened("scripted"),
        });
        self.answer(answer).await;
    }

    async fn answer(&self, answer: Message) {
        // Ignore a write error: the broker may already have closed the connection.
        let _ = self.send.lock().await.write_all(&bytes_of(&answer)).await;
    }
}

impl Request {
    /// The request's correlation id.
    pub fn correlation(&self) -> CorrelationId {
        self.publish.correlation
    }

    /// Writes raw bytes on the QUIC stream on which the request arrived.
    pub async fn write(&self, bytes: impl AsRef<[u8]>) {
        // Ignore a write error: the broker may already have closed the connection.
        let _ = self.send.lock().await.write_all(bytes.as_ref()).await;
    }

    /// Answers that the batch was written from `first` on.
    pub async fn stored_at(&self, first: u64) {
        let count = self.publish.payloads.len() as u64;
        let answer = Message::ForwardPublishOk {
            correlation: self.correlation(),
            first_offset: Offset(first),
            last_offset: Offset(first + count - 1),
        };
        self.write(bytes_of(&answer)).await;
    }

    pub async fn refuse(&self, code: ErrorCode) {
        self.refuse_saying(code, "scripted").await;
    }

    pub async fn refuse_saying(&self, code: ErrorCode, detail: &str) {
        let answer = Message::ForwardPublishError(Refusal {
            correlation: self.correlation(),
            code,
            detail: Text::shortened(detail),
        });
        self.write(bytes_of(&answer)).await;
    }

    /// Answers with a redirect to another owner.
    pub async fn redirect(&self, node: &str, addr: SocketAddr, generation: u64) {
        let answer = Message::NotLeader(NotLeader {
            correlation: self.correlation(),
            node_id: Text::shortened(node),
            advertise_addr: Text::shortened(&addr.to_string()),
            generation: Generation(generation),
        });
        self.write(bytes_of(&answer)).await;
    }
}
