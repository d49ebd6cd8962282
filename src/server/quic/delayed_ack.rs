//! Lets the QUIC acknowledgement of a few small requests travel with their answer.
//!
//! quinn-proto acknowledges every second packet at once, however small. Between brokers, that is a datagram and a
//! wake-up on each side shortly before the answer would have carried the acknowledgement anyway.

use std::time::{Duration, Instant};

use super::receive::FULL_PACKET_BYTES;

/// Longer than most commits, and below the 5 ms that the peer allows for.
pub(super) const MAX_DELAY: Duration = Duration::from_millis(2);
/// Less than QUIC's initial congestion window.
const MAX_UNACKED_BYTES: usize = 8 << 10;

/// What one connection has received since it last sent a packet.
#[derive(Default)]
pub(super) struct DelayedAck {
    packets: usize,
    bytes: usize,
    /// The last packet was full, so its sender may be waiting for room in its congestion window.
    is_cut_off: bool,
    /// At least this many stream bytes wait in quinn-proto for room in our congestion window.
    unsent_bytes: usize,
    /// When the connection has to be flushed.
    pub due: Option<Instant>,
}

impl DelayedAck {
    pub(super) fn on_received(&mut self, bytes: usize) {
        self.packets += 1;
        self.bytes += bytes;
        self.is_cut_off = bytes >= FULL_PACKET_BYTES;
    }

    pub(super) fn on_written(&mut self, stream_bytes: usize) {
        self.unsent_bytes += stream_bytes;
    }

    pub(super) fn on_sent(&mut self, bytes: usize) {
        (self.packets, self.bytes) = (0, 0);
        self.unsent_bytes = self.unsent_bytes.saturating_sub(bytes);
    }

    /// Whether a connection that has received stream data may wait until [`Self::due`] before it sends.
    pub(super) fn try_delay(&mut self, now: Instant) -> bool {
        // quinn-proto itself delays the acknowledgement of a lone packet.
        let may = self.packets > 1
            && self.bytes < MAX_UNACKED_BYTES
            && !self.is_cut_off
            && self.unsent_bytes == 0;
        if may {
            self.due.get_or_insert(now + MAX_DELAY);
        }
        may
    }
}
