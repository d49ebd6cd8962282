//! Loopback ports for the brokers of a local cluster.
//!
//! A port is unbound between its choice and the start of its broker, and again during a restart. So that two programs
//! do not choose the same one, each claims blocks of ports by binding an abstract Unix socket, which ends with it.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use parking_lot::Mutex;

const BLOCK_PORTS: u16 = 32;

#[derive(Default)]
struct Claims {
    sockets: Vec<UnixDatagram>,
    /// What has not been handed out of the last block.
    unused: Range<u16>,
}

impl Claims {
    fn take(&mut self, candidates: &Range<u16>) -> io::Result<u16> {
        loop {
            let is_free = |port: &u16| {
                UdpSocket::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()
                    && TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()
            };
            match self.unused.find(is_free) {
                Some(port) => return Ok(port),
                None => self.claim_block(candidates)?,
            }
        }
    }

    fn claim_block(&mut self, candidates: &Range<u16>) -> io::Result<()> {
        let mut starts: Vec<u16> = candidates.clone().step_by(BLOCK_PORTS.into()).collect();
        // The brokers of a program that has just ended may still hold its ports.
        let first = rand::random_range(0..starts.len());
        starts.rotate_left(first);
        for start in starts {
            let name = SocketAddr::from_abstract_name(format!("felix-uring-ports-{start}"))?;
            match UnixDatagram::bind_addr(&name) {
                Ok(socket) => self.sockets.push(socket),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
                Err(error) => return Err(error),
            }
            self.unused = start..start.saturating_add(BLOCK_PORTS).min(candidates.end);
            return Ok(());
        }
        Err(io::Error::other("too few free loopback ports"))
    }
}

/// Loopback ports that were free for UDP and TCP a moment ago, and that this function has not handed out in any
/// running process. Other software may still take one first; the broker then says so.
///
/// They lie below the ports the system gives to sockets that ask for none: a client must not get
/// the port of a broker that is about to be started again.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    static CLAIMS: Mutex<Option<Claims>> = Mutex::new(None);
    let mut guard = CLAIMS.lock();
    let claims = guard.get_or_insert_with(Claims::default);
    let candidates = LOWEST_PORT..first_ephemeral_port().max(LOWEST_PORT + 1);
    (0..count).map(|_| claims.take(&candidates)).collect()
}

/// Services with fixed ports mostly lie below.
const LOWEST_PORT: u16 = 10_000;

/// Where the system's choice of ports begins.
fn first_ephemeral_port() -> u16 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    let first = range
        .ok()
        .and_then(|range| range.split_whitespace().next()?.parse().ok());
    // The kernel's own default.
    first.unwrap_or(32_768)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_programs_get_different_ports_until_none_is_left() {
        let candidates = LOWEST_PORT - 2 * BLOCK_PORTS..LOWEST_PORT;
        let (mut one, mut other) = (Claims::default(), Claims::default());
        let taken = one.take(&candidates).unwrap();
        let others: Vec<u16> = std::iter::from_fn(|| other.take(&candidates).ok()).collect();
        assert!((1..=usize::from(BLOCK_PORTS)).contains(&others.len()));
        assert!(!others.contains(&taken));
    }
}
