//! The flags with which a command connects, and the exit statuses of what goes wrong then.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use felix_uring_client::{Client, Dialler, Fault};
use felix_uring_protocol::auth::Credential;
use felix_uring_protocol::catalog::HostPort;
use felix_uring_protocol::wire::client::messages::Auth;
use felix_uring_protocol::wire::client::{ErrorCode, Features, Flags};
use felix_uring_server::tls::admin::{client_config, system_client_config};
use felix_uring_server::tls::CLIENT_ALPN;
use futures_util::{stream, StreamExt, TryStreamExt};

use super::{CommandError, Exit, Name, Result};
use crate::manage::seconds;

/// Shards that are asked at once.
const PARALLEL_SHARDS: usize = 32;
/// A broker that is silent for so long is taken for dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

// The variables are those of felixctl.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct ClientArgs {
    /// The client ports of one or more brokers, with commas between them
    #[arg(long, env = "FELIX_BROKERS", value_name = "HOST:PORT", value_delimiter = ',', value_parser = |it: &str| HostPort::parse(it.trim()))]
    addr: Vec<HostPort>,
    /// The authority of the brokers' certificates [default: this host's authorities]
    #[arg(long, env = "FELIX_CA_FILE", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The name in those certificates [default: each broker's host]
    #[arg(long, env = "FELIX_SERVER_NAME", value_name = "NAME")]
    server_name: Option<String>,
    /// A token of the tenant. Other users of this host can see a flag, so prefer the variable
    #[arg(long, env = "FELIX_AUTH_TOKEN", hide_env_values = true, value_parser = crate::token::credential)]
    token: Option<Credential>,
    /// How long to keep trying a shard that is not served
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = seconds)]
    timeout: u64,
}

impl ClientArgs {
    /// Connects, does `work`, and closes the connections, which ends their subscriptions and polls at once.
    pub(super) async fn with<T>(
        &self,
        name: &Name,
        work: impl AsyncFnOnce(&Client) -> Result<T>,
    ) -> Result<T> {
        let client = self.client(name)?;
        let result = match client.discover().await {
            Ok(()) => work(&client).await,
            Err(fault) => Err(fault.into()),
        };
        client.close().await;
        result
    }

    fn client(&self, name: &Name) -> Result<Client> {
        let token = self.token.as_ref().filter(|_| !self.addr.is_empty()).ok_or_else(|| CommandError::usage(
            "give --addr and --token, or set FELIX_BROKERS and FELIX_AUTH_TOKEN; for a local cluster, source the file env in its directory"))?;
        let tls = self
            .ca
            .as_deref()
            .map_or_else(system_client_config, client_config)
            .map_err(CommandError::usage)?;
        let (low, high) = Features::ALL.to_words();
        let auth = Auth {
            tenant_id: name.tenant.to_string(),
            token: token.expose().to_owned(),
            client_flags: Some(Flags::ALL.bits() & !Flags::EVENT_PUBLISHER.bits()),
            client_features: Some(low),
            client_features_hi: Some(high),
        };
        let mut tls = rustls::ClientConfig::clone(&tls);
        tls.alpn_protocols = vec![CLIENT_ALPN.to_vec()];
        let dialler = Dialler::new(Arc::new(tls), self.server_name.clone(), &auth, IDLE_TIMEOUT)?;
        let timeout = Duration::from_secs(self.timeout.max(1));
        Ok(Client::new(name.clone(), dialler, &self.addr, timeout))
    }
}

impl From<CommandError> for Fault {
    fn from(error: CommandError) -> Self {
        Self::Fatal(Arc::new(error))
    }
}

impl From<Fault> for CommandError {
    fn from(fault: Fault) -> Self {
        let denials = [
            ErrorCode::Unauthenticated,
            ErrorCode::Forbidden,
            ErrorCode::Revoked,
        ];
        if denials.into_iter().any(|code| fault.has_code(code)) {
            return Self::new(
                Exit::Refused,
                format!("{fault}; see `felix-uring token inspect`"),
            );
        }
        let exit = match &fault {
            Fault::Lost(_) => Exit::Unreachable,
            Fault::Untrusted(_) => Exit::Refused,
            Fault::Missing(_) => Exit::Usage,
            Fault::Moved(_) | Fault::Refused(_) | Fault::OutOfRange(_) => Exit::Failed,
            Fault::Fatal(error) => error
                .downcast_ref::<Self>()
                .map_or(Exit::Failed, |own| own.exit),
        };
        Self::new(exit, fault)
    }
}

/// Does `work` for several shards at once, and returns the results in order.
pub(super) async fn each<S, T>(
    shards: impl IntoIterator<Item = S>,
    work: impl AsyncFn(S) -> Result<T>,
) -> Result<Vec<T>> {
    stream::iter(shards)
        .map(|it| work(it))
        .buffered(PARALLEL_SHARDS)
        .try_collect()
        .await
}
