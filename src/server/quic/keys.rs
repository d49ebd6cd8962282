//! Connection ids that carry their core, and the keys all cores of a broker share.
//!
//! Invariants: byte 0 of every id we issue is the core that owns the connection, the other seven are random; the keys
//! for stateless resets and address tokens differ between ports, are the same on all cores and survive a restart, so
//! that a peer recognises the resets of a broker that has forgotten its connections.

use std::sync::Arc;

use quinn_proto::{ConnectionId, ConnectionIdGenerator, EndpointConfig, InvalidCid};
use rand::Rng;

/// Length of every connection id we issue.
pub(crate) const CID_BYTES: usize = 8;
const MAX_CID_BYTES: usize = 20;
const MIN_INITIAL_BYTES: usize = 1200;
const LONG_HEADER: u8 = 0x80;

/// The secret from which all cores derive their keys for stateless resets and address tokens.
#[derive(Clone)]
pub struct SharedKeys {
    secret: [u8; Self::BYTES],
}

impl SharedKeys {
    /// Length of the secret, in bytes.
    pub const BYTES: usize = 64;

    /// Generates random keys. Persist [`to_bytes`](Self::to_bytes), or peers will not recognise stateless resets after
    /// a restart.
    pub fn generate() -> Self {
        let mut secret = [0; Self::BYTES];
        rand::rng().fill_bytes(&mut secret);
        Self { secret }
    }

    /// Restores keys from the result of [`Self::to_bytes`].
    pub fn from_bytes(secret: [u8; Self::BYTES]) -> Self {
        Self { secret }
    }

    /// The bytes to store across restarts. They must be kept secret.
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        self.secret
    }

    /// The keys of one endpoint. Endpoints that shared a reset key would each hand out the tokens that
    /// end the other's connections (RFC 9000, 21.11).
    pub(super) fn derive(&self, endpoint: &[u8]) -> Self {
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA512, &self.secret);
        let mut secret = [0; Self::BYTES];
        secret.copy_from_slice(ring::hmac::sign(&key, endpoint).as_ref());
        Self { secret }
    }

    pub(super) fn reset_key(&self) -> Arc<dyn quinn_proto::crypto::HmacKey> {
        Arc::new(ring::hmac::Key::new(
            ring::hmac::HMAC_SHA256,
            &self.secret[..32],
        ))
    }

    pub(super) fn token_key(&self) -> Arc<dyn quinn_proto::crypto::HandshakeTokenKey> {
        Arc::new(ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, &[]).extract(&self.secret[32..]))
    }

    pub(super) fn endpoint_config(&self, core: u8) -> EndpointConfig {
        let mut config = EndpointConfig::new(self.reset_key());
        config.cid_generator(move || Box::new(CoreCids { core }));
        config
    }
}

impl std::fmt::Debug for SharedKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedKeys(..)")
    }
}

struct CoreCids {
    core: u8,
}

impl ConnectionIdGenerator for CoreCids {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut bytes = [0; CID_BYTES];
        rand::rng().fill_bytes(&mut bytes[1..]);
        bytes[0] = self.core;
        ConnectionId::new(&bytes)
    }

    // Accepts every id: an unknown one may come from an earlier run of this broker, and should get a stateless reset.
    fn validate(&self, _cid: &ConnectionId) -> Result<(), InvalidCid> {
        Ok(())
    }

    fn cid_len(&self) -> usize {
        CID_BYTES
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
}

/// The id with which a dialler asks for a core: its index, and the eight random bytes that QUIC requires.
pub(crate) fn initial_id_for(core: u8) -> ConnectionId {
    let mut bytes = [core; CID_BYTES + 1];
    rand::rng().fill_bytes(&mut bytes[1..]);
    ConnectionId::new(&bytes)
}

/// The destination id of a long-header packet.
fn long_id(datagram: &[u8]) -> Option<&[u8]> {
    let [first, _, _, _, _, len, rest @ ..] = datagram else {
        return None;
    };
    rest.get(..usize::from(*len))
        .filter(|_| first & LONG_HEADER != 0)
}

/// Whether the id has the length of those that we issue, or of those from [`initial_id_for`].
fn names_core(id: &[u8]) -> bool {
    (CID_BYTES..=CID_BYTES + 1).contains(&id.len())
}

/// The id of a packet that opens a connection and leaves the choice of the core to us.
pub(super) fn undirected_id(datagram: &[u8]) -> Option<ConnectionId> {
    let is_undirected = |id: &&[u8]| (CID_BYTES + 2..=MAX_CID_BYTES).contains(&id.len());
    let id = long_id(datagram).filter(is_undirected)?;
    (datagram.len() >= MIN_INITIAL_BYTES).then(|| ConnectionId::new(id))
}

/// The core that a datagram's connection id names, if that is not `this_core`.
///
/// A long header may come from a dialler with more cores, so its core counts modulo `cores`. A short one that names a
/// core outside `0..cores` stays where the kernel put it: it is a stateless reset, garbage, or traffic for an earlier
/// run with more cores.
pub(super) fn foreign_core(datagram: &[u8], this_core: u16, cores: u16) -> Option<u16> {
    let core = match datagram.first()? & LONG_HEADER {
        0 => u16::from(*datagram.get(1)?),
        _ => u16::from(long_id(datagram).filter(|id| names_core(id))?[0]).checked_rem(cores)?,
    };
    (core != this_core && core < cores).then_some(core)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_carry_their_core_and_differ() {
        let mut cids = CoreCids { core: 7 };
        let (a, b) = (cids.generate_cid(), cids.generate_cid());
        assert_eq!((a[0], b[0]), (7, 7));
        assert_eq!(a.len(), CID_BYTES);
        assert_ne!(a, b);
    }

    #[test]
    fn ids_of_ours_and_of_diallers_name_a_core() {
        let short = [0x40, 3, 9, 9];
        assert_eq!(foreign_core(&short, 0, 4), Some(3));
        assert_eq!(foreign_core(&short, 3, 4), None);
        assert_eq!(foreign_core(&short, 0, 3), None, "not a core of ours");
        let long =
            |kind: u8, id: &[u8]| [&[kind, 0, 0, 0, 1, id.len() as u8], id, &[0; 1200]].concat();
        for kind in [0xc0, 0xe0] {
            assert_eq!(foreign_core(&long(kind, &[2; 8]), 0, 4), Some(2));
        }
        let dialled = long(0xc0, &initial_id_for(7));
        assert_eq!(
            (foreign_core(&dialled, 0, 4), undirected_id(&dialled)),
            (Some(3), None)
        );
        let of_client = long(0xc0, &[2; 20]);
        assert_eq!(foreign_core(&of_client, 0, 4), None);
        assert_eq!(undirected_id(&of_client).as_deref(), Some(&[2; 20][..]));
        assert_eq!(undirected_id(&long(0xc0, &[2; 21])), None);
        assert_eq!(foreign_core(&[], 0, 4), None);
        assert_eq!(foreign_core(&[0x40], 0, 4), None);
    }

    #[test]
    fn keys_survive_persisting() {
        let keys = SharedKeys::generate();
        let again = SharedKeys::from_bytes(keys.to_bytes());
        let (mut a, mut b) = ([0; 32], [0; 32]);
        keys.reset_key().sign(b"cid", &mut a);
        again.reset_key().sign(b"cid", &mut b);
        assert_eq!(a, b);
    }
}
