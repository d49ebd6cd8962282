//! The relay probe's stand-in for a forwarding broker: copies unparsed bytes both ways between clients and the process
//! that stands in for the shard's owner.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Args;
use felix_uring_server::quic::{ConnId, Pump, PumpEvent};
use shard_executor::rt;

use crate::client::wait;
use crate::net::{self, End, INGRESS_ID, ListenerArgs};

/// Reading from a stream pauses while this many of its bytes wait to be sent.
const AHEAD_BYTES: usize = 8 << 20;

/// Flags of the hidden subcommand that runs the relay's ingress.
#[derive(Debug, Clone, Args)]
pub(crate) struct IngressArgs {
    /// Address of the relay process that stands in for the shard's owner
    #[arg(long)]
    pub owner: SocketAddr,
    #[command(flatten)]
    pub facing: ListenerArgs,
}

/// Runs until the process is ended.
pub(crate) fn run_ingress(args: IngressArgs) -> Result<()> {
    let IngressArgs { owner, facing } = args;
    rt::spawn_core(facing.core(INGRESS_ID), move || async move {
        let (mut pump, addr) = net::listen(facing.listen, facing.listener()?)?;
        let owner = net::dial(&mut pump, &facing.tls.peer(INGRESS_ID)?, &[owner]).await?[0];
        net::announce(&facing.ready, addr)?;
        let relay = Relay {
            pump,
            owner,
            twin: HashMap::new(),
            paused: HashMap::new(),
        };
        relay.serve(Duration::from_micros(facing.spin_us)).await
    })?
    .join()?
}

struct Relay {
    pump: Pump,
    owner: ConnId,
    /// Maps each client stream to its stream to the owner, and the reverse.
    twin: HashMap<End, End>,
    /// Maps a stream whose send buffer is full to the stream whose reading is paused for it.
    paused: HashMap<End, End>,
}

impl Relay {
    async fn serve(mut self, spin: Duration) -> Result<()> {
        let mut alarm = rt::Alarm::new();
        loop {
            self.pump.poll_io(Instant::now());
            while let Some(event) = self.pump.next_event() {
                self.on_event(event)?;
            }
            self.pump.flush(Instant::now());
            if !self.pump.spin(spin, || false) {
                wait(&mut self.pump, &mut alarm, Instant::now() + net::TICK).await;
            }
            rt::yield_if_needed().await;
        }
    }

    fn on_event(&mut self, event: PumpEvent) -> Result<()> {
        match event {
            PumpEvent::StreamOpened {
                conn,
                stream,
                bi: true,
            } if conn != self.owner => {
                let onward = (self.owner, self.pump.open_bi(self.owner)?);
                self.twin.insert((conn, stream), onward);
                self.twin.insert(onward, (conn, stream));
            }
            PumpEvent::Readable { conn, stream } => self.copy((conn, stream)),
            PumpEvent::Drained { conn, stream } => {
                if let Some(source) = self.paused.remove(&(conn, stream)) {
                    self.copy(source);
                }
            }
            PumpEvent::Closed { conn, reason } => {
                if conn == self.owner {
                    bail!("the relay's owner is gone: {reason}");
                }
                let ends: Vec<End> = self
                    .twin
                    .keys()
                    .filter(|(c, _)| *c == conn)
                    .copied()
                    .collect();
                for end in ends {
                    self.finish(end);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn copy(&mut self, from: End) {
        let Some(&to) = self.twin.get(&from) else {
            return;
        };
        if self.pump.queued_bytes(to.0, to.1) > AHEAD_BYTES {
            self.paused.insert(to, from);
            return;
        }
        let mut chunks = Vec::new();
        let is_open = net::read(&mut self.pump, from, |chunk| chunks.push(chunk));
        if !chunks.is_empty() {
            // Fails only if the destination stream has just ended, which a separate event reports.
            let _ = self.pump.send_parts(to.0, to.1, chunks);
        }
        if !is_open {
            self.finish(from);
        }
    }

    /// Finishes a stream and the stream that it is paired with.
    fn finish(&mut self, end: End) {
        let Some(twin) = self.twin.remove(&end) else {
            return;
        };
        self.twin.remove(&twin);
        self.paused.remove(&end);
        self.paused.remove(&twin);
        for (conn, stream) in [end, twin] {
            // Fails only if the stream has already ended.
            let _ = self.pump.finish(conn, stream);
        }
    }
}
