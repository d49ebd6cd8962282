//! What a connection takes of its tenant's shares, and when its streams may be read.
//!
//! A connection counts for the tenant that authenticated on it first.

use felix_uring_machines::shares::{Pool, Queues, Tenant};

use super::stream::Stream;
use super::{Clients, Connection};
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Network};
use crate::transport::{ConnId, StreamId};

/// Requests in flight get as much as `client-buffered-bytes`, and at least this.
const LEAST_IN_FLIGHT_BYTES: usize = 128 << 20;
/// Once a connection has read so many bytes that it cannot serve yet, it reads in small steps.
const UNSERVED_BYTES: usize = 4 << 20;
const SMALL_QUANTUM_BYTES: usize = 16 << 10;

/// Of all connections.
#[derive(Default)]
pub(super) struct Usage {
    /// Bytes of incomplete frames.
    pub buffered: Pool,
    in_flight: Pool,
    /// Streams that wait for a slice.
    deferred: Queues<(ConnId, StreamId)>,
}

/// A connection as it is counted in [`Usage`].
#[derive(Default)]
pub(super) struct ConnectionUsage {
    pub tenant: Tenant,
    buffered: usize,
    in_flight: usize,
    unserved: usize,
}

#[derive(Default)]
pub(super) struct StreamUsage {
    /// Of the last cache value it was sent. The next is likely to be as large.
    pub value_bytes: usize,
    /// Bytes that were read and wait, as the stream was paused.
    unserved: usize,
    is_deferred: bool,
    /// It has just been taken from the queue of deferred streams.
    has_turn: bool,
}

impl Usage {
    /// Whether a connection may take further requests, as far as memory goes.
    pub(super) fn has_room(&self, cx: &Context<impl Host>, conn: ConnId, tenant: Tenant) -> bool {
        let max = LEAST_IN_FLIGHT_BYTES.max(cx.settings.client_buffered_bytes);
        self.in_flight.has_room(tenant, cx.cap(max)) && cx.has_room_for_answer(conn, tenant)
    }

    pub(super) fn recount(&mut self, conn: &mut Connection) {
        self.count(&mut conn.usage, conn.buffered_bytes, conn.in_flight_bytes);
    }

    pub(super) fn release(&mut self, usage: &mut ConnectionUsage) {
        self.count(usage, 0, 0);
    }

    fn count(&mut self, usage: &mut ConnectionUsage, buffered: usize, in_flight: usize) {
        self.buffered
            .replace(usage.tenant, usage.buffered, buffered);
        self.in_flight
            .replace(usage.tenant, usage.in_flight, in_flight);
        (usage.buffered, usage.in_flight) = (buffered, in_flight);
    }
}

impl<H: Host> Stream<'_, H> {
    /// Whether the stream may be read at all now. If not, it will be read later.
    pub(super) fn may_start_reading(&mut self) -> bool {
        let (has_turn, tenant) = (
            std::mem::take(&mut self.state.usage.has_turn),
            self.conn.usage.tenant,
        );
        let unsent = self.cx.pump.queued_bytes(self.id.0, self.id.1);
        if unsent > 0 {
            // Acknowledgements are not counted as they are written.
            self.cx.count_unread(self.id, tenant, 0);
        }
        if Context::<H>::is_backlog(unsent) {
            self.shared.backlogged.insert(self.id);
            return false;
        }
        if !has_turn && self.shared.usage.deferred.holds(tenant) {
            self.defer();
            return false;
        }
        self.has_room_to_read() && (has_turn || self.has_time_to_read())
    }

    /// The same between two frames.
    pub(super) fn may_read_on(&mut self) -> bool {
        if let (Tenant::NONE, Some(identity)) = (self.conn.usage.tenant, &self.state.identity) {
            self.shared.usage.release(&mut self.conn.usage);
            self.conn.usage.tenant = self.cx.tenant(&identity.grant.tenant);
        }
        self.has_room_to_read() && self.has_time_to_read()
    }

    fn has_room_to_read(&mut self) -> bool {
        let has_room = self
            .shared
            .usage
            .has_room(self.cx, self.id.0, self.conn.usage.tenant);
        if !has_room {
            self.wait_for_room();
        }
        has_room
    }

    fn has_time_to_read(&mut self) -> bool {
        let has_time = self.cx.start_receiving(self.conn.usage.tenant);
        if !has_time {
            self.defer();
        }
        has_time
    }

    fn defer(&mut self) {
        if !std::mem::replace(&mut self.state.usage.is_deferred, true) {
            self.shared
                .usage
                .deferred
                .push(self.conn.usage.tenant, self.id);
        }
    }

    /// Whether incomplete frames exceed the tenant's share. Its only frame, of `bytes`, just has to fit the limit.
    pub(super) fn has_filled_buffers(&self, bytes: usize) -> bool {
        let (pool, tenant) = (&self.shared.usage.buffered, self.conn.usage.tenant);
        let cap = self.cx.cap(self.cx.settings.client_buffered_bytes);
        pool.total() > cap.max
            || cap.is_shared && pool.held_by(tenant) > bytes && !pool.has_room(tenant, cap)
    }

    pub(super) fn quantum_bytes(&self) -> usize {
        match self.conn.usage.unserved >= UNSERVED_BYTES {
            true => SMALL_QUANTUM_BYTES,
            false => usize::MAX,
        }
    }

    pub(super) fn count_unserved(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.state.usage.unserved, bytes);
        self.conn.usage.unserved = self.conn.usage.unserved - before + bytes;
    }
}

impl Clients {
    /// The next stream that has waited for a slice and may be read now.
    pub(crate) fn poll_deferred(
        &mut self,
        cx: &mut Context<impl Host>,
    ) -> Option<(ConnId, StreamId)> {
        loop {
            let id = self
                .shared
                .usage
                .deferred
                .pop(|tenant| cx.start_receiving(tenant))?;
            if let Some(state) = self.conns.get_mut(&id.0).and_then(|it| it.1.get_mut(&id.1)) {
                (state.usage.is_deferred, state.usage.has_turn) = (false, true);
                return Some(id);
            }
        }
    }

    /// Whether something waits for nothing but a slice.
    pub(crate) fn has_deferred(&self, cx: &Context<impl Host>) -> bool {
        cx.has_runnable(&self.shared.usage.deferred) || self.has_answers_to_send(cx)
    }

    /// Call after the flush: streams whose answers have left are read again.
    pub(crate) fn resume(&mut self, cx: &mut Context<impl Host>) {
        while let Some(id) = cx.poll_recounted() {
            let backlogged = &mut self.shared.backlogged;
            if backlogged.contains(&id) && !cx.has_unsent_backlog(id) {
                backlogged.remove(&id);
                cx.read_again.push(id);
            }
        }
        self.shared.subscriptions.recount_sent(cx);
    }

    /// Frees what ended streams and connections have left behind.
    pub(crate) fn release_ended(&mut self, cx: &mut Context<impl Host>) {
        cx.resume_streams(&mut self.shared.backlogged);
        self.shared.subscriptions.housekeep(cx);
    }
}
