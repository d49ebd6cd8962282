//! The local end of outgoing connections.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use felix_uring_protocol::limits::{LOSS_PACKET_THRESHOLD, LOSS_TIME_THRESHOLD};
use quinn::{Endpoint, TokioRuntime, TransportConfig};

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
