//! The load of the `subscribe` command: one thread runs a publisher and many subscribers, and checks every delivery.
//!
//! Each pass of the event loop receives packets, queues further batches, and then sends all queued packets. A batch is
//! in flight until every subscriber has it, and batches in flight are limited. So delivery sets the pace, for a broker
//! and for the fan-out probe (a baseline server without broker logic) alike.
//!
//! Invariants: nothing is published before every subscriber is subscribed; a batch's latency is counted once for each
//! subscriber, from sending it to the arrival of its last record.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use felix_uring_protocol::wire::client::messages::StartAt;
use felix_uring_protocol::wire::client::{Features, FrameReader, ReadLimits, encode_message};
use felix_uring_server::quic::{ConnId, EndpointId, Pump, PumpEvent};
use quinn_proto::ClientConfig;
use shard_executor::rt;

use super::check::DeliveryCheck;
use super::decode::EventDecoder;
use super::probe::{PUBLISHER, SUBSCRIBER};
use super::spec::{FanReport, FanSpec};
use crate::client::{
    FelixNames, LoadError, Protocol, ResponseDecoder, auth_message, load_pump, wait,
};
use crate::cpu::{cpu_seconds, on_executor, resident_bytes, thread_cpu_seconds};
use crate::interrupt;
use crate::net::End;
use crate::record::RecordMaker;

/// The longest that the event loop sleeps while it waits for packets.
const TICK: Duration = Duration::from_millis(10);
/// A run fails after this long without progress.
const PATIENCE: Duration = Duration::from_secs(30);
/// The most connections that are being set up at once. A broker closes those that do not authenticate in time.
const MAX_DIALLING: usize = 32;
/// The most subscribe requests in flight.
const MAX_PENDING_SUBSCRIBES: usize = 512;
/// The most UDP sockets, which the connections share. Real clients would have one each.
const MAX_SOCKETS: usize = 64;

/// Runs the load once on its own core, and blocks until it ends. A random id in each record identifies the run.
pub(super) fn round(spec: &FanSpec) -> Result<FanReport> {
    let spec = spec.clone();
    on_executor("fan", Some(spec.cpu), async move || {
        Fan::new(spec)?.run().await
    })?
}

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

/// A batch that has not yet reached every subscriber.
pub(super) struct BatchInFlight {
    pub(super) sent: Instant,
    pub(super) subscribers_left: usize,
}

pub(super) struct Fan {
    pub(super) spec: FanSpec,
    pub(super) pump: Pump,
    pub(super) dial: ClientConfig,
    endpoints: Vec<EndpointId>,
    /// The connections dialled so far. The first is the publisher's, and has no subscriptions.
    conns: Vec<ConnId>,
    /// The number of authenticated QUIC streams of each connection.
    authenticated: HashMap<ConnId, usize>,
    /// The number of connections whose streams are all authenticated.
    ready: usize,
    publisher: Option<End>,
    /// Answer decoders: for each connection's first stream, and for its other streams until they are authenticated.
    pub(super) decoders: HashMap<End, ResponseDecoder>,
    /// Subscribe requests in flight.
    pub(super) subscribing: HashMap<End, FrameReader>,
    subscribes_sent: usize,
    pub(super) run: u64,
    pub(super) listeners: HashMap<End, (EventDecoder, DeliveryCheck)>,
    /// The number of subscriptions that the server has confirmed on the QUIC stream that carries their events.
    pub(super) begun: usize,
    pub(super) maker: RecordMaker,
    pub(super) next_batch: u64,
    pub(super) oldest_in_flight: u64,
    pub(super) batches_in_flight: VecDeque<BatchInFlight>,
    pub(super) stage: Stage,
    pub(super) stage_since: Instant,
    pub(super) last_input: Instant,
    pub(super) cpu_at: [Option<(f64, f64)>; 2],
    pub(super) report: FanReport,
}

impl Fan {
    fn new(spec: FanSpec) -> Result<Self> {
        let sockets = (spec.connections + 1).clamp(1, MAX_SOCKETS);
        let (pump, dial, endpoints) =
            load_pump(&spec.tls, (0..sockets).map(|_| spec.addr.is_ipv4()))?;
        let run = rand::random();
        let now = Instant::now();
        let mut report = FanReport::default();
        report.idle.rss_start_bytes = resident_bytes(spec.pid);
        Ok(Self {
            pump,
            dial,
            endpoints,
            conns: Vec::new(),
            authenticated: HashMap::new(),
            ready: 0,
            publisher: None,
            decoders: HashMap::new(),
            subscribing: HashMap::new(),
            subscribes_sent: 0,
            run,
            listeners: HashMap::new(),
            begun: 0,
            maker: RecordMaker::new(run, spec.payload_bytes),
            next_batch: 0,
            oldest_in_flight: 0,
            batches_in_flight: VecDeque::new(),
            stage: Stage::Connecting,
            stage_since: now,
            last_input: now,
            cpu_at: [None; 2],
            report,
            spec,
        })
    }

    async fn run(mut self) -> Result<FanReport> {
        let mut alarm = rt::Alarm::new();
        if let Err(error) = self.run_stages(&mut alarm).await {
            // A running cluster may lose a broker or move a leader, which must not cost the figures so far.
            match self.stage {
                _ if !self.spec.is_shared => return Err(error),
                Stage::Running { since } => {
                    let (from, _) = self.window(since);
                    let measured = self.last_input.saturating_duration_since(from);
                    self.spec.duration = self.spec.duration.min(measured);
                    self.cpu_at[1] = Some(self.cpu());
                }
                Stage::Ending => {}
                _ => return Err(error),
            }
            self.end(Instant::now());
            self.report.early_end = Some(format!("{error:#}"));
        }
        self.close(&mut alarm).await;
        Ok(self.report)
    }

    async fn run_stages(&mut self, alarm: &mut rt::Alarm) -> Result<()> {
        while self.stage != Stage::Over {
            if interrupt::signal().is_some() {
                bail!(interrupt::INTERRUPTED);
            }
            let now = Instant::now();
            self.pump.poll_io(now);
            while let Some(event) = self.pump.next_event() {
                self.on_event(event, now).with_context(|| self.context())?;
            }
            self.advance(now).with_context(|| self.context())?;
            let is_busy = self.pump.flush(Instant::now());
            if now > self.last_input + PATIENCE + self.spec.quiet {
                bail!("{}: no input for {PATIENCE:?}", self.context());
            }
            if !is_busy {
                wait(&mut self.pump, alarm, now + TICK).await;
            }
            rt::yield_if_needed().await;
        }
        Ok(())
    }

    async fn close(&mut self, alarm: &mut rt::Alarm) {
        self.pump.close_all(0, b"done", Instant::now());
        let deadline = Instant::now() + Duration::from_secs(2);
        while !self.pump.is_quiet() && Instant::now() < deadline {
            self.pump.flush(Instant::now());
            wait(&mut self.pump, alarm, Instant::now() + TICK).await;
            self.pump.poll_io(Instant::now());
            while self.pump.next_event().is_some() {}
        }
    }

    fn context(&self) -> String {
        format!("{} (stage {:?})", self.spec.addr, self.stage)
    }

    /// Does the work of the current stage, and enters the next when it is complete.
    fn advance(&mut self, now: Instant) -> Result<()> {
        match self.stage {
            Stage::Connecting => {
                self.dial(now)?;
                if self.ready == self.spec.connections + 1 {
                    self.report.idle.rss_connected_bytes = resident_bytes(self.spec.pid);
                    let seconds = self.enter(Stage::Subscribing, now);
                    self.report.idle.connections_per_s = self.spec.connections as f64 / seconds;
                }
            }
            Stage::Subscribing => {
                self.subscribe()?;
                if self.subscribing.is_empty() && self.begun == self.spec.subscribers {
                    self.report.idle.rss_subscribed_bytes = resident_bytes(self.spec.pid);
                    let until = now + self.spec.quiet;
                    let seconds = self.enter(Stage::Quiet { until }, now);
                    self.report.idle.subscriptions_per_s = self.spec.subscribers as f64 / seconds;
                    self.cpu_at[0] = Some(self.cpu());
                }
            }
            Stage::Quiet { until } => {
                if now >= until {
                    let quiet = self.cpu().0 - self.cpu_at[0].take().map_or(0.0, |at| at.0);
                    self.report.idle.quiet_cpu_share =
                        quiet / self.spec.quiet.as_secs_f64().max(1e-9);
                    self.report.idle.rss_quiet_bytes = resident_bytes(self.spec.pid);
                    self.enter(Stage::Running { since: now }, now);
                    self.last_input = now;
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
        now.duration_since(since).as_secs_f64().max(1e-9)
    }

    pub(super) fn window(&self, since: Instant) -> (Instant, Instant) {
        let from = since + self.spec.warmup;
        (from, from + self.spec.duration)
    }

    /// CPU seconds of the server and of the load generator.
    fn cpu(&self) -> (f64, f64) {
        (cpu_seconds(self.spec.pid), thread_cpu_seconds())
    }

    fn dial(&mut self, now: Instant) -> Result<()> {
        for index in self.conns.len()..(self.ready + MAX_DIALLING).min(self.spec.connections + 1) {
            let endpoint = self.endpoints[index % self.endpoints.len()];
            let (addr, dial) = (self.spec.addr, self.dial.clone());
            let name = &self.spec.server_name.at(addr);
            let id = self.pump.connect(endpoint, addr, name, dial, now)?;
            self.conns.push(id);
        }
        Ok(())
    }

    fn on_event(&mut self, event: PumpEvent, now: Instant) -> Result<()> {
        match event {
            PumpEvent::Connected { conn, .. } => {
                self.last_input = now;
                self.on_connected(conn)
            }
            PumpEvent::StreamOpened { conn, stream, .. } => {
                let check = DeliveryCheck::new(self.spec.is_shared);
                self.listeners
                    .insert((conn, stream), (EventDecoder::felix(), check));
                Ok(())
            }
            PumpEvent::Readable { conn, stream } => {
                self.last_input = now;
                self.on_readable((conn, stream), now)
            }
            PumpEvent::Closed { reason, .. } | PumpEvent::HandshakeFailed { reason, .. } => {
                bail!("the connection ended: {reason}")
            }
            _ => Ok(()),
        }
    }

    fn on_connected(&mut self, conn: ConnId) -> Result<()> {
        // The fan-out probe has no authentication, so a connection to it is ready at once.
        let is_probe = matches!(self.spec.protocol, Protocol::Relay);
        self.ready += usize::from(is_probe);
        if conn == self.conns[0] {
            self.publisher = Some(self.open_request_stream(conn)?);
        } else if !is_probe {
            self.open_request_stream(conn)?;
        }
        Ok(())
    }

    /// Handles a stream's successful authentication. After its first stream, a connection opens its other streams; it
    /// is ready once all are authenticated.
    pub(super) fn on_authenticated(&mut self, end: End) -> Result<()> {
        let is_publisher = self.publisher == Some(end);
        let streams = if is_publisher { 1 } else { self.spec.streams };
        let count = self.authenticated.entry(end.0).or_default();
        *count += 1;
        self.ready += usize::from(*count >= streams);
        if *count > 1 {
            self.decoders.remove(&end);
            return Ok(());
        }
        (1..streams).try_for_each(|_| self.open_request_stream(end.0).map(drop))
    }

    fn open_request_stream(&mut self, conn: ConnId) -> Result<End> {
        let (decoder, hello) = self.spec.protocol.open().map_err(LoadError::Setup)?;
        let end = self.open(conn, hello.unwrap_or(Bytes::from_static(&[PUBLISHER])))?;
        self.decoders.insert(end, decoder);
        Ok(end)
    }

    fn open(&mut self, conn: ConnId, first_bytes: Bytes) -> Result<End> {
        let stream = self.pump.open_bi(conn)?;
        self.pump.send(conn, stream, first_bytes)?;
        Ok((conn, stream))
    }

    /// Sends further subscribe requests, one connection after the other and equally many on each.
    fn subscribe(&mut self) -> Result<()> {
        let total = self.spec.subscribers;
        while self.subscribing.len() < MAX_PENDING_SUBSCRIBES && self.subscribes_sent < total {
            let conn = self.conns[1 + self.subscribes_sent * self.spec.connections / total];
            self.subscribes_sent += 1;
            if let Protocol::Felix(names) = &self.spec.protocol {
                let end = self.open(conn, subscribe_request(names)?)?;
                self.pump.finish(conn, end.1)?;
                let answers = FrameReader::new(ReadLimits::AUTHENTICATED);
                self.subscribing.insert(end, answers);
            } else {
                let end = self.open(conn, Bytes::from_static(&[SUBSCRIBER]))?;
                let listener = EventDecoder::Bare(BytesMut::new());
                self.listeners
                    .insert(end, (listener, DeliveryCheck::default()));
            }
        }
        Ok(())
    }

    fn publish(&mut self, now: Instant) -> Result<()> {
        let is_single = self.spec.duration.is_zero();
        while self.batches_in_flight.len() < self.spec.in_flight
            && !(is_single && self.next_batch > 0)
        {
            let batch = self.spec.batch;
            let first = self.next_batch * u64::from(batch);
            let section = self.maker.section(0, 0, first, batch).freeze();
            let parts = self.spec.protocol.publish(self.next_batch, None, section);
            let parts = parts.map_err(LoadError::Setup)?;
            let (conn, stream) = self.publisher.context("there is no publisher")?;
            self.pump.send_parts(conn, stream, parts)?;
            self.next_batch += 1;
            self.batches_in_flight.push_back(BatchInFlight {
                sent: now,
                subscribers_left: self.spec.subscribers,
            });
        }
        Ok(())
    }
}

/// Encodes `auth` and the subscribe request together, since the second need not wait for the first's answer.
fn subscribe_request(names: &FelixNames) -> Result<Bytes> {
    let features = Features::ERROR_CODES | Features::SHARD_MOVED | Features::SUBSCRIPTION_LAGGED;
    let auth = encode_message(&auth_message(names, features))?;
    let subscribe = encode_message(&names.subscribe(0, StartAt::Latest))?;
    Ok([auth, subscribe].concat().into())
}
