//! Configuration of a `Pump` (a core's QUIC driver) and its endpoints, checked once at start.

use std::sync::Arc;
use std::time::Duration;

use quinn_proto::TransportConfig;
use quinn_proto::crypto::rustls::{QuicClientConfig, QuicServerConfig};

use super::SetupError;
use super::hello::AlpnChoice;
use super::keys::SharedKeys;

/// Largest UDP payload we offer to receive; what QUIC allows at most.
pub(crate) const MAX_UDP_PAYLOAD_BYTES: u16 = 65_527;

/// TLS of an endpoint that accepts connections.
#[derive(Clone)]
pub enum ServerTls {
    /// A single configuration. If it lists ALPN protocols, a client that offers none of them is refused.
    Strict(Arc<rustls::ServerConfig>),
    /// Clients that offer ALPN protocols get `with_alpn`; clients that offer none get `without_alpn`.
    AlpnOptional {
        with_alpn: Arc<rustls::ServerConfig>,
        without_alpn: Arc<rustls::ServerConfig>,
    },
}

/// What an endpoint needs to accept connections.
#[derive(Clone)]
pub struct ServerSetup {
    /// The server's certificates, how it verifies client certificates, and its ALPN protocols.
    pub tls: ServerTls,
    /// The QUIC timeouts, windows and limits of accepted connections, from [`super::TransportSettings::build`].
    pub transport: Arc<TransportConfig>,
}

impl ServerSetup {
    pub(super) fn build(
        &self,
        keys: &SharedKeys,
    ) -> Result<Arc<quinn_proto::ServerConfig>, SetupError> {
        let quic = |tls: &Arc<rustls::ServerConfig>| QuicServerConfig::try_from(tls.clone());
        let crypto: Arc<dyn quinn_proto::crypto::ServerConfig> = match &self.tls {
            ServerTls::Strict(tls) => Arc::new(quic(tls)?),
            ServerTls::AlpnOptional {
                with_alpn,
                without_alpn,
            } => Arc::new(AlpnChoice {
                with_alpn: Arc::new(quic(with_alpn)?),
                without_alpn: Arc::new(quic(without_alpn)?),
            }),
        };
        let mut config = quinn_proto::ServerConfig::new(crypto, keys.token_key());
        config.transport_config(self.transport.clone());
        Ok(Arc::new(config))
    }
}

/// Builds the configuration for [`Pump::connect`](super::Pump::connect) from a TLS configuration.
pub fn client_config(
    tls: Arc<rustls::ClientConfig>,
    transport: Arc<TransportConfig>,
) -> Result<quinn_proto::ClientConfig, SetupError> {
    let mut config = quinn_proto::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    config.transport_config(transport);
    Ok(config)
}

#[derive(Debug, Clone)]
pub struct PumpConfig {
    /// This core's index, which is the first byte of its connection ids.
    pub core: u16,
    /// Cores that share the listening ports.
    pub cores: u16,
    /// The secret for stateless resets and address tokens. All cores share it, and it is kept across restarts.
    pub keys: SharedKeys,
    /// A handshake that takes longer than this times out.
    pub handshake_timeout: Duration,
    /// Receive calls per socket and turn; each fills up to 16 buffers with up to 64 KiB of coalesced datagrams.
    pub receive_calls_per_turn: usize,
    /// Send calls per connection and turn; each carries up to 64 KiB.
    pub send_calls_per_turn: usize,
}

impl PumpConfig {
    /// Defaults for core `core` of `cores`.
    pub fn new(core: u16, cores: u16, keys: SharedKeys) -> Self {
        Self {
            core,
            cores,
            keys,
            handshake_timeout: Duration::from_secs(10),
            receive_calls_per_turn: 2,
            // More than a turn receives, or a subscriber or follower that lags could never gain on a flood.
            send_calls_per_turn: 2 * super::receive::BULK_BATCHES_PER_TURN,
        }
    }
}
