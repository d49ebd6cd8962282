//! The fan-out probe: a baseline that delivers the same bytes on the same host, without a broker.
//!
//! One process with the broker's QUIC driver. A stream says with its first byte whether it publishes or subscribes;
//! every whole frame of a publisher goes, as one shared `Bytes`, to every subscriber, and is then acknowledged. Nothing
//! is stored, routed or parsed.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::{Buf, Bytes, BytesMut};
use felix_uring_server::local_cluster::{Authority, ChildProcess};
use felix_uring_server::quic::{Pump, PumpEvent};
use shard_executor::rt;

use crate::client::wait;
use crate::net::{self, End, ListenerArgs};
use crate::relay::Starter;
use crate::relay_frames::{self, HEADER_BYTES, MAX_BODY_BYTES};

/// First byte of a publisher's stream.
pub(super) const PUBLISHER: u8 = b'P';
/// First byte of a subscriber's stream.
pub(super) const SUBSCRIBER: u8 = b'S';
/// The name in the probe's certificate.
const PROBE_ID: &str = "fanout-probe";

/// Runs the fan-out probe's server until the process is killed.
pub(crate) fn run_fanout(args: ListenerArgs) -> Result<()> {
    rt::spawn_core(args.core(PROBE_ID), move || async move {
        let (pump, addr) = net::listen(args.listen, args.listener()?)?;
        net::announce(&args.ready, addr)?;
        let fanout = Fanout {
            pump,
            publishers: HashMap::new(),
            subscribers: Vec::new(),
        };
        fanout.serve(Duration::from_micros(args.spin_us)).await
    })?
    .join()?
}

struct Fanout {
    pump: Pump,
    /// Each publisher's incomplete frame.
    publishers: HashMap<End, BytesMut>,
    subscribers: Vec<End>,
}

impl Fanout {
    async fn serve(mut self, spin: Duration) -> Result<()> {
        let mut alarm = rt::Alarm::new();
        loop {
            self.pump.poll_io(Instant::now());
            while let Some(event) = self.pump.next_event() {
                match event {
                    PumpEvent::Readable { conn, stream } => self.on_readable((conn, stream))?,
                    PumpEvent::Closed { conn, .. } => {
                        self.publishers.retain(|(of, _), _| *of != conn);
                        self.subscribers.retain(|(of, _)| *of != conn);
                    }
                    _ => {}
                }
            }
            if !self.pump.flush(Instant::now()) && !self.pump.spin(spin, || false) {
                wait(&mut self.pump, &mut alarm, Instant::now() + net::TICK).await;
            }
            rt::yield_if_needed().await;
        }
    }

    fn on_readable(&mut self, end: End) -> Result<()> {
        let mut input = self.publishers.remove(&end).unwrap_or_default();
        let is_known = self.subscribers.contains(&end);
        let is_new = input.capacity() == 0 && !is_known;
        let is_open = net::read(&mut self.pump, end, |it| input.extend_from_slice(&it));
        if is_new && !input.is_empty() && input.get_u8() == SUBSCRIBER {
            self.subscribers.push(end);
            // An empty frame tells the subscriber that it is subscribed.
            self.send(end, Bytes::from_static(&[0; HEADER_BYTES]));
            return Ok(());
        }
        if is_known {
            return Ok(());
        }
        while let Some(body) = input.first_chunk::<4>().map(|len| u32::from_be_bytes(*len)) {
            if body > MAX_BODY_BYTES {
                bail!("invalid batch length: {body} bytes");
            }
            let frame_bytes = HEADER_BYTES + body as usize;
            if input.len() < frame_bytes {
                break;
            }
            let frame = input.split_to(frame_bytes).freeze();
            for at in 0..self.subscribers.len() {
                self.send(self.subscribers[at], frame.clone());
            }
            self.send(end, relay_frames::ack((&frame[4..]).get_u64(), 0));
        }
        if is_open {
            // Keep the capacity above zero: `is_new` takes zero to mean that the stream's first byte is still unread.
            input.reserve(HEADER_BYTES);
            self.publishers.insert(end, input);
        }
        Ok(())
    }

    fn send(&mut self, end: End, bytes: Bytes) {
        // The error is ignored: sending fails only on a QUIC stream that has just ended.
        let _ = self.pump.send(end.0, end.1, bytes);
    }
}

/// Starts the probe with its files in `dir`. Returns the process, its address, and the CA file that clients must trust.
pub(super) fn start(
    dir: &Path,
    cpu: usize,
    spin_us: u64,
) -> Result<(ChildProcess, SocketAddr, PathBuf)> {
    let authority = Authority::open_or_create(dir, 30)?;
    let starter = Starter {
        authority: &authority,
        home: dir.join(PROBE_ID),
        id: PROBE_ID,
        cpu,
        spin_us,
        takes_clients: true,
    };
    let (child, addr) = starter.start(PROBE_ID, &[])?;
    Ok((child, addr, authority.ca_path()))
}
