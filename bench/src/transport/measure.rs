//! The client side of a QUIC benchmark without a broker, on the broker's QUIC driver or on tokio with quinn.

use std::time::Duration;

use crate::transport::probe::{self, ProbeReport};
use anyhow::{Context, Result};
use felix_uring_client::any_local;
use felix_uring_server::quic::{TransportSettings, bind_udp};

use super::server::{ServerProcess, Side};
use crate::cpu::on_executor;
use crate::runtime::block_on_cpu;
use crate::transport::tokio_side;

/// The unmeasured time at the start of a bulk transfer.
const BULK_WARM_UP: Duration = Duration::from_millis(500);

/// The traffic pattern of a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Send on one QUIC stream as fast as possible.
    Bulk,
    /// Messages that the server echoes.
    Echo {
        /// Bytes of a message.
        bytes: usize,
        /// The most messages in flight.
        outstanding: usize,
    },
    /// Connect and close.
    Handshakes,
}

/// Runs one measurement against `server`, on a new thread that is pinned to `cpu`.
pub(crate) fn measure(
    side: Side,
    server: &ServerProcess,
    cpu: usize,
    spin_us: u64,
    shape: Shape,
    duration: Duration,
) -> Result<ProbeReport> {
    let (addr, certificate) = (server.addr, server.certificate.clone());
    let settings = TransportSettings::peer_link();
    match side {
        Side::Felix => on_executor("quic-client", Some(cpu), async move || {
            let spin = Duration::from_micros(spin_us);
            let mut client = probe::Client::new(addr, &certificate, &settings, spin)?;
            let report = match shape {
                Shape::Bulk => client.bulk(BULK_WARM_UP, duration).await,
                Shape::Echo { bytes, outstanding } => {
                    client.echo(bytes, outstanding, duration).await
                }
                Shape::Handshakes => client.handshakes(duration).await,
            };
            client.shut_down().await;
            Ok(report?)
        })?,
        Side::Tokio => block_on_cpu(cpu, async || {
            let socket = bind_udp(any_local(addr.is_ipv4())).context("cannot bind a UDP socket")?;
            let client = tokio_side::Client::new(socket, addr, &certificate, &settings)?;
            let report = match shape {
                Shape::Bulk => client.bulk(BULK_WARM_UP, duration).await,
                Shape::Echo { bytes, outstanding } => {
                    client.echo(bytes, outstanding, duration).await
                }
                Shape::Handshakes => client.handshakes(duration).await,
            };
            client.shut_down().await;
            report
        }),
    }
}
