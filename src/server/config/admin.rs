//! The TLS and token settings of the admin port, for the broker and for the CLI commands that connect to it.

use std::path::PathBuf;

use super::Config;
use super::error::{ConfigError, from_tls};
use super::gather::about;
use super::read::ValueReader;
use crate::tls::{ClientCertSource, ClientTls, PeerTls, TlsFault, admin};

#[derive(Debug, Clone, Default)]
pub(crate) struct AdminSettings {
    pub cert_and_key: Option<[PathBuf; 2]>,
    pub token_file: Option<PathBuf>,
    /// The CA with which CLI commands verify an admin port's certificate. The broker itself does not need it.
    pub ca: Option<PathBuf>,
}

pub(super) fn read_admin(reader: &ValueReader) -> AdminSettings {
    AdminSettings {
        cert_and_key: reader.together(["admin-cert", "admin-key"]),
        token_file: reader.path("admin-token-file"),
        ca: reader.path("admin-ca"),
    }
}

impl AdminSettings {
    pub(crate) fn load_tls(
        &self,
        peers: Option<&PeerTls>,
        now_s: u64,
    ) -> Result<Option<ClientTls>, Vec<TlsFault>> {
        let load = |[cert, key]: [PathBuf; 2]| {
            ClientTls::load_beside(&ClientCertSource::Files { cert, key }, peers, now_s)
        };
        self.cert_and_key.clone().map(load).transpose()
    }
}

/// Checks the admin port's certificate, key, token and CA files by loading them, and that the port is not left open.
pub(super) fn check(
    config: &Config,
    now_s: u64,
    errors: &mut Vec<ConfigError>,
    warnings: &mut Vec<String>,
) {
    let settings = &config.admin;
    for fault in settings.load_tls(None, now_s).err().unwrap_or_default() {
        let key = match &settings.cert_and_key {
            Some([cert, key]) if fault.file == *key && cert != key => "admin-key",
            _ => "admin-cert",
        };
        errors.push(from_tls(key, fault));
    }
    if let Some(Err(why)) = settings.token_file.as_deref().map(admin::read_tokens) {
        let remedy = "make one with `openssl rand -hex 32`";
        errors.push(about(&config.values, "admin-token-file", &why, remedy));
    }
    if let Some(Err(why)) = settings.ca.as_deref().map(admin::client_config) {
        let remedy = "name the authority of admin-cert";
        errors.push(about(&config.values, "admin-ca", &why, remedy));
    }
    if config.trusts_network || config.admin_listen.ip().to_canonical().is_loopback() {
        return;
    }
    if settings.token_file.is_none() {
        errors.push(about(
            &config.values,
            "admin-listen",
            "is beyond loopback, and would show the catalog to anybody without credentials",
            "set admin-token-file to a file with a token from `openssl rand -hex 32` (docs/access.md), or set \
             trusted-network = true (FELIX_TRUSTED_NETWORK=true) if only operators can reach the port",
        ));
    } else if settings.cert_and_key.is_none() {
        warnings.push(
            "the admin token crosses the network unencrypted; set admin-cert and admin-key"
                .to_owned(),
        );
    }
}

/// How a command reaches protected admin ports.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct AdminArgs {
    /// Authorities that issue the certificates of admin ports; if given, the command connects over TLS
    #[arg(long, value_name = "PATH", env = "FELIX_ADMIN_CA")]
    pub admin_ca: Option<PathBuf>,
    /// File whose first line is the token of the admin ports
    #[arg(long, value_name = "PATH", env = "FELIX_ADMIN_TOKEN_FILE")]
    pub admin_token_file: Option<PathBuf>,
}
