//! Makes a client forget that a stopping broker owned a cache.
//!
//! The published client libraries remember a cache's owners until one refuses a request; the answer to a forwarded
//! request cannot name the new owner. Without a refusal, clients would dial the stopped broker until their handshake
//! times out. After a retryable refusal from an owner they repeat the request at their *entry broker* (the one that
//! they first connected to) and ask it for the owners again.

use std::collections::BTreeSet;

use crate::ids::ShardId;
use crate::machines::client_code;
use crate::machines::ownership::{RouteRefusal, Serving};
use crate::wire::client::Refusal;

/// What one connection's client knows of the owners of caches.
#[derive(Debug, Default)]
pub struct CacheRoutes {
    is_entry: bool,
    /// Caches whose requests the client no longer routes to this broker, each identified by its first shard.
    corrected: BTreeSet<ShardId>,
}

impl CacheRoutes {
    /// Notes a `topology` request (for the list of brokers), which a client sends only to its entry broker.
    pub fn on_topology(&mut self) {
        self.is_entry = true;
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
        match self.corrected.insert(cache.clone()) {
            true => Err(client_code::of_route_refusal(RouteRefusal::NotServing(
                Serving::Fenced,
            ))),
            false => Ok(()),
        }
    }
}
