//! QUIC bulk, echo and handshake benchmarks over tokio and quinn, for comparison with
//! `crate::transport::probe`.
//!
//! That module runs them over the broker's own QUIC driver, with the same certificate, cipher order, transport settings
//! and messages. That module uses one core, so the runtime here has one thread.

use std::collections::VecDeque;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::transport::probe::{
    BULK_PART_BYTES, Latencies, ProbeIdentity, ProbeReport, Span, client_tls,
};
use anyhow::{Context, Result};
use bytes::Bytes;
use felix_uring_server::quic::{ConnStats, TransportSettings};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};

/// Creates an endpoint whose UDP payload limit is raised from quinn's default of 1472 bytes to at most 4096. With
/// limits of 6550 and 8952 bytes, quinn measured less than half as fast.
fn endpoint(socket: UdpSocket, settings: &TransportSettings) -> Result<quinn::Endpoint> {
    let mut config = quinn::EndpointConfig::default();
    config
        .max_udp_payload_size(settings.mtu_upper_bound_bytes.clamp(1472, 4096))
        .context("packet size out of range")?;
    let runtime = Arc::new(quinn::TokioRuntime);
    Ok(quinn::Endpoint::new(config, None, socket, runtime)?)
}

/// Serves until `stop`: discards the data of unidirectional streams, echoes bidirectional ones.
pub(crate) async fn serve(
    socket: UdpSocket,
    identity: &ProbeIdentity,
    settings: &TransportSettings,
    stop: &AtomicBool,
    mut on_end: impl FnMut(ProbeReport),
) -> Result<()> {
    let crypto = QuicServerConfig::try_from(identity.server_tls()?)?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(settings.build()?);
    let endpoint = endpoint(socket, settings)?;
    endpoint.set_server_config(Some(config));
    let (ended, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let mut tick = tokio::time::interval(Duration::from_millis(100));
    while !stop.load(Ordering::Relaxed) {
        tokio::select! {
            Some(incoming) = endpoint.accept() => {
                let ended = ended.clone();
                tokio::spawn(async move {
                    // `on_end` is not called for a connection whose handshake fails.
                    if let Ok(connection) = incoming.await {
                        let _ = ended.send(serve_connection(connection).await);
                    }
                });
            }
            Some(report) = reports.recv() => on_end(report),
            _ = tick.tick() => {}
        }
    }
    Ok(())
}

async fn serve_connection(connection: quinn::Connection) -> ProbeReport {
    let span = Span::start();
    let bytes = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let operations = Arc::new(std::sync::atomic::AtomicU64::new(0));
    loop {
        let accepted = tokio::select! {
            uni = connection.accept_uni() => uni.map(|recv| (None, recv)),
            bi = connection.accept_bi() => bi.map(|(send, recv)| (Some(send), recv)),
        };
        let Ok((mut echo, mut recv)) = accepted else {
            break;
        };
        let (bytes, operations) = (bytes.clone(), operations.clone());
        tokio::spawn(async move {
            while let Ok(Some(chunk)) = recv.read_chunk(usize::MAX, true).await {
                bytes.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed);
                let Some(echo) = &mut echo else { continue };
                operations.fetch_add(1, Ordering::Relaxed);
                if echo.write_chunk(chunk.bytes).await.is_err() {
                    break;
                }
            }
        });
    }
    ProbeReport {
        operations: operations.load(Ordering::Relaxed),
        ..finish(span, &connection, bytes.load(Ordering::Relaxed))
    }
}

/// Ends the measurement of a connection, and closes it.
fn finish(span: Span, connection: &quinn::Connection, bytes: u64) -> ProbeReport {
    let (seconds, cpu_s) = span.stop();
    let stats = ConnStats::from(connection.stats());
    connection.close(0u32.into(), b"done");
    ProbeReport {
        bytes,
        seconds,
        cpu_s,
        stats,
        ..ProbeReport::default()
    }
}

/// A quinn client that runs the benchmarks against the server at `remote`.
pub(crate) struct Client {
    endpoint: quinn::Endpoint,
    config: quinn::ClientConfig,
    remote: SocketAddr,
}

impl Client {
    /// A client that trusts `certificate`; takes a bound socket.
    pub(crate) fn new(
        socket: UdpSocket,
        remote: SocketAddr,
        certificate: &[u8],
        settings: &TransportSettings,
    ) -> Result<Self> {
        let crypto = QuicClientConfig::try_from(client_tls(certificate)?)?;
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(settings.build()?);
        Ok(Self {
            endpoint: endpoint(socket, settings)?,
            config,
            remote,
        })
    }

    async fn connect(&self) -> Result<quinn::Connection> {
        let connecting =
            self.endpoint
                .connect_with(self.config.clone(), self.remote, "localhost")?;
        Ok(connecting.await?)
    }

    /// Sends on one unidirectional stream as fast as it goes.
    pub(crate) async fn bulk(&self, warm_up: Duration, duration: Duration) -> Result<ProbeReport> {
        let connection = self.connect().await?;
        let mut stream = connection.open_uni().await?;
        let part = Bytes::from(vec![0x5a; BULK_PART_BYTES]);
        let warm = Instant::now() + warm_up;
        while Instant::now() < warm {
            stream.write_chunk(part.clone()).await?;
        }
        let span = Span::start();
        let end = Instant::now() + duration;
        let mut bytes = 0;
        while Instant::now() < end {
            stream.write_chunk(part.clone()).await?;
            bytes += part.len() as u64;
        }
        Ok(finish(span, &connection, bytes))
    }

    /// Sends messages on one bidirectional stream, `outstanding` at a time, and times the echo of each.
    pub(crate) async fn echo(
        &self,
        payload_bytes: usize,
        outstanding: usize,
        duration: Duration,
    ) -> Result<ProbeReport> {
        let connection = self.connect().await?;
        let (mut send, mut recv) = connection.open_bi().await?;
        let message = Bytes::from(vec![0x5a; payload_bytes.max(1)]);
        let span = Span::start();
        let end = Instant::now() + duration;
        let mut sent_at = VecDeque::new();
        let mut latencies = Latencies::default();
        let (mut returned, mut completed) = (0, 0);
        loop {
            let now = Instant::now();
            while sent_at.len() < outstanding.max(1) && now < end {
                send.write_chunk(message.clone()).await?;
                sent_at.push_back(now);
            }
            if sent_at.is_empty() {
                break;
            }
            let chunk = recv.read_chunk(usize::MAX, true).await?;
            returned += chunk.context("the server ended the stream")?.bytes.len();
            let now = Instant::now();
            while returned >= message.len() {
                returned -= message.len();
                completed += 1;
                if let Some(at) = sent_at.pop_front() {
                    latencies.record(now - at);
                }
            }
        }
        let report = finish(span, &connection, completed * message.len() as u64);
        Ok(ProbeReport {
            operations: completed,
            latencies_ns: latencies.into_sorted(),
            ..report
        })
    }

    /// Measures handshakes: opens and closes one connection after another for `duration`.
    pub(crate) async fn handshakes(&self, duration: Duration) -> Result<ProbeReport> {
        let span = Span::start();
        let end = Instant::now() + duration;
        let mut latencies = Latencies::default();
        let mut operations = 0;
        while Instant::now() < end {
            let start = Instant::now();
            let connection = self.connect().await?;
            latencies.record(start.elapsed());
            operations += 1;
            connection.close(0u32.into(), b"done");
        }
        let (seconds, cpu_s) = span.stop();
        Ok(ProbeReport {
            operations,
            seconds,
            cpu_s,
            latencies_ns: latencies.into_sorted(),
            ..ProbeReport::default()
        })
    }

    /// Waits until the last connection's close has been sent.
    pub(crate) async fn shut_down(self) {
        let _ = tokio::time::timeout(Duration::from_secs(1), self.endpoint.wait_idle()).await;
    }
}
