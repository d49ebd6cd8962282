//! TLS for clients.
//!
//! A client may offer the protocol `felix/1` or none at all, and the library refuses one of
//! the two with any single configuration. So there are two, and the listener picks by looking
//! at the client's first message.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;

use super::CLIENT_ALPN;
use super::check::Demands;
use super::fault::TlsFault;
use super::peer::{PeerTls, server_config};
use super::provider::crypto_provider;
use super::rotate::{CertOrigin, CertWatch};
use super::shared::SharedCert;
use super::unauthenticated::fresh_self_signed;

/// Where the client listener's certificate comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientCertSource {
    /// Files.
    Files {
        /// The certificate and any intermediates behind it.
        cert: PathBuf,
        /// Its private key.
        key: PathBuf,
    },
    /// A certificate made at start, for `localhost` and these names.
    SelfSigned {
        /// Names and addresses besides `localhost`.
        names: Vec<String>,
    },
}

/// The client listener's TLS configurations.
pub struct ClientTls {
    with_alpn: Arc<ServerConfig>,
    without_alpn: Arc<ServerConfig>,
    pub(super) shared: Arc<SharedCert>,
    origin: Option<CertOrigin>,
    self_signed_pem: Option<String>,
    warnings: Vec<TlsFault>,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls")
            .field("not_after_s", &self.not_after_s())
            .finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Loads and checks the files, or makes a certificate. `now_s` is in seconds since the
    /// epoch.
    pub fn load(source: &ClientCertSource, now_s: u64) -> Result<Self, Vec<TlsFault>> {
        Self::load_beside(source, None, now_s)
    }

    /// As [`ClientTls::load`]; a root in the CA file of `peers` is not missed in the chain.
    pub(crate) fn load_beside(
        source: &ClientCertSource,
        peers: Option<&PeerTls>,
        now_s: u64,
    ) -> Result<Self, Vec<TlsFault>> {
        let provider = crypto_provider();
        let (shared, origin, self_signed_pem, warnings) = match source {
            ClientCertSource::Files { cert, key } => {
                let demands = Demands {
                    server: true,
                    for_clients: Some(peers.map(PeerTls::authorities).unwrap_or_default().to_vec()),
                    ..Demands::default()
                };
                let (origin, accepted) = CertOrigin::load(cert, key, demands, now_s)?;
                let shared = SharedCert::new(accepted.key, accepted.not_after_s);
                (shared, Some(origin), None, accepted.warnings)
            }
            ClientCertSource::SelfSigned { names } => {
                let mut all = vec!["localhost".to_string()];
                all.extend(names.iter().filter(|name| *name != "localhost").cloned());
                let (shared, pem) = fresh_self_signed(&all, &provider).map_err(|f| vec![f])?;
                (shared, None, Some(pem), Vec::new())
            }
        };
        let config = |alpn| server_config(&provider, None, &shared, alpn);
        Ok(Self {
            with_alpn: config(Some(CLIENT_ALPN))?,
            without_alpn: config(None)?,
            shared,
            origin,
            self_signed_pem,
            warnings,
        })
    }

    /// For a client that offers protocols: selects `felix/1`, refuses every other.
    pub fn with_alpn(&self) -> &Arc<ServerConfig> {
        &self.with_alpn
    }

    /// For a client that offers none.
    pub fn without_alpn(&self) -> &Arc<ServerConfig> {
        &self.without_alpn
    }

    /// The certificate made at start, for clients' CA files.
    pub fn self_signed_pem(&self) -> Option<&str> {
        self.self_signed_pem.as_deref()
    }

    /// When the certificate in use expires, in seconds since the epoch.
    pub fn not_after_s(&self) -> i64 {
        self.shared.not_after_s()
    }

    /// The certificate in use, and its intermediates.
    pub(super) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.shared.key().cert.clone()
    }

    /// Problems that do not prevent the certificate's use, such as an approaching expiry.
    pub fn warnings(&self) -> &[TlsFault] {
        &self.warnings
    }

    /// Watches the files for renewals; nothing to watch when the certificate was made here.
    pub fn watch(&self, now: Instant) -> Option<CertWatch> {
        let origin = self.origin.as_ref()?;
        Some(origin.watch(&self.shared, now))
    }
}
