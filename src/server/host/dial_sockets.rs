//! The sockets a core dials from.
//!
//! Links share one *main* socket for each address family: their packets then share system calls, and before Linux 6.0
//! every socket costs one a turn. But a network can lose a single flow, through a bad member of a bond or of equal-cost
//! routes, or a stale NAT entry. So a peer that does not answer is also dialled from a *spare* socket with a new port.
//! A socket that a link uses never changes its port, which could move that link onto the bad path.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use felix_uring_catalog::NameMap;
use felix_uring_protocol::ids::NodeId;

use crate::quic::{EndpointId, EndpointSpec, Pump, SetupError, UdpIo};

/// The most spare sockets of one address family. While all are in use, further peers try them in turn.
const MAX_SPARES: usize = 8;

pub(super) struct DialSockets {
    own_family: Family,
    /// Opened when a peer needs it.
    other_family: Option<Family>,
}

/// The sockets of one address family.
struct Family {
    from: IpAddr,
    main: EndpointId,
    spares: Vec<EndpointId>,
    /// The peers that were last dialled from a spare socket.
    on_spare: NameMap<NodeId, EndpointId>,
}

impl DialSockets {
    pub(super) fn open(pump: &mut Pump, from: SocketAddr) -> Result<Self, SetupError> {
        Ok(Self {
            own_family: Family::open(pump, unmapped(from))?,
            other_family: None,
        })
    }

    pub(super) fn all(&self) -> impl Iterator<Item = EndpointId> + '_ {
        let families = [&self.own_family].into_iter().chain(&self.other_family);
        families.flat_map(|family| [&family.main].into_iter().chain(&family.spares).copied())
    }

    /// The socket from which to dial `node` at `addr`, after `unanswered` dials in a row have timed out.
    pub(super) fn choose(
        &mut self,
        pump: &mut Pump,
        addr: SocketAddr,
        node: &NodeId,
        unanswered: u32,
    ) -> Result<EndpointId, SetupError> {
        Ok(self.family_of(pump, addr)?.choose(pump, node, unanswered))
    }

    fn family_of(&mut self, pump: &mut Pump, addr: SocketAddr) -> Result<&mut Family, SetupError> {
        let own = self.own_family.from;
        if addr.is_ipv4() == own.is_ipv4() {
            return Ok(&mut self.own_family);
        }
        // A broker that listens on loopback opens no socket to the network.
        let from: IpAddr = match (addr.is_ipv4(), own.is_loopback()) {
            (true, true) => Ipv4Addr::LOCALHOST.into(),
            (true, false) => Ipv4Addr::UNSPECIFIED.into(),
            (false, true) => Ipv6Addr::LOCALHOST.into(),
            (false, false) => Ipv6Addr::UNSPECIFIED.into(),
        };
        match &mut self.other_family {
            Some(family) => Ok(family),
            unopened => Ok(unopened.insert(Family::open(pump, SocketAddr::new(from, 0))?)),
        }
    }
}

impl Family {
    fn open(pump: &mut Pump, from: SocketAddr) -> Result<Self, SetupError> {
        Ok(Self {
            from: from.ip(),
            main: pump.add_endpoint(dialling_endpoint(from)?)?,
            spares: Vec::new(),
            on_spare: NameMap::default(),
        })
    }

    fn choose(&mut self, pump: &mut Pump, node: &NodeId, unanswered: u32) -> EndpointId {
        if unanswered == 0 {
            return self.on_spare.get(node).copied().unwrap_or(self.main);
        }
        self.on_spare.remove(node);
        // Most often the peer is just down. Every second dial lets it come back on the main socket.
        if unanswered.is_multiple_of(2) {
            return self.main;
        }
        match self.spare(pump, unanswered as usize / 2) {
            Ok(spare) => {
                self.on_spare.insert(node.clone(), spare);
                spare
            }
            Err(error) => {
                tracing::debug!(peer = %node, %error, "cannot dial from a new port");
                self.main
            }
        }
    }

    /// A spare socket with a new port, or else the one whose `turn` it is.
    fn spare(&mut self, pump: &mut Pump, turn: usize) -> Result<EndpointId, SetupError> {
        let any_port = SocketAddr::new(self.from, 0);
        if let Some(&unused) = self.spares.iter().find(|spare| !pump.is_in_use(**spare)) {
            // The old socket is still bound, so the kernel picks another port.
            pump.replace_socket(unused, Box::new(UdpIo::bind(any_port)?));
            return Ok(unused);
        }
        if self.spares.len() == MAX_SPARES {
            return Ok(self.spares[turn % MAX_SPARES]);
        }
        let added = pump.add_spare(dialling_endpoint(any_port)?)?;
        self.spares.push(added);
        Ok(added)
    }
}

/// `::ffff:a.b.c.d` as the IPv4 address it stands for.
pub(super) fn unmapped(mut addr: SocketAddr) -> SocketAddr {
    addr.set_ip(addr.ip().to_canonical());
    addr
}

fn dialling_endpoint(from: SocketAddr) -> Result<EndpointSpec, SetupError> {
    Ok(EndpointSpec {
        role: 2,
        io: Box::new(UdpIo::bind(from)?),
        server: None,
        shared_port: false,
        max_connections: 1024,
        max_handshakes: 256,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::time::Instant;

    use super::*;
    use crate::quic::test_tls;
    use crate::quic::{ConnId, PumpConfig, SharedKeys, TransportSettings, client_config};

    const LOOPBACK: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    /// A core's sockets. Its pump is never flushed, so nothing is sent.
    struct Dialler {
        pump: Pump,
        sockets: DialSockets,
        config: quinn_proto::ClientConfig,
    }

    impl Dialler {
        fn new() -> Self {
            let keys = SharedKeys::from_bytes([7; SharedKeys::BYTES]);
            let mut pump = Pump::new(PumpConfig::new(0, 1, keys)).unwrap();
            let (_, tls) = test_tls::server_and_client();
            let transport = TransportSettings::peer_link().build().unwrap();
            Self {
                sockets: DialSockets::open(&mut pump, LOOPBACK).unwrap(),
                pump,
                config: client_config(tls, transport).unwrap(),
            }
        }

        /// Returns the connection and its source port.
        fn dial(&mut self, node: &str, unanswered: u32) -> (ConnId, u16) {
            let pump = &mut self.pump;
            let node = NodeId::new(node).unwrap();
            let endpoint = self.sockets.choose(pump, LOOPBACK, &node, unanswered);
            let endpoint = endpoint.unwrap();
            let from = pump.local_addr(endpoint).unwrap();
            let config = self.config.clone();
            let conn = pump.connect(endpoint, from, "localhost", config, Instant::now());
            (conn.unwrap(), from.port())
        }

        /// Returns the source port of a dial whose connection then ends.
        fn dial_and_close(&mut self, node: &str, unanswered: u32) -> u16 {
            let (conn, port) = self.dial(node, unanswered);
            self.pump.close(conn, 0, b"", Instant::now());
            port
        }
    }

    #[test]
    fn a_silent_peer_gets_new_ports_from_one_socket_and_keeps_the_one_that_works() {
        let mut dialler = Dialler::new();
        let ports = [0, 1, 2, 3].map(|unanswered| dialler.dial_and_close("b", unanswered));
        let [main, first, between, second] = ports;
        assert_eq!(between, main);
        assert_eq!(HashSet::from([main, first, second]).len(), 3);
        assert_eq!(dialler.sockets.all().count(), 2);
        assert_eq!(dialler.dial_and_close("b", 0), second);
        assert_eq!(dialler.dial_and_close("c", 0), main);
    }

    #[test]
    fn spare_sockets_are_bounded_and_keep_their_ports_while_in_use() {
        let mut dialler = Dialler::new();
        let peers = 0..MAX_SPARES;
        let in_use: HashSet<u16> = peers
            .map(|it| dialler.dial(&format!("n{it}"), 1).1)
            .collect();
        assert_eq!(in_use.len(), MAX_SPARES);
        let odd = (1..2 * MAX_SPARES as u32).step_by(2);
        let tried = odd.map(|unanswered| dialler.dial_and_close("b", unanswered));
        assert_eq!(tried.collect::<HashSet<_>>(), in_use);
    }
}
