//! Who a certificate says its holder is.

use std::net::IpAddr;
use std::path::Path;

use felix_uring_protocol::ids::NodeId;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::files;

/// The DNS names of the first certificate of a chain; none when it cannot be read. The common
/// name does not count.
pub fn peer_names(chain: &[CertificateDer<'_>]) -> Vec<String> {
    let leaf = decoded(chain.get(..1).unwrap_or_default()).next();
    leaf.as_ref().map(dns_names).unwrap_or_default()
}

/// Those of `certificates` that can be decoded.
pub(super) fn decoded<'a>(
    certificates: &'a [CertificateDer<'a>],
) -> impl Iterator<Item = X509Certificate<'a>> {
    certificates
        .iter()
        .filter_map(|der| Some(x509_parser::parse_x509_certificate(der).ok()?.1))
}

/// When the first of `certificates` expires, in seconds since the epoch.
pub(super) fn first_expiry_s(certificates: &[CertificateDer<'_>]) -> Option<i64> {
    let ends = decoded(certificates).map(|parsed| parsed.validity().not_after.timestamp());
    ends.min()
}

pub(super) fn dns_names(parsed: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = parsed.subject_alternative_name() else {
        return Vec::new();
    };
    let names = extension.value.general_names.iter();
    names
        .filter_map(|name| match name {
            GeneralName::DNSName(dns) => Some((*dns).to_string()),
            _ => None,
        })
        .collect()
}

/// The DNS names and then the IP addresses by which a client can verify the certificate.
pub(super) fn host_names(parsed: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = parsed.subject_alternative_name() else {
        return Vec::new();
    };
    let names = extension.value.general_names.iter();
    let addresses = names.filter_map(|name| match *name {
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
            .ok(),
        _ => None,
    });
    let mut all = dns_names(parsed);
    all.extend(addresses.map(|ip| ip.to_string()));
    all
}

/// The same for the first certificate of a PEM file. `None` if there is no such certificate.
pub(crate) fn host_names_in(file: &Path) -> Option<Vec<String>> {
    let chain = files::certificates(file, &files::read(file).ok()?).ok()?;
    let leaf = decoded(&chain).next()?;
    Some(host_names(&leaf))
}

/// Whether a verified chain lets its holder speak as `node`: one DNS name is exactly the node
/// id (DNS names know no case). A wildcard would let one broker speak as another.
pub fn certificate_names_node(chain: &[CertificateDer<'_>], node: &NodeId) -> bool {
    names_include(&peer_names(chain), node.as_str())
}

pub(super) fn names_include(names: &[String], wanted: &str) -> bool {
    names.iter().any(|name| name.eq_ignore_ascii_case(wanted))
}
