//! The connections of a `Pump`, a core's QUIC driver: their table slots (each with a *generation* that counts its
//! reuses), timer deadlines, and the state each connection adds to that of quinn-proto.
//!
//! Invariants: a slot is freed only when quinn-proto reports the connection drained, and its generation
//! then changes, so no stale id ever reaches a later connection; a connection has at most one entry in
//! the deadline set.

use std::collections::BTreeSet;
use std::time::Instant;

use quinn_proto::{Connection, ConnectionHandle, StreamId};

use super::delayed_ack::DelayedAck;
use super::send_queue::{self, Progress, QUANTUM_BYTES, SendQueue};
use super::{ConnId, EndpointId, StreamError, StreamMap};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Handshaking,
    Connected,
    /// The pump has emitted a `Closed` or `HandshakeFailed` event, and waits for quinn-proto to drain the connection.
    Closed,
}

pub(super) struct Conn {
    pub(super) id: ConnId,
    pub(super) endpoint: EndpointId,
    pub(super) handle: ConnectionHandle,
    pub(super) proto: Connection,
    pub(super) phase: Phase,
    /// We closed the connection, and the close frame is not sent yet: the socket is full, or quinn-proto is
    /// delaying it.
    pub(super) close_unsent: bool,
    pub(super) handshake_deadline: Option<Instant>,
    pub(super) ack: DelayedAck,
    pub(super) sampled: super::congestion::Sampled,
    /// The deadline under which the connection is in the deadline set.
    armed: Option<Instant>,
    /// The connection is in the pump's list of those with events to collect.
    pub(super) touched: bool,
    /// The connection is in the pump's list of those with packets to send.
    pub(super) dirty: bool,
    queues: StreamMap<SendQueue>,
    /// Streams whose send queue may be able to make progress.
    to_push: Vec<StreamId>,
    queued_bytes: usize,
    /// Whether opening a stream has failed at the peer's stream limit, for each kind of stream (bidirectional,
    /// unidirectional).
    pub(super) wants_streams: [bool; 2],
}

impl Conn {
    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    pub(super) fn stream_queued_bytes(&self, stream: StreamId) -> usize {
        self.queues.get(&stream).map_or(0, SendQueue::queued_bytes)
    }

    /// Whether the stream's direction lets this side write; quinn-proto panics otherwise.
    pub(super) fn may_write(&self, stream: StreamId) -> bool {
        stream.dir() == quinn_proto::Dir::Bi || stream.initiator() == self.proto.side()
    }

    /// Whether this side may read from the stream at all.
    pub(super) fn may_read(&self, stream: StreamId) -> bool {
        stream.dir() == quinn_proto::Dir::Bi || stream.initiator() != self.proto.side()
    }

    pub(super) fn enqueue(
        &mut self,
        stream: StreamId,
        push: impl FnOnce(&mut SendQueue),
    ) -> Result<(), StreamError> {
        let queue = match self.queues.get_mut(&stream) {
            Some(queue) if queue.finish_requested => return Err(StreamError::StreamClosed),
            Some(queue) => queue,
            None => {
                // Create no queue for a stream that the peer has stopped, or that quinn-proto no longer knows (`Err`).
                match self.proto.send_stream(stream).stopped() {
                    Ok(None) => {}
                    Ok(Some(_)) | Err(_) => return Err(StreamError::StreamClosed),
                }
                self.queues.entry(stream).or_default()
            }
        };
        let before = queue.queued_bytes();
        push(queue);
        self.queued_bytes += queue.queued_bytes() - before;
        if !queue.listed && !queue.held_back {
            queue.listed = true;
            self.to_push.push(stream);
        }
        Ok(())
    }

    pub(super) fn request_finish(&mut self, stream: StreamId) -> Result<(), StreamError> {
        self.enqueue(stream, |_| {})?;
        if let Some(queue) = self.queues.get_mut(&stream) {
            queue.finish_requested = true;
        }
        Ok(())
    }

    /// Drops what is queued on a stream, and returns the number of bytes.
    #[must_use]
    pub(super) fn drop_queue(&mut self, stream: StreamId) -> usize {
        let queue = self.queues.remove(&stream);
        let dropped = queue.map_or(0, |queue| queue.queued_bytes());
        self.queued_bytes -= dropped;
        dropped
    }

    /// Drops what is queued on all streams, and returns the number of bytes.
    #[must_use]
    pub(super) fn drop_all_queues(&mut self) -> usize {
        self.queues = StreamMap::default();
        self.to_push = Vec::new();
        std::mem::take(&mut self.queued_bytes)
    }

    pub(super) fn on_writable(&mut self, stream: StreamId) {
        if let Some(queue) = self.queues.get_mut(&stream)
            && !queue.listed
        {
            queue.listed = true;
            self.to_push.push(stream);
        }
    }

    /// Moves queued bytes into quinn-proto as far as flow control allows, and calls `drained` for each queue that was
    /// blocked and is now empty. Returns the number of bytes dropped because their stream is closed.
    pub(super) fn push_queues(&mut self, mut drained: impl FnMut(StreamId)) -> u64 {
        let mut dropped = 0;
        let mut to_push = std::mem::take(&mut self.to_push);
        let queues = &self.queues;
        send_queue::order(&mut to_push, |stream| {
            queues.get(&stream).map_or(0, SendQueue::queued_bytes)
        });
        send_queue::share(&mut to_push, |stream| {
            let (progress, gone_bytes) = self.push_queue(stream, &mut drained);
            dropped += gone_bytes;
            progress
        });
        self.to_push = to_push;
        dropped
    }

    /// Moves a quantum of one queue into quinn-proto. Returns the queue's resulting state, and the bytes
    /// dropped if the stream is closed.
    fn push_queue(
        &mut self,
        stream: StreamId,
        drained: &mut impl FnMut(StreamId),
    ) -> (Progress, u64) {
        let Some(queue) = self.queues.get_mut(&stream) else {
            return (Progress::Gone, 0);
        };
        let before = queue.queued_bytes();
        let mut send = self.proto.send_stream(stream);
        let progress = queue.push_into(&mut send, QUANTUM_BYTES);
        self.queued_bytes -= before - queue.queued_bytes();
        self.ack.on_written(before - queue.queued_bytes());
        queue.listed = progress == Progress::More;
        match progress {
            Progress::More => {}
            Progress::Blocked => queue.held_back = true,
            Progress::Empty => {
                if std::mem::take(&mut queue.held_back) {
                    drained(stream);
                }
                if queue.finish_requested {
                    // `finish` fails only if the peer has just stopped the stream, which a separate event reports. The
                    // empty queue is kept until all data is acknowledged, so that later sends are refused.
                    let _ = send.finish();
                }
            }
            Progress::Gone => return (progress, self.drop_queue(stream) as u64),
        }
        (progress, 0)
    }

    pub(super) fn deadline(&mut self) -> Option<Instant> {
        let of_proto = self.proto.poll_timeout();
        of_proto
            .into_iter()
            .chain(self.handshake_deadline)
            .chain(self.ack.due)
            .min()
    }
}

struct Slot {
    generation: u32,
    conn: Option<Box<Conn>>,
}

/// All connections of a pump, and the next timer deadline of each.
#[derive(Default)]
pub(super) struct ConnTable {
    slots: Vec<Slot>,
    free: Vec<u32>,
    deadlines: BTreeSet<(Instant, u32)>,
}

impl ConnTable {
    pub(super) fn insert(
        &mut self,
        endpoint: EndpointId,
        handle: ConnectionHandle,
        proto: Connection,
        handshake_deadline: Instant,
    ) -> ConnId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot {
                generation: 0,
                conn: None,
            });
            (self.slots.len() - 1) as u32
        });
        let slot = &mut self.slots[index as usize];
        let id = ConnId {
            index,
            generation: slot.generation,
        };
        slot.conn = Some(Box::new(Conn {
            id,
            endpoint,
            handle,
            proto,
            phase: Phase::Handshaking,
            close_unsent: false,
            handshake_deadline: Some(handshake_deadline),
            ack: DelayedAck::default(),
            sampled: Default::default(),
            armed: None,
            touched: false,
            dirty: false,
            queues: StreamMap::default(),
            to_push: Vec::new(),
            queued_bytes: 0,
            wants_streams: [false; 2],
        }));
        id
    }

    pub(super) fn remove(&mut self, index: u32) -> Option<Box<Conn>> {
        let slot = self.slots.get_mut(index as usize)?;
        let conn = slot.conn.take()?;
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(index);
        if let Some(armed) = conn.armed {
            self.deadlines.remove(&(armed, index));
        }
        Some(conn)
    }

    pub(super) fn get(&self, id: ConnId) -> Option<&Conn> {
        let slot = self.slots.get(id.index as usize)?;
        slot.conn
            .as_deref()
            .filter(|_| slot.generation == id.generation)
    }

    pub(super) fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        let slot = self.slots.get_mut(id.index as usize)?;
        slot.conn
            .as_deref_mut()
            .filter(|_| slot.generation == id.generation)
    }

    pub(super) fn at(&mut self, index: u32) -> Option<&mut Conn> {
        self.slots.get_mut(index as usize)?.conn.as_deref_mut()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Conn> {
        self.slots.iter().filter_map(|s| s.conn.as_deref())
    }

    /// Connections alive or closing.
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Schedules the connection's next deadline. An existing earlier entry stays: an early wake-up costs less
    /// than moving the entry on every acknowledgement.
    pub(super) fn arm(&mut self, index: u32) {
        let Some(conn) = self.at(index) else {
            return;
        };
        let Some(wanted) = conn.deadline() else {
            return;
        };
        if conn.armed.is_some_and(|armed| armed <= wanted) {
            return;
        }
        if let Some(armed) = conn.armed.replace(wanted) {
            self.deadlines.remove(&(armed, index));
        }
        self.deadlines.insert((wanted, index));
    }

    /// Removes the earliest deadline if it has passed, and returns the index of its connection.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<u32> {
        let &(at, index) = self.deadlines.first()?;
        if at > now {
            return None;
        }
        self.deadlines.pop_first();
        if let Some(conn) = self.at(index) {
            conn.armed = None;
        }
        Some(index)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|&(at, _)| at)
    }
}
