//! The parameters and results of a fan-out run, in which one publisher feeds many subscribers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::check::FanoutVerify;
use super::idle::IdleReport;
use crate::client::{Protocol, ServerName};
use crate::meter::Latency;

#[derive(Clone)]
pub(super) struct FanSpec {
    /// Whether the server is a broker or the fan-out probe, a baseline server without broker logic.
    pub protocol: Protocol,
    /// The server's address.
    pub addr: SocketAddr,
    /// The name in the server's certificate.
    pub server_name: ServerName,
    /// Whether clients other than this tool may also publish to the stream.
    pub is_shared: bool,
    /// The TLS configuration, with the trusted CA.
    pub tls: Arc<rustls::ClientConfig>,
    /// The server's process, whose CPU time and memory are measured.
    pub pid: Option<u32>,
    /// The number of connections that the subscribers share.
    pub connections: usize,
    /// Authenticated QUIC streams of each connection.
    pub streams: usize,
    /// Subscriptions, spread evenly over the connections.
    pub subscribers: usize,
    /// The size of each record, in bytes.
    pub payload_bytes: usize,
    /// The number of records in each batch.
    pub batch: u32,
    /// The most batches that have not yet reached every subscriber.
    pub in_flight: usize,
    /// The idle period between subscribing and publishing.
    pub quiet: Duration,
    /// Unmeasured time at the start.
    pub warmup: Duration,
    /// Measured time. If it is zero, a single batch is published.
    pub duration: Duration,
    /// The CPU that the load generator is pinned to.
    pub cpu: usize,
}

/// The results of a run.
#[derive(Debug, Default)]
pub(crate) struct FanReport {
    /// Latency from sending a batch to its arrival, with one sample per subscriber.
    pub latency: Latency,
    /// Records received in the measured time, summed over the subscribers.
    pub deliveries: u64,
    /// The measured time.
    pub seconds: f64,
    /// The counts of deliveries that were missing, duplicated, corrupt or at a wrong offset.
    pub verify: FanoutVerify,
    /// CPU seconds of the server in the measured time.
    pub server_cpu_s: f64,
    /// CPU seconds of the load generator in the measured time.
    pub client_cpu_s: f64,
    /// The server's memory and CPU while nothing was published.
    pub idle: IdleReport,
    /// Why a round on a running cluster did not last its time.
    pub early_end: Option<String>,
}
