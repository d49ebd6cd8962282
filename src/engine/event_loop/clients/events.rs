//! The memory of events, from their read until the transport has taken them.
//!
//! Within its tenant's share of `client-queued-bytes`, a subscriber gets whole batches. Past it, it gets one small batch
//! at a time, so that clients that do not read take nothing from those that do. A record that is larger than such a batch
//! is sent while the tenant is within half as much again, and beyond that one at a time to a connection with nothing
//! queued. Otherwise it is dropped, and read again once there is room.

use felix_uring_catalog::NameSet;
use felix_uring_machines::shares::{Pool, Tenant};

use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Network};
use crate::transport::{ConnId, StreamId};

/// Bytes queued on one connection past which its subscribers get small batches, and none if their tenant is past its share.
const CONNECTION_QUEUED_BYTES: usize = 16 << 20;
/// A small batch, even when it is encoded as JSON.
const SMALL_BYTES: usize = 256 << 10;

/// What one subscriber takes of its tenant's shares.
#[derive(Default)]
pub(super) struct Share {
    pub tenant: Tenant,
    /// As how many subscriptions it counts.
    pub weight: usize,
    /// Bytes on its stream, as last counted.
    queued: usize,
    /// Bytes of the batch that has been read for it, or is being read again.
    reserved: usize,
    /// Bytes of the batch that was dropped last, until it has been read again.
    pub needed: usize,
    /// Its connection, while its reservation is the one that this connection may have past the tenant's limit.
    over_limit: Option<ConnId>,
}

impl Share {
    pub(super) fn new(tenant: Tenant, weight: usize) -> Self {
        Self {
            tenant,
            weight,
            ..Self::default()
        }
    }
}

#[derive(Default)]
pub(super) struct EventMemory {
    bytes: Pool,
    /// Connections that have a reservation past their tenant's limit.
    over_limit: NameSet<ConnId>,
    /// Streams of ended subscriptions on which something is still queued.
    ended: Vec<((ConnId, StreamId), Share)>,
}

impl EventMemory {
    fn has_room(&self, cx: &Context<impl Host>, tenant: Tenant) -> bool {
        self.bytes
            .has_room(tenant, cx.cap(cx.settings.client_queued_bytes))
    }

    pub(super) fn is_held_back(
        &self,
        cx: &Context<impl Host>,
        conn: ConnId,
        share: &Share,
    ) -> bool {
        cx.pump.conn_queued_bytes(conn) >= CONNECTION_QUEUED_BYTES
            || !self.has_room(cx, share.tenant)
    }

    /// Whether a batch of so many bytes may be sent. If so, they count from now on.
    pub(super) fn try_reserve(
        &mut self,
        cx: &Context<impl Host>,
        conn: ConnId,
        share: &mut Share,
        bytes: usize,
    ) -> bool {
        let cap = cx.cap(cx.settings.client_queued_bytes.saturating_mul(3) / 2);
        let fits = self.has_room(cx, share.tenant)
            || share.reserved > 0 && share.reserved >= bytes
            || cx.pump.conn_queued_bytes(conn) < CONNECTION_QUEUED_BYTES
                && (bytes <= SMALL_BYTES || self.bytes.has_room(share.tenant, cap));
        // Clients that do not read may hold the tenant's memory forever.
        if !fits && cx.pump.conn_queued_bytes(conn) == 0 && self.over_limit.insert(conn) {
            share.over_limit = Some(conn);
            self.reserve(share, bytes);
            return true;
        }
        self.reserve(share, if fits { bytes } else { 0 });
        fits
    }

    pub(super) fn reserve(&mut self, share: &mut Share, bytes: usize) {
        if let Some(conn) = share.over_limit.take_if(|_| bytes == 0) {
            self.over_limit.remove(&conn);
        }
        let before = std::mem::replace(&mut share.reserved, bytes);
        self.bytes.replace(share.tenant, before, bytes);
    }

    /// Returns the bytes queued on the stream.
    pub(super) fn recount(
        &mut self,
        cx: &Context<impl Host>,
        (conn, stream): (ConnId, StreamId),
        share: &mut Share,
    ) -> usize {
        let queued = match cx.pump.conn_queued_bytes(conn) {
            0 => 0,
            _ => cx.pump.queued_bytes(conn, stream),
        };
        let before = std::mem::replace(&mut share.queued, queued);
        self.bytes.replace(share.tenant, before, queued);
        queued
    }

    pub(super) fn end(
        &mut self,
        cx: &Context<impl Host>,
        events: (ConnId, StreamId),
        mut share: Share,
    ) {
        self.reserve(&mut share, 0);
        if self.recount(cx, events, &mut share) > 0 {
            self.ended.push((events, share));
        }
    }

    pub(super) fn housekeep(&mut self, cx: &Context<impl Host>) {
        for (events, share) in std::mem::take(&mut self.ended) {
            self.end(cx, events, share);
        }
    }
}
