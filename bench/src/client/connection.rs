//! The load generator's connections and QUIC streams, and the batches in flight on each.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::BytesMut;
use felix_uring_server::quic::{ConnId, EndpointId, Pump, StreamId};

use super::protocol::ResponseDecoder;
use crate::verify::EntryId;

/// First wait before dialling again.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Longest wait before dialling again.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The publishing of one batch, including its retries.
#[derive(Debug, Clone, Copy)]
pub(super) struct Op {
    /// The time from which the operation's latency counts.
    pub due_ns: u64,
    /// Attempts made.
    pub attempts: u32,
}

/// A batch in flight.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pending {
    pub request: u64,
    pub op: Op,
    pub shard: u32,
    pub entry: EntryId,
    pub first_sequence: u64,
    pub sent_ns: u64,
}

/// How far a writer has come in one shard.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ShardCursor {
    pub next_sequence: u64,
    /// The ledger's entry, from the first batch on.
    pub entry: Option<EntryId>,
}

/// A QUIC stream that carries publishes. Each has its own writer id, which its records carry.
pub(super) struct PublishStream {
    pub stream: StreamId,
    pub decoder: ResponseDecoder,
    pub is_ready: bool,
    pub writer: u32,
    pub next_request: u64,
    /// In the order of `Target::shards`.
    pub cursors: Vec<ShardCursor>,
    pub next_shard: usize,
    /// Batches in flight, in the order of their request ids.
    pub pending: VecDeque<Pending>,
    /// Requests that were encoded in this turn and not yet flushed.
    pub out: BytesMut,
}

impl PublishStream {
    pub(super) fn flush(&mut self, pump: &mut Pump, conn: ConnId) {
        if !self.out.is_empty() {
            // A failed send means that the connection is closing. Once it has closed, its pending batches are counted
            // as having an unknown outcome.
            let _ = pump.send(conn, self.stream, self.out.split().freeze());
        }
    }

    pub(super) fn take(&mut self, request: u64) -> Option<Pending> {
        if self.pending.front()?.request == request {
            return self.pending.pop_front();
        }
        let at = self
            .pending
            .binary_search_by_key(&request, |p| p.request)
            .ok()?;
        self.pending.remove(at)
    }
}

/// The state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Closed; to be dialled at this time of the run.
    Down { dial_at_ns: u64 },
    /// Dialled, but not all publish streams are open and authenticated yet.
    Starting,
    /// All streams are authenticated.
    Ready,
    /// The broker has answered `draining`. Nothing more is sent, and the connection is closed after its last answer.
    Leaving,
}

/// The state of one connection of the load, which is kept across reconnects.
pub(super) struct Conn {
    pub target: usize,
    pub endpoint: EndpointId,
    pub id: Option<ConnId>,
    pub phase: Phase,
    /// Incremented whenever the connection closes, which invalidates every `Slot` issued before.
    pub life: u32,
    pub lanes: Vec<PublishStream>,
    pub next_lane: usize,
    /// Why the connection last closed.
    pub last_end: Option<String>,
    backoff: Duration,
}

/// Permission to send one more batch on a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slot {
    pub conn: usize,
    pub life: u32,
}

impl Conn {
    pub(super) fn new(target: usize, endpoint: EndpointId) -> Self {
        Self {
            target,
            endpoint,
            id: None,
            phase: Phase::Down { dial_at_ns: 0 },
            life: 0,
            lanes: Vec::new(),
            next_lane: 0,
            last_end: None,
            backoff: BACKOFF_MIN,
        }
    }

    pub(super) fn on_ready(&mut self) {
        self.phase = Phase::Ready;
        self.backoff = BACKOFF_MIN;
    }

    /// A slot for one more batch on this connection. `index` is the connection's index in the load generator's list.
    pub(super) fn slot(&self, index: usize) -> Slot {
        Slot {
            conn: index,
            life: self.life,
        }
    }

    /// Marks the connection as down and schedules a redial. Returns how many batches were in flight.
    pub(super) fn on_end(&mut self, now_ns: u64, why: String) -> usize {
        self.id = None;
        self.life += 1;
        self.last_end = Some(why);
        self.phase = Phase::Down {
            dial_at_ns: now_ns + self.backoff.as_nanos() as u64,
        };
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        self.next_lane = 0;
        self.lanes.drain(..).map(|lane| lane.pending.len()).sum()
    }

    pub(super) fn lane_of(&self, stream: StreamId) -> Option<usize> {
        self.lanes.iter().position(|lane| lane.stream == stream)
    }

    pub(super) fn outstanding(&self) -> usize {
        self.lanes.iter().map(|lane| lane.pending.len()).sum()
    }
}
