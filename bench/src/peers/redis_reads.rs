//! Readers of Redis streams: a replay with XRANGE, and live subscribers with XREAD.

use std::collections::VecDeque;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::load::Connection;
use super::report::Sample;
use super::server::Server;
use crate::cpu::thread_cpu_seconds;
use crate::load::LoadArgs;
use crate::meter::Meter;
use crate::place::random_u64;
use crate::record::RecordMaker;
use crate::sys;

/// The most records in one reply.
const PAGE_RECORDS: usize = 1000;

/// A connection with one read in flight.
struct Reader {
    conn: Connection,
    payload_bytes: usize,
    /// The id of the last record that has arrived.
    last_id: String,
    /// The strings of the present reply so far. Each record is an id, a field's name and its value.
    strings: usize,
    records: u64,
}

impl Reader {
    fn open(server: &Server, payload_bytes: u64) -> Result<Self> {
        Ok(Self {
            conn: Connection::open(server, 0)?,
            payload_bytes: payload_bytes as usize,
            last_id: "0-0".into(),
            strings: 0,
            records: 0,
        })
    }

    fn ask(&mut self, request: &str) {
        self.strings = 0;
        self.conn.output.extend_from_slice(request.as_bytes());
    }

    /// Reads the socket once. The reply has `leading` strings before its first record.
    fn receive(&mut self, leading: usize) -> Result<()> {
        self.conn.receive(|string| {
            match self.strings.checked_sub(leading).map(|at| at % 3) {
                Some(0) => self.last_id = String::from_utf8_lossy(string).into(),
                Some(2) => self.records += u64::from(string.len() == self.payload_bytes),
                Some(_) | None => {}
            }
            self.strings += 1;
        })
    }
}

/// Reads the streams of `load` from their start, one after another. `stored` is the number of their records.
pub(super) fn replay(server: &Server, load: &LoadArgs, stored: u64) -> Result<Sample> {
    let mut reader = Reader::open(server, load.payload_bytes)?;
    let (began, server_cpu_s, load_cpu_s) =
        (Instant::now(), server.cpu_seconds(), thread_cpu_seconds());
    for stream in 0..load.shards {
        reader.last_id = "0-0".into();
        loop {
            let after = &reader.last_id;
            let before = reader.records;
            reader.ask(&format!(
                "XRANGE s{stream} ({after} + COUNT {PAGE_RECORDS}\r\n"
            ));
            read_page(&mut reader, Instant::now() + load.request_timeout)?;
            if reader.records - before < PAGE_RECORDS as u64 {
                break;
            }
        }
    }
    ensure!(
        reader.records == stored,
        "{} of {stored} records were read",
        reader.records
    );
    let seconds = began.elapsed().as_secs_f64();
    Ok(Sample {
        records_per_s: stored as f64 / seconds,
        server_cpus: (server.cpu_seconds() - server_cpu_s) / seconds,
        load_cpus: (thread_cpu_seconds() - load_cpu_s) / seconds,
        stored,
        ..Sample::default()
    })
}

fn read_page(reader: &mut Reader, deadline: Instant) -> Result<()> {
    let replies = reader.conn.arrays();
    while reader.conn.arrays() == replies {
        ensure!(Instant::now() < deadline, "no answer in time");
        sys::wait(&mut [reader.conn.flush()?], deadline);
        reader.receive(0)?;
    }
    Ok(())
}

/// One publisher has `load.in_flight` batches that not all of the `subscribers` have received. The rate counts each
/// subscriber's records.
pub(super) fn fan_out(server: &Server, load: &LoadArgs, subscribers: u32) -> Result<Sample> {
    let maker = RecordMaker::new(random_u64(), load.payload_bytes as usize);
    let header = server.peer.append_header(0, 0, maker.payload_bytes());
    let mut publisher = Connection::open(server, 0)?;
    let follow = |reader: &mut Reader| {
        let after = &reader.last_id;
        reader.ask(&format!(
            "XREAD COUNT {PAGE_RECORDS} BLOCK 0 STREAMS s0 {after}\r\n"
        ));
    };
    let readers = (0..subscribers).map(|_| Reader::open(server, load.payload_bytes));
    let mut readers = readers.collect::<Result<Vec<_>>>()?;
    readers.iter_mut().for_each(follow);

    let batch = u64::from(load.batch);
    let edges = [load.warmup, load.warmup + load.duration].map(|at| at.as_nanos() as u64);
    let mut meter = Meter::new(edges[0], edges[1]);
    let mut cpu = Vec::new();
    // For each batch in flight: the number of records up to its end, and the time at which it was sent.
    let mut batches = VecDeque::<(u64, u64)>::new();
    let mut sent = 0;
    let start = Instant::now();
    let deadline = start + load.warmup + load.duration + load.request_timeout;
    loop {
        let now_ns = start.elapsed().as_nanos() as u64;
        while edges.get(cpu.len()).is_some_and(|at| *at <= now_ns) {
            cpu.push((server.cpu_seconds(), thread_cpu_seconds()));
        }
        let slowest = readers.iter().map(|reader| reader.records).min();
        while let Some((_, sent_ns)) = batches.pop_front_if(|(end, _)| Some(*end) <= slowest) {
            let deliveries = batch * u64::from(subscribers);
            meter.on_acked(now_ns, sent_ns, deliveries, deliveries * load.payload_bytes);
        }
        while now_ns < edges[1] && batches.len() < load.in_flight as usize {
            for sequence in sent..sent + batch {
                publisher.output.extend_from_slice(header.as_bytes());
                maker.put(&mut publisher.output, 0, 0, sequence);
                publisher.output.extend_from_slice(b"\r\n");
            }
            sent += batch;
            batches.push_back((sent, now_ns));
        }
        if batches.is_empty() {
            break;
        }
        ensure!(Instant::now() < deadline, "no answer in time");
        let connections = readers.iter_mut().map(|reader| &mut reader.conn);
        let sockets = connections.chain([&mut publisher]).map(Connection::flush);
        let mut sockets = sockets.collect::<Result<Vec<_>>>()?;
        sys::wait(&mut sockets, deadline);
        let is_readable = |socket: &libc::pollfd| socket.revents & !libc::POLLOUT != 0;
        for (reader, _) in readers
            .iter_mut()
            .zip(&sockets)
            .filter(|(_, socket)| is_readable(socket))
        {
            let replies = reader.conn.arrays();
            // The stream's name comes first.
            reader.receive(1)?;
            if reader.conn.arrays() > replies {
                follow(reader);
            }
        }
        if sockets.last().is_some_and(is_readable) {
            publisher.receive(|_| {})?;
        }
    }
    ensure!(
        readers.iter().all(|reader| reader.records == sent),
        "a subscriber got a record twice"
    );
    let seconds = meter.seconds();
    Ok(Sample {
        records_per_s: meter.records() as f64 / seconds,
        latency_us: meter.latency().summary(),
        server_cpus: (cpu[1].0 - cpu[0].0) / seconds,
        load_cpus: (cpu[1].1 - cpu[0].1) / seconds,
        stored: sent,
    })
}
