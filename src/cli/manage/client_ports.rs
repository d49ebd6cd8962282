//! Finds out whether the brokers' client ports answer from this host.
//!
//! A QUIC server answers a packet of an unknown version with the versions that it speaks (RFC 9000, section 6). That
//! takes no certificate and no token, and leaves nothing behind at the broker.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use felix_uring_client::any_local;
use felix_uring_protocol::catalog::etcd::health::Attention;
use felix_uring_protocol::catalog::etcd::view::View;

use super::brokers::in_parallel;

const ATTEMPTS: usize = 4;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// The first byte of a long header, and a version that is reserved for forcing a negotiation.
const HEADER: [u8; 5] = [0xc0, 0x1a, 0x2a, 0x3a, 0x4a];
/// Servers may ignore a shorter first datagram.
const PACKET_BYTES: usize = 1200;

/// A problem for each registered broker whose advertised client address does not answer.
pub(super) fn unreachable(view: &View) -> Vec<Attention> {
    let registered = || view.nodes.iter().filter(|it| view.live.contains_key(it.0));
    let failed = in_parallel(registered().map(|it| &it.1.client), |address| {
        Some((address.clone(), reach(address).err()?))
    });
    let problems = registered().filter_map(|(id, node)| {
        let (address, error) = failed.iter().find(|it| it.0 == node.client)?;
        Some(Attention::new(
            "client_port_unreachable",
            format!("the client port of {id}, {address}, cannot be reached from here ({error})"),
            "check the firewall (UDP) and client-advertise, or drain that broker. If this host is not meant to reach it, add --skip-client-ports",
        ))
    });
    problems.collect()
}

fn reach(address: &str) -> io::Result<()> {
    let mut result = Err(io::Error::other("its name has no address"));
    for remote in address.to_socket_addrs()? {
        result = result.or_else(|_| negotiate(remote));
    }
    result
}

fn negotiate(remote: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind(any_local(remote.is_ipv4()))?;
    socket.connect(remote)?;
    socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    // One connection id, behind its length, serves as both destination and source.
    let ids = [&[8], &rand::random::<[u8; 8]>()[..]].concat().repeat(2);
    let mut packet = [&HEADER[..], &ids].concat();
    packet.resize(PACKET_BYTES, 0);
    let expected = [&[0; 4][..], &ids].concat();
    for _ in 0..ATTEMPTS {
        socket.send(&packet)?;
        let mut answer = [0; PACKET_BYTES];
        match socket.recv(&mut answer) {
            Ok(_) if answer[1..].starts_with(&expected) => return Ok(()),
            Ok(_) => return Err(io::Error::other("the answer is not QUIC")),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other("no answer"))
}
