//! The copy of the catalog that a broker keeps in its data directory, to start from while etcd is unreachable.

use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::values::{decode, encode};
use super::view::Snapshot;

/// The addresses of the client port and the internal port.
pub type Listeners = [SocketAddr; 2];

#[derive(Serialize, Deserialize)]
pub struct Remembered {
    /// The addresses that the broker listened on when it last registered.
    pub listeners: Option<Listeners>,
    pub snapshot: Snapshot,
}

impl Remembered {
    pub fn encode(&self) -> Arc<str> {
        encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode(&String::from_utf8_lossy(bytes))
    }
}
