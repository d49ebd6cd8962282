//! Checks the settings of connections, and converts them for quinn-proto.
//!
//! Invariant: a keep-alive is shorter than half of the idle timeout, so that one lost ping does not end a
//! healthy connection.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::limits::{LOSS_PACKET_THRESHOLD, LOSS_TIME_THRESHOLD};
use quinn_proto::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig};

use super::TransportSettings;
use super::close_gate::Gated;

/// Longest ClientHello we wait for; a post-quantum key share makes about 1.7 kB.
pub const MAX_HELLO_BYTES: usize = 16 * 1024;

/// Default upper bound of path MTU discovery: the payload of a 9000-byte jumbo frame. Most of QUIC's CPU cost
/// is per packet, not per byte.
pub(crate) const LARGEST_PROBED_UDP_PAYLOAD_BYTES: u16 = 8_952;

/// How long a broker may delay an acknowledgement to another. A lost packet with none behind it is resent only after a
/// probe timeout, which includes this delay; QUIC's default is 25 ms.
const PEER_MAX_ACK_DELAY: Duration = Duration::from_millis(5);

/// A setting that cannot work.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The keep-alive interval is not shorter than half of the idle timeout.
    #[error(
        "keep-alive of {keep_alive:?} must be shorter than half of the idle timeout of {idle:?}"
    )]
    KeepAliveTooLong {
        keep_alive: Duration,
        idle: Duration,
    },
    /// The named setting does not fit a QUIC varint (62 bits), or is outside its allowed range.
    #[error("{0} is out of range")]
    OutOfRange(&'static str),
    /// The TLS configuration lacks TLS13_AES_128_GCM_SHA256, which QUIC needs for its first packets.
    #[error("the TLS configuration lacks the cipher suite QUIC starts with: {0}")]
    NoInitialCipher(#[from] quinn_proto::crypto::rustls::NoInitialCipherSuite),
    /// The socket cannot be used.
    #[error("cannot prepare the UDP socket: {0}")]
    Socket(#[from] std::io::Error),
    /// Too many cores or endpoints: the index of each must fit one byte.
    #[error("at most 256 cores and 255 endpoints a core")]
    TooMany,
}

impl TransportSettings {
    /// The settings for client connections. A stream's receive window fits the largest client message, 16 MiB.
    pub fn client_facing() -> Self {
        Self {
            idle_timeout: Duration::from_secs(30),
            keep_alive: None,
            stream_receive_window_bytes: 16 << 20,
            connection_receive_window_bytes: 32 << 20,
            // More data in flight could overflow the receiver's UDP socket buffer, for which brokers ask the kernel for
            // 4 MiB.
            send_window_bytes: 4 << 20,
            max_bidi_streams: 1024,
            max_uni_streams: 1024,
            initial_mtu_bytes: 1200,
            mtu_upper_bound_bytes: LARGEST_PROBED_UDP_PAYLOAD_BYTES,
        }
    }

    /// For links between brokers: a dead peer is noticed within 4 s.
    pub fn peer_link() -> Self {
        Self {
            idle_timeout: Duration::from_secs(4),
            keep_alive: Some(Duration::from_secs(1)),
            ..Self::client_facing()
        }
    }

    /// Checks the settings and converts them to quinn-proto's configuration.
    pub fn build(&self) -> Result<Arc<TransportConfig>, SetupError> {
        self.config().map(Arc::new)
    }

    /// [`Self::build`] for links between brokers, which also ask for prompt acknowledgements. From thousands of slow
    /// clients, each of those would be a datagram of its own.
    pub fn build_for_peers(&self) -> Result<Arc<TransportConfig>, SetupError> {
        let mut acks = AckFrequencyConfig::default();
        // The threshold is that of a peer that is asked nothing: it reports a gap at once.
        acks.max_ack_delay(Some(PEER_MAX_ACK_DELAY))
            .reordering_threshold(1u32.into());
        let mut config = self.config()?;
        config.ack_frequency_config(Some(acks));
        Ok(Arc::new(config))
    }

    fn config(&self) -> Result<TransportConfig, SetupError> {
        if let Some(keep_alive) = self.keep_alive
            && keep_alive * 2 >= self.idle_timeout
        {
            return Err(SetupError::KeepAliveTooLong {
                keep_alive,
                idle: self.idle_timeout,
            });
        }
        let idle = self
            .idle_timeout
            .try_into()
            .map_err(|_| SetupError::OutOfRange("idle timeout"))?;
        if self.initial_mtu_bytes < 1200 || self.mtu_upper_bound_bytes < self.initial_mtu_bytes {
            return Err(SetupError::OutOfRange("packet size"));
        }
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(self.mtu_upper_bound_bytes);
        let mut config = TransportConfig::default();
        config
            .max_idle_timeout(Some(idle))
            .keep_alive_interval(self.keep_alive)
            .stream_receive_window(self.stream_receive_window_bytes.into())
            .receive_window(self.connection_receive_window_bytes.into())
            .send_window(self.send_window_bytes)
            .max_concurrent_bidi_streams(self.max_bidi_streams.into())
            .max_concurrent_uni_streams(self.max_uni_streams.into())
            .packet_threshold(LOSS_PACKET_THRESHOLD)
            .time_threshold(LOSS_TIME_THRESHOLD)
            .initial_mtu(self.initial_mtu_bytes)
            .mtu_discovery_config(Some(discovery))
            .congestion_controller_factory(Arc::new(Gated {
                cubic: Arc::default(),
            }))
            .crypto_buffer_size(MAX_HELLO_BYTES)
            // Disable QUIC's DATAGRAM extension, which neither clients nor brokers use.
            .datagram_receive_buffer_size(None);
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keep_alive_of_half_the_idle_timeout_is_refused() {
        let mut settings = TransportSettings::peer_link();
        assert!(settings.build().is_ok());
        settings.keep_alive = Some(settings.idle_timeout / 2);
        assert!(matches!(
            settings.build(),
            Err(SetupError::KeepAliveTooLong { .. })
        ));
        settings.keep_alive = Some(Duration::from_secs(10));
        settings.idle_timeout = Duration::from_secs(15);
        assert!(settings.build().is_err());
        assert!(TransportSettings::client_facing().build().is_ok());
    }

    #[test]
    fn sizes_out_of_order_are_refused() {
        let mut settings = TransportSettings::client_facing();
        settings.initial_mtu_bytes = 1199;
        assert!(settings.build().is_err());
        settings.initial_mtu_bytes = 1500;
        settings.mtu_upper_bound_bytes = 1499;
        assert!(settings.build().is_err());
        settings.mtu_upper_bound_bytes = 1500;
        assert!(settings.build().is_ok());
    }
}
