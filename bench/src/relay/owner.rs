//! The relay probe's stand-in for a shard's leader (its *owner*): reads batches, checksums them, makes them durable,
//! answers.
//!
//! Further processes of this command can act as followers. The owner sends them every durable batch, and can wait for
//! one follower's acknowledgement before it answers the batch's sender. That gives the hops of a replicated publish
//! without the replication protocol.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use clap::Args;
use felix_uring_server::quic::{
    ConnId, Pump, PumpEvent, ServerSetup, ServerTls, StreamId, TransportSettings,
};
use shard_executor::rt;

use super::journal::Journal;
use crate::client::{Response, ResponseDecoder};
use crate::cpu::on_executor;
use crate::net::{self, End, OWNER_ID, TlsFiles};
use crate::relay_frames::{self, HEADER_BYTES, MAX_BODY_BYTES};

/// The most bytes in one durable write, as in a broker's commit group.
const GROUP_BYTES: usize = 1 << 20;
/// Durable writes in flight at once, as in a broker.
const GROUPS_IN_FLIGHT: usize = 2;
/// The size of the file that stores the batches. It is pre-written, and writes wrap around at its end.
const FILE_BYTES: u64 = 256 << 20;
/// The most QUIC streams of the ingress, which opens one for each stream of each client.
const INGRESS_STREAMS: u32 = 1 << 16;

/// Flags of the hidden subcommand that runs the relay's owner.
#[derive(Debug, Clone, Args)]
pub(crate) struct OwnerArgs {
    /// Where to listen
    #[arg(long)]
    pub listen: SocketAddr,
    /// CPU of the core
    #[arg(long)]
    pub cpu: Option<usize>,
    /// Directory of the journal
    #[arg(long)]
    pub dir: PathBuf,
    /// File to which the process writes its address once it is listening
    #[arg(long)]
    pub ready: PathBuf,
    /// Certificate presented to clients, which then connect directly, without an ingress
    #[arg(long, requires = "client_key")]
    pub client_cert: Option<PathBuf>,
    /// Private key of --client-cert
    #[arg(long)]
    pub client_key: Option<PathBuf>,
    /// Addresses of the relay processes that act as followers and are sent every durable batch
    #[arg(long)]
    pub replica: Vec<SocketAddr>,
    /// Answer a batch only once a replica has made it durable
    #[arg(long)]
    pub await_replica: bool,
    /// Microseconds to poll for work before sleeping, as in the brokers
    #[arg(long, default_value_t = 0)]
    pub spin_us: u64,
    #[command(flatten)]
    pub tls: TlsFiles,
}

/// Runs until the process is ended.
pub(crate) fn run_owner(args: OwnerArgs) -> Result<()> {
    let setup = match (&args.client_cert, &args.client_key) {
        (Some(cert), Some(key)) => net::client_listener(cert, key)?,
        _ => ServerSetup {
            tls: ServerTls::Strict(args.tls.peer(OWNER_ID)?.server_config().clone()),
            transport: TransportSettings {
                max_bidi_streams: INGRESS_STREAMS,
                ..TransportSettings::peer_link()
            }
            .build()?,
        },
    };
    on_executor(OWNER_ID, args.cpu, async move || {
        let (mut pump, addr) = net::listen(args.listen, setup)?;
        let path = args.dir.join("relay.journal");
        let journal = Journal::open(&path, FILE_BYTES, GROUP_BYTES, GROUPS_IN_FLIGHT)
            .with_context(|| format!("cannot prepare {}", path.display()))?;
        let mut replicas = Vec::new();
        if !args.replica.is_empty() {
            for conn in net::dial(&mut pump, &args.tls.peer(OWNER_ID)?, &args.replica).await? {
                replicas.push(Replica {
                    conn,
                    stream: pump.open_bi(conn)?,
                    answers: ResponseDecoder::Relay {
                        partial: BytesMut::new(),
                    },
                });
            }
        }
        net::announce(&args.ready, addr)?;
        Owner {
            pump,
            journal,
            streams: HashMap::new(),
            records: 0,
            replicas,
            await_replica: args.await_replica,
            shipped: HashMap::new(),
            next_ship: 0,
        }
        .serve(Duration::from_micros(args.spin_us))
        .await
    })?
}

/// The connection to a process that acts as a follower, and is sent every durable batch.
struct Replica {
    conn: ConnId,
    stream: StreamId,
    answers: ResponseDecoder,
}

/// A batch's pending acknowledgement, and the stream to send it on.
struct Answer {
    to: End,
    id: u64,
    position: u64,
    /// The batch, kept to be sent to the replicas; empty if there are none.
    body: Vec<Bytes>,
}

/// A batch that is coming in.
#[derive(Default)]
struct PartialBatch {
    header: [u8; HEADER_BYTES],
    header_filled: usize,
    body_left: usize,
    crc: u32,
    /// The chunks of the body received so far, kept to be sent to the replicas.
    kept: Vec<Bytes>,
}

struct Owner {
    pump: Pump,
    journal: Journal<Answer>,
    streams: HashMap<End, PartialBatch>,
    records: u64,
    replicas: Vec<Replica>,
    await_replica: bool,
    /// Batches no replica has answered yet, by the id they were shipped under.
    shipped: HashMap<u64, Answer>,
    next_ship: u64,
}

impl Owner {
    async fn serve(mut self, spin: Duration) -> Result<()> {
        let mut alarm = rt::Alarm::new();
        loop {
            self.pump.poll_io(Instant::now());
            while let Some(event) = self.pump.next_event() {
                self.on_event(event)?;
            }
            self.answer()?;
            self.journal.kick()?;
            self.pump.flush(Instant::now());
            let journal = &self.journal;
            if !self.pump.spin(spin, || journal.has_finished()) {
                let until = Instant::now() + net::TICK;
                net::wait(&mut self.pump, &mut alarm, until, |cx| {
                    journal.poll_ready(cx)
                })
                .await;
            }
            rt::yield_if_needed().await;
        }
    }

    fn on_event(&mut self, event: PumpEvent) -> Result<()> {
        match event {
            PumpEvent::Readable { conn, stream } => {
                match self.replicas.iter().position(|r| r.conn == conn) {
                    Some(at) => self.on_replica_answers(at, stream),
                    None => self.on_readable((conn, stream)),
                }
            }
            PumpEvent::Closed { conn, reason } if self.replicas.iter().any(|r| r.conn == conn) => {
                bail!("a replica of the relay is gone: {reason}")
            }
            PumpEvent::Closed { conn, .. } => {
                self.streams.retain(|(of, _), _| *of != conn);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn on_readable(&mut self, end: End) -> Result<()> {
        let mut chunks = Vec::new();
        let is_open = net::read(&mut self.pump, end, |chunk| chunks.push(chunk));
        for chunk in chunks {
            self.take(end, chunk)?;
        }
        if !is_open {
            self.streams.remove(&end);
            // Fails only on a connection that has just ended.
            let _ = self.pump.finish(end.0, end.1);
        }
        Ok(())
    }

    fn take(&mut self, end: End, chunk: Bytes) -> Result<()> {
        let is_replicated = !self.replicas.is_empty();
        let mut bytes = &chunk[..];
        let incoming = self.streams.entry(end).or_default();
        while !bytes.is_empty() {
            if incoming.header_filled < HEADER_BYTES {
                let step = (HEADER_BYTES - incoming.header_filled).min(bytes.len());
                let (now, later) = bytes.split_at(step);
                incoming.header[incoming.header_filled..][..step].copy_from_slice(now);
                incoming.header_filled += step;
                bytes = later;
                if incoming.header_filled == HEADER_BYTES {
                    let [a, b, c, d, ..] = incoming.header;
                    let body = u32::from_be_bytes([a, b, c, d]);
                    if body == 0 || body > MAX_BODY_BYTES {
                        bail!("invalid batch length: {body} bytes");
                    }
                    incoming.body_left = body as usize;
                    incoming.crc = 0;
                    self.journal.append(&incoming.header);
                }
                continue;
            }
            let (now, later) = bytes.split_at(incoming.body_left.min(bytes.len()));
            incoming.crc = crc32c::crc32c_append(incoming.crc, now);
            incoming.body_left -= now.len();
            self.journal.append(now);
            if is_replicated {
                incoming.kept.push(chunk.slice_ref(now));
            }
            bytes = later;
            if incoming.body_left == 0 {
                self.journal.append(&incoming.crc.to_le_bytes());
                incoming.header_filled = 0;
                let [_, _, _, _, id @ ..] = incoming.header;
                self.journal.queue_answer(Answer {
                    to: end,
                    id: u64::from_be_bytes(id),
                    position: self.records,
                    body: std::mem::take(&mut incoming.kept),
                });
                self.records += 1;
            }
        }
        Ok(())
    }

    fn answer(&mut self) -> Result<()> {
        let mut durable = Vec::new();
        self.journal
            .take_durable(|answer| durable.push(answer))
            .context("the journal cannot be written")?;
        for mut answer in durable {
            if self.replicas.is_empty() {
                self.acknowledge(&answer);
                continue;
            }
            let id = self.next_ship;
            self.next_ship += 1;
            self.ship(id, std::mem::take(&mut answer.body));
            match self.await_replica {
                true => drop(self.shipped.insert(id, answer)),
                false => self.acknowledge(&answer),
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, answer: &Answer) {
        let frame = relay_frames::ack(answer.id, answer.position);
        // Fails only if the connection has closed, and then no answer is needed.
        let _ = self.pump.send(answer.to.0, answer.to.1, frame);
    }

    fn ship(&mut self, id: u64, body: Vec<Bytes>) {
        let header = relay_frames::header(body.iter().map(Bytes::len).sum(), id);
        for replica in &self.replicas {
            let parts = std::iter::once(header.clone()).chain(body.iter().cloned());
            // Fails only if the replica's connection has just closed, which `on_event` then reports.
            let _ = self.pump.send_parts(replica.conn, replica.stream, parts);
        }
    }

    /// Answers a batch's client as soon as the first replica has acknowledged the batch.
    fn on_replica_answers(&mut self, at: usize, stream: StreamId) -> Result<()> {
        let Replica { conn, answers, .. } = &mut self.replicas[at];
        if !net::read(&mut self.pump, (*conn, stream), |chunk| answers.push(chunk)) {
            bail!("a replica of the relay has ended its stream");
        }
        while let Some(Response::Accepted { request_id, .. }) =
            self.replicas[at].answers.decode_next()
        {
            if let Some(answer) = self.shipped.remove(&request_id) {
                self.acknowledge(&answer);
            }
        }
        Ok(())
    }
}
