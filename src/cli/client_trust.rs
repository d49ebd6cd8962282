//! The flags that tell a health check how clients verify the brokers.

use std::path::Path;

use clap::Args;
use felix_uring_protocol::exit::CommandError;
use felix_uring_server::tls::served::ClientTrust;

/// A wait goes on this long although [`ClientTrust::fits_none`], because brokers look for renewed certificates every 30 s.
pub(crate) const RENEWAL_PATIENCE: std::time::Duration = std::time::Duration::from_secs(35);
/// Why a wait ends if [`ClientTrust::fits_none`].
pub(crate) const FITS_NONE: &str = "giving up, because the given authority or name fits none of the brokers; \
    check --ca and --server-name, or unset FELIX_CA_FILE and FELIX_SERVER_NAME if they are those of another cluster";

// The variables are those of `publish` and `consume`.
#[derive(Debug, Default, Args)]
pub(crate) struct TrustArgs {
    /// The clients' CA file, by which a check verifies the brokers [default: the authority that most brokers have]
    #[arg(long, env = "FELIX_CA_FILE", value_name = "FILE")]
    ca: Option<String>,
    /// The name that clients verify at every broker [default: the name that most brokers have]
    #[arg(long, env = "FELIX_SERVER_NAME", value_name = "NAME")]
    server_name: Option<String>,
}

impl TrustArgs {
    /// An empty value counts as none, so that a variable can be switched off for one command.
    pub(crate) fn load(&self) -> Result<ClientTrust, CommandError> {
        let ca = self.ca.as_deref().filter(|file| !file.is_empty());
        let name = self.server_name.as_deref().filter(|name| !name.is_empty());
        ClientTrust::load(ca.map(Path::new), name)
            .map_err(|why| CommandError::usage(format!("--ca or FELIX_CA_FILE: {why}")))
    }
}
