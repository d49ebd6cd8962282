//! Brokers' addresses, and the names that their certificates must carry.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};

/// A broker's address, and the host name from which it was resolved.
#[derive(Debug, Clone)]
pub(crate) struct HostAddr {
    pub addr: SocketAddr,
    /// `None` if the address was written as numbers.
    host: Option<String>,
}

impl HostAddr {
    pub(crate) fn resolve(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_numeric = text.parse::<SocketAddr>().is_ok();
        let named = text.rsplit_once(':').filter(|_| !is_numeric);
        Ok(Self {
            addr: resolve(text)?,
            host: named.map(|(host, _)| host.into()),
        })
    }
}

/// Resolves `HOST:PORT`. Prefers an IPv4 address, because brokers listen on IPv4 by default.
pub(crate) fn resolve(text: &str) -> Result<SocketAddr, String> {
    let found = text
        .trim()
        .to_socket_addrs()
        .map_err(|error| format!("{error}; write HOST:PORT"))?;
    let addr = found.min_by_key(SocketAddr::is_ipv6);
    Ok(addr.ok_or("the name has no address")?)
}

/// The name that a server's certificate must carry.
#[derive(Debug, Clone)]
pub(crate) enum ServerName {
    /// The same for all servers.
    Fixed(String),
    /// The host name from which the server's address was resolved, or else its IP address.
    Host(BTreeMap<SocketAddr, String>),
}

/// Reads `--server-name`, which is empty to ask for each server's host.
impl From<&str> for ServerName {
    fn from(name: &str) -> Self {
        match name {
            "" => Self::Host(BTreeMap::new()),
            name => Self::Fixed(name.into()),
        }
    }
}

impl ServerName {
    /// An address with several host names keeps the first, so the user's spelling wins over a broker's.
    pub(crate) fn add_hosts(&mut self, resolved: &[HostAddr]) {
        let Self::Host(hosts) = self else { return };
        for HostAddr { addr, host } in resolved {
            if let Some(host) = host {
                hosts.entry(*addr).or_insert_with(|| host.clone());
            }
        }
    }

    pub(crate) fn at(&self, addr: SocketAddr) -> String {
        match self {
            Self::Fixed(name) => name.clone(),
            Self::Host(hosts) => hosts
                .get(&addr)
                .cloned()
                .unwrap_or_else(|| addr.ip().to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_server_name_a_certificate_must_carry_the_host_as_it_was_written() {
        let written = ["localhost:1", "127.0.0.1:2"].map(|text| HostAddr::resolve(text).unwrap());
        for (flag, names) in [("", ["localhost", "127.0.0.1"]), ("fixed", ["fixed"; 2])] {
            let mut name = ServerName::from(flag);
            name.add_hosts(&written);
            assert_eq!(written.each_ref().map(|it| name.at(it.addr)), names);
        }
    }
}
