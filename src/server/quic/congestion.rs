//! Samples the packet loss and queueing on a pump's connections, other than those that clients have made to it.

use std::time::{Duration, Instant};

use super::ConnStats;
use super::pump::Pump;

/// A round trip that is this much longer than the shortest recent one has waited in a queue.
const QUEUE_DELAY: Duration = Duration::from_millis(10);
/// Connections that have together sent fewer packets were not loaded, and their round-trip times may be old.
const LOADED_PACKETS: u64 = 20;

/// A round trip counts as recent for one to two of these periods.
const RECENT_PERIOD: Duration = Duration::from_secs(15);

/// The shortest recent round trip of a connection. quinn's own minimum never rises, so with it a route that has become
/// longer would look like a queue forever.
#[derive(Debug, Clone, Copy)]
struct ShortestRtt {
    period_began: Instant,
    current: Duration,
    previous: Duration,
}

impl ShortestRtt {
    fn new(rtt: Duration, now: Instant) -> Self {
        Self {
            period_began: now,
            current: rtt,
            previous: rtt,
        }
    }

    /// Notes a round trip, and returns the shortest recent one.
    fn update(&mut self, rtt: Duration, now: Instant) -> Duration {
        if now >= self.period_began + RECENT_PERIOD {
            *self = Self {
                previous: self.current,
                ..Self::new(rtt, now)
            };
        }
        self.current = self.current.min(rtt);
        self.current.min(self.previous)
    }
}

/// The packets of one connection up to the last sample.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Sampled {
    sent: u64,
    lost: u64,
    shortest_rtt: Option<ShortestRtt>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct NetworkSample {
    pub sent_packets: u64,
    pub lost_packets: u64,
    pub longest_rtt: Duration,
    /// Sent on connections that have lost packets, or whose packets wait in a queue.
    congested_packets: u64,
    /// Datagrams that found a socket's buffer full, those of clients too.
    pub overflows: u64,
}

impl NetworkSample {
    fn add(&mut self, stats: &ConnStats, sampled: &mut Sampled, now: Instant) {
        // The counts are of the connection's path, and start again when that changes.
        let sent = stats.sent_packets.saturating_sub(sampled.sent);
        let lost = stats.lost_packets.saturating_sub(sampled.lost);
        sampled.sent = stats.sent_packets;
        sampled.lost = stats.lost_packets;
        self.sent_packets += sent;
        self.lost_packets += lost;
        self.longest_rtt = self.longest_rtt.max(stats.rtt);
        // A connection may be loaded by its first sample, but its handshake has measured the empty path.
        let shortest = (sampled.shortest_rtt).get_or_insert(ShortestRtt::new(stats.min_rtt, now));
        let is_queued = stats.rtt > shortest.update(stats.rtt, now) + QUEUE_DELAY;
        if lost > 0 || is_queued {
            self.congested_packets += sent;
        }
    }

    pub(crate) fn is_congested(&self) -> bool {
        self.congested_packets >= LOADED_PACKETS
    }
}

impl Pump {
    /// The time between two samples. Short enough for a load tool's round of a second, and long enough to see a loss
    /// in most periods of a full link.
    pub const NETWORK_SAMPLE_PERIOD: Duration = Duration::from_millis(250);

    /// Whether the network has been congested since the last sample.
    pub fn sample_congestion(&mut self) -> bool {
        self.sample_network().is_congested()
    }

    pub(crate) fn sample_network(&mut self) -> NetworkSample {
        let now = Instant::now();
        let mut sample = NetworkSample::default();
        for (index, endpoint) in self.endpoints.iter_mut().enumerate() {
            sample.overflows += endpoint.outbox.io.take_overflows();
            if self.client_endpoint.is_some_and(|it| it.index() == index) {
                continue;
            }
            // An entry may be left of a connection that has ended, and name the slot of a later one.
            for (handle, &slot) in endpoint.by_handle.iter().enumerate() {
                let conn = self.conns.at(slot);
                let conn =
                    conn.filter(|conn| conn.endpoint.index() == index && conn.handle.0 == handle);
                // Until a peer has answered, the round trip is only quinn's first guess.
                if let Some(conn) = conn.filter(|conn| !conn.proto.is_handshaking()) {
                    sample.add(&conn.proto.stats().into(), &mut conn.sampled, now);
                }
            }
        }
        sample
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_congested_only_while_it_is_loaded_and_loses_or_queues() {
        let mut sampled = Sampled::default();
        let mut is_congested = |sent_packets, lost_packets, rtt_ms| {
            let stats = ConnStats {
                sent_packets,
                lost_packets,
                min_rtt: Duration::from_millis(60),
                rtt: Duration::from_millis(rtt_ms),
                ..ConnStats::default()
            };
            let mut sample = NetworkSample::default();
            sample.add(&stats, &mut sampled, Instant::now());
            sample.is_congested()
        };
        assert!(!is_congested(1000, 0, 65), "far, and no more");
        assert!(is_congested(2000, 3, 60));
        assert!(!is_congested(3000, 3, 60), "the loss was earlier");
        assert!(is_congested(4000, 3, 90));
        assert!(!is_congested(4002, 4, 90), "idle");
    }

    #[test]
    fn a_route_that_has_become_longer_is_free_again_within_half_a_minute() {
        let start = Instant::now();
        let mut sampled = Sampled::default();
        let mut is_congested = |second: u64, rtt_ms| {
            let stats = ConnStats {
                sent_packets: 1000 * second,
                min_rtt: Duration::from_millis(40),
                rtt: Duration::from_millis(rtt_ms),
                ..ConnStats::default()
            };
            let mut sample = NetworkSample::default();
            sample.add(&stats, &mut sampled, start + Duration::from_secs(second));
            sample.is_congested()
        };
        assert!(!is_congested(1, 40));
        assert!((2..=30).all(|second| is_congested(second, 60)));
        assert!((31..100).all(|second| !is_congested(second, 60)));
        assert!(is_congested(100, 80), "a queue on the longer route");
    }

    #[test]
    fn many_connections_that_send_little_each_can_fill_a_link() {
        let stats = ConnStats {
            sent_packets: 5,
            rtt: Duration::from_millis(50),
            ..ConnStats::default()
        };
        let mut sample = NetworkSample::default();
        for _ in 0..64 {
            sample.add(&stats, &mut Sampled::default(), Instant::now());
        }
        assert!(sample.is_congested());
    }
}
