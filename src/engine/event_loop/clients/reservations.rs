//! Accounts for the memory that streams reserve for the rest of their large frames.
//!
//! Reserved bytes count against the bounds on incomplete frames, but give way to bytes that have arrived. So a client
//! is refused only for what it has sent.

use super::stream::{Stream, StreamState};
use super::{Clients, Connection, Router};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;
use crate::transport::{ConnId, StreamId, StreamMap};

impl<H: Host> Stream<'_, H> {
    /// The bytes that may still be reserved. `None` if the connection or the core holds more than its bound.
    fn room_to_reserve(&self) -> Option<usize> {
        let of_connection = self.conn.buffered_bytes + self.conn.reserved_bytes;
        let of_core = self.shared.usage.buffered.total() + self.shared.reserved_bytes;
        let in_connection = self.max_buffered_bytes().checked_sub(of_connection)?;
        let in_core = (self.cx.settings.client_buffered_bytes).checked_sub(of_core)?;
        Some(in_connection.min(in_core))
    }

    pub(super) fn count_reserved(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.state.reserved_bytes, bytes);
        self.conn.reserved_bytes = self.conn.reserved_bytes - before + bytes;
        self.shared.reserved_bytes = self.shared.reserved_bytes - before + bytes;
    }
}

impl Clients {
    pub(crate) fn handle_readable<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        mut router: Router<'_>,
        id: (ConnId, StreamId),
    ) {
        let mut must_release = false;
        self.with_stream(cx, id, |stream| {
            let room = stream.room_to_reserve().unwrap_or(0);
            stream.state.reader.limit_reservations(room);
            stream.read(&mut router);
            stream.count_reserved(stream.state.reader.reserved_bytes());
            must_release = stream.shared.reserved_bytes > 0 && stream.room_to_reserve().is_none();
        });
        if !must_release {
            return;
        }
        if self.buffered_bytes() > cx.settings.client_buffered_bytes {
            self.release_reservations();
        } else if let Some((conn, streams)) = self.conns.get_mut(&id.0) {
            self.shared.reserved_bytes -= release(conn, streams);
        }
    }

    /// Frees all reserved bytes. Housekeeping calls it too, so that a stream that stalls within a frame keeps only what
    /// it has sent. That costs a busy stream the copies of one frame in each round.
    pub(crate) fn release_reservations(&mut self) {
        if self.shared.reserved_bytes == 0 {
            return;
        }
        for (conn, streams) in self.conns.values_mut() {
            self.shared.reserved_bytes -= release(conn, streams);
        }
    }
}

/// Returns the bytes that the connection had reserved.
fn release(conn: &mut Connection, streams: &mut StreamMap<Box<StreamState>>) -> usize {
    if conn.reserved_bytes > 0 {
        for state in streams.values_mut() {
            state.reader.release_reservation();
            state.reserved_bytes = 0;
        }
    }
    std::mem::take(&mut conn.reserved_bytes)
}
