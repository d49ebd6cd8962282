//! Finds the brokers whose certificate clients would refuse.
//!
//! A client is sent from broker to broker, and verifies all of them with one CA file and usually one name. If the caller
//! knows these, each certificate is verified as that client would. Otherwise the brokers are compared with each other,
//! and one is reported if it lacks the name or the authority that others share.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use felix_uring_engine::shared::status::{Authority, BrokerStatus, ClientCertificate};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use super::identity::{decoded, host_names};
use super::unauthenticated::AcceptAnyServer;
use super::{CLIENT_ALPN, ClientTls, PeerTls, crypto_provider, files};

const LOCALHOST: &str = "localhost";

fn authority_of(ca: &X509Certificate<'_>) -> Authority {
    let key_id = ca
        .iter_extensions()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(format!("{id:x}")),
            _ => None,
        });
    let name = ca.subject().to_string();
    Authority { name, key_id }
}

fn issuer_of(certificate: &X509Certificate<'_>) -> Authority {
    let key_id =
        certificate
            .iter_extensions()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
                _ => None,
            });
    Authority {
        name: certificate.issuer().to_string(),
        key_id: key_id.map(|id| format!("{id:x}")),
    }
}

/// The certificate that one broker shows to clients.
#[derive(Debug, Clone)]
pub struct ServedCertificate {
    node: String,
    /// The host of the address at which clients are told to find the broker.
    host: Option<String>,
    /// The broker's own certificate comes first.
    chain: Vec<CertificateDer<'static>>,
    /// The authorities in the broker's `internal-tls-ca`. While the CA is being changed, they include the old and the new.
    peer_authorities: Vec<Authority>,
    /// The broker lists the expiry among its own problems, so it is not reported again.
    is_expiry_reported: bool,
}

impl ServedCertificate {
    /// The certificate that a handshake with `node` at `host` has brought.
    pub fn new(node: &str, host: Option<&str>, chain: Vec<CertificateDer<'static>>) -> Self {
        Self {
            node: node.to_owned(),
            host: host.map(str::to_owned),
            chain,
            peer_authorities: Vec::new(),
            is_expiry_reported: false,
        }
    }

    /// The certificate of a broker with these settings.
    pub fn configured(node: &str, host: Option<&str>, client: &ClientTls, peers: &PeerTls) -> Self {
        let authorities = decoded(peers.authorities());
        Self {
            peer_authorities: authorities.map(|ca| authority_of(&ca)).collect(),
            ..Self::new(node, host, client.chain())
        }
    }

    /// The field `client_certificate` of `/status`, without the host, which follows the catalog.
    pub(super) fn describe(client: &ClientTls, peers: &PeerTls) -> ClientCertificate {
        let own = Self::configured("", None, client, peers);
        let chain = Vec::from_iter(own.chain.iter().map(|der| BASE64_STANDARD.encode(der)));
        ClientCertificate {
            names: own.names(),
            chain,
            peer_authorities: own.peer_authorities,
            host: None,
        }
    }

    /// The certificate in a broker's `/status`. A broker that is starting has none there.
    pub fn from_status(status: &BrokerStatus) -> Option<Self> {
        let described = status.client_certificate.as_ref()?;
        let decode = |text: &String| Some(BASE64_STANDARD.decode(text).ok()?.into());
        let chain: Option<Vec<_>> = described.chain.iter().map(decode).collect();
        let chain = chain.filter(|chain| !chain.is_empty())?;
        let mut served = Self::new(&status.node_id, described.host.as_deref(), chain);
        served.learn_from(status);
        Some(served)
    }

    /// Adds what only the broker's `/status` tells.
    pub fn learn_from(&mut self, status: &BrokerStatus) {
        if let Some(described) = &status.client_certificate {
            self.peer_authorities
                .clone_from(&described.peer_authorities);
        }
        self.is_expiry_reported = status.has_expired_client_certificate();
    }

    /// Assumes that this broker has the same `internal-tls-ca` as `other`.
    pub fn share_peer_authorities(&mut self, other: &Self) {
        self.peer_authorities.clone_from(&other.peer_authorities);
    }

    /// The broker's node id.
    pub fn node(&self) -> &str {
        &self.node
    }

    fn leaf(&self) -> Option<X509Certificate<'_>> {
        decoded(self.chain.get(..1)?).next()
    }

    fn names(&self) -> Vec<String> {
        self.leaf().as_ref().map(host_names).unwrap_or_default()
    }

    fn parsed(&self) -> Option<ParsedCertificate<'_>> {
        self.chain.first()?.try_into().ok()
    }

    fn is_valid_for(&self, name: &str) -> bool {
        let both = self.parsed().zip(ServerName::try_from(name).ok());
        both.is_some_and(|(leaf, name)| verify_server_name(&leaf, &name).is_ok())
    }

    fn issuers(&self) -> Vec<Authority> {
        let chain = decoded(&self.chain);
        chain.map(|link| issuer_of(&link)).collect()
    }

    fn is_issued_by(&self, authorities: &[Authority]) -> bool {
        let issuers = self.issuers();
        issuers.iter().any(|issuer| issuer.is_among(authorities))
    }

    fn is_self_signed(&self) -> bool {
        self.leaf()
            .is_some_and(|leaf| leaf.subject() == leaf.issuer())
    }

    fn wrong_time(&self, now_s: u64) -> Option<String> {
        let leaf = self.leaf()?;
        let validity = leaf.validity();
        if validity.not_after.timestamp() < now_s as i64 {
            return Some(format!("it expired at {}; renew it", validity.not_after));
        }
        (validity.not_before.timestamp() > now_s as i64).then(|| {
            format!(
                "it is not valid before {}; compare the clocks, or issue it again",
                validity.not_before
            )
        })
    }

    /// Why clients refuse this broker at the host name that it advertises. Whatever name they were given, they verify
    /// that one when they are sent to it.
    pub(crate) fn lacks_advertised_name(&self) -> Option<String> {
        let host = self.host.as_deref()?;
        let is_name = matches!(ServerName::try_from(host), Ok(ServerName::DnsName(_)));
        let source = "the host name that it advertises";
        self.lacks_name(host, source, ", or advertise an IP address")
            .filter(|_| is_name)
    }

    fn lacks_name(&self, name: &str, source: &str, remedy: &str) -> Option<String> {
        (!self.is_valid_for(name)).then(|| {
            let names = self.names().join(", ");
            format!(
                "it is for [{names}], and not for {name}, {source}; issue it with that name{remedy}"
            )
        })
    }
}

/// How clients choose the name that they verify.
enum NameRule {
    Shared(String),
    OwnHost,
}

/// What is known of the clients' settings.
#[derive(Debug, Default)]
pub struct ClientTrust {
    ca: Option<(PathBuf, RootCertStore)>,
    server_name: Option<String>,
}

impl ClientTrust {
    /// Reads the clients' CA file. The error names it.
    pub fn load(ca_file: Option<&Path>, server_name: Option<&str>) -> Result<Self, String> {
        let read = |file: &Path| Ok::<_, String>((file.to_owned(), files::roots(file)?));
        Ok(Self {
            ca: ca_file.map(read).transpose()?,
            server_name: server_name.map(str::to_owned),
        })
    }

    /// The node id of each broker that clients would refuse at `now_s`, with a message of the form "cause; remedy".
    pub fn refusals(&self, brokers: &[ServedCertificate], now_s: u64) -> Vec<(String, String)> {
        let name_rule = usual_name(brokers);
        let reference = usual_issuer(brokers);
        let refusal = |broker: &ServedCertificate| {
            let why = broker
                .wrong_time(now_s)
                .or_else(|| self.wrong_authority(broker, reference, now_s))
                .or_else(|| self.wrong_name(broker, name_rule.as_ref()))
                .or_else(|| broker.lacks_advertised_name())?;
            let node = broker.node.clone();
            let message = format!("clients refuse the certificate of {node}: {why}");
            Some((node, message))
        };
        let unreported = brokers.iter().filter(|broker| !broker.is_expiry_reported);
        unreported.filter_map(refusal).collect()
    }

    /// Whether the given CA file or name fits none of the brokers. It is then meant for another cluster, and no wait helps.
    pub fn fits_none(&self, brokers: &[ServedCertificate], now_s: u64) -> bool {
        let is_foreign = |broker: &ServedCertificate| {
            broker.wrong_time(now_s).is_none()
                && (self.wrong_authority(broker, None, now_s).is_some()
                    || self.wrong_name(broker, None).is_some())
        };
        !brokers.is_empty() && brokers.iter().all(is_foreign)
    }

    fn wrong_authority(
        &self,
        broker: &ServedCertificate,
        reference: Option<&ServedCertificate>,
        now_s: u64,
    ) -> Option<String> {
        let Some((file, roots)) = &self.ca else {
            let reference = reference?;
            let mut trusted = reference.issuers();
            if reference.is_issued_by(&reference.peer_authorities) {
                trusted.extend_from_slice(&reference.peer_authorities);
            }
            return (!broker.is_issued_by(&trusted)).then(|| {
                format!(
                    "another authority issued it than that of {}; use the same one, or if clients trust both, give their CA file as --ca",
                    reference.node
                )
            });
        };
        let error = verify_server_cert_signed_by_trust_anchor(
            &broker.parsed()?,
            roots,
            &broker.chain[1..],
            UnixTime::since_unix_epoch(Duration::from_secs(now_s)),
            crypto_provider().signature_verification_algorithms.all,
        )
        .err()?;
        Some(format!(
            "the authorities in {} (--ca or FELIX_CA_FILE) do not verify it ({error}); issue it with one of them, and append any intermediate to its file",
            file.display()
        ))
    }

    fn wrong_name(&self, broker: &ServedCertificate, rule: Option<&NameRule>) -> Option<String> {
        const OR_TELL: &str = ", or give the name that clients verify as --server-name";
        if let Some(name) = &self.server_name {
            let source = "which --server-name or FELIX_SERVER_NAME gives";
            return broker.lacks_name(name, source, "");
        }
        match rule? {
            NameRule::Shared(name) => broker.lacks_name(name, "which other brokers share", OR_TELL),
            NameRule::OwnHost => {
                let source = "its host, although other brokers' are for theirs";
                broker.lacks_name(broker.host.as_ref()?, source, OR_TELL)
            }
        }
    }
}

fn is_loopback(name: &str) -> bool {
    name == LOCALHOST || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// The rule by which clients most likely verify these brokers: the first that fits two of them or more.
fn usual_name(brokers: &[ServedCertificate]) -> Option<NameRule> {
    let valid_at = |name: &str| {
        let valid = brokers.iter().filter(|broker| broker.is_valid_for(name));
        valid.count()
    };
    let is_of_one_broker = |name: &str| {
        let mut all = brokers.iter();
        all.any(|broker| broker.node == name || broker.host.as_deref() == Some(name))
    };
    let mut names = Vec::from_iter(brokers.iter().flat_map(ServedCertificate::names));
    names.sort();
    names.dedup();
    // Brokers on one host share its name, which says nothing about the brokers on other hosts.
    names.retain(|name| {
        !is_loopback(name) && (!is_of_one_broker(name) || valid_at(name) == brokers.len())
    });
    let commonest = names.into_iter().max_by_key(|name| valid_at(name));
    if let Some(name) = commonest.filter(|name| valid_at(name) >= 2) {
        return Some(NameRule::Shared(name));
    }
    let is_local = |broker: &ServedCertificate| broker.host.as_deref().is_some_and(is_loopback);
    let has_own_host = |broker: &&ServedCertificate| {
        let host = broker.host.as_deref();
        host.is_some_and(|host| broker.is_valid_for(host))
    };
    let own_host = (brokers.iter().filter(has_own_host).count() >= 2).then_some(NameRule::OwnHost);
    let localhost = (valid_at(LOCALHOST) >= 2).then(|| NameRule::Shared(LOCALHOST.to_owned()));
    if brokers.iter().all(is_local) {
        localhost.or(own_host)
    } else {
        own_host.or(localhost)
    }
}

/// A broker with the authority that most of them have. `None` if each has signed its own certificate.
fn usual_issuer(brokers: &[ServedCertificate]) -> Option<&ServedCertificate> {
    let issuers = Vec::from_iter(brokers.iter().map(ServedCertificate::issuers));
    let sharing = |own: &[Authority]| {
        let is_shared = |theirs: &&Vec<Authority>| own.iter().any(|one| one.is_among(theirs));
        issuers.iter().filter(is_shared).count()
    };
    brokers
        .iter()
        .zip(issuers.iter().map(|own| sharing(own)))
        .filter(|(broker, count)| *count >= 2 || !broker.is_self_signed())
        // Of equals, `max_by_key` takes the last, and the first broker is the more likely to be an old one.
        .rev()
        .max_by_key(|(broker, count)| (*count, broker.is_issued_by(&broker.peer_authorities)))
        .map(|(broker, _)| broker)
}

/// For a handshake that only fetches a broker's certificate. It accepts any, so nothing may be sent over it.
pub fn unverified_client_config() -> Result<ClientConfig, rustls::Error> {
    let provider = crypto_provider();
    let verifier = AcceptAnyServer(provider.signature_verification_algorithms);
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
    Ok(config)
}

#[cfg(test)]
mod tests;
