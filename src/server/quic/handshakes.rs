//! Admission control for incoming handshakes. Each unfinished one occupies one of a limited number of *slots*.
//!
//! An Initial packet proves nothing about its sender and holds a slot until the handshake times out. So
//! unvalidated senders get a small share of the slots; beyond it a client must first answer a Retry (RFC
//! 9000, 8.1.2), which costs us no state. A validated address gets a bounded share too.
//!
//! Invariant: only validated handshakes count against an address, so forged packets cannot use up its share.

use std::collections::hash_map::{Entry, HashMap};
use std::net::{IpAddr, Ipv6Addr};

/// The minimum number of slots for all unvalidated senders together, and also for each validated address. This many
/// simultaneous handshakes are not delayed, unless `max_connections` is low.
const SMALLEST_SHARE: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Accept,
    /// Send a Retry packet, which makes the sender prove its address.
    Retry,
    /// Drop the packet. The sender retransmits, so a burst from one host is delayed and not refused.
    Defer,
    Refuse,
}

/// The unfinished handshakes that one endpoint has accepted.
pub(super) struct Handshakes {
    limit: usize,
    retry_from: usize,
    limit_per_source: usize,
    /// The source address of each unfinished handshake, by connection index; `None` if it was not validated.
    pending: HashMap<u32, Option<IpAddr>>,
    by_source: HashMap<IpAddr, usize>,
}

impl Handshakes {
    pub(super) fn new(limit: usize, max_connections: usize) -> Self {
        Self {
            limit,
            // An unfinished handshake also counts towards `max_connections`, so cap both limits at a fraction of that.
            retry_from: (limit / 8)
                .max(SMALLEST_SHARE)
                .min(max_connections.div_ceil(4)),
            limit_per_source: (limit / 4)
                .max(SMALLEST_SHARE)
                .min(max_connections.div_ceil(2)),
            pending: HashMap::new(),
            by_source: HashMap::new(),
        }
    }

    /// Decides on a new handshake. `validated` is the client's address, if it has been validated.
    pub(super) fn admit(&self, validated: Option<IpAddr>) -> Admission {
        let held = |ip| self.by_source.get(&source(ip)).copied().unwrap_or(0);
        match validated {
            _ if self.pending.len() >= self.limit => Admission::Refuse,
            None if self.pending.len() >= self.retry_from => Admission::Retry,
            Some(ip) if held(ip) >= self.limit_per_source => Admission::Defer,
            None | Some(_) => Admission::Accept,
        }
    }

    pub(super) fn start(&mut self, slot: u32, validated: Option<IpAddr>) {
        let source = validated.map(source);
        self.pending.insert(slot, source);
        if let Some(source) = source {
            *self.by_source.entry(source).or_default() += 1;
        }
    }

    pub(super) fn finish(&mut self, slot: u32) {
        let source = self.pending.remove(&slot).flatten();
        if let Some(Entry::Occupied(mut held)) = source.map(|ip| self.by_source.entry(ip)) {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

/// The address under which handshakes are counted: for IPv6 the /64 prefix, as one host can use all of it.
fn source(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V4(v4) => v4.into(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & (u128::MAX << 64)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_unvalidated_clients_nor_one_address_take_every_slot() {
        let ip = |text: &str| Some(text.parse::<IpAddr>().unwrap());
        for (greedy, same, other) in [
            ("192.0.2.1", "::ffff:192.0.2.1", "::ffff:192.0.2.2"),
            ("2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"),
        ] {
            for (max_connections, taken) in [(16_384, 384), (8, 6)] {
                let mut handshakes = Handshakes::new(1024, max_connections);
                let mut slots = 0;
                for from in [None, ip(greedy)] {
                    while handshakes.admit(from) == Admission::Accept {
                        handshakes.start(slots, from);
                        slots += 1;
                    }
                }
                assert_eq!(slots, taken);
                assert_eq!(handshakes.admit(None), Admission::Retry);
                assert_eq!(handshakes.admit(ip(same)), Admission::Defer);
                assert_eq!(handshakes.admit(ip(other)), Admission::Accept);
                (0..slots).for_each(|slot| handshakes.finish(slot));
                assert_eq!(handshakes.admit(None), Admission::Accept);
                assert!(handshakes.by_source.is_empty());
            }
        }
    }
}
