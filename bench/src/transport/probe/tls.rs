//! The certificate and TLS configurations for a run of the transport benchmarks (probes).

use std::sync::Arc;

use felix_uring_server::tls::crypto_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::ProbeError;

/// A certificate for `localhost` made for one run.
#[derive(Clone)]
pub(crate) struct ProbeIdentity {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl ProbeIdentity {
    /// Makes a certificate and key.
    pub(crate) fn generate() -> Result<Self, ProbeError> {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".into()])
            .map_err(|e| ProbeError::Tls(e.to_string()))?;
        Ok(Self {
            certificate: made.cert.der().to_vec(),
            key: made.signing_key.serialize_der(),
        })
    }

    /// The certificate in DER, for the client's process.
    pub(crate) fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The server's TLS configuration.
    pub(crate) fn server_tls(&self) -> Result<Arc<rustls::ServerConfig>, ProbeError> {
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key.clone()));
        let config = rustls::ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .and_then(|b| {
                b.with_no_client_auth()
                    .with_single_cert(vec![CertificateDer::from(self.certificate.clone())], key)
            })
            .map_err(|e| ProbeError::Tls(e.to_string()))?;
        Ok(Arc::new(config))
    }
}

/// The TLS configuration of a client that trusts `certificate`.
pub(crate) fn client_tls(certificate: &[u8]) -> Result<Arc<rustls::ClientConfig>, ProbeError> {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from(certificate.to_vec()))
        .map_err(|e| ProbeError::Tls(e.to_string()))?;
    let mut config = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| ProbeError::Tls(e.to_string()))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    // The handshake probe must measure full handshakes, not resumed ones.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}
