//! What a probe (a benchmark of QUIC without a broker) measures: time, CPU, bytes and latencies.

use std::time::{Duration, Instant};

use felix_uring_server::quic::ConnStats;

use crate::cpu::process_cpu_seconds;

/// Samples of latency kept; later ones replace the oldest.
const LATENCY_SAMPLES: usize = 1 << 20;

/// Measures the elapsed time and this process's CPU time, from `start` to `stop`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    started: Instant,
    cpu_at_start_s: f64,
}

impl Span {
    pub(crate) fn start() -> Self {
        Self {
            started: Instant::now(),
            cpu_at_start_s: process_cpu_seconds(),
        }
    }

    /// Seconds and CPU seconds since the start.
    pub(crate) fn stop(&self) -> (f64, f64) {
        (
            self.started.elapsed().as_secs_f64(),
            process_cpu_seconds() - self.cpu_at_start_s,
        )
    }
}

/// What a probe's client or server has measured.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProbeReport {
    /// Payload bytes moved.
    pub bytes: u64,
    /// Round trips or handshakes completed.
    pub operations: u64,
    /// The duration of the measurement, in seconds.
    pub seconds: f64,
    /// CPU seconds that this process used during the span.
    pub cpu_s: f64,
    /// Latencies of the operations, sorted, in nanoseconds.
    pub latencies_ns: Vec<u64>,
    /// The connection's final statistics.
    pub stats: ConnStats,
}

impl ProbeReport {
    /// Latency below which the fraction `q` of the operations lies.
    pub(crate) fn latency_ns(&self, q: f64) -> u64 {
        let last = self.latencies_ns.len().saturating_sub(1);
        let at = (last as f64 * q.clamp(0.0, 1.0)).round() as usize;
        self.latencies_ns.get(at).copied().unwrap_or(0)
    }

    /// CPU seconds this end spends on a gigabyte.
    pub(crate) fn cpu_s_per_gb(&self) -> f64 {
        self.cpu_s / (self.bytes as f64 / 1e9)
    }
}

/// Latencies kept in a bounded ring.
#[derive(Default)]
pub(crate) struct Latencies {
    samples_ns: Vec<u64>,
    next: usize,
}

impl Latencies {
    pub(crate) fn record(&mut self, latency: Duration) {
        let ns = latency.as_nanos() as u64;
        if self.samples_ns.len() < LATENCY_SAMPLES {
            self.samples_ns.push(ns);
        } else {
            self.samples_ns[self.next] = ns;
            self.next = (self.next + 1) % LATENCY_SAMPLES;
        }
    }

    /// The kept samples, sorted, in nanoseconds.
    pub(crate) fn into_sorted(mut self) -> Vec<u64> {
        self.samples_ns.sort_unstable();
        self.samples_ns
    }
}
