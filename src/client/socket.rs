//! The local end of outgoing connections.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use felix_uring_protocol::limits::{LOSS_PACKET_THRESHOLD, LOSS_TIME_THRESHOLD};
use parking_lot::Mutex;
use quinn::{Endpoint, TokioRuntime, TransportConfig};

/// quinn takes 3 MB for each socket. Several let a broker spread the connections over its cores.
pub(crate) const MAX_SOCKETS: usize = 32;

/// The sockets of a dialler and its clones. Connections share one only beyond `MAX_SOCKETS`.
#[derive(Clone, Default)]
pub struct Sockets(Arc<Mutex<Vec<Endpoint>>>);

impl Sockets {
    pub(crate) fn endpoint_for(
        &self,
        remote: SocketAddr,
        receive_buffer_bytes: usize,
    ) -> io::Result<Endpoint> {
        let mut all = self.0.lock();
        // A new port may take another path through the network than one whose connection has failed.
        all.retain(|endpoint| endpoint.open_connections() > 0);
        let fits = |it: &&Endpoint| {
            it.local_addr()
                .is_ok_and(|it| it.is_ipv4() == remote.is_ipv4())
        };
        let least_used = all
            .iter()
            .filter(fits)
            .min_by_key(|it| it.open_connections());
        if let Some(endpoint) = least_used.filter(|_| all.len() >= MAX_SOCKETS) {
            return Ok(endpoint.clone());
        }
        let new = endpoint_for(remote, receive_buffer_bytes)?;
        all.push(new.clone());
        Ok(new)
    }
}

/// The wildcard address with port 0, so that the kernel picks the port.
pub fn any_local(is_v4: bool) -> SocketAddr {
    if is_v4 {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    }
}

/// A QUIC endpoint on a new socket of `remote`'s address family. Call it within a tokio runtime.
pub fn endpoint_for(remote: SocketAddr, receive_buffer_bytes: usize) -> io::Result<Endpoint> {
    let socket = UdpSocket::bind(any_local(remote.is_ipv4()))?;
    socket2::SockRef::from(&socket).set_recv_buffer_size(receive_buffer_bytes)?;
    Endpoint::new(Default::default(), None, socket, Arc::new(TokioRuntime))
}

/// quinn's defaults, with the brokers' tolerance for reordered packets.
pub fn transport_config() -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .packet_threshold(LOSS_PACKET_THRESHOLD)
        .time_threshold(LOSS_TIME_THRESHOLD);
    transport
}
