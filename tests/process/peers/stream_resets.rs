//! A peer stops or resets a QUIC stream at every stage of a request. If the peer dialled, only that stream is affected;
//! if the broker dialled, it closes the link. No publish is answered twice, and nothing leaks.

use felix_uring::ids::{CorrelationId, Offset};
use felix_uring::wire::client::{PublishOutcome, RetryClass};
use felix_uring::wire::internal::{FrameReader, Hello, Message, ReadEvent, Text, decode_body};

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::{Client, code_and_class};
use crate::support::dialler::{PeerClient, PeerStream, forward, frame, hello, shard};
use crate::support::transport::listen_as_peer;
use crate::support::{PATIENCE, within};

const FAULTS: &str = "felix_internal_faults_total";
const CLOSED: &str = "felix_connections_closed_total";
const STORED: &str = "felix_storage_records_total";

/// How a dialler aborts a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Abort {
    /// RESET_STREAM on its requests.
    Requests,
    /// STOP_SENDING on the answers.
    Answers,
    Both,
}

impl Abort {
    const ALL: [Self; 3] = [Self::Requests, Self::Answers, Self::Both];

    fn carry_out(self, stream: &mut PeerStream) {
        if self != Self::Answers {
            stream.send.reset(5u32.into()).expect("an open stream");
        }
        if self != Self::Requests {
            stream.stop(5);
        }
    }
}

/// How much the dialler has sent when it aborts the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Opened,
    InHeader,
    InBody,
    /// A request was sent, and may or may not be read before the abort.
    Asked,
    Answered,
    /// A whole request, and a part of another.
    AskedAndInBody,
}

impl Stage {
    const ALL: [Self; 6] = [
        Self::Opened,
        Self::InHeader,
        Self::InBody,
        Self::Asked,
        Self::Answered,
        Self::AskedAndInBody,
    ];

    async fn tail_of(self, stream: &mut PeerStream, token: &str) {
        let request = forward(7, shard(FIRST, 1), Some(token));
        let bytes = frame(&request);
        match self {
            Self::Opened => {}
            Self::InHeader => stream.send(&bytes[..5]).await,
            Self::InBody => stream.send(&bytes[..bytes.len() - 3]).await,
            Self::Asked => stream.send(&bytes).await,
            Self::Answered => {
                let answer = stream.ask(&request).await;
                assert!(
                    matches!(answer, Message::ForwardPublishOk { .. }),
                    "{answer:?}"
                );
            }
            Self::AskedAndInBody => {
                stream.send(&bytes).await;
                stream.send(&bytes[..20]).await;
            }
        }
    }
}

/// Waits until node 0 reports `expected` open peer streams.
async fn streams_fall_to(brokers: &Brokers, expected: u64) {
    let have_fallen = |status: &serde_json::Value| {
        let held = &status["cores"][0]["held"];
        held["peer_streams"] == expected && held["peer_requests"] == 0
    };
    let what = format!("{expected} peer streams and no request");
    brokers.wait_status(0, &what, have_fallen).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dialler_aborts_a_stream_at_every_stage() {
    let mut brokers = Brokers::one_of_two(&[]);
    let token = brokers.token();
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut first = peer.greeted("node-2").await;
    let mut aborted = Vec::new();
    for stage in Stage::ALL {
        for gives_up in Abort::ALL {
            let mut stream = peer.open().await;
            stage.tail_of(&mut stream, &token).await;
            gives_up.carry_out(&mut stream);
            // The connection's other streams work, before and after the broker has seen the abort.
            let request = forward(8, shard(FIRST, 1), Some(&token));
            let answer = first.ask(&request).await;
            assert!(
                matches!(answer, Message::ForwardPublishOk { .. }),
                "{stage:?}, {gives_up:?}: {answer:?}"
            );
            if gives_up == Abort::Answers {
                // After STOP_SENDING the dialler may still send requests, so the stream ends only when the dialler
                // finishes it.
                stream.send.finish().expect("an open stream");
            }
            // Dropping a stream would end it in yet another way.
            aborted.push(stream);
        }
    }
    brokers.wait_fresh_status(0).await;
    streams_fall_to(&brokers, 1).await;
    assert_eq!(peer.conn.close_reason(), None);
    assert_eq!(brokers.metric(0, CLOSED), 0.0);
    assert_eq!(brokers.metric(0, FAULTS), 0.0);
    brokers.assert_alive(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_asked_on_a_stream_without_answers_is_done_and_its_answers_are_counted() {
    const ASKED: u64 = 50;
    let mut brokers = Brokers::one_of_two(&[]);
    let token = brokers.token();
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let _first = peer.greeted("node-2").await;
    let mut deaf = peer.open().await;
    let answer = deaf.ask(&forward(1, shard(FIRST, 1), Some(&token))).await;
    assert!(
        matches!(answer, Message::ForwardPublishOk { .. }),
        "{answer:?}"
    );
    deaf.stop(5);
    // After STOP_SENDING, quinn ends our reads of this stream at once, without waiting for a reset from the broker.
    let ended = within(PATIENCE, "the broker's reset", deaf.next()).await;
    assert!(ended.is_err(), "{ended:?}");
    for nth in 0..ASKED {
        deaf.send(frame(&forward(10 + nth, shard(FIRST, 1), Some(&token))))
            .await;
    }
    deaf.send.finish().expect("an open stream");
    brokers.wait_metric(0, STORED, 1.0 + ASKED as f64);
    brokers.wait_metric(0, "felix_peer_answers_dropped_total", ASKED as f64);
    streams_fall_to(&brokers, 1).await;
    assert_eq!(brokers.metric(0, FAULTS), 0.0);
    brokers.assert_alive(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_whose_first_stream_is_aborted_ends_at_the_hello_timeout() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.extra_args
            .push("--peer-connect-timeout-ms=5000".into())
    });
    brokers.start_node(0);
    let token = brokers.token();
    // The first connection sends nothing at all.
    let (mut peers, mut streams) = (vec![PeerClient::connect(&brokers, 1, 0).await], Vec::new());
    for gives_up in Abort::ALL {
        for is_torn in [false, true] {
            let peer = PeerClient::connect(&brokers, 1, 0).await;
            let mut stream = peer.open().await;
            let hello = hello(1, "node-2");
            stream.send(&hello[..if is_torn { 15 } else { 1 }]).await;
            gives_up.carry_out(&mut stream);
            // A request on another stream waits for a `Hello` that can no longer arrive.
            let mut held = peer.open().await;
            held.send(frame(&forward(3, shard(FIRST, 1), Some(&token))))
                .await;
            peers.push(peer);
            streams.extend([stream, held]);
        }
    }
    for peer in &peers {
        let closed = within(PATIENCE, "the close", peer.conn.closed()).await;
        assert!(
            matches!(closed, quinn::ConnectionError::ApplicationClosed(_)),
            "{closed}"
        );
    }
    assert_eq!(brokers.metric(0, STORED), 0.0);
    let late = "felix_handshakes_failed_total{reason=\"hello_timeout\"}";
    assert_eq!(brokers.metric(0, late), 7.0);
    assert_eq!(brokers.metric(0, CLOSED), 7.0);
    streams_fall_to(&brokers, 0).await;
    assert_eq!(brokers.metric(0, FAULTS), 0.0);
    brokers.assert_alive(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_is_aborted_before_hello_is_released_after_it() {
    let mut brokers = Brokers::one_of_two(&[]);
    let token = brokers.token();
    for gives_up in Abort::ALL {
        let peer = PeerClient::connect(&brokers, 1, 0).await;
        let mut first = peer.open().await;
        first.send(&hello(4, "node-2")[..5]).await;
        let mut held = peer.open().await;
        held.send(frame(&forward(8, shard(FIRST, 1), Some(&token))))
            .await;
        gives_up.carry_out(&mut held);
        if gives_up == Abort::Answers {
            held.send.finish().expect("an open stream");
        }
        first.send(&hello(4, "node-2")[5..]).await;
        assert!(matches!(first.message().await, Message::HelloOk(_)));
        let answer = first.ask(&forward(9, shard(FIRST, 1), Some(&token))).await;
        assert!(
            matches!(answer, Message::ForwardPublishOk { .. }),
            "{answer:?}"
        );
        streams_fall_to(&brokers, 1).await;
        peer.conn.close(0u32.into(), b"done");
        streams_fall_to(&brokers, 0).await;
    }
    assert_eq!(brokers.metric(0, FAULTS), 0.0);
    brokers.assert_alive(0);
}

/// How the scripted shard owner ends the QUIC stream on which the broker forwards publishes to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Breaks {
    /// Sends FIN after its answers.
    Finish,
    /// RESET_STREAM of its answers.
    Reset,
    /// STOP_SENDING on the requests.
    Stop,
}

impl Breaks {
    const ALL: [Self; 3] = [Self::Finish, Self::Reset, Self::Stop];
}

/// The moment at which the scripted shard owner ends the QUIC stream that carries the forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum When {
    /// With three publishes read and none answered.
    BeforeAnswers,
    /// In the middle of an answer.
    InAnswer,
    /// Right after writing three answers.
    BehindAnswers,
    /// With no request pending.
    Idle,
}

impl When {
    const ALL: [Self; 4] = [
        Self::BeforeAnswers,
        Self::InAnswer,
        Self::BehindAnswers,
        Self::Idle,
    ];
}

const BATCHES: usize = 3;

fn bytes_of(message: &Message) -> bytes::Bytes {
    frame(message)
}

fn stored(correlation: CorrelationId) -> bytes::Bytes {
    bytes_of(&Message::ForwardPublishOk {
        correlation,
        first_offset: Offset(0),
        last_offset: Offset(0),
    })
}

/// The scripted owner's end of one request stream.
struct Owner {
    send: quinn::SendStream,
    recv: quinn::RecvStream,
    reader: FrameReader,
}

impl Owner {
    async fn accept(conn: &quinn::Connection) -> Self {
        let accepted = within(PATIENCE, "a stream", conn.accept_bi()).await;
        let (send, recv) = accepted.expect("the connection lives");
        Self {
            send,
            recv,
            reader: FrameReader::new(),
        }
    }

    /// The correlation id of the next request on this stream; a `Hello` is answered and skipped.
    async fn next(&mut self) -> CorrelationId {
        loop {
            let Some(event) = self.reader.next() else {
                let read = self.recv.read_chunk(1 << 20, true);
                let chunk = within(PATIENCE, "a request", read).await;
                let chunk = chunk.expect("the stream lives").expect("no end");
                self.reader.push(chunk.bytes);
                continue;
            };
            let ReadEvent::Frame { kind, body } = event else {
                panic!("the broker sent {event:?}");
            };
            match decode_body(kind, body).expect("a readable request") {
                Message::Hello(hello) => {
                    let ok = Message::HelloOk(Hello {
                        correlation: hello.correlation,
                        node_id: Text::shortened("node-2"),
                    });
                    self.write(bytes_of(&ok)).await;
                }
                Message::ForwardPublish(publish) => return publish.correlation,
                other => panic!("unexpected request {other:?}"),
            }
        }
    }

    async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.send.write_all(bytes.as_ref()).await.expect("written");
    }

    fn break_off(&mut self, how: Breaks) {
        match how {
            Breaks::Finish => self.send.finish().expect("an open stream"),
            Breaks::Reset => drop(self.send.reset(5u32.into())),
            Breaks::Stop => drop(self.recv.stop(5u32.into())),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_breaks_a_stream_off_at_every_stage() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.extra_args.push("--peer-backoff-max-ms=50".into());
        // A broker without shards announces no data directory, so every connection that it opens is a link.
        spec.streams.retain(|stream| stream.name == SECOND);
    });
    brokers.start_node(0);
    let identity = brokers.peer_identity(1);
    let addr = brokers.cluster.node(1).internal_addr();
    let endpoint = listen_as_peer(addr, &identity, brokers.cluster.ca());
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut publisher = client.stream(&token).await;
    let faults = "felix_connections_closed_total{reason=\"peer_protocol_fault\"}";
    let mut broken = 0.0;
    for when in When::ALL {
        for breaks in Breaks::ALL {
            let what = format!("{breaks:?}, {when:?}");
            for _ in 0..BATCHES {
                // Too large for the broker to merge with other publishes, so each is one forward.
                publisher.start_publish(SECOND, &[[1; 20_000]]).await;
            }
            let incoming = within(PATIENCE, "a link", endpoint.accept()).await;
            let conn = incoming.expect("an attempt").await.expect("a link");
            // Publishes from one QUIC stream of a client are all forwarded on one QUIC stream of the link. Here that is
            // the link's first stream, which also carries `Hello`.
            let mut owner = Owner::accept(&conn).await;
            let mut asked = Vec::new();
            for _ in 0..BATCHES {
                asked.push(owner.next().await);
            }
            let answers: Vec<u8> = asked.iter().flat_map(|&id| stored(id)).collect();
            match when {
                When::BeforeAnswers => owner.break_off(breaks),
                When::InAnswer => {
                    owner.write(&answers[..answers.len() / BATCHES / 2]).await;
                    owner.break_off(breaks);
                }
                When::BehindAnswers => {
                    owner.write(&answers).await;
                    owner.break_off(breaks);
                }
                When::Idle => {
                    owner.write(&answers).await;
                    for _ in 0..BATCHES {
                        assert_stored(&publisher.answers.ack().await.outcome, &what);
                    }
                    owner.break_off(breaks);
                }
            }
            if when != When::Idle {
                // A reset or a closed link can discard answers in flight; only FIN guarantees their delivery.
                let is_sure = when == When::BehindAnswers && breaks == Breaks::Finish;
                for _ in 0..BATCHES {
                    let ack = publisher.answers.ack().await;
                    match &ack.outcome {
                        PublishOutcome::Accepted { .. } if when == When::BehindAnswers => {}
                        PublishOutcome::Failed(refusal) if !is_sure => {
                            let (_, class) = code_and_class(refusal);
                            assert_eq!(class, RetryClass::OutcomeUnknown, "{what}");
                        }
                        outcome => panic!("{what}: {outcome:?}"),
                    }
                }
            }
            // The broker closes the link and counts one protocol fault. The next publish makes it dial again.
            within(PATIENCE, "the close", conn.closed()).await;
            broken += 1.0;
            brokers.wait_metric(0, faults, broken);
        }
    }
    assert_eq!(brokers.metric(0, faults), broken);
    assert_eq!(brokers.metric(0, CLOSED), broken);
    assert_eq!(brokers.metric(0, FAULTS), 0.0);
    assert_eq!(brokers.metric(0, "felix_forwards_in_flight"), 0.0);
    brokers.assert_alive(0);
}

fn assert_stored(outcome: &PublishOutcome, what: &str) {
    assert!(
        matches!(outcome, PublishOutcome::Accepted { .. }),
        "{what}: {outcome:?}"
    );
}
