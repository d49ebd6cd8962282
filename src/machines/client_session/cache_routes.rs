//! Makes a client forget that a stopping broker owned a cache.
//!
//! The published client libraries remember a cache's owners until one refuses a request; the answer to a forwarded
//! request cannot name the new owner. Without a refusal, clients would dial the stopped broker until their handshake
//! times out. After a retryable refusal from an owner they repeat the request at their *entry broker* (the one that
//! they first connected to) and ask it for the owners again.

use std::collections::BTreeSet;

use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::client::Refusal;

use crate::client_code;
use crate::ownership::{RouteRefusal, Serving};

/// What one connection's client knows of the owners of caches.
#[derive(Debug, Default)]
pub struct CacheRoutes {
    is_entry: bool,
    /// The client chose this broker as its entry during the stop, so its request may already be the repeat.
    has_come_late: bool,
    /// Caches whose requests the client no longer routes to this broker, each identified by its first shard.
    corrected: BTreeSet<ShardId>,
}

impl CacheRoutes {
    /// Notes a `topology` request (for the list of brokers), which a client sends only to its entry broker.
    pub fn on_topology(&mut self) {
        self.is_entry = true;
    }

    /// [`Self::on_topology`] at a broker that is stopping.
    pub fn on_topology_during_stop(&mut self) {
        self.has_come_late |= !self.is_entry;
        self.on_topology();
    }

    /// Notes that the client was told a cache's owners. `has_left`: this broker is stopping and is not among them.
    pub fn on_owners(&mut self, cache: &ShardId, has_left: bool) {
        self.is_entry = true;
        match has_left {
            true => self.corrected.insert(cache.clone()),
            false => self.corrected.remove(cache),
        };
    }

    /// Decides whether this stopping broker forwards (`Ok`) or refuses a request for a shard that another broker leads.
    pub fn on_misrouted(&mut self, cache: &ShardId) -> Result<(), Refusal> {
        if !self.is_entry {
            return Err(client_code::draining());
        }
        // Refuse only once per cache, and not with `draining`: the client retries here, at its entry broker, and would
        // pass a second refusal or a `draining` error on to its application.
        match !self.has_come_late && self.corrected.insert(cache.clone()) {
            true => Err(client_code::of_route_refusal(RouteRefusal::NotServing(
                Serving::Fenced,
            ))),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use felix_uring_protocol::ids::{Namespace, ShardKind, StreamName, TenantId};

    #[test]
    fn only_an_entry_from_before_the_stop_refuses_a_request() {
        let cache = ShardId {
            kind: ShardKind::Cache,
            tenant: TenantId::new("t").unwrap(),
            namespace: Namespace::new("n").unwrap(),
            name: StreamName::new("c").unwrap(),
            shard: 0,
        };
        for is_earlier_entry in [true, false] {
            let mut routes = CacheRoutes::default();
            if is_earlier_entry {
                routes.on_topology();
            }
            routes.on_topology_during_stop();
            assert_eq!(routes.on_misrouted(&cache).is_err(), is_earlier_entry);
            assert!(routes.on_misrouted(&cache).is_ok());
        }
    }
}
