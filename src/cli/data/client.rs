//! The flags with which a command connects, and the exit statuses of what goes wrong then.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use felix_uring_catalog::HostPort;
use felix_uring_catalog::auth::Credential;
use felix_uring_client::{Client, Dialler, Fault, Login, Pool, each_shard};
use felix_uring_server::program::{parse_token, read_token};
use felix_uring_server::tls::CLIENT_ALPN;
use felix_uring_server::tls::admin::{client_config, system_client_config};

use super::{CommandError, Exit, Name, Result};
use crate::manage::seconds;

/// A broker that is silent for so long is taken for dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

// The variables are those of felixctl.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct BrokerArgs {
    /// The client ports of one or more brokers, with commas between them
    #[arg(long, env = "FELIX_BROKERS", value_name = "HOST:PORT", value_delimiter = ',', value_parser = |it: &str| HostPort::parse(it.trim()))]
    pub addr: Vec<HostPort>,
    /// The authority of the brokers' certificates [default: this host's authorities]
    #[arg(long, env = "FELIX_CA_FILE", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The name in those certificates [default: each broker's host]
    #[arg(long, env = "FELIX_SERVER_NAME", value_name = "NAME")]
    server_name: Option<String>,
}

impl BrokerArgs {
    pub(crate) fn dialler(&self) -> Result<Dialler> {
        let tls = self
            .ca
            .as_deref()
            .map_or_else(system_client_config, client_config)
            .map_err(CommandError::usage)?;
        let mut tls = rustls::ClientConfig::clone(&tls);
        tls.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
        Ok(Dialler::new(
            Arc::new(tls),
            self.server_name.clone(),
            IDLE_TIMEOUT,
        ))
    }
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct ClientArgs {
    #[command(flatten)]
    brokers: BrokerArgs,
    /// A token of the tenant. Other users of this host can see a flag, so prefer the variable
    #[arg(long, env = "FELIX_AUTH_TOKEN", hide_env_values = true, value_parser = parse_token)]
    token: Option<Credential>,
    /// A file with the token, in place of --token. It is read again while the command runs
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// How long to keep trying a shard that is not served
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = seconds)]
    timeout: u64,
}

impl ClientArgs {
    /// The cluster as a confirmation names it. Clients are not told its name.
    pub(super) fn place(&self) -> String {
        let addrs = Vec::from_iter(self.brokers.addr.iter().map(HostPort::to_string));
        format!("the cluster at {}", addrs.join(","))
    }

    /// Connects, does `work`, and closes the connections, which ends their subscriptions and polls at once.
    pub(super) async fn with<T>(
        &self,
        name: &Name,
        work: impl AsyncFnOnce(&Client) -> Result<T>,
    ) -> Result<T> {
        let client = self.client(name)?;
        let result = match client.discover().await {
            Ok(_) => work(&client).await,
            Err(fault) => Err(lookup_error(fault)),
        };
        client.close().await;
        result
    }

    fn client(&self, name: &Name) -> Result<Client> {
        let token = match &self.token_file {
            Some(path) => Some(read_token(path)?),
            None => self.token.clone(),
        };
        let token = token.filter(|_| !self.brokers.addr.is_empty()).ok_or_else(|| CommandError::usage(
            "give --addr and --token, or set FELIX_BROKERS and FELIX_AUTH_TOKEN; for a local cluster, source the file env in its directory"))?;
        let pool = Pool::exclusive(self.brokers.dialler()?);
        let login = Login::with_token(&name.tenant, token.expose())?;
        // A pipe can be read only once.
        if let Some(path) = self.token_file.clone().filter(|path| path.is_file()) {
            login.renew_from(move || {
                let token = read_token(&path).ok()?;
                Some(token.expose().to_owned())
            });
        }
        let timeout = Duration::from_secs(self.timeout.max(1));
        Ok(Client::new(
            name.clone(),
            pool,
            login,
            &self.brokers.addr,
            timeout,
        ))
    }
}

/// The error of a command whose status 1 means that a key or a group does not exist.
pub(super) fn lookup_error(fault: Fault) -> CommandError {
    let exit = if fault.is_transient() {
        Exit::Unreachable
    } else {
        Exit::Usage
    };
    let mut error = CommandError::from(fault);
    if error.exit == Exit::Failed {
        error.exit = exit;
    }
    error
}

/// [`each_shard`] for work that fails as a command does.
pub(super) async fn each<S, T>(
    shards: impl IntoIterator<Item = S>,
    work: impl AsyncFn(S) -> Result<T>,
) -> Result<Vec<T>> {
    each_shard(shards, work).await
}
