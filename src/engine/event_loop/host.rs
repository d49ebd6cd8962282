//! What the event loop needs of its surroundings. The broker and the simulator each provide it.
//!
//! The loop reaches time, randomness and I/O only through these traits, so the same inputs give the
//! same run. No call blocks.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_catalog::etcd::notice::Notice;
use felix_uring_machines::cache::{CacheLog, CompactionLimits, CompactionStep, Served, Staged};
use felix_uring_machines::group::{GroupAction, Restored};
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::follower::{FollowerAction, FollowerLog, FollowerRequest};
use felix_uring_machines::replication::leader::{Answered, ShardEvent, ShardLeader, ShardSpec};
use felix_uring_machines::stream::IndexLimits;
use felix_uring_machines::subscription::SubscriptionLimits;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use rustls::pki_types::CertificateDer;
use storage_uring::offsets::Offsets;
use storage_uring::{
    Append, AppendError, Completion, ControlEvent, LogError, LogName, LogRef, LogView, Loss,
    MachineStats, ReadBatch, ReadError, RecentRecord, Retention, ScrubStatus, StorageStats, Trim,
};

use super::context::{Control, CoreMessage};
use crate::metrics::CoreMetrics;
use crate::transport::{
    ConnId, ConnStats, EndpointId, PumpEvent, ReadEnd, StrayDatagram, StreamError, StreamId,
};

/// The endpoint clients connect to. Whoever is accepted on another one is a peer.
pub const CLIENT_ENDPOINT: EndpointId = EndpointId(0);

/// The surroundings of one core.
pub trait Host {
    type Network: Network;
    type Storage: Storage;
    type Mesh: Mesh;

    /// Whether housekeeping publishes the status snapshot and copies totals into the metrics.
    fn publishes_status(&self) -> bool;
    /// Monotonic time. Only differences are used.
    fn now(&self) -> Instant;
    /// How long the host has been suspended in all, which [`Self::now`] does not count.
    fn suspended(&self) -> Duration {
        Duration::ZERO
    }
    /// Microseconds since the epoch.
    fn wall_us(&self) -> u64;
    fn random_u64(&mut self) -> u64;
    /// Numbers accepted peer connections, rising from 1 over all cores of the process.
    fn next_connection_serial(&mut self) -> u64;
    fn poll_control(&mut self) -> Option<Control>;
    /// Tells the broker's member of a cluster on etcd. Only a notice that a newer one replaces may be lost.
    fn notify(&mut self, notice: Notice);
    /// Constant for the life of the core.
    fn limits(&self) -> Limits;
    /// Sees a decision before it is carried out.
    #[inline]
    fn observe(&mut self, _decision: Decision<'_>) {}
}

/// What a state machine decided or was told, for the simulator's checkers.
pub enum Decision<'a> {
    /// A state machine has halted rather than break the invariant whose code begins this text.
    Violated(&'static str),
    /// A request waits for its tenant's turn.
    Deferred {
        is_write: bool,
    },
    /// A leader's state machine is about to be created.
    LeaderStarting {
        shard: &'a ShardId,
        spec: &'a ShardSpec,
    },
    Leader {
        shard: &'a ShardId,
        machine: &'a ShardLeader,
        event: &'a ShardEvent,
    },
    FollowerAnswered {
        shard: &'a ShardId,
        generation: Generation,
        answer: Answered,
    },
    ReplicaRequest {
        key: &'a ReplicaLogKey,
        machine: &'a FollowerLog,
        request: &'a FollowerRequest,
    },
    /// A replica takes a batch on its short path, in place of a `ReplicaRequest` and the action that appends it.
    ReplicaAppends {
        key: &'a ReplicaLogKey,
        machine: &'a FollowerLog,
        request: &'a dyn Fn() -> FollowerRequest,
    },
    Replica {
        key: &'a ReplicaLogKey,
        action: &'a FollowerAction,
    },
    CacheServed {
        shard: &'a ShardId,
        log: CacheLog,
        key: &'a str,
        served: &'a Served,
        now_ms: u64,
    },
    CacheExpiry {
        shard: &'a ShardId,
        record: &'a Bytes,
        now_ms: u64,
    },
    Compaction(&'a CompactionStep<Staged>),
    GroupRestored {
        shard: &'a ShardId,
        group: &'a str,
        restored: &'a Restored,
    },
    Group {
        shard: &'a ShardId,
        group: &'a str,
        generation: Generation,
        action: &'a GroupAction,
    },
}

/// Limits that operators cannot set. The simulator lowers them so that short runs reach them.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// How often slow deadlines are checked.
    pub housekeeping_period: Duration,
    /// The most shards that housekeeping visits in one turn. Requests wait meanwhile, a few microseconds for each shard.
    pub slice_shards: usize,
    /// How long a follower's answer lets its leader serve alone. A new leader waits a third longer.
    pub lease: Duration,
    pub subscriptions: SubscriptionLimits,
    /// Bytes of cache values that one core keeps in memory.
    pub cache_value_bytes: usize,
    /// The same for their keys.
    pub cache_index_bytes: usize,
    pub stream_index: IndexLimits,
    /// Whether compaction may keep the versions of cache keys, which older brokers cannot read.
    pub copies_keep_versions: bool,
    pub value_compaction: CompactionLimits,
    /// Also for cursors and dead letters.
    pub counter_compaction: CompactionLimits,
    /// Expired keys deleted from one cache in one sweep.
    pub expire_quantum: usize,
    /// A larger batch is appended in pieces of this size.
    pub bulk_piece_bytes: usize,
    /// Whether the entries of runs may take their short way. The simulator also runs without it, to compare.
    pub has_short_appends: bool,
    /// Unanswered replication bytes of one leader's connection.
    pub peer_replication_bytes: usize,
    /// With so many requests in flight, a link asks its peer whether it reads runs, or frames of several batches.
    pub probe_from: usize,
    /// The bytes of writes that are admitted before anything is known of how fast they are answered.
    pub first_window_bytes: usize,
    /// While no more connections than this write to a broker, none of their writes waits for others.
    pub few_clients: u64,
}

impl Limits {
    pub(crate) fn compaction(&self, log: CacheLog) -> CompactionLimits {
        match log {
            CacheLog::Values => self.value_compaction,
            CacheLog::Counters | CacheLog::Cursors | CacheLog::DeadLetters => {
                self.counter_compaction
            }
        }
    }
}

impl Default for Limits {
    #[inline]
    fn default() -> Self {
        Self {
            housekeeping_period: Duration::from_secs(1),
            slice_shards: 128,
            lease: Duration::from_millis(1500),
            subscriptions: SubscriptionLimits::default(),
            cache_value_bytes: felix_uring_protocol::limits::CACHE_VALUE_BYTES_PER_CORE,
            cache_index_bytes: felix_uring_protocol::limits::CACHE_INDEX_BYTES_PER_CORE,
            stream_index: IndexLimits::default(),
            copies_keep_versions: true,
            value_compaction: CompactionLimits::VALUES,
            counter_compaction: CompactionLimits::COUNTERS,
            expire_quantum: 1024,
            bulk_piece_bytes: 1 << 20,
            has_short_appends: true,
            peer_replication_bytes: felix_uring_protocol::limits::PEER_REPLICATION_BYTES,
            probe_from: 8,
            first_window_bytes: 2 << 20,
            few_clients: 64,
        }
    }
}

/// Connections and streams. Undocumented calls behave like those of `quic::Pump`.
pub trait Network {
    fn poll_io(&mut self, now: Instant) -> bool;
    fn next_event(&mut self) -> Option<PumpEvent>;
    fn flush(&mut self, now: Instant) -> bool;
    fn inject(&mut self, endpoint: EndpointId, datagram: StrayDatagram, now: Instant);
    /// `Connected` or `HandshakeFailed` follows. The error is a reason for the operator.
    fn dial(&mut self, addr: SocketAddr, node: &NodeId, now: Instant) -> Result<ConnId, String>;
    /// [`Self::dial`] after `unanswered` dials in a row have timed out, for which the source port may be to blame.
    fn redial(
        &mut self,
        addr: SocketAddr,
        node: &NodeId,
        _unanswered: u32,
        now: Instant,
    ) -> Result<ConnId, String> {
        self.dial(addr, node, now)
    }
    /// The names an accepted peer has proven; `None` when peers are not authenticated.
    fn peer_names(&self, certificates: &[CertificateDer<'static>]) -> Option<Vec<String>>;
    fn ping(&mut self, conn: ConnId) -> Option<u64>;
    fn close(&mut self, conn: ConnId, code: u32, reason: &[u8], now: Instant);

    fn open_bi(&mut self, conn: ConnId) -> Result<StreamId, StreamError>;
    fn open_uni(&mut self, conn: ConnId) -> Result<StreamId, StreamError>;
    fn read_each(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        max_bytes: usize,
        each: impl FnMut(Bytes),
    ) -> ReadEnd;
    fn send_parts(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        parts: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), StreamError>;
    fn send(&mut self, conn: ConnId, stream: StreamId, bytes: Bytes) -> Result<(), StreamError> {
        self.send_parts(conn, stream, [bytes])
    }
    fn send_copy(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        bytes: &[u8],
    ) -> Result<(), StreamError> {
        self.send(conn, stream, Bytes::copy_from_slice(bytes))
    }
    fn finish(&mut self, conn: ConnId, stream: StreamId) -> Result<(), StreamError>;
    fn reset(&mut self, conn: ConnId, stream: StreamId, code: u32) -> Result<(), StreamError>;
    fn stop_sending(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        code: u32,
    ) -> Result<(), StreamError>;

    fn queued_bytes(&self, conn: ConnId, stream: StreamId) -> usize;
    fn conn_queued_bytes(&self, conn: ConnId) -> usize;
    fn all_queued_bytes(&self) -> usize;
    fn open_connections(&self) -> usize;
    fn conn_stats(&self, conn: ConnId) -> Option<ConnStats>;
    /// Copies the transport's own counters into the metrics.
    fn copy_totals(&self, metrics: &CoreMetrics);
}

/// The logs of one core. Undocumented calls behave like those of `storage_uring::Storage`.
pub trait Storage {
    fn open_log(&self, name: &LogName) -> Result<LogRef, LogError>;
    fn holds(&self, name: &LogName) -> bool;
    fn recovered_logs(&self) -> Vec<LogName>;
    fn close_log(&self, log: LogRef, now_us: u64) -> bool;

    fn append<'a>(
        &self,
        append: Append<'_, impl ExactSizeIterator<Item = &'a [u8]> + Clone>,
    ) -> Result<Range<u64>, AppendError>;
    fn control(
        &self,
        log: LogRef,
        event: ControlEvent<'_>,
        now_us: u64,
        token: u64,
    ) -> Result<(), AppendError>;
    fn note_commit(&self, log: LogRef, offset: u64);
    fn set_commit_interval_us(&self, interval_us: u32);
    fn kick(&self);
    fn poll_completions(&self, out: &mut Vec<Completion>);

    fn read_recent_range(
        &self,
        log: LogRef,
        offsets: Range<u64>,
        max_bytes: usize,
    ) -> Option<ReadBatch>;
    fn read_recent(&self, log: LogRef, from: u64, max_bytes: usize) -> Option<ReadBatch> {
        self.read_recent_range(log, from..u64::MAX, max_bytes)
    }
    fn visit_newest(
        &self,
        log: LogRef,
        from: u64,
        max_bytes: usize,
        each: impl FnMut(RecentRecord<'_>),
    ) -> Option<u64>;
    fn is_newest_within(&self, log: LogRef, from: u64, max_bytes: usize) -> bool;
    /// Starts a read from disk; [`poll_read`](Self::poll_read) returns its ticket exactly once.
    fn start_read(&self, log: LogRef, from: u64, max_bytes: usize, ticket: u64);
    fn poll_read(&self) -> Option<(u64, Result<ReadBatch, ReadError>)>;

    fn set_retention(&self, log: LogRef, retention: Retention);
    fn set_retention_bound(&self, log: LogRef, below: u64);
    fn retention(&self, log: LogRef) -> Retention;
    fn set_retention_time(&self, time_us: u64);
    fn retention_due(&self, log: LogRef) -> u64;
    fn hold_retention(&self, log: LogRef, from: u64);
    fn pin_retention(&self, _log: LogRef, _from: u64) {}
    fn exempt_from_limit(&self, log: LogRef, bytes: u64);
    fn bytes_from(&self, log: LogRef, offset: u64) -> u64;
    fn stored_bytes(&self, log: LogRef) -> u64 {
        self.bytes_from(log, self.base(log))
    }
    fn take_trim(&self, log: LogRef) -> Option<Trim>;
    fn poll_raised(&self, out: &mut Vec<LogRef>);

    fn base(&self, log: LogRef) -> u64;
    fn tail(&self, log: LogRef) -> u64;
    fn durable_tail(&self, log: LogRef) -> u64;
    fn is_settled(&self, log: LogRef) -> bool;
    fn state(&self, log: LogRef) -> LogView;
    fn queue_depth(&self) -> usize;
    fn queued_bytes(&self) -> usize;
    fn max_queued_bytes(&self) -> usize {
        usize::MAX
    }
    fn undos(&self) -> u64;
    fn device_writes(&self) -> u64;
    fn machine_stats(&self) -> MachineStats;
    fn stats(&self) -> StorageStats;

    fn is_out_of_segments(&self) -> bool {
        false
    }
    fn is_full(&self) -> bool;

    fn patch<'a>(
        &self,
        at: (LogRef, u64),
        time_us: u64,
        payloads: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
        token: u64,
    ) -> Result<(), AppendError>;
    fn loss(&self, log: LogRef) -> Option<Loss>;
    fn reopen(&self, log: LogRef, tail: u64) -> bool;
    fn unreadable(&self, log: LogRef) -> Vec<Range<u64>>;
    fn take_failed(&self, log: LogRef) -> Offsets;
    fn on_known_logs_opened(&self) {}
    /// Starts to find out which records are unreadable in damaged segments, unless that was done lately.
    fn verify_damaged_segments(&self) {}
    fn damage(&self, log: LogRef) -> Option<String>;
    fn damaged_logs(&self) -> Vec<(LogName, String)>;
    fn unattributed_loss(&self) -> Option<String>;
    fn owed_bytes(&self) -> u64 {
        0
    }
    /// Why no new segment file can be created now.
    fn shortage(&self) -> Option<storage_uring::Shortage> {
        None
    }
    fn upkeep_holds(&self) -> u64 {
        0
    }
    fn scrub_status(&self) -> ScrubStatus {
        ScrubStatus::default()
    }
    fn failure(&self) -> Option<String>;
    fn fail(&self, reason: String);
}

/// The bounded, ordered queues to and from the other cores.
pub trait Mesh {
    /// Returns the message when the queue to that core is full.
    fn try_send(&mut self, to: usize, message: CoreMessage) -> Result<(), CoreMessage>;
    /// Passes on at most `max` messages, each with its sender, and counts them.
    fn drain(&mut self, max: usize, each: impl FnMut(usize, CoreMessage)) -> usize;
    /// Wakes the cores that were sent something.
    fn flush_wakes(&mut self);
}
