//! The cryptography in use: ring, with the suite that is fastest here first.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, cipher_suite};

/// All suites of ring, those of TLS 1.2 too.
#[expect(
    deprecated,
    reason = "rustls would have us use aws-lc-rs, for its post-quantum key exchange"
)]
pub(crate) fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

/// TLS 1.3 suites of ring, AES-128-GCM first: it costs a fifth less than AES-256 per packet,
/// and QUIC's first packets need it anyway.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    let mut provider = ring_provider();
    provider.cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(provider)
}
