//! The memory of answers to clients, from before they are read until the transport has taken them.
//!
//! A request whose answer carries stored data reserves [`Room`] first, and its shard refuses to read more than that.
//! What is written to a stream counts as unread for as long as flow control holds it back.

use felix_uring_catalog::NameMap;
use felix_uring_machines::scheduler::IN_FLIGHT_BYTES;
use felix_uring_machines::shares::{Pool, Tenant};
use felix_uring_protocol::limits::USUAL_ANSWER_BYTES;

use super::{Context, Meter};
use crate::event_loop::host::{Host, Network};
use crate::transport::{ConnId, StreamId, StreamMap};

/// A connection that holds less is read whatever others hold.
const ALWAYS_BYTES: usize = 64 << 10;
/// A connection that holds as much gets no further large answer.
const CONNECTION_LARGE_BYTES: usize = 16 << 20;
/// A connection that holds as much is not read. Large answers alone do not get there.
const CONNECTION_BYTES: usize = 32 << 20;
/// Answers get half of `client-queued-bytes`, and at least this.
const LEAST_POOL_BYTES: usize = 8 << 20;
/// Large answers that are being read or fetched from other brokers at once.
const FETCHING_BYTES: usize = 64 << 20;

/// A reservation, which [`Context::release_room`] must end.
#[derive(Debug, Default)]
pub(crate) struct Room {
    conn: ConnId,
    /// Of the answer as it is encoded.
    charged: usize,
    /// Of stored data that the answer may carry.
    pub bytes: usize,
}

impl Room {
    /// For an answer that may be long in coming, and of which a stream has only one.
    pub(crate) fn unreserved() -> Self {
        Self {
            bytes: USUAL_ANSWER_BYTES,
            ..Self::default()
        }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.bytes > USUAL_ANSWER_BYTES
    }
}

#[derive(Default)]
pub(super) struct Answers {
    held: Pool,
    fetching: Pool,
    /// Connections that have held something since the last housekeeping.
    by_conn: NameMap<ConnId, Held>,
    /// Streams whose unread bytes are counted again after the flush.
    changed: Vec<(ConnId, StreamId)>,
}

#[derive(Default)]
struct Held {
    tenant: Tenant,
    bytes: usize,
    unread: StreamMap<usize>,
}

impl Answers {
    fn take(&mut self, conn: ConnId, tenant: Tenant, bytes: usize) -> &mut Held {
        let new = || Held {
            tenant,
            ..Held::default()
        };
        let held = self.by_conn.entry(conn).or_insert_with(new);
        if held.tenant == Tenant::NONE {
            self.held.release(held.tenant, held.bytes);
            self.held.take(tenant, held.bytes);
            held.tenant = tenant;
        }
        held.bytes += bytes;
        self.held.take(held.tenant, bytes);
        held
    }

    fn of_conn(&self, conn: ConnId) -> usize {
        self.by_conn.get(&conn).map_or(0, |it| it.bytes)
    }

    fn replace(&mut self, conn: ConnId, change: impl FnOnce(&mut Held) -> (usize, usize)) {
        let Some(held) = self.by_conn.get_mut(&conn) else {
            return;
        };
        let (old, new) = change(held);
        held.bytes = held.bytes - old + new;
        self.held.replace(held.tenant, old, new);
    }
}

impl<H: Host> Context<H> {
    fn tenant_has_room(&self, tenant: Tenant) -> bool {
        let max = LEAST_POOL_BYTES.max(self.settings.client_queued_bytes / 2);
        self.answers
            .held
            .has_room_despite_overshoot(tenant, self.cap(max))
    }

    /// Whether the connection's next request may be taken.
    pub(crate) fn has_room_for_answer(&self, conn: ConnId, tenant: Tenant) -> bool {
        let held = self.answers.of_conn(conn);
        held < ALWAYS_BYTES || held < CONNECTION_BYTES && self.tenant_has_room(tenant)
    }

    /// Whether more than [`USUAL_ANSWER_BYTES`] may be reserved.
    pub(crate) fn has_room_for_large_answer(&self, conn: ConnId, tenant: Tenant) -> bool {
        let fetching = &self.answers.fetching;
        fetching.has_room(tenant, self.cap(FETCHING_BYTES))
            && fetching.held_by(tenant) < IN_FLIGHT_BYTES
            && self.tenant_has_room(tenant)
            && self.answers.of_conn(conn) < CONNECTION_LARGE_BYTES
    }

    /// Whether the tenant's rate out covers a large answer now, together with those that are being read.
    pub(crate) fn is_within_rate(&self, meter: &Meter, tenant: Tenant, bytes: usize) -> bool {
        let bytes = bytes + self.answers.fetching.held_by(tenant);
        meter.covers_output(bytes as u64, self.mono)
    }

    pub(crate) fn reserve_room(&mut self, conn: ConnId, tenant: Tenant, bytes: usize) -> Room {
        // Base64 takes four bytes for three.
        let charged = bytes + bytes / 3;
        let room = Room {
            conn,
            charged,
            bytes,
        };
        let tenant = self.answers.take(conn, tenant, charged).tenant;
        if room.is_large() {
            self.answers.fetching.take(tenant, charged);
        }
        room
    }

    pub(crate) fn release_room(&mut self, room: Room) {
        if room.charged == 0 {
            return;
        }
        if let Some(held) = self
            .answers
            .by_conn
            .get(&room.conn)
            .filter(|_| room.is_large())
        {
            self.answers.fetching.release(held.tenant, room.charged);
        }
        self.answers.replace(room.conn, |_| (room.charged, 0));
    }

    /// So many bytes were written to a stream. With 0 it only has the stream counted after the flush.
    pub(crate) fn count_unread(
        &mut self,
        id @ (conn, stream): (ConnId, StreamId),
        tenant: Tenant,
        bytes: usize,
    ) {
        let held = self.answers.take(conn, tenant, bytes);
        *held.unread.entry(stream).or_default() += bytes;
        self.recount_unread(id);
    }

    /// What was queued on a stream has left or was dropped.
    pub(crate) fn recount_unread(&mut self, id: (ConnId, StreamId)) {
        let Answers {
            by_conn, changed, ..
        } = &mut self.answers;
        if changed.last() != Some(&id) && by_conn.contains_key(&id.0) {
            changed.push(id);
        }
    }

    /// Call after the flush. Returns the next stream that has been counted again.
    pub(crate) fn poll_recounted(&mut self) -> Option<(ConnId, StreamId)> {
        let id @ (conn, stream) = self.answers.changed.pop()?;
        let queued = self.pump.queued_bytes(conn, stream);
        self.answers
            .replace(conn, |held| match held.unread.get_mut(&stream) {
                Some(unread) if queued > 0 => (std::mem::replace(unread, queued), queued),
                Some(_) | None => (held.unread.remove(&stream).unwrap_or(0), 0),
            });
        Some(id)
    }

    /// Drops the entries of connections that hold nothing. Doing so at once would cost allocations in every turn.
    pub(crate) fn prune_answers(&mut self) {
        let by_conn = &mut self.answers.by_conn;
        by_conn.retain(|_, it| it.bytes > 0 || !it.unread.is_empty());
    }

    /// The connection has ended. Its reservations last until their requests have.
    pub(crate) fn forget_unread(&mut self, conn: ConnId) {
        let unread = |held: &mut Held| (held.unread.drain().map(|(_, bytes)| bytes).sum(), 0);
        self.answers.replace(conn, unread);
    }
}
