//! A closed-loop load on a Redis or NATS server, with the same records and measurements as the load on this project's
//! brokers. Each pass of the event loop makes one TCP write per connection.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::{Buf, BytesMut};

use super::protocol::{Incoming, Peer};
use super::report::Sample;
use super::server::Server;
use super::tls::Session;
use crate::client::{KeyArgs, ShardDraw};
use crate::cpu::thread_cpu_seconds;
use crate::load::LoadArgs;
use crate::meter::{Latency, Meter};
use crate::place::random_u64;
use crate::record::RecordMaker;
use crate::sys;

const INPUT_BYTES: usize = 256 << 10;

pub(super) struct Connection {
    peer: Peer,
    socket: TcpStream,
    tls: Option<Session>,
    input: Vec<u8>,
    filled: usize,
    pub output: BytesMut,
    /// The elements that are yet to come of the arrays that have begun.
    due: usize,
    arrays: u64,
}

impl Connection {
    pub(super) fn open(server: &Server, index: usize) -> Result<Self> {
        let peer = server.peer;
        let mut socket = TcpStream::connect(server.addr)?;
        socket.set_nodelay(true)?;
        let handshake = |config| Session::connect(config, &mut socket);
        let tls = server.tls.clone().map(handshake).transpose()?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            peer,
            socket,
            tls,
            input: vec![0; INPUT_BYTES],
            filled: 0,
            output: peer.hello(index).as_str().into(),
            due: 0,
            arrays: 0,
        })
    }

    /// Writes as much as the socket accepts, and returns the events to poll for.
    pub(super) fn flush(&mut self) -> Result<libc::pollfd> {
        if let Some(tls) = &mut self.tls {
            tls.write(&mut self.socket, &self.output)?;
            self.output.clear();
        } else if !self.output.is_empty() {
            match self.socket.write(&self.output) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => self.output.advance(written?),
            }
        }
        let mut interest = sys::readable(&self.socket);
        if !self.output.is_empty() || self.tls.as_ref().is_some_and(Session::has_unsent) {
            interest.events |= libc::POLLOUT;
        }
        Ok(interest)
    }

    pub(super) fn receive(&mut self, mut on_reply: impl FnMut(&[u8])) -> Result<()> {
        let room = &mut self.input[self.filled..];
        let read = match &mut self.tls {
            Some(tls) => tls.read(&mut self.socket, room),
            None => self.socket.read(room),
        };
        match read {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Ok(0) => bail!("the server closed a connection"),
            read => self.filled += read?,
        }
        let mut rest = &self.input[..self.filled];
        while let Some(message) = self.peer.next(&mut rest)? {
            let is_of_array = self.due > 0 || matches!(message, Incoming::Array(_));
            self.due = self.due.saturating_sub(1);
            match message {
                Incoming::Reply(body) => on_reply(body),
                Incoming::Array(length) => self.due += length,
                Incoming::Ping => self.output.extend_from_slice(b"PONG\r\n"),
                Incoming::Notice => {}
            }
            self.arrays += u64::from(is_of_array && self.due == 0);
        }
        let left = rest.len();
        self.input.copy_within(self.filled - left..self.filled, 0);
        self.filled = left;
        Ok(())
    }

    /// How many replies that are arrays have arrived whole.
    pub(super) fn arrays(&self) -> u64 {
        self.arrays
    }
}

/// Counts the records in the first `streams` streams. On NATS, this also creates any of them that are missing.
pub(super) fn stored(server: &Server, streams: u32, timeout: Duration) -> Result<u64> {
    let peer = server.peer;
    let mut conn = Connection::open(server, usize::MAX)?;
    let mut length_of = |stream| {
        conn.output
            .extend_from_slice(peer.length_request(usize::MAX, stream).as_bytes());
        let (deadline, mut length) = (Instant::now() + timeout, None);
        while Instant::now() < deadline {
            sys::wait(&mut [conn.flush()?], deadline);
            conn.receive(|reply| length = Some(peer.length(reply)))?;
            if let Some(length) = length {
                return length;
            }
        }
        bail!("no answer in time")
    };
    (0..streams).map(&mut length_of).sum()
}

struct Writer {
    conn: Connection,
    /// For each stream, the protocol header that precedes a record.
    headers: Vec<String>,
    sent: u64,
    acked: u64,
    /// For each batch in flight: the value of `sent` after it, and the time at which it was sent.
    batches: VecDeque<(u64, u64)>,
}

/// What the requests of a load do. Gets and puts are only for Redis, and take the load's shards as their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Append,
    Put,
    Get,
}

impl Operation {
    /// The part of a request that precedes its record or value, or all of a get.
    fn header(self, peer: Peer, conn: usize, key: u32, bytes: usize) -> String {
        let name = format!("k{key}");
        let name = format!("${}\r\n{name}\r\n", name.len());
        match self {
            Self::Append => peer.append_header(conn, key, bytes),
            Self::Put => format!("*3\r\n$3\r\nSET\r\n{name}${bytes}\r\n"),
            Self::Get => format!("*2\r\n$3\r\nGET\r\n{name}"),
        }
    }
}

/// Gives each of the keys a value, so that no get misses.
fn fill_keys(server: &Server, args: &LoadArgs, maker: &RecordMaker) -> Result<()> {
    let mut conn = Connection::open(server, 0)?;
    for key in 0..args.shards {
        let header = Operation::Put.header(server.peer, 0, key, maker.payload_bytes());
        conn.output.extend_from_slice(header.as_bytes());
        maker.put(&mut conn.output, 0, 0, key.into());
        conn.output.extend_from_slice(b"\r\n");
    }
    let deadline = Instant::now() + args.request_timeout;
    let mut answered = 0;
    while answered < args.shards {
        ensure!(Instant::now() < deadline, "no answer in time");
        sys::wait(&mut [conn.flush()?], deadline);
        conn.receive(|_| answered += 1)?;
    }
    Ok(())
}

/// Runs the workload on the calling thread, and checks that the server holds the appends that it acknowledged.
pub(super) fn run(
    server: &Server,
    args: &LoadArgs,
    keys: KeyArgs,
    operation: Operation,
) -> Result<Sample> {
    let (batch, maker) = (
        u64::from(args.batch),
        RecordMaker::new(random_u64(), args.payload_bytes as usize),
    );
    if operation == Operation::Append {
        // Called only for its side effect: it creates the streams on NATS.
        stored(server, args.shards, args.request_timeout)?;
    } else {
        fill_keys(server, args, &maker)?;
    }
    let mut streams = ShardDraw::new(&Vec::from_iter(0..args.shards), keys, 0);
    let (mut writers, mut sockets) = (Vec::new(), Vec::new());
    for index in 0..args.connections.into() {
        let mut conn = Connection::open(server, index)?;
        sockets.push(conn.flush()?);
        let header = |key| operation.header(server.peer, index, key, maker.payload_bytes());
        writers.push(Writer {
            conn,
            headers: (0..args.shards).map(header).collect(),
            sent: 0,
            acked: 0,
            batches: VecDeque::new(),
        });
    }
    let edges = [args.warmup, args.warmup + args.duration].map(|at| at.as_nanos() as u64);
    let mut meter = Meter::new(edges[0], edges[1]);
    let mut warmup = Latency::new();
    let cpu_now = || (server.cpu_seconds(), thread_cpu_seconds());
    let (cpu_at_start, mut cpu) = (cpu_now(), Vec::new());
    let start = Instant::now();
    let mut deadline = start + args.request_timeout;
    loop {
        let now = Instant::now();
        let now_ns = (now - start).as_nanos() as u64;
        while edges.get(cpu.len()).is_some_and(|at| *at <= now_ns) {
            cpu.push(cpu_now());
        }
        for ((index, writer), socket) in (0..).zip(&mut writers).zip(&mut sockets) {
            if socket.revents & !libc::POLLOUT != 0 {
                writer.conn.receive(|_| writer.acked += 1)?;
            }
            while let Some(&(_, sent_ns)) = writer
                .batches
                .front()
                .filter(|(end, _)| *end <= writer.acked)
            {
                meter.on_acked(now_ns, sent_ns, batch, batch * args.payload_bytes);
                if sent_ns < edges[0] {
                    warmup.record(now_ns - sent_ns);
                }
                writer.batches.pop_front();
                deadline = now + args.request_timeout;
            }
            while now_ns < edges[1] && writer.batches.len() < args.in_flight as usize {
                let out = &mut writer.conn.output;
                let header = &writer.headers[streams.draw()];
                for sequence in writer.sent..writer.sent + batch {
                    out.extend_from_slice(header.as_bytes());
                    if operation != Operation::Get {
                        maker.put(out, index, 0, sequence);
                        out.extend_from_slice(b"\r\n");
                    }
                }
                writer.sent += batch;
                writer.batches.push_back((writer.sent, now_ns));
            }
            *socket = writer.conn.flush()?;
        }
        if writers.iter().all(|writer| writer.batches.is_empty()) {
            break;
        }
        ensure!(now < deadline, "no answer in time");
        sys::wait(&mut sockets, deadline);
    }
    let acked: u64 = writers.iter().map(|writer| writer.acked).sum();
    let (mut records, mut seconds, mut latency) =
        (meter.records(), meter.seconds(), meter.latency().clone());
    // With many publishes in flight, NATS acknowledges in rare bursts, which can all miss the `--duration` window. So
    // if there are no samples, or the median latency exceeds a tenth of the window, measure the whole run.
    if latency.count() == 0 || latency.at(0.5) / 1e6 > seconds / 10.0 {
        (records, seconds) = (acked, start.elapsed().as_secs_f64());
        cpu = vec![cpu_at_start, cpu_now()];
        latency.absorb(&warmup);
    }
    let stored = match operation {
        Operation::Append => stored(server, args.shards, args.request_timeout)?,
        Operation::Put | Operation::Get => args.shards.into(),
    };
    ensure!(
        stored == acked || operation != Operation::Append,
        "{acked} records were acknowledged, but {stored} are stored"
    );
    Ok(Sample {
        records_per_s: records as f64 / seconds,
        latency_us: latency.summary(),
        server_cpus: (cpu[1].0 - cpu[0].0) / seconds,
        load_cpus: (cpu[1].1 - cpu[0].1) / seconds,
        stored,
    })
}
