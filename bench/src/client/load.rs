//! The load generator's event loop, which publishes batches over many connections from one thread.
//!
//! A turn reads answers, sends the batches that are due, and flushes once, so that small publishes of a turn share
//! packets. Outcomes are only recorded here, in a `Ledger`; [`crate::verify`] compares them with the brokers' logs.
//!
//! Invariants: a connection never has more than `in_flight` batches outstanding; a batch ends in exactly one of
//! acknowledged, refused or unknown; a retry sends new records in place of the refused ones, which must therefore never
//! appear in a log.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use felix_uring_client::any_local;
use felix_uring_server::quic::{
    ConnId, EndpointId, Pump, TransportSettings, UdpIo, bind_udp, client_config,
};
use shard_executor::rt;

use super::alternation::{Next, TURN};
use super::connection::{Conn, Op, Phase, Slot};
use super::cores::Cores;
use super::encode::Encoder;
use super::keys::ShardDraw;
use super::spec::{LoadError, LoadReport, LoadSpec, Progress, Tally};
use crate::cpu::{on_executor, thread_cpu_seconds};
use crate::meter::Meter;
use crate::net;
use crate::schedule::Schedule;
use crate::sys;
use crate::verify::Ledger;

/// The interval at which timeouts and reconnects are checked.
pub(super) const TICK: Duration = Duration::from_millis(10);
/// The most connections to one target that a thread sets up at once. Thousands of handshakes in one burst overflow the
/// sockets' buffers, and time out together. The limit is per target, so that a dead broker delays no dial to the others.
const MAX_DIALLING: usize = 32;
/// The start fails if connections are missing, and none has been added for this long.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// A later round on a running cluster waits this long for a further connection, and then starts without the rest.
/// It is shorter than the gap between two rounds of `--start-at`.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a load with a tap passes on its outcomes. Rare, because copying them delays the batches that are due.
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(60);

/// Runs the load that `spec` describes on a new thread, and blocks until the load has ended.
pub(crate) fn run_load(
    spec: LoadSpec,
    progress: Arc<Progress>,
    stop: Arc<AtomicBool>,
) -> Result<LoadReport, LoadError> {
    run_core(spec, 0, Cores::new(1), progress, stop)
}

pub(super) fn run_core(
    spec: LoadSpec,
    first_connection: usize,
    cores: Arc<Cores>,
    progress: Arc<Progress>,
    stop: Arc<AtomicBool>,
) -> Result<LoadReport, LoadError> {
    on_core("load", spec.cpu, async move || {
        spec.share.apply().map_err(LoadError::setup)?;
        sys::use_exact_timeouts();
        Load::new(spec, first_connection, cores, progress)?.run(&stop)
    })
}

/// Runs `work` on a new executor thread (a *core*), pinned to `cpu` if given, and waits for its result.
fn on_core<T: Send + 'static>(
    name: &str,
    cpu: Option<usize>,
    work: impl AsyncFnOnce() -> Result<T, LoadError> + Send + 'static,
) -> Result<T, LoadError> {
    on_executor(name, cpu, work).map_err(LoadError::setup)?
}

/// A refused batch that is to be retried at `at_ns`.
pub(super) struct Retry {
    pub at_ns: u64,
    pub slot: Slot,
    pub op: Op,
}

/// Where a thread stands in the alternation with another load.
#[derive(Clone, Copy)]
enum Turn {
    Until(Instant),
    Paused {
        since: Instant,
        last: Option<Instant>,
        look_at: Instant,
    },
}

pub(super) struct Load {
    pub(super) spec: LoadSpec,
    pub(super) progress: Arc<Progress>,
    pub(super) pump: Pump,
    pub(super) dial: quinn_proto::ClientConfig,
    pub(super) conns: Vec<Conn>,
    /// The number of `conns[0]` among the connections of all cores.
    pub(super) first_connection: usize,
    pub(super) by_id: HashMap<ConnId, usize>,
    pub(super) free: VecDeque<Slot>,
    pub(super) retries: VecDeque<Retry>,
    /// Refused batches whose connection has gone. They take the next free slots of the others.
    pub(super) displaced: VecDeque<Op>,
    pub(super) encoder: Encoder,
    /// One for each target, unless the shards are taken in order.
    pub(super) draws: Vec<ShardDraw>,
    /// The QUIC streams, as (connection index, stream index), with buffered requests that have not been passed to
    /// `pump` yet.
    pub(super) unflushed: Vec<(usize, usize)>,
    pub(super) cores: Arc<Cores>,
    sockets: Vec<libc::pollfd>,
    is_connected: bool,
    /// The most connections that have been ready at once before the start, and when their number last grew.
    most_ready: usize,
    most_ready_at: Instant,
    published: [u64; 3],
    checkpoint_at: Instant,
    network_sampled_ns: u64,
    pub(super) schedule: Schedule,
    pub(super) meter: Meter,
    pub(super) ledger: Ledger,
    pub(super) tally: Tally,
    pub(super) per_shard: Vec<u64>,
    pub(super) next_writer: u32,
    pub(super) acked_records: u64,
    pub(super) born: Instant,
    /// When the load's clock showed zero. Each pause moves it forward.
    pub(super) started: Option<Instant>,
    turn: Turn,
    pub(super) cpu_at: [Option<f64>; 2],
    pub(super) measure_from_ns: u64,
    pub(super) end_ns: u64,
    pub(super) fatal: Option<LoadError>,
}

impl Load {
    fn new(
        spec: LoadSpec,
        first_connection: usize,
        cores: Arc<Cores>,
        progress: Arc<Progress>,
    ) -> Result<Self, LoadError> {
        let is_v4 = |socket: usize| spec.targets[socket % spec.targets.len()].addr.is_ipv4();
        let mut sockets = spec.sockets.clamp(1, spec.connections.max(1));
        if (1..spec.targets.len()).any(|target| is_v4(target) != is_v4(0)) {
            // The targets mix IPv4 and IPv6. Rounding up gives each socket one target, and so one address family.
            sockets = sockets.next_multiple_of(spec.targets.len());
        }
        let (mut pump, dial, _) = load_pump(&spec.tls, std::iter::empty())?;
        let (endpoints, sockets): (Vec<_>, Vec<_>) = (0..sockets)
            .map(|socket| add_socket(&mut pump, is_v4(socket)))
            .collect::<Result<_, _>>()?;
        let conns = (0..spec.connections)
            .map(|i| Conn::new(i % spec.targets.len(), endpoints[i % endpoints.len()]))
            .collect();
        let seeds = (u64::from(spec.first_writer) << 32)..;
        let draws = seeds
            .zip(&spec.targets)
            .filter_map(|(seed, target)| Some(ShardDraw::new(&target.shards, progress.keys?, seed)))
            .collect();
        let measure_from_ns = spec.warmup.as_nanos() as u64;
        let end_ns = measure_from_ns + spec.duration.as_nanos() as u64;
        Ok(Self {
            pump,
            dial,
            conns,
            first_connection,
            by_id: HashMap::new(),
            free: VecDeque::new(),
            retries: VecDeque::new(),
            displaced: VecDeque::new(),
            encoder: Encoder::new(&spec, progress.tap.as_deref()).map_err(LoadError::Setup)?,
            draws,
            unflushed: Vec::new(),
            cores,
            sockets,
            is_connected: false,
            most_ready: 0,
            most_ready_at: Instant::now(),
            published: [0; 3],
            checkpoint_at: Instant::now() + CHECKPOINT_PERIOD,
            network_sampled_ns: 0,
            schedule: Schedule::new(spec.pace, measure_from_ns, end_ns),
            meter: Meter::new(measure_from_ns, end_ns),
            ledger: Ledger::new(spec.run, spec.batch, spec.shard_count),
            tally: Tally::default(),
            per_shard: vec![0; spec.shard_count as usize],
            next_writer: spec.first_writer,
            acked_records: 0,
            born: Instant::now(),
            started: None,
            turn: Turn::Until(Instant::now()),
            cpu_at: [None; 2],
            measure_from_ns,
            end_ns,
            fatal: None,
            spec,
            progress,
        })
    }

    fn run(mut self, stop: &AtomicBool) -> Result<LoadReport, LoadError> {
        let mut next_tick = Instant::now();
        loop {
            let now = Instant::now();
            self.pump.poll_io(now);
            while let Some(event) = self.pump.next_event() {
                self.on_event(event, now);
            }
            if now >= next_tick {
                next_tick = now + TICK;
                self.on_tick(now)?;
            }
            if self.started.is_some() {
                if self.has_turn(now) {
                    self.issue(now);
                }
                self.sample_cpu(now);
            } else if let Some(&start) = self.cores.start.get().filter(|start| **start <= now) {
                self.started = Some(start);
                self.progress.start(start);
                continue;
            }
            self.pump.flush(Instant::now());
            if let Some(fatal) = self.fatal.take() {
                return Err(fatal);
            }
            if stop.load(Ordering::Relaxed) {
                return Err(LoadError::Stopped);
            }
            if self.is_done(now) {
                break;
            }
            self.park(self.wake_at(now, next_tick));
        }
        if let Some(seat) = &self.progress.seat {
            seat.finish(Instant::now());
        }
        let paths = self.by_id.keys().filter_map(|&id| self.pump.conn_stats(id));
        self.meter.packet_bytes = paths.map(|path| path.mtu_bytes).max();
        self.abandon_in_flight();
        if let Some(tap) = &self.progress.tap {
            tap.note_offsets(&self.ledger);
            tap.checkpoint(&mut self.ledger);
        }
        self.leave();
        Ok(self.into_report())
    }

    /// Whether the load may send. Pauses it once its turn is over and nothing is in flight, and resumes it.
    fn has_turn(&mut self, now: Instant) -> bool {
        let Some(seat) = &self.progress.seat else {
            return true;
        };
        self.turn = match self.turn {
            Turn::Until(end) if now < end || self.schedule.is_over(self.at_ns(now)) => return true,
            Turn::Until(_) if self.conns.iter().any(|it| it.outstanding() > 0) => return false,
            Turn::Until(_) => Turn::Paused {
                since: now,
                last: seat.pause(now),
                look_at: now,
            },
            Turn::Paused { since, last, .. } => match seat.next(last, now) {
                Next::WaitUntil(look_at) => Turn::Paused {
                    since,
                    last,
                    look_at,
                },
                Next::Send { began, clock } => {
                    self.started = Some(began - clock);
                    Turn::Until(began + TURN)
                }
            },
        };
        matches!(self.turn, Turn::Until(_))
    }

    /// Blocks the thread until a datagram arrives, a QUIC timer is due, or `until`. Blocking is safe because the core
    /// has no other task, and it takes fewer system calls than awaiting in the executor.
    fn park(&mut self, until: Instant) {
        if !self.pump.has_work() {
            let until = self.pump.next_timeout().map_or(until, |at| at.min(until));
            let from_ns = self.at_ns(Instant::now());
            sys::wait(&mut self.sockets, until);
            if self.started.is_some() {
                self.meter.on_waited(from_ns, self.at_ns(Instant::now()));
            }
        }
    }

    /// Nanoseconds since the run started. Before the start, counts from the creation of this `Load`, which serves only
    /// to schedule connection attempts.
    pub(super) fn at_ns(&self, now: Instant) -> u64 {
        let zero = self.started.unwrap_or(self.born);
        let now = match self.turn {
            Turn::Paused { since, .. } => since,
            Turn::Until(_) => now,
        };
        now.saturating_duration_since(zero).as_nanos() as u64
    }

    fn is_done(&self, now: Instant) -> bool {
        let now_ns = self.at_ns(now);
        if self.started.is_none() || !self.schedule.is_over(now_ns) {
            return false;
        }
        let none_left = self.conns.iter().all(|c| c.outstanding() == 0);
        let timeout_ns = self.spec.request_timeout.as_nanos() as u64;
        none_left || now_ns >= self.end_ns + timeout_ns
    }

    fn wake_at(&self, now: Instant, tick: Instant) -> Instant {
        let Some(started) = self.started else {
            return self
                .cores
                .start
                .get()
                .map_or(tick, |start| tick.min(*start));
        };
        let tick = match self.turn {
            _ if self.progress.seat.is_none() => tick,
            Turn::Paused { look_at, .. } => return tick.min(look_at),
            Turn::Until(end) if end > now => tick.min(end),
            Turn::Until(_) => return tick,
        };
        // While every connection is at its `in_flight` limit, the next batch waits for an answer, not for a timer.
        let due = (!self.free.is_empty())
            .then(|| self.schedule.next_due_ns())
            .flatten();
        let retry = self.retries.front().map(|retry| retry.at_ns);
        due.into_iter()
            .chain(retry)
            .map(|ns| started + Duration::from_nanos(ns))
            .fold(tick, Instant::min)
    }

    fn on_tick(&mut self, now: Instant) -> Result<(), LoadError> {
        let now_ns = self.at_ns(now);
        self.dial_what_is_due(now, now_ns)?;
        self.time_out(now_ns);
        self.leave_draining_brokers(now);
        self.progress
            .publish(self.acked_records, &self.tally, &mut self.published);
        self.report_to_tap(now);
        if self.progress.is_ending() {
            self.end_early(now);
        }
        if self.started.is_some() {
            self.sample_network(now);
            return Ok(());
        }
        self.check_start(now)
    }

    /// Tells the other cores once all connections are ready, or fails if they have stopped coming up.
    fn check_start(&mut self, now: Instant) -> Result<(), LoadError> {
        let ready = self
            .conns
            .iter()
            .filter(|conn| conn.phase == Phase::Ready)
            .count();
        if ready > self.most_ready {
            self.most_ready = ready;
            self.most_ready_at = now;
        }
        let stalled_for = now.saturating_duration_since(self.most_ready_at);
        let has_waited = self.progress.is_continuation && stalled_for > CONTINUE_TIMEOUT;
        let late = self.conns.iter().find(|c| c.phase != Phase::Ready);
        let late = late.filter(|_| !has_waited);
        match late {
            _ if self.is_connected => {}
            None => {
                self.is_connected = true;
                self.cores
                    .on_connected(self.progress.not_before.map_or(now, |at| at.max(now)));
            }
            Some(conn) if stalled_for > START_TIMEOUT => {
                let reason = conn.last_end.clone();
                return Err(LoadError::Unreachable {
                    addr: self.spec.targets[conn.target].addr,
                    reason: reason.unwrap_or_else(|| "no answer".into()),
                });
            }
            Some(_) => {}
        }
        Ok(())
    }

    fn report_to_tap(&mut self, now: Instant) {
        let Some(tap) = &self.progress.tap else {
            return;
        };
        tap.note_offsets(&self.ledger);
        if now >= self.checkpoint_at {
            self.checkpoint_at = now + CHECKPOINT_PERIOD;
            tap.checkpoint(&mut self.ledger);
        }
    }

    /// Ends the measured time now. A load that has not started yet sends nothing.
    fn end_early(&mut self, now: Instant) {
        self.started.get_or_insert(now);
        self.end_ns = self.end_ns.min(self.at_ns(now));
        self.schedule.end_at(self.end_ns);
        self.meter.end_at(self.end_ns);
    }

    fn dial_what_is_due(&mut self, now: Instant, now_ns: u64) -> Result<(), LoadError> {
        if self.started.is_some() && self.schedule.is_over(now_ns) {
            return Ok(());
        }
        let mut dialling = vec![0; self.spec.targets.len()];
        for conn in self
            .conns
            .iter()
            .filter(|conn| conn.phase == Phase::Starting)
        {
            dialling[conn.target] += 1;
        }
        for index in 0..self.conns.len() {
            let conn = &mut self.conns[index];
            match conn.phase {
                Phase::Down { dial_at_ns } if dial_at_ns <= now_ns => {}
                Phase::Down { .. } | Phase::Starting | Phase::Ready | Phase::Leaving => continue,
            }
            if dialling[conn.target] == MAX_DIALLING {
                continue;
            }
            dialling[conn.target] += 1;
            let addr = self.spec.targets[conn.target].addr;
            let id = self
                .pump
                .connect(
                    conn.endpoint,
                    addr,
                    &self.spec.server_name.at(addr),
                    self.dial.clone(),
                    now,
                )
                .map_err(|error| LoadError::Setup(format!("cannot dial {addr}: {error}")))?;
            conn.id = Some(id);
            conn.phase = Phase::Starting;
            self.by_id.insert(id, index);
        }
        Ok(())
    }

    fn sample_network(&mut self, now: Instant) {
        let now_ns = self.at_ns(now);
        if now_ns < self.network_sampled_ns + Pump::NETWORK_SAMPLE_PERIOD.as_nanos() as u64 {
            return;
        }
        if self.pump.sample_congestion() {
            self.meter.on_congested(self.network_sampled_ns, now_ns);
        }
        self.network_sampled_ns = now_ns;
    }

    fn sample_cpu(&mut self, now: Instant) {
        let now_ns = self.at_ns(now);
        for (sample, at_ns) in self
            .cpu_at
            .iter_mut()
            .zip([self.measure_from_ns, self.end_ns])
        {
            if sample.is_none() && now_ns >= at_ns {
                *sample = Some(thread_cpu_seconds());
            }
        }
    }

    /// Counts the batches still in flight at the end of the run as of unknown outcome.
    fn abandon_in_flight(&mut self) {
        let left: usize = self.conns.iter().map(Conn::outstanding).sum();
        self.tally.unknown += left as u64;
        for _ in 0..left {
            self.tally.note("no answer by the end of the run");
        }
        self.tally.failed += (self.retries.len() + self.displaced.len()) as u64;
        self.progress
            .publish(self.acked_records, &self.tally, &mut self.published);
    }

    fn leave(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(1);
        self.pump.close_all(0, b"done", Instant::now());
        self.pump.flush(Instant::now());
        while !self.pump.is_quiet() && Instant::now() < deadline {
            self.park(Instant::now() + TICK);
            self.pump.poll_io(Instant::now());
            while self.pump.next_event().is_some() {}
            self.pump.flush(Instant::now());
        }
    }

    fn into_report(self) -> LoadReport {
        let [from, to] = self.cpu_at.map(|at| at.unwrap_or_default());
        LoadReport {
            schedule: self.schedule.report(),
            meter: self.meter,
            ledger: self.ledger,
            tally: self.tally,
            per_shard: self.per_shard,
            cpu_s: (to - from).max(0.0),
            next_writer: self.next_writer,
        }
    }
}

/// The QUIC settings of a broker's client port, with the Felix client library's idle timeout and keep-alive.
pub(crate) fn transport_settings() -> TransportSettings {
    TransportSettings {
        idle_timeout: Duration::from_secs(6),
        keep_alive: Some(Duration::from_secs(2)),
        ..TransportSettings::client_facing()
    }
}

/// Creates a QUIC driver, its client configuration, and a socket for each entry of `is_v4`: IPv4 if true, else IPv6.
pub(crate) fn load_pump(
    tls: &Arc<rustls::ClientConfig>,
    is_v4: impl Iterator<Item = bool>,
) -> Result<(Pump, quinn_proto::ClientConfig, Vec<EndpointId>), LoadError> {
    let transport = transport_settings().build().map_err(LoadError::setup)?;
    let dial = client_config(Arc::clone(tls), transport).map_err(LoadError::setup)?;
    let mut pump = net::pump().map_err(LoadError::setup)?;
    let endpoints = is_v4
        .map(|is_v4| add_socket(&mut pump, is_v4).map(|(endpoint, _)| endpoint))
        .collect::<Result<_, _>>()?;
    Ok((pump, dial, endpoints))
}

fn add_socket(pump: &mut Pump, is_v4: bool) -> Result<(EndpointId, libc::pollfd), LoadError> {
    let failed = |error| LoadError::Setup(format!("UDP socket: {error}"));
    let socket = bind_udp(any_local(is_v4)).map_err(failed)?;
    let readable = sys::readable(&socket);
    let endpoint = net::add_endpoint(pump, UdpIo::new(socket).map_err(failed)?, None);
    Ok((endpoint.map_err(LoadError::setup)?, readable))
}

/// Waits for network input, or until `until`.
pub(crate) async fn wait(pump: &mut Pump, alarm: &mut rt::Alarm, until: Instant) {
    net::wait(pump, alarm, until, |_| Poll::Pending).await;
}
