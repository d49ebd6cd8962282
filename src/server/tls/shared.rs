//! The certificate in use, behind one pointer that a rotation swaps.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::identity::first_expiry_s;

/// A certificate and its key. Read once a handshake, so a lock costs nothing that matters;
/// connections that are up keep what they were made with.
pub(super) struct SharedCert {
    current: RwLock<Current>,
}

struct Current {
    key: Arc<CertifiedKey>,
    not_after_s: i64,
    intermediates_not_after_s: Option<i64>,
}

impl Current {
    fn new(key: CertifiedKey, not_after_s: i64) -> Self {
        Self {
            intermediates_not_after_s: first_expiry_s(key.cert.get(1..).unwrap_or_default()),
            key: Arc::new(key),
            not_after_s,
        }
    }
}

impl SharedCert {
    pub(super) fn new(key: CertifiedKey, not_after_s: i64) -> Arc<Self> {
        let current = RwLock::new(Current::new(key, not_after_s));
        Arc::new(Self { current })
    }

    pub(super) fn replace(&self, key: CertifiedKey, not_after_s: i64) {
        let renewed = Current::new(key, not_after_s);
        *self.current.write() = renewed;
    }

    pub(super) fn not_after_s(&self) -> i64 {
        let current = self.current.read();
        current.not_after_s
    }

    /// When the first of the intermediates in the certificate's file expires, if it has any.
    pub(super) fn intermediates_not_after_s(&self) -> Option<i64> {
        let current = self.current.read();
        current.intermediates_not_after_s
    }

    pub(super) fn key(&self) -> Arc<CertifiedKey> {
        let current = self.current.read();
        Arc::clone(&current.key)
    }
}

impl fmt::Debug for SharedCert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedCert {{ not_after_s: {} }}", self.not_after_s())
    }
}

impl ResolvesServerCert for SharedCert {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }
}

impl ResolvesClientCert for SharedCert {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _sigschemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
