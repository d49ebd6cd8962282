//! Makes QUIC connections to brokers' client ports.

use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::host_port::HostPort;
use futures_util::future::select_ok;
use quinn::{ClientConfig, ConnectionError};

use crate::link::{FIRST_EVENT_STREAMS, Link, stream_window_bytes};
use crate::socket::Sockets;
use crate::{Attempt, Fault};

const KEEP_ALIVES_IN_A_TIMEOUT: u32 = 6;
const LONGEST_KEEP_ALIVE: Duration = Duration::from_secs(2);
const USUAL_WINDOW_BYTES: u32 = 4 << 20;
const SOCKET_BUFFER_BYTES: usize = USUAL_WINDOW_BYTES as usize;

/// How to connect to brokers. It and its clones belong to one tokio runtime.
#[derive(Clone)]
pub struct Dialler {
    /// It must offer the client protocol's ALPN.
    pub tls: Arc<rustls::ClientConfig>,
    /// Without it, a certificate must name its broker's host.
    pub server_name: Option<String>,
    /// A broker that is silent for so long is taken for dead.
    pub idle_timeout: Duration,
    /// What a broker may send before it has been read.
    pub window_bytes: u32,
    pub sockets: Sockets,
}

impl Dialler {
    pub fn new(
        tls: Arc<rustls::ClientConfig>,
        server_name: Option<String>,
        idle_timeout: Duration,
    ) -> Self {
        Self {
            tls,
            server_name,
            idle_timeout,
            window_bytes: USUAL_WINDOW_BYTES,
            sockets: Sockets::default(),
        }
    }

    fn config(&self) -> Attempt<ClientConfig> {
        let tls = quinn::crypto::rustls::QuicClientConfig::try_from(Arc::clone(&self.tls));
        let keep_alive = LONGEST_KEEP_ALIVE.min(self.idle_timeout / KEEP_ALIVES_IN_A_TIMEOUT);
        let mut transport = crate::transport_config();
        transport
            .keep_alive_interval(Some(keep_alive))
            .max_idle_timeout(Some(self.idle_timeout.try_into().map_err(Fault::failed)?))
            .receive_window(self.window_bytes.into())
            .stream_receive_window(stream_window_bytes(self.window_bytes).into())
            .max_concurrent_uni_streams(FIRST_EVENT_STREAMS.into());
        let mut config = ClientConfig::new(Arc::new(tls.map_err(Fault::failed)?));
        config.transport_config(Arc::new(transport));
        Ok(config)
    }

    /// Connects to the first address of `addr`, a `HOST:PORT`, that answers.
    pub(crate) async fn dial(&self, addr: &str) -> Attempt<Link> {
        let lost = |why: &dyn Display| Fault::lost(format!("{addr}: {why}"));
        let host = HostPort::parse(addr).map_err(|it| lost(&it))?;
        let server_name = self.server_name.as_deref().unwrap_or(host.host());
        let connect = async |remote| {
            let endpoint = self.sockets.endpoint_for(remote, SOCKET_BUFFER_BYTES);
            let endpoint = endpoint.map_err(|error| lost(&error))?;
            let connecting = endpoint.connect_with(self.config()?, remote, server_name);
            match connecting.map_err(Fault::failed)?.await {
                Ok(quic) => Ok(Ok(quic)),
                // A TLS alert (RFC 9001, section 4.8) is an answer: the host's other addresses would give it too.
                Err(ConnectionError::TransportError(it)) if u64::from(it.code) >> 8 == 1 => {
                    Ok(Err(Fault::Untrusted(format!("{addr}: {}", it.reason))))
                }
                Err(error) => Err(lost(&error)),
            }
        };
        let remotes = tokio::net::lookup_host(addr)
            .await
            .map_err(|it| lost(&it))?;
        let attempts = Vec::from_iter(remotes.map(|it| Box::pin(connect(it))));
        if attempts.is_empty() {
            return Err(lost(&"the name has no address"));
        }
        let quic = select_ok(attempts).await?.0?;
        Ok(Link::new(quic, self.window_bytes))
    }

    /// Succeeds once one of these brokers completes a handshake, which needs no token.
    pub async fn reach_any(&self, addrs: &[Rc<str>]) -> Attempt<()> {
        let dials = addrs.iter().map(|addr| Box::pin(self.dial(addr)));
        select_ok(dials).await.map(drop)
    }
}
