//! The sockets a core dials from, one for each address family.
//!
//! The second is opened when a peer needs it: before Linux 6.0, every socket costs a system call a turn.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Instant;

use crate::quic::{ConnId, EndpointId, EndpointSpec, Pump, SetupError, UdpIo};

pub(super) struct DialSockets {
    from: IpAddr,
    own_family: EndpointId,
    other_family: Option<EndpointId>,
}

impl DialSockets {
    pub(super) fn open(pump: &mut Pump, from: SocketAddr) -> Result<Self, SetupError> {
        let from = unmapped(from);
        Ok(Self {
            from: from.ip(),
            own_family: add_endpoint(pump, from)?,
            other_family: None,
        })
    }

    pub(super) fn all(&self) -> impl Iterator<Item = EndpointId> {
        [self.own_family].into_iter().chain(self.other_family)
    }

    /// Dials `addr` from the socket of its family. The error is a reason for the operator.
    pub(super) fn connect(
        &mut self,
        pump: &mut Pump,
        addr: SocketAddr,
        name: &str,
        config: quinn_proto::ClientConfig,
        now: Instant,
    ) -> Result<ConnId, String> {
        let addr = unmapped(addr);
        let endpoint = self
            .endpoint_for(pump, addr)
            .map_err(|error| error.to_string())?;
        pump.connect(endpoint, addr, name, config, now)
            .map_err(|error| error.to_string())
    }

    fn endpoint_for(
        &mut self,
        pump: &mut Pump,
        addr: SocketAddr,
    ) -> Result<EndpointId, SetupError> {
        if addr.is_ipv4() == self.from.is_ipv4() {
            return Ok(self.own_family);
        }
        if let Some(endpoint) = self.other_family {
            return Ok(endpoint);
        }
        // A broker that listens on loopback opens no socket to the network.
        let from: IpAddr = match (addr.is_ipv4(), self.from.is_loopback()) {
            (true, true) => Ipv4Addr::LOCALHOST.into(),
            (true, false) => Ipv4Addr::UNSPECIFIED.into(),
            (false, true) => Ipv6Addr::LOCALHOST.into(),
            (false, false) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let endpoint = add_endpoint(pump, SocketAddr::new(from, 0))?;
        Ok(*self.other_family.insert(endpoint))
    }
}

/// `::ffff:a.b.c.d` as the IPv4 address it stands for.
fn unmapped(mut addr: SocketAddr) -> SocketAddr {
    addr.set_ip(addr.ip().to_canonical());
    addr
}

fn add_endpoint(pump: &mut Pump, from: SocketAddr) -> Result<EndpointId, SetupError> {
    pump.add_endpoint(EndpointSpec {
        role: 2,
        io: Box::new(UdpIo::bind(from)?),
        server: None,
        shared_port: false,
        max_connections: 1024,
        max_handshakes: 256,
    })
}
