//! The load: one publisher, many subscribers, one core, every delivery checked.
//!
//! A turn reads what came in, publishes what may be published, and flushes once. A batch is in flight until every
//! subscriber has it, and batches in flight are limited. So delivery sets the pace, for a broker and for the fan-out
//! probe alike.
//!
//! Invariants: nothing is published before every subscriber is subscribed; a batch's latency is counted once for each
//! subscriber, from sending it to the arrival of its last record.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use felix_uring::driver::quic::{ConnId, EndpointId, Pump, PumpEvent, StreamId};
use felix_uring::wire::client::messages::{StartAt, Subscribe};
use felix_uring::wire::client::{encode_message, Features, FrameReader, ReadLimits};
use quinn_proto::ClientConfig;
use shard_executor::rt;

use super::check::DeliveryCheck;
use super::decode::EventDecoder;
use super::probe::{PUBLISHER, SUBSCRIBER};
use super::spec::{FanReport, FanSpec};
use crate::client::{
    auth_message, load_pump, on_core, wait, FelixNames, LoadError, Protocol, Speaker,
};
use crate::cpu::{process_cpu_seconds_of, resident_bytes_of, thread_cpu_seconds};
use crate::record::RecordMaker;

/// The longest wait for input.
const TICK: Duration = Duration::from_millis(10);
/// A run fails after this long without progress.
const PATIENCE: Duration = Duration::from_secs(30);
/// The most connections that are being set up at once. A broker closes those that do not authenticate in time.
const MAX_DIALLING: usize = 32;
/// The most subscribe requests in flight.
const MAX_PENDING_SUBSCRIBES: usize = 512;
/// The most UDP sockets, which the connections share. Real clients would have one each.
const MAX_SOCKETS: usize = 64;

/// Runs the load on a core of its own and blocks until it is over.
pub fn run_fan(spec: FanSpec) -> Result<FanReport, LoadError> {
    on_core("fan", Some(spec.cpu), async move || {
        Fan::new(spec)?.run().await
    })
}

pub(super) type End = (ConnId, StreamId);

/// The phase of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Connecting,
    Subscribing,
    Quiet {
        until: Instant,
    },
    Running {
        since: Instant,
    },
    /// Publishing has stopped, and the batches in flight are still being delivered.
    Ending,
    Over,
}

/// A connection; the first one is the publisher's.
pub(super) struct Conn {
    pub(super) id: Option<ConnId>,
    pub(super) endpoint: EndpointId,
    /// Its first stream, which publishes or only authenticates.
    pub(super) first: Option<(StreamId, Speaker)>,
    /// The number of further streams that are still authenticating.
    pub(super) authenticating: usize,
    pub(super) is_ready: bool,
    /// Subscribe requests still to be sent.
    pub(super) to_ask: usize,
}

/// A batch that has not yet reached every subscriber.
pub(super) struct BatchInFlight {
    pub(super) sent: Instant,
    pub(super) lacking: usize,
}

pub(super) struct Fan {
    pub(super) spec: FanSpec,
    pub(super) pump: Pump,
    pub(super) dial: ClientConfig,
    pub(super) conns: Vec<Conn>,
    pub(super) by_id: HashMap<ConnId, usize>,
    pub(super) next_dial: usize,
    pub(super) dialling: usize,
    pub(super) ready: usize,
    /// Further streams that wait for the answer to `auth`.
    pub(super) authenticating: HashMap<End, FrameReader>,
    /// Subscribe requests in flight.
    pub(super) asked: HashMap<End, FrameReader>,
    pub(super) next_ask: usize,
    pub(super) listeners: HashMap<End, (EventDecoder, DeliveryCheck)>,
    /// The number of answered subscribe requests.
    pub(super) answered: usize,
    pub(super) begun: usize,
    pub(super) maker: RecordMaker,
    pub(super) next_batch: u64,
    pub(super) first_lacking: u64,
    pub(super) batches_in_flight: VecDeque<BatchInFlight>,
    pub(super) stage: Stage,
    pub(super) stage_since: Instant,
    pub(super) last_heard: Instant,
    pub(super) cpu_at: [Option<(f64, f64)>; 2],
    pub(super) report: FanReport,
}

impl Fan {
    fn new(spec: FanSpec) -> Result<Self, LoadError> {
        let sockets = (spec.connections + 1).clamp(1, MAX_SOCKETS);
        let (pump, dial, endpoints) =
            load_pump(&spec.tls, (0..sockets).map(|_| spec.addr.is_ipv4()))?;
        let conns = (0..=spec.connections)
            .map(|index| Conn {
                id: None,
                endpoint: endpoints[index % endpoints.len()],
                first: None,
                authenticating: 0,
                is_ready: false,
                // Connection 0 is the publisher's, and has no subscriptions.
                to_ask: match index.checked_sub(1) {
                    None => 0,
                    Some(n) => {
                        let left_over = spec.subscribers % spec.connections;
                        spec.subscribers / spec.connections + usize::from(n < left_over)
                    }
                },
            })
            .collect();
        let now = Instant::now();
        let mut report = FanReport::default();
        report.idle.rss_start_bytes = resident(&spec);
        Ok(Self {
            pump,
            dial,
            conns,
            by_id: HashMap::new(),
            next_dial: 0,
            dialling: 0,
            ready: 0,
            authenticating: HashMap::new(),
            asked: HashMap::new(),
            next_ask: 0,
            listeners: HashMap::new(),
            answered: 0,
            begun: 0,
            maker: RecordMaker::new(spec.run, spec.payload_bytes),
            next_batch: 0,
            first_lacking: 0,
            batches_in_flight: VecDeque::new(),
            stage: Stage::Connecting,
            stage_since: now,
            last_heard: now,
            cpu_at: [None; 2],
            report,
            spec,
        })
    }

    async fn run(mut self) -> Result<FanReport, LoadError> {
        let mut alarm = rt::Alarm::new();
        while self.stage != Stage::Over {
            let now = Instant::now();
            self.pump.poll_io(now);
            while let Some(event) = self.pump.next_event() {
                self.on_event(event, now)?;
            }
            self.advance(now)?;
            let is_busy = self.pump.flush(Instant::now());
            if now > self.last_heard + PATIENCE + self.spec.quiet {
                return Err(self.gone(format!("nothing came in for {PATIENCE:?}")));
            }
            if !is_busy {
                wait(&mut self.pump, &mut alarm, now + TICK).await;
            }
            rt::yield_if_needed().await;
        }
        self.pump.close_all(0, b"done", Instant::now());
        let give_up = Instant::now() + Duration::from_secs(2);
        while !self.pump.is_quiet() && Instant::now() < give_up {
            self.pump.flush(Instant::now());
            wait(&mut self.pump, &mut alarm, Instant::now() + TICK).await;
            self.pump.poll_io(Instant::now());
            while self.pump.next_event().is_some() {}
        }
        Ok(self.report)
    }

    pub(super) fn gone(&self, reason: String) -> LoadError {
        LoadError::Unreachable {
            addr: self.spec.addr,
            reason: format!("{reason} (stage {:?})", self.stage),
        }
    }

    /// Does the work of the current stage, and enters the next when it is complete.
    fn advance(&mut self, now: Instant) -> Result<(), LoadError> {
        match self.stage {
            Stage::Connecting => {
                self.dial(now)?;
                if self.ready == self.conns.len() {
                    self.report.idle.rss_connected_bytes = resident(&self.spec);
                    self.report.idle.connect_s = self.enter(Stage::Subscribing, now);
                }
            }
            Stage::Subscribing => {
                self.ask()?;
                if self.answered.min(self.begun) == self.spec.subscribers {
                    self.report.idle.rss_subscribed_bytes = resident(&self.spec);
                    let until = now + self.spec.quiet;
                    self.report.idle.subscribe_s = self.enter(Stage::Quiet { until }, now);
                    self.cpu_at[0] = Some(self.cpu());
                }
            }
            Stage::Quiet { until } => {
                if now >= until {
                    let quiet = self.cpu().0 - self.cpu_at[0].take().map_or(0.0, |at| at.0);
                    self.report.idle.quiet_cpu_s = quiet;
                    self.report.idle.rss_quiet_bytes = resident(&self.spec);
                    self.enter(Stage::Running { since: now }, now);
                    self.last_heard = now;
                    self.publish(now)?;
                }
            }
            Stage::Running { since } => {
                let (from, end) = self.window(since);
                for (index, at) in [from, end].into_iter().enumerate() {
                    if now >= at && self.cpu_at[index].is_none() {
                        self.cpu_at[index] = Some(self.cpu());
                    }
                }
                match now >= end {
                    true => drop(self.enter(Stage::Ending, now)),
                    false => self.publish(now)?,
                }
            }
            Stage::Ending => {
                if self.batches_in_flight.is_empty() {
                    self.end(now);
                } else if now > self.stage_since + PATIENCE {
                    let sent = self.next_batch * u64::from(self.spec.batch);
                    let got = self.listeners.values().map(|(_, f)| f.position());
                    self.report.verify.missing += got.map(|at| sent - at.min(sent)).sum::<u64>();
                    self.end(now);
                }
            }
            Stage::Over => {}
        }
        Ok(())
    }

    fn end(&mut self, now: Instant) {
        let [from, to] = self.cpu_at.map(Option::unwrap_or_default);
        self.report.server_cpu_s = (to.0 - from.0).max(0.0);
        self.report.client_cpu_s = (to.1 - from.1).max(0.0);
        self.report.seconds = self.spec.duration.as_secs_f64();
        self.report.idle.last_delivery_s = now.duration_since(self.stage_since).as_secs_f64();
        self.stage = Stage::Over;
    }

    /// Enters `stage`, and returns the seconds spent in the previous one.
    fn enter(&mut self, stage: Stage, now: Instant) -> f64 {
        let since = std::mem::replace(&mut self.stage_since, now);
        self.stage = stage;
        now.duration_since(since).as_secs_f64()
    }

    pub(super) fn window(&self, since: Instant) -> (Instant, Instant) {
        let from = since + self.spec.warmup;
        (from, from + self.spec.duration)
    }

    /// CPU seconds of the server and of the load generator.
    fn cpu(&self) -> (f64, f64) {
        let theirs = self.spec.pid.and_then(process_cpu_seconds_of);
        (theirs.unwrap_or(0.0), thread_cpu_seconds())
    }

    fn dial(&mut self, now: Instant) -> Result<(), LoadError> {
        while self.dialling < MAX_DIALLING && self.next_dial < self.conns.len() {
            let index = self.next_dial;
            let endpoint = self.conns[index].endpoint;
            let (addr, dial) = (self.spec.addr, self.dial.clone());
            let id = self
                .pump
                .connect(endpoint, addr, &self.spec.server_name, dial, now)
                .map_err(|error| LoadError::Setup(format!("cannot dial {addr}: {error}")))?;
            self.conns[index].id = Some(id);
            self.by_id.insert(id, index);
            self.next_dial += 1;
            self.dialling += 1;
        }
        Ok(())
    }

    fn on_event(&mut self, event: PumpEvent, now: Instant) -> Result<(), LoadError> {
        match event {
            PumpEvent::Connected { conn, .. } => {
                self.last_heard = now;
                self.on_connected(conn)
            }
            PumpEvent::StreamOpened { conn, stream, .. } => {
                let follower = DeliveryCheck::new(self.spec.is_shared);
                self.listeners
                    .insert((conn, stream), (EventDecoder::felix(), follower));
                Ok(())
            }
            PumpEvent::Readable { conn, stream } => {
                self.last_heard = now;
                self.on_readable((conn, stream), now)
            }
            PumpEvent::Closed { reason, .. } | PumpEvent::HandshakeFailed { reason, .. } => {
                Err(self.gone(reason.to_string()))
            }
            _ => Ok(()),
        }
    }

    fn on_connected(&mut self, conn: ConnId) -> Result<(), LoadError> {
        let Some(index) = self.by_id.get(&conn).copied() else {
            return Ok(());
        };
        let is_publisher = index == 0;
        let (mut speaker, hello) = self.spec.protocol.open().map_err(LoadError::Setup)?;
        let is_bare = speaker.is_ready_at_once();
        if is_bare && !is_publisher {
            self.on_conn_ready(index);
            return Ok(());
        }
        let stream = self.open(conn)?;
        let first = match is_bare {
            true => Bytes::from_static(&[PUBLISHER]),
            false => hello.unwrap_or_default(),
        };
        self.send((conn, stream), first)?;
        if is_bare {
            self.on_conn_ready(index);
        }
        // Nothing came in yet; this only makes the stream known.
        speaker.push(Bytes::new());
        self.conns[index].first = Some((stream, speaker));
        Ok(())
    }

    /// Opens a connection's other streams, once its first has authenticated.
    pub(super) fn on_first_ready(&mut self, index: usize) -> Result<(), LoadError> {
        let more = match index {
            0 => 0,
            _ => self.spec.streams.saturating_sub(1),
        };
        let Some(conn) = self.conns[index].id else {
            return Ok(());
        };
        for _ in 0..more {
            let (_, hello) = self.spec.protocol.open().map_err(LoadError::Setup)?;
            let stream = self.open(conn)?;
            self.send((conn, stream), hello.unwrap_or_default())?;
            let answers = FrameReader::new(ReadLimits::AUTHENTICATED);
            self.authenticating.insert((conn, stream), answers);
        }
        self.conns[index].authenticating = more;
        if more == 0 {
            self.on_conn_ready(index);
        }
        Ok(())
    }

    pub(super) fn on_conn_ready(&mut self, index: usize) {
        if !std::mem::replace(&mut self.conns[index].is_ready, true) {
            self.ready += 1;
            self.dialling -= 1;
        }
    }

    fn open(&mut self, conn: ConnId) -> Result<StreamId, LoadError> {
        let opened = self.pump.open_bi(conn);
        opened.map_err(|error| self.gone(error.to_string()))
    }

    fn send(&mut self, end: End, bytes: Bytes) -> Result<(), LoadError> {
        let sent = self.pump.send(end.0, end.1, bytes);
        sent.map_err(|error| self.gone(error.to_string()))
    }

    /// Sends further subscribe requests.
    fn ask(&mut self) -> Result<(), LoadError> {
        while self.asked.len() < MAX_PENDING_SUBSCRIBES && self.next_ask < self.conns.len() {
            let conn = &mut self.conns[self.next_ask];
            let (Some(id), true) = (conn.id, conn.to_ask > 0) else {
                self.next_ask += 1;
                continue;
            };
            conn.to_ask -= 1;
            let stream = self.open(id)?;
            match self.spec.protocol.clone() {
                Protocol::Felix(names)
                | Protocol::Puts(names)
                | Protocol::Idempotent(names)
                | Protocol::PutsIf(names) => {
                    let request = subscribe_request(&names)
                        .map_err(|error| LoadError::Setup(error.to_string()))?;
                    self.send((id, stream), request)?;
                    let finished = self.pump.finish(id, stream);
                    finished.map_err(|error| self.gone(error.to_string()))?;
                    let answers = FrameReader::new(ReadLimits::AUTHENTICATED);
                    self.asked.insert((id, stream), answers);
                }
                Protocol::Relay => {
                    self.send((id, stream), Bytes::from_static(&[SUBSCRIBER]))?;
                    self.answered += 1;
                    let listener = EventDecoder::Bare(BytesMut::new());
                    self.listeners
                        .insert((id, stream), (listener, DeliveryCheck::default()));
                }
            }
        }
        Ok(())
    }

    fn publish(&mut self, now: Instant) -> Result<(), LoadError> {
        let is_single = self.spec.duration.is_zero();
        while self.batches_in_flight.len() < self.spec.in_flight
            && !(is_single && self.next_batch > 0)
        {
            let batch = self.spec.batch;
            let first = self.next_batch * u64::from(batch);
            let section = self.maker.section(0, 0, first, batch).freeze();
            let parts = self.spec.protocol.publish(self.next_batch, None, section);
            let parts = parts.map_err(LoadError::Setup)?;
            let publisher = &self.conns[0];
            let (Some(id), Some((stream, _))) = (publisher.id, &publisher.first) else {
                return Err(LoadError::Setup("there is no publisher".into()));
            };
            let sent = self.pump.send_parts(id, *stream, parts);
            sent.map_err(|error| self.gone(error.to_string()))?;
            self.next_batch += 1;
            self.batches_in_flight.push_back(BatchInFlight {
                sent: now,
                lacking: self.spec.subscribers,
            });
        }
        Ok(())
    }
}

fn resident(spec: &FanSpec) -> u64 {
    spec.pid.and_then(resident_bytes_of).unwrap_or(0)
}

/// Encodes `auth` and the subscribe request together, since the second need not wait for the first's answer.
fn subscribe_request(names: &FelixNames) -> Result<Bytes, felix_uring::wire::client::EncodeError> {
    let features = Features::ERROR_CODES | Features::SHARD_MOVED | Features::SUBSCRIPTION_LAGGED;
    let mut request = BytesMut::from(&encode_message(&auth_message(names, features))?[..]);
    request.extend_from_slice(&encode_message(&Subscribe {
        tenant_id: names.tenant.clone(),
        namespace: names.namespace.clone(),
        stream: names.stream.clone(),
        subscription_id: None,
        start: Some(StartAt::Latest),
        shard: Some(0),
        queue_capacity: None,
    })?);
    Ok(request.freeze())
}
