//! The TLS configuration with which the load generator connects to brokers.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use felix_uring_server::tls::admin::system_client_config;
use felix_uring_server::tls::{CLIENT_ALPN, crypto_provider};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Builds a TLS client config that trusts the CAs in the PEM file `ca`, and orders ciphers as the brokers do.
pub(crate) fn trust(ca: &Path) -> Result<Arc<rustls::ClientConfig>> {
    let mut roots = rustls::RootCertStore::empty();
    let certificates = CertificateDer::pem_file_iter(ca).with_context(|| {
        format!(
            "{} cannot be read; give the CA file of the cluster",
            ca.display()
        )
    })?;
    for certificate in certificates {
        roots.add(certificate.with_context(|| format!("{}", ca.display()))?)?;
    }
    if roots.is_empty() {
        bail!("{} holds no certificate in PEM form", ca.display());
    }
    let mut config = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
    Ok(Arc::new(config))
}

/// Like [`trust`], with the authorities of this host.
pub(crate) fn trust_this_host() -> Result<Arc<rustls::ClientConfig>> {
    let config = system_client_config().map_err(anyhow::Error::msg)?;
    let mut config = Arc::unwrap_or_clone(config);
    config.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
    Ok(Arc::new(config))
}
