//! Lets the QUIC acknowledgement of a few small requests travel with their answer.
//!
//! quinn-proto acknowledges every second packet at once, however small. Between brokers, that is a datagram and a
//! wake-up on each side shortly before the answer would have carried the acknowledgement anyway.

use std::time::{Duration, Instant};

/// Longer than most commits, and below the 5 ms that the peer allows for.
pub(super) const MAX_DELAY: Duration = Duration::from_millis(2);
/// Less than QUIC's initial congestion window.
const MAX_UNACKED_BYTES: usize = 8 << 10;
/// A sender with more to send leaves at most this much of a packet unused, too little for another frame.
const UNUSED_BYTES: usize = 32;

/// What one connection has received since it last sent a packet.
#[derive(Default)]
pub(super) struct DelayedAck {
    packets: usize,
    bytes: usize,
    /// The last packet was full, so its sender may be waiting for room in its congestion window.
    is_cut_off: bool,
    /// The largest packet of the connection. The peer's probes for the path's MTU count too.
    largest_bytes: usize,
    /// At least this many stream bytes wait in quinn-proto for room in our congestion window.
    unsent_bytes: usize,
    /// When the connection has to be flushed.
    pub due: Option<Instant>,
}

impl DelayedAck {
    /// `own_mtu` is that of the packets which this end sends.
    pub(super) fn on_received(&mut self, bytes: usize, own_mtu: u16) {
        self.packets += 1;
        self.bytes += bytes;
        self.largest_bytes = self.largest_bytes.max(bytes);
        // The peer does not tell its MTU. If that falls, the path has changed, and so does ours.
        let full_bytes = self.largest_bytes.min(own_mtu.into());
        self.is_cut_off = bytes + UNUSED_BYTES >= full_bytes;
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the acknowledgement of a small packet and one of `bytes` may wait, after a probe of `peer_mtu`.
    fn is_delayed(bytes: usize, peer_mtu: usize, own_mtu: u16) -> bool {
        let mut ack = DelayedAck::default();
        ack.on_received(peer_mtu, own_mtu);
        ack.on_sent(0);
        ack.on_received(700, own_mtu);
        ack.on_received(bytes, own_mtu);
        ack.try_delay(Instant::now())
    }

    #[test]
    fn a_packet_that_fills_the_mtu_of_either_end_is_acknowledged_at_once() {
        assert!(is_delayed(1300, 1472, 1472));
        assert!(!is_delayed(1472, 1472, 1472));
        assert!(!is_delayed(1460, 1472, 1472));
        assert!(!is_delayed(1200, 1200, 1472), "the peer does not probe");
        assert!(!is_delayed(1200, 1472, 1200), "the path has narrowed");
    }
}
