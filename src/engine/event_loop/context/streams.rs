//! Reading streams fairly, and no faster than their answers leave.

use bytes::Bytes;
use felix_uring_catalog::NameSet;

use super::Context;
use crate::event_loop::host::{Host, Network};
use crate::transport::{ConnId, ReadEnd, StreamId};

/// Stream bytes read in one go before other streams get their turn.
const READ_QUANTUM_BYTES: usize = 1 << 20;
/// Bytes queued on a stream at which it is no longer read.
const MAX_UNSENT_BYTES: usize = 1 << 20;

impl<H: Host> Context<H> {
    /// Reads one quantum and counts its bytes. A stream with more is read again later.
    pub(crate) fn read_stream(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        each: impl FnMut(Bytes),
    ) -> (u64, ReadEnd) {
        self.read_stream_up_to((conn, stream), READ_QUANTUM_BYTES, each)
    }

    /// The same with a quantum that may be smaller.
    pub(crate) fn read_stream_up_to(
        &mut self,
        (conn, stream): (ConnId, StreamId),
        max_bytes: usize,
        mut each: impl FnMut(Bytes),
    ) -> (u64, ReadEnd) {
        let max_bytes = max_bytes.min(READ_QUANTUM_BYTES);
        let mut bytes = 0;
        let end = self.pump.read_each(conn, stream, max_bytes, |it| {
            bytes += it.len() as u64;
            each(it);
        });
        if end == ReadEnd::Limit {
            self.read_again.push((conn, stream));
        }
        (bytes, end)
    }

    pub(crate) fn has_unsent_backlog(&self, (conn, stream): (ConnId, StreamId)) -> bool {
        Self::is_backlog(self.pump.queued_bytes(conn, stream))
    }

    pub(crate) fn is_backlog(queued_bytes: usize) -> bool {
        queued_bytes >= MAX_UNSENT_BYTES
    }

    /// Takes the streams without a backlog out of `paused`, to be read again.
    pub(crate) fn resume_streams(&mut self, paused: &mut NameSet<(ConnId, StreamId)>) {
        paused.retain(|&stream| {
            let must_wait = self.has_unsent_backlog(stream);
            if !must_wait {
                self.read_again.push(stream);
            }
            must_wait
        });
    }
}
