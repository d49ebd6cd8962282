//! Finds an etcd beyond loopback that needs no credentials. Whoever can write to it can add a token key, which defeats
//! all tokens and certificates.

use std::fmt;
use std::net::ToSocketAddrs;
use std::time::Duration;

use felix_uring_catalog::HostPort;
use futures_util::future::join_all;

use super::grpc::Keyspace;
use super::{Client, Settings};

/// How long a member may take to answer the read without credentials. A member that hangs delays a start this long.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an etcd counts as open, with one of its members beyond loopback.
#[derive(Debug)]
pub enum OpenEtcd {
    /// The settings have neither a client certificate nor a user.
    NoCredentials(HostPort),
    /// The settings have credentials, but the member has answered a read without them.
    Answers(HostPort),
}

impl OpenEtcd {
    pub(crate) const REMEDY: &str = "make etcd demand a client certificate and set catalog-ca, catalog-cert and catalog-key, or a password and set \
         catalog-user (\"Closing an open cluster\" in docs/runbooks.md); or set trusted-network = true \
         (FELIX_TRUSTED_NETWORK=true) if only brokers and operators can reach etcd";

    /// Judges the settings alone, so it works while etcd is away.
    pub(crate) fn by_settings(settings: &Settings) -> Option<Self> {
        if settings.cert_and_key.is_some() || settings.user_and_password_file.is_some() {
            return None;
        }
        let member = remote_members(settings).next()?;
        Some(Self::NoCredentials(member.clone()))
    }

    /// Asks each member beyond loopback for the cluster's key, without credentials. A member that is down passes, so
    /// call this once etcd has answered.
    pub(crate) async fn by_probe(settings: &Settings) -> Option<Self> {
        let stranger = &Client::new(Settings {
            cert_and_key: None,
            user_and_password_file: None,
            ..settings.clone()
        });
        let prefix = &settings.url.prefix;
        let probes = remote_members(settings).map(|member| async move {
            let connection = stranger.connect(member).ok()?;
            let read = Keyspace { prefix }.probe();
            connection.call(read, PROBE_TIMEOUT).await.ok()?;
            Some(Self::Answers(member.clone()))
        });
        join_all(probes).await.into_iter().flatten().next()
    }

    pub(crate) fn cause(&self) -> String {
        let cause = match self {
            Self::NoCredentials(member) => {
                format!("etcd at {member} is beyond loopback, and no credentials are set for it")
            }
            Self::Answers(member) => {
                format!("etcd at {member} is beyond loopback, and answers without credentials")
            }
        };
        format!("{cause}, so anybody who reaches it could give themselves access to all records")
    }
}

impl fmt::Display for OpenEtcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause(), Self::REMEDY)
    }
}

/// The members beyond loopback, including names that do not resolve. Resolving a name blocks.
fn remote_members(settings: &Settings) -> impl Iterator<Item = &HostPort> {
    settings.url.endpoints.iter().filter(|member| {
        let addresses = member.to_string().to_socket_addrs();
        !addresses.is_ok_and(|mut all| all.all(|address| address.ip().to_canonical().is_loopback()))
    })
}
