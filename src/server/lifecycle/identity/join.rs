//! Tells the other brokers which data directory this one runs on, and asks them who leads the shards that the catalog
//! gives to a new directory.
//!
//! That question is a forward without records or credential: every release answers it with `NotLeader` and the
//! leader's name, and none can apply it. Both happen once after a start, so they have a blocking connection and a
//! thread for each peer, away from the data cores.

use std::error::Error;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_catalog::NodeInfo;
use felix_uring_catalog::guard::DirectoryAnswer;
use felix_uring_protocol::ids::{CorrelationId, Generation, NodeId, ShardId, ShardKind};
use felix_uring_protocol::wire::internal::{
    AckMode, CacheOp, CacheOpKind, ErrorCode, ForwardPublish, FrameReader, Hello, Message,
    Payloads, ShardRef, Text, encode, on_answer_event,
};
use quinn_proto::{
    Connection, ConnectionError, DatagramEvent, Dir, Endpoint, Event, StreamId, WriteError,
};

use crate::quic::client_config;

/// How long a handshake or a batch of questions may take.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between attempts grows from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// A peer that refuses the announcement of the directory may be upgraded, or get a newer catalog.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(30);
/// The correlation id of that announcement.
pub(super) const ANNOUNCEMENT: CorrelationId = CorrelationId(1);
/// How often the timers of a connection are run.
const TICK: Duration = Duration::from_millis(20);
/// Questions in flight.
const BATCH: usize = 128;

type Failure = Box<dyn Error>;

pub(super) enum Answer {
    /// It comes before the same peer's answer about the placement.
    Directory(DirectoryAnswer),
    /// The peer names this broker as the leader of every shard.
    Agrees,
    Objects(String),
    Silent(String),
}

/// What the peers are told and asked.
pub(super) struct Questions {
    pub me: NodeId,
    pub from: IpAddr,
    pub tls: Arc<rustls::ClientConfig>,
    /// The announcement of the data directory, if this broker leads unreplicated shards.
    pub directory: Option<Message>,
    pub shards: Vec<ShardId>,
}

/// Asks each peer until it agrees and has judged the directory, or until this is dropped.
pub(super) struct Survey(mpsc::Receiver<(NodeId, Answer)>);

impl Survey {
    pub(super) fn start(questions: Questions, peers: &[&NodeInfo]) -> Self {
        let (sender, receiver) = mpsc::sync_channel(2 * peers.len());
        let questions = Arc::new(questions);
        for peer in peers {
            let inquiry = Inquiry {
                questions: Arc::clone(&questions),
                peer: (*peer).clone(),
                answers: sender.clone(),
            };
            let thread = std::thread::Builder::new().name("join".into());
            if let Err(error) = thread.spawn(move || inquiry.run()) {
                tracing::error!(peer = %peer.node_id, %error, "no thread to ask about the placement; restart the broker");
            }
        }
        Self(receiver)
    }

    pub(super) fn answers(&self) -> impl Iterator<Item = (NodeId, Answer)> + '_ {
        self.0.try_iter()
    }
}

struct Inquiry {
    questions: Arc<Questions>,
    peer: NodeInfo,
    answers: mpsc::SyncSender<(NodeId, Answer)>,
}

impl Inquiry {
    fn run(&self) {
        let mut pause = PAUSES.0;
        for attempt in 0.. {
            let mut directory = DirectoryAnswer::Silent;
            let answer = self.ask(attempt, &mut directory).unwrap_or_else(|error| {
                match error.downcast_ref() {
                    Some(
                        lost @ (ConnectionError::TransportError(_)
                        | ConnectionError::ConnectionClosed(_)),
                    ) => Answer::Objects(format!("cannot be asked ({lost})")),
                    Some(_) | None => Answer::Silent(error.to_string()),
                }
            });
            let agrees = matches!(answer, Answer::Agrees);
            // Only withheld shards are a reason to dial a peer again soon after it has refused the connection.
            let can_wait = self.questions.shards.is_empty() && matches!(answer, Answer::Objects(_));
            let of_directory = self
                .questions
                .directory
                .as_ref()
                .map(|_| Answer::Directory(directory));
            for answer in of_directory.into_iter().chain([answer]) {
                if self
                    .answers
                    .send((self.peer.node_id.clone(), answer))
                    .is_err()
                {
                    return;
                }
            }
            if agrees && directory != DirectoryAnswer::Refused {
                return;
            }
            std::thread::sleep(if agrees || can_wait {
                PAUSE_AFTER_REFUSAL
            } else {
                pause
            });
            pause = (pause + pause / 8).min(PAUSES.1);
        }
    }

    /// Returns the answer about the placement. The one about the directory stands even if that question fails.
    fn ask(&self, attempt: usize, directory: &mut DirectoryAnswer) -> Result<Answer, Failure> {
        let Questions { me, from, tls, .. } = &*self.questions;
        let (name, target) = (self.peer.node_id.as_str(), &self.peer.internal_addr);
        let addrs: Vec<_> = (target.host(), target.port()).to_socket_addrs()?.collect();
        let at = attempt
            .checked_rem(addrs.len())
            .ok_or("its name has no address")?;
        let mut link = BlockingLink::dial(*from, addrs[at], name, tls)?;
        let stream = link.open_stream()?;
        let hello = Message::Hello(Hello {
            correlation: CorrelationId(0),
            node_id: Text::shortened(me.as_str()),
        });
        if !matches!(&link.exchange(stream, &[encode(&hello)?])?[..], [Message::HelloOk(ok)] if ok.node_id == name)
        {
            return Ok(Answer::Objects(
                "refuses the greeting, or another broker has its address".into(),
            ));
        }
        if let Some(announcement) = &self.questions.directory {
            *directory = match link.exchange(stream, &[encode(announcement)?])?[0].error_code() {
                None => DirectoryAnswer::Remembered,
                Some(ErrorCode::LogConflict) => DirectoryAnswer::KnowsAnother,
                Some(
                    ErrorCode::UnsupportedKind | ErrorCode::Malformed | ErrorCode::Unauthorized,
                ) => DirectoryAnswer::Refused,
                Some(code) => return Err(format!("it answers {code:?}").into()),
            };
        }
        let mut correlations = (ANNOUNCEMENT.0 + 1..).map(CorrelationId);
        for batch in self.questions.shards.chunks(BATCH) {
            let questions = batch.iter().zip(&mut correlations).map(question);
            let frames: Result<Vec<_>, _> = questions.map(|question| encode(&question)).collect();
            let mut answers = link.exchange(stream, &frames?)?;
            answers.sort_by_key(Message::correlation);
            for (shard, answer) in batch.iter().zip(answers) {
                return Ok(Answer::Objects(match answer {
                    Message::NotLeader(told) if told.node_id == me.as_str() => continue,
                    Message::NotLeader(told) => {
                        format!("says that {} leads {shard}", told.node_id.as_str())
                    }
                    _ => format!("leads {shard} itself or does not know it"),
                }));
            }
        }
        Ok(Answer::Agrees)
    }
}

fn question((id, correlation): (&ShardId, CorrelationId)) -> Message {
    let shard = ShardRef {
        tenant: Text::from(&id.tenant),
        namespace: Text::from(&id.namespace),
        stream: Text::from(&id.name),
        shard: id.shard,
        generation: Generation(0),
    };
    match id.kind {
        ShardKind::Stream => Message::ForwardPublish(ForwardPublish {
            correlation,
            shard,
            ack: AckMode::OnCommit,
            payloads: Payloads::empty(),
            credential: None,
        }),
        ShardKind::Cache => Message::CacheOp(CacheOp {
            correlation,
            shard,
            op: CacheOpKind::Get,
            key: Text::shortened("leader"),
            ttl_ms: 0,
            value: Bytes::new(),
            credential: None,
        }),
    }
}

/// One QUIC connection over a blocking socket.
struct BlockingLink {
    socket: UdpSocket,
    endpoint: Endpoint,
    handle: quinn_proto::ConnectionHandle,
    conn: Connection,
    reader: FrameReader,
}

impl BlockingLink {
    fn dial(
        from: IpAddr,
        addr: SocketAddr,
        name: &str,
        tls: &Arc<rustls::ClientConfig>,
    ) -> Result<Self, Failure> {
        let socket = match addr {
            // The address that firewalls know this broker by.
            _ if from.is_ipv4() == addr.is_ipv4()
                && (addr.ip().is_loopback() || !from.is_loopback()) =>
            {
                UdpSocket::bind((from, 0))
            }
            SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
        }?;
        // Connected, so that a port nobody listens on is an error at once.
        socket.connect(addr)?;
        socket.set_read_timeout(Some(TICK))?;
        let mut endpoint = Endpoint::new(Arc::default(), None, false, None);
        let config = client_config(Arc::clone(tls), Arc::default())?;
        let (handle, conn) = endpoint.connect(Instant::now(), config, addr, name)?;
        Ok(Self {
            socket,
            endpoint,
            handle,
            conn,
            reader: FrameReader::new(),
        })
    }

    fn open_stream(&mut self) -> Result<StreamId, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        while self.conn.is_handshaking() {
            self.turn(deadline)?;
        }
        Ok(self
            .conn
            .streams()
            .open(Dir::Bi)
            .ok_or("it grants no stream")?)
    }

    /// Sends requests and waits for as many answers.
    fn exchange(&mut self, stream: StreamId, requests: &[Bytes]) -> Result<Vec<Message>, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        let mut unsent = requests.concat();
        let mut answers = Vec::new();
        while answers.len() < requests.len() {
            match self.conn.send_stream(stream).write(&unsent) {
                Ok(written) => drop(unsent.drain(..written)),
                Err(WriteError::Blocked) => {}
                Err(error) => return Err(error.into()),
            }
            self.turn(deadline)?;
            let mut receiving = self.conn.recv_stream(stream);
            let mut chunks = receiving.read(true)?;
            while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
                self.reader.push(chunk.bytes);
            }
            // The next turn sends in any case.
            let _ = chunks.finalize();
            for event in self.reader.by_ref() {
                answers.push(on_answer_event(event)?);
            }
        }
        Ok(answers)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        let mut datagram = Vec::new();
        while let Some(transmit) = self.conn.poll_transmit(Instant::now(), 1, &mut datagram) {
            self.socket.send(&datagram[..transmit.size])?;
            datagram.clear();
        }
        Ok(())
    }

    /// Sends what is queued, then waits for one datagram or a tick.
    fn turn(&mut self, deadline: Instant) -> Result<(), Failure> {
        if Instant::now() >= deadline {
            return Err("timed out".into());
        }
        self.flush()?;
        let mut datagram = [0; 2048];
        match self.socket.recv(&mut datagram) {
            Ok(size) => {
                let (from, data) = (self.conn.remote_address(), datagram[..size].into());
                let event =
                    self.endpoint
                        .handle(Instant::now(), from, None, None, data, &mut Vec::new());
                if let Some(DatagramEvent::ConnectionEvent(_, event)) = event {
                    self.conn.handle_event(event);
                }
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error.into()),
        }
        self.conn.handle_timeout(Instant::now());
        while let Some(event) = self.conn.poll_endpoint_events() {
            if let Some(event) = self.endpoint.handle_event(self.handle, event) {
                self.conn.handle_event(event);
            }
        }
        while let Some(event) = self.conn.poll() {
            if let Event::ConnectionLost { reason } = event {
                return Err(reason.into());
            }
        }
        Ok(())
    }
}

impl Drop for BlockingLink {
    fn drop(&mut self) {
        self.conn.close(Instant::now(), 0u32.into(), Bytes::new());
        // A peer that misses the close finds out by its idle timeout.
        let _ = self.flush();
    }
}
