//! The mode without peer files: links are encrypted, and anybody who reaches the port is a
//! peer. Kept apart so that nothing here is used by accident.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

use super::dev::self_signed;
use super::fault::TlsFault;
use super::files;
use super::shared::SharedCert;

/// Accepts whatever certificate a server shows.
#[derive(Debug)]
pub(super) struct AcceptAnyServer(pub rustls::crypto::WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// A fresh self-signed certificate for `names`, ready to use.
pub(super) fn fresh_self_signed(
    names: &[String],
    provider: &CryptoProvider,
) -> Result<(Arc<SharedCert>, String), TlsFault> {
    let (made, not_after_s) = self_signed(names)?;
    let generated = std::path::Path::new("(generated)");
    let chain = files::certificates(generated, made.cert_pem.as_bytes())?;
    let key = files::private_key(generated, made.key_pem.as_bytes())?;
    let certified = CertifiedKey::from_der(chain, key, provider).map_err(|error| {
        TlsFault::new(
            super::TlsFaultKind::Refused,
            generated,
            format!("the generated certificate cannot be used: {error}"),
            "give certificate files instead",
        )
    })?;
    Ok((SharedCert::new(certified, not_after_s), made.cert_pem))
}
