//! The address at which a broker is dialled.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::ids::NodeId;

/// A host, by name or address, and a port that is not 0.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    host: Arc<str>,
    port: u16,
    /// `host`, if it is an IP address. Each forward asks for it.
    ip: Option<IpAddr>,
}

/// Why text is not a `host:port` somebody else can dial.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostPortError {
    /// There is no colon, no host or no number after the colon.
    #[error("is not host:port")]
    Shape,
    /// Port 0 means "pick one", which nobody can dial.
    #[error("has port 0")]
    PortZero,
    /// 0.0.0.0 and `[::]` say where to listen, not where to dial.
    #[error("names every interface instead of one address")]
    Unspecified,
    /// The host is neither an IP address nor a DNS name.
    #[error("has a host that is neither an IP address nor a DNS name")]
    Host,
}

impl HostPort {
    /// Parses `name:port`, `1.2.3.4:port` or `[::1]:port`.
    pub fn parse(text: &str) -> Result<Self, HostPortError> {
        let (host, port) = text.rsplit_once(':').ok_or(HostPortError::Shape)?;
        let port: u16 = port.parse().map_err(|_| HostPortError::Shape)?;
        let bracketed = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
        let ip: Option<IpAddr> = match bracketed {
            Some(inner) => Some(inner.parse().map_err(|_| HostPortError::Host)?),
            None => host.parse().ok().filter(IpAddr::is_ipv4),
        };
        match ip {
            Some(ip) if ip.is_unspecified() => return Err(HostPortError::Unspecified),
            Some(_) => {}
            None if host.is_empty() => return Err(HostPortError::Shape),
            // `NodeId::new` is used only for its check that the text is a DNS name.
            None => drop(NodeId::new(host).map_err(|_| HostPortError::Host)?),
        }
        if port == 0 {
            return Err(HostPortError::PortZero);
        }
        Ok(Self {
            host: Arc::from(bracketed.unwrap_or(host)),
            port,
            ip,
        })
    }

    /// The host without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The socket address, if the host is an IP address. `None` for a DNS name: resolving it blocks, so the caller must
    /// do that on a control thread.
    pub fn as_socket_addr(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.ip?, self.port))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_port_takes_only_what_can_be_dialled() {
        for good in ["127.0.0.1:1", "[::1]:65535", "broker-1.felix:5000"] {
            let parsed = HostPort::parse(good);
            assert_eq!(parsed.map(|p| p.to_string()), Ok(good.to_string()));
        }
        let cases = [
            ("127.0.0.1", HostPortError::Shape),
            ("127.0.0.1:0", HostPortError::PortZero),
            ("127.0.0.1:70000", HostPortError::Shape),
            (":5000", HostPortError::Shape),
            ("0.0.0.0:5000", HostPortError::Unspecified),
            ("[::]:5000", HostPortError::Unspecified),
            ("a_b:5000", HostPortError::Host),
            ("::1:5000", HostPortError::Host),
        ];
        for (bad, why) in cases {
            assert_eq!(HostPort::parse(bad), Err(why), "{bad}");
        }
    }
}
