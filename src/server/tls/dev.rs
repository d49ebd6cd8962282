//! Certificates for development, local clusters and tests.

use std::fmt;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256,
};
use time::{Duration, OffsetDateTime};

use super::fault::{TlsFault, TlsFaultKind};

/// How long development certificates last.
const DEV_DAYS: i64 = 365;
/// How far back they start, for hosts whose clocks disagree.
const BACKDATE: Duration = Duration::hours(1);

// Some versions of rcgen encode the default `cA = FALSE` and the trailing zero bits of a key usage. DER forbids both,
// and strict parsers refuse the certificate, so these two extensions are spelt out.
const BASIC_CONSTRAINTS: &[u64] = &[2, 5, 29, 19];
const NOT_A_CA: &[u8] = &[0x30, 0];
const KEY_USAGE: &[u64] = &[2, 5, 29, 15];
const DIGITAL_SIGNATURE: &[u8] = &[3, 2, 7, 0x80];
const CERT_AND_CRL_SIGN: &[u8] = &[3, 2, 1, 0x06];

/// A P-256 key. With rcgen's default, P-384, every handshake holds a core for milliseconds.
fn new_key() -> Result<KeyPair, TlsFault> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generation_failed)
}

fn critical(oid: &[u64], der: &[u8]) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(oid, der.to_vec());
    extension.set_criticality(true);
    extension
}

/// A certificate and its private key in PEM form. `Debug` hides the key.
#[derive(Clone)]
pub struct IssuedCert {
    /// The certificate.
    pub cert_pem: String,
    /// The private key. Secret.
    pub key_pem: String,
}

impl fmt::Debug for IssuedCert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IssuedCert {{ key hidden }}")
    }
}

/// What a certificate should be. Start from [`IssueRequest::for_broker`].
#[derive(Debug, Clone)]
pub struct IssueRequest {
    /// DNS names and IP addresses it carries.
    pub names: Vec<String>,
    /// The common name, which nobody checks.
    pub common_name: String,
    /// Usable as a server.
    pub server: bool,
    /// Usable as a client. With neither, the certificate names no usage.
    pub client: bool,
    /// An authority's certificate; for tests of what must be refused.
    pub is_ca: bool,
    /// Start of its validity.
    pub not_before: OffsetDateTime,
    /// End of its validity.
    pub not_after: OffsetDateTime,
}

impl IssueRequest {
    /// A server and client certificate for `names`, valid from an hour ago for `days` days.
    pub fn for_broker(names: &[String], days: i64) -> Self {
        let now = OffsetDateTime::now_utc();
        Self {
            names: names.to_vec(),
            common_name: names.first().cloned().unwrap_or_default(),
            server: true,
            client: true,
            is_ca: false,
            not_before: now - BACKDATE,
            not_after: now + Duration::days(days),
        }
    }

    fn params(&self) -> Result<CertificateParams, rcgen::Error> {
        let mut params = CertificateParams::new(self.names.clone())?;
        params.distinguished_name = DistinguishedName::new();
        let name = self.common_name.as_str();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = self.not_before;
        params.not_after = self.not_after;
        params.custom_extensions = vec![critical(KEY_USAGE, DIGITAL_SIGNATURE)];
        match self.is_ca {
            true => params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            false => params
                .custom_extensions
                .push(critical(BASIC_CONSTRAINTS, NOT_A_CA)),
        }
        if self.server {
            let usage = ExtendedKeyUsagePurpose::ServerAuth;
            params.extended_key_usages.push(usage);
        }
        if self.client {
            let usage = ExtendedKeyUsagePurpose::ClientAuth;
            params.extended_key_usages.push(usage);
        }
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }
}

fn generation_failed(error: impl fmt::Display) -> TlsFault {
    TlsFault::new(
        TlsFaultKind::Refused,
        "(generated)",
        format!("a certificate cannot be made: {error}"),
        "check the names asked for",
    )
}

/// A development authority.
pub struct DevCa {
    issuer: Issuer<'static, KeyPair>,
    cert_pem: String,
}

impl fmt::Debug for DevCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DevCa {{ key hidden }}")
    }
}

impl DevCa {
    /// Makes a new authority.
    pub fn generate(common_name: &str) -> Result<Self, TlsFault> {
        let key = new_key()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.custom_extensions = vec![critical(KEY_USAGE, CERT_AND_CRL_SIGN)];
        let now = OffsetDateTime::now_utc();
        params.not_before = now - BACKDATE;
        params.not_after = now + Duration::days(DEV_DAYS * 10);
        let certificate = params.self_signed(&key).map_err(generation_failed)?;
        let cert_pem = certificate.pem();
        Ok(Self {
            issuer: Issuer::new(params, key),
            cert_pem,
        })
    }

    /// Takes up an authority made earlier.
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Self, TlsFault> {
        // The library's own text could quote the file, so it is not passed on.
        let unreadable = |_| generation_failed("the authority's files cannot be read");
        let key = KeyPair::from_pem(key_pem).map_err(unreadable)?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_pem(cert_pem, key).map_err(unreadable)?,
            cert_pem: cert_pem.to_string(),
        })
    }

    /// The authority's certificate, for CA files.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The authority's private key. Secret.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a certificate with a fresh key.
    pub fn issue(&self, request: &IssueRequest) -> Result<IssuedCert, TlsFault> {
        let key = new_key()?;
        let params = request.params().map_err(generation_failed)?;
        let signed = params.signed_by(&key, &self.issuer);
        Ok(IssuedCert {
            cert_pem: signed.map_err(generation_failed)?.pem(),
            key_pem: key.serialize_pem(),
        })
    }
}

/// A self-signed certificate that is not an authority's: it works as a server's certificate
/// and also in the CA file of those who should trust it.
/// Also returns the end of its validity, in seconds since the epoch.
pub(super) fn self_signed(names: &[String]) -> Result<(IssuedCert, i64), TlsFault> {
    let request = IssueRequest::for_broker(names, DEV_DAYS);
    let key = new_key()?;
    let params = request.params().map_err(generation_failed)?;
    let signed = params.self_signed(&key).map_err(generation_failed)?;
    let cert = IssuedCert {
        cert_pem: signed.pem(),
        key_pem: key.serialize_pem(),
    };
    Ok((cert, request.not_after.unix_timestamp()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_new_key_is_on_the_curve_with_fast_handshakes() {
        let names = ["a".to_owned()];
        let ca = DevCa::generate("ca").unwrap();
        let issued = ca.issue(&IssueRequest::for_broker(&names, 1)).unwrap();
        let (own, _) = self_signed(&names).unwrap();
        for pem in [ca.key_pem(), issued.key_pem, own.key_pem] {
            let key = KeyPair::from_pem(&pem).unwrap();
            assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
        }
    }

    #[test]
    fn extensions_encode_no_default_and_no_trailing_zero_bits() {
        let ca = DevCa::generate("ca").unwrap();
        let leaf = ca
            .issue(&IssueRequest::for_broker(&["a".into()], 1))
            .unwrap();
        for (pem, is_ca) in [(ca.cert_pem(), true), (&leaf.cert_pem, false)] {
            let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
            let cert = pem.parse_x509().unwrap();
            let value = |oid| {
                let mut all = cert.extensions().iter();
                all.find(|one| one.oid.to_id_string() == oid).unwrap().value
            };
            assert_eq!(cert.is_ca(), is_ca);
            assert_eq!(value("2.5.29.19").len() > 2, is_ca);
            let bits = value("2.5.29.15");
            assert_eq!(bits[bits.len() - 1].trailing_zeros(), u32::from(bits[2]));
            let usage = cert.key_usage().unwrap().unwrap().value;
            assert_eq!(
                (usage.key_cert_sign(), usage.digital_signature()),
                (is_ca, !is_ca)
            );
        }
    }
}
