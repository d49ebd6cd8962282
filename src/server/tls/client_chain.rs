//! Finds reasons for which clients may reject the client listener's certificate.
//!
//! The broker does not know what its clients trust or whether they verify, so these are warnings.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use super::fault::{TlsFault, TlsFaultKind};
use super::identity::{decoded, host_names};

/// `chain` is the whole file, `leaf` its first certificate.
pub(super) fn warnings(
    file: &Path,
    leaf: &X509Certificate<'_>,
    chain: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
) -> Vec<TlsFault> {
    let mut warnings = Vec::new();
    if host_names(leaf).is_empty() {
        warnings.push(TlsFault::new(
            TlsFaultKind::ClientsMayRefuse,
            file,
            "the certificate has no subject alternative name, so every client that verifies it refuses it",
            "issue it with the DNS names or IP addresses that clients connect to; the common name does not count",
        ));
    }
    let roots = decoded(authorities).filter(|cert| cert.subject() == cert.issuer());
    let issuer = leaf.issuer();
    if !decoded(chain)
        .chain(roots)
        .any(|cert| cert.subject() == issuer)
    {
        warnings.push(TlsFault::new(
            TlsFaultKind::ClientsMayRefuse,
            file,
            format!("the issuer ({issuer}) is not in the file; if it is an intermediate, clients that trust only the root refuse the certificate"),
            "append the issuer's certificate to the file, which is harmless if it is a root",
        ));
    }
    warnings
}
