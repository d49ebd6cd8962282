//! The parameters and results of a load run.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_protocol::exit::{CommandError, Exit};
use serde::{Deserialize, Serialize};

use super::address::ServerName;
use super::alternation::Seat;
use super::connection_tokens::ConnectionTokens;
use super::gaps::Gaps;
use super::keys::KeyArgs;
use super::protocol::Protocol;
use super::tap::Tap;
use super::token_file::TokenFile;
use crate::cpu::CpuShare;
use crate::meter::Meter;
use crate::schedule::{Pace, ScheduleReport};
use crate::verify::Ledger;

/// A broker to publish to.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    /// Its client address.
    pub addr: SocketAddr,
    /// The shards published through it.
    pub shards: Vec<u32>,
}

/// The parameters of one load run.
#[derive(Debug, Clone)]
pub(crate) struct LoadSpec {
    /// The run id, which every record carries.
    pub run: u64,
    /// What the load sends: publishes or cache puts to brokers, or batches to the relay probe.
    pub protocol: Protocol,
    /// The servers to publish to. Connection `i` goes to `targets[i % targets.len()]`.
    pub targets: Vec<Target>,
    /// The name in the servers' certificates.
    pub server_name: ServerName,
    /// The TLS configuration, with the trusted CA.
    pub tls: Arc<rustls::ClientConfig>,
    /// Connections in all.
    pub connections: usize,
    /// The number of QUIC streams on which each connection publishes.
    pub streams: usize,
    /// The most batches in flight on each connection.
    pub in_flight: usize,
    /// The number of records in each batch.
    pub batch: u32,
    /// The size of each record, in bytes.
    pub payload_bytes: usize,
    /// The stream's shard count.
    pub shard_count: u32,
    /// For each shard, a key that routes to it; none when the stream has one shard.
    pub keys: Vec<Option<Bytes>>,
    /// Closed or open loop.
    pub pace: Pace,
    /// Unmeasured time at the start.
    pub warmup: Duration,
    /// Measured time.
    pub duration: Duration,
    /// A batch unanswered for this long is of unknown outcome.
    pub request_timeout: Duration,
    /// The number of UDP sockets that the connections share.
    pub sockets: usize,
    /// The CPU to pin the load generator's thread to; `None` leaves the choice to the scheduler.
    pub cpu: Option<usize>,
    /// The scheduling priority of the load generator's thread.
    pub share: CpuShare,
    /// The first writer id to use. Each publishing QUIC stream puts its own id in its records, unique across a run's
    /// rounds.
    pub first_writer: u32,
}

impl LoadSpec {
    /// Payload bytes of a batch.
    pub(crate) fn batch_bytes(&self) -> u64 {
        self.payload_bytes as u64 * u64::from(self.batch)
    }
}

/// The outcomes of the batches, warm-up included.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    /// Batches acknowledged.
    pub acked: u64,
    /// Refusals which guarantee that the batch was not written.
    pub refusals: u64,
    /// Batches sent in place of refused ones. Each has newly generated records.
    pub retried: u64,
    /// Batches that failed: refused permanently, or too often.
    pub failed: u64,
    /// Batches that may or may not have been written: after a lost connection, a timeout or an error that does not rule
    /// out the write.
    pub unknown: u64,
    /// Answers that arrived after their batch had timed out.
    pub late_answers: u64,
    /// Connections that ended during the run.
    pub connections_lost: u64,
    /// The count of each reason for a refusal or a closed connection.
    pub reasons: BTreeMap<String, u64>,
}

/// The most entries in `Tally::reasons`. Further reasons are not recorded.
const MAX_REASONS: usize = 32;

impl Tally {
    pub(super) fn note(&mut self, reason: &str) {
        if let Some(count) = self.reasons.get_mut(reason) {
            *count += 1;
        } else if self.reasons.len() < MAX_REASONS {
            self.reasons.insert(reason.to_string(), 1);
        }
    }

    /// Adds the counts of `other` to these counts.
    pub(crate) fn absorb(&mut self, other: &Tally) {
        self.acked += other.acked;
        self.refusals += other.refusals;
        self.retried += other.retried;
        self.failed += other.failed;
        self.unknown += other.unknown;
        self.late_answers += other.late_answers;
        self.connections_lost += other.connections_lost;
        for (reason, count) in &other.reasons {
            *self.reasons.entry(reason.clone()).or_default() += count;
        }
    }
}

/// The results of a run.
#[derive(Debug)]
pub(crate) struct LoadReport {
    /// Latencies and rates.
    pub meter: Meter,
    /// For an open loop: how many batches fell due, were sent late, or were never sent.
    pub schedule: ScheduleReport,
    /// The outcome of each record.
    pub ledger: Ledger,
    /// How many batches were acknowledged, refused or of unknown outcome.
    pub tally: Tally,
    /// Acknowledged records of each shard.
    pub per_shard: Vec<u64>,
    /// CPU seconds of the generator in the measured time.
    pub cpu_s: f64,
    /// The first unused writer id.
    pub next_writer: u32,
}

/// Why a load run failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// The load could not be set up.
    #[error("{0}")]
    Setup(String),
    /// A broker did not answer.
    #[error("{addr} cannot be reached: {reason}")]
    Unreachable {
        /// The broker's address.
        addr: SocketAddr,
        /// How the attempt failed.
        reason: String,
    },
    /// The broker refused a request that the run depends on, for example because of a bad token or a missing stream.
    #[error("the broker refused: {0}")]
    Refused(String),
    /// The caller aborted the run by setting its `stop` flag.
    #[error("stopped")]
    Stopped,
}

impl LoadError {
    pub(crate) fn setup(error: impl std::fmt::Display) -> Self {
        Self::Setup(error.to_string())
    }
}

/// The live counters of a run, shared with other threads.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    started: OnceLock<Instant>,
    records: AtomicU64,
    unknown: AtomicU64,
    failed: AtomicU64,
    is_ending: AtomicBool,
    pub(super) gaps: Option<Arc<Gaps>>,
    pub(super) tap: Option<Arc<Tap>>,
    pub(super) seat: Option<Seat>,
    pub(super) not_before: Option<Instant>,
    /// Without them each QUIC stream takes the shards in order, so that a pause of any shard shows at once.
    pub(super) keys: Option<KeyArgs>,
    pub(super) tokens: Option<Arc<ConnectionTokens>>,
    /// Without `tokens`, each new connection takes its token from here.
    pub(super) token_file: Option<TokenFile>,
    /// The load goes on with a run that has results to lose, so a broker that is down or refuses it does not end it.
    pub(super) is_continuation: bool,
}

impl Progress {
    /// Like `default`, but the load also passes each acknowledgement's time to `gaps`, which measures the pauses.
    pub(crate) fn with_gaps(gaps: Arc<Gaps>) -> Self {
        Self {
            gaps: Some(gaps),
            ..Self::default()
        }
    }

    /// Like `default`, but with a `tap` the load publishes to its shards and reports its acknowledgements to it.
    pub(crate) fn with_tap(tap: Option<Arc<Tap>>) -> Self {
        Self {
            tap,
            ..Self::default()
        }
    }

    /// With a `seat`, the load takes turns with another one.
    pub(crate) fn alternating(self, seat: Option<Seat>) -> Self {
        Self { seat, ..self }
    }

    /// The load connects at once, but does not start before `not_before`.
    pub(crate) fn starting_at(self, not_before: Option<Instant>) -> Self {
        Self { not_before, ..self }
    }

    /// The connections act as independent clients: they draw their keys, and each takes one of `tokens`, if there are any.
    pub(crate) fn of_clients(self, keys: KeyArgs, tokens: Option<Arc<ConnectionTokens>>) -> Self {
        Self {
            keys: Some(keys),
            tokens,
            ..self
        }
    }

    /// For a cluster that this tool did not start, whose brokers may come and go.
    pub(crate) fn on_running_cluster(self, token_file: Option<TokenFile>, round: usize) -> Self {
        Self {
            token_file,
            is_continuation: round > 0,
            ..self
        }
    }

    /// How long the load has run, without the turns of another load.
    pub(crate) fn elapsed(&self) -> Option<Duration> {
        match &self.seat {
            Some(seat) => seat.elapsed(Instant::now()),
            None => Some(self.started()?.elapsed()),
        }
    }

    /// When the first batch went out; every connection was up then.
    pub(crate) fn started(&self) -> Option<Instant> {
        self.started.get().copied()
    }

    /// Records acknowledged.
    pub(crate) fn records(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }

    /// Batches of unknown outcome.
    pub(crate) fn unknown(&self) -> u64 {
        self.unknown.load(Ordering::Relaxed)
    }

    /// Batches that failed.
    pub(crate) fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Ends the run early but normally: it stops sending, waits for the batches in flight, and reports.
    pub(crate) fn end_soon(&self) {
        self.is_ending.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::Relaxed) || crate::interrupt::signal().is_some()
    }

    pub(super) fn start(&self, at: Instant) {
        // Only the first call sets the start.
        let _ = self.started.set(at);
    }

    /// Adds the growth of one load thread's counts to the shared counters. `published` holds that thread's counts at
    /// its previous call, and is updated.
    pub(super) fn publish(&self, records: u64, tally: &Tally, published: &mut [u64; 3]) {
        let counts = [
            (&self.records, records),
            (&self.unknown, tally.unknown),
            (&self.failed, tally.failed),
        ];
        for ((sum, count), before) in counts.into_iter().zip(published) {
            sum.fetch_add(count - std::mem::replace(before, count), Ordering::Relaxed);
        }
    }
}

pub(crate) fn load_failed(error: LoadError) -> CommandError {
    let exit = match &error {
        LoadError::Unreachable { .. } => Exit::Unreachable,
        LoadError::Refused(_) => Exit::Refused,
        LoadError::Setup(_) | LoadError::Stopped => Exit::Failed,
    };
    CommandError::new(exit, error)
}
