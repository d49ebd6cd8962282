//! `gateway`: the flags, certificate and signals of the HTTP gateway.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::builder::{BoolishValueParser, RangedU64ValueParser};
use clap::{ArgAction, Args};
use felix_uring_gateway::{Config, Limits};
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_protocol::units::parse_size;
use felix_uring_server::program::signals;
use felix_uring_server::tls::{CertEvent, CertWatch, ClientCertSource, ClientTls, TlsFault};
use tokio::sync::watch;

use crate::data::BrokerArgs;
use crate::manage::seconds;
use crate::now_s;

pub(super) const HELP: &str = "Examples:\n  \
    # On this host, with the variables of the shell commands\n  \
    felix-uring gateway\n\n  \
    # For other hosts\n  \
    felix-uring gateway --listen 0.0.0.0:8443 --tls-cert cert.pem --tls-key key.pem\n\n\
    The gateway has no token of its own: each request brings one. It prints its URL once it\n\
    listens, and describes itself at /openapi.json. SIGTERM finishes the requests in flight.";

/// A put of the largest value takes this much.
const LEAST_BUFFERED_BYTES: u64 = 32 << 20;

#[derive(Debug, Args)]
pub(super) struct GatewayArgs {
    /// Where to serve HTTP. Beyond loopback it needs --tls-cert or --trusted-network
    #[arg(
        long,
        env = "FELIX_GATEWAY_LISTEN",
        value_name = "IP:PORT",
        default_value = "127.0.0.1:5080"
    )]
    listen: SocketAddr,
    /// Serve HTTPS with this certificate and its intermediates. A renewed file is used within 30 s
    #[arg(
        long,
        env = "FELIX_GATEWAY_TLS_CERT",
        value_name = "FILE",
        requires = "tls_key"
    )]
    tls_cert: Option<PathBuf>,
    /// The private key of --tls-cert
    #[arg(
        long,
        env = "FELIX_GATEWAY_TLS_KEY",
        value_name = "FILE",
        requires = "tls_cert"
    )]
    tls_key: Option<PathBuf>,
    /// Allow plain HTTP beyond loopback, where anybody on the path can read the callers' tokens
    #[arg(long, env = "FELIX_TRUSTED_NETWORK", action = ArgAction::SetTrue, value_parser = BoolishValueParser::new())]
    trusted_network: bool,
    /// How long to keep trying a shard that is not served
    #[arg(long, env = "FELIX_GATEWAY_TIMEOUT", value_name = "TIME", default_value = "15s", value_parser = seconds)]
    timeout: u64,
    /// Connections of callers
    #[arg(long, env = "FELIX_GATEWAY_MAX_CONNECTIONS", value_name = "N", default_value_t = 10_000, value_parser = count(), help_heading = "Limits")]
    max_connections: usize,
    /// Pairs of a token and a stream, group or cache. Beyond it, the longest unused ones are dropped
    #[arg(long, env = "FELIX_GATEWAY_MAX_SESSIONS", value_name = "N", default_value_t = 10_000, value_parser = count(), help_heading = "Limits")]
    max_sessions: usize,
    /// Polls that wait for their answers
    #[arg(long, env = "FELIX_GATEWAY_MAX_POLLS", value_name = "N", default_value_t = 8000, value_parser = count(), help_heading = "Limits")]
    max_polls: usize,
    /// Shards in which polls wait, counted once for each token and group
    #[arg(long, env = "FELIX_GATEWAY_MAX_WATCHED_SHARDS", value_name = "N", default_value_t = 100_000, value_parser = count(), help_heading = "Limits")]
    max_watched_shards: usize,
    /// Open event streams. Each has a connection of its own to each broker
    #[arg(long, env = "FELIX_GATEWAY_MAX_EVENT_STREAMS", value_name = "N", default_value_t = 256, value_parser = count(), help_heading = "Limits")]
    max_event_streams: usize,
    /// Other connections to each broker, for each tenant. One carries the requests of up to 96 sessions
    #[arg(long, env = "FELIX_GATEWAY_MAX_BROKER_CONNECTIONS", value_name = "N", default_value_t = 256, value_parser = count(), help_heading = "Limits")]
    max_broker_connections: usize,
    /// Memory for the bodies of requests and answers
    #[arg(long, env = "FELIX_GATEWAY_MAX_BUFFERED_BYTES", value_name = "SIZE", default_value = "128MiB", value_parser = buffered_bytes, help_heading = "Limits")]
    max_buffered_bytes: usize,
    #[command(flatten)]
    brokers: BrokerArgs,
}

fn count() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=1_000_000)
}

fn buffered_bytes(text: &str) -> Result<usize, String> {
    match parse_size(text).map_err(|error| error.to_string())? {
        ..LEAST_BUFFERED_BYTES => {
            Err("must be at least 32MiB, which the largest request takes".into())
        }
        bytes => Ok(bytes as usize),
    }
}

pub(super) fn run(args: &GatewayArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let config = args.config()?;
    felix_uring_server::preflight::raise_soft_limits();
    let (stop, is_stopping) = watch::channel(false);
    signals::on_first(move |_| {
        tracing::info!("stopping once the requests in flight are answered");
        stop.send_replace(true);
    })?;
    let unusable = |error| {
        CommandError::usage(format!(
            "--listen {}: {error}; choose another address",
            args.listen
        ))
    };
    let listener = felix_uring_gateway::bind(args.listen).map_err(unusable)?;
    let addr = listener.local_addr().map_err(unusable)?;
    let scheme = if config.tls.is_some() {
        "https"
    } else {
        "http"
    };
    writeln!(out, "{scheme}://{addr}")
        .and_then(|()| out.flush())
        .map_err(output_error)?;
    felix_uring_gateway::serve(listener, config, is_stopping).map_err(CommandError::failed)?;
    Ok(Exit::Done)
}

impl GatewayArgs {
    fn config(&self) -> Result<Config, CommandError> {
        if self.brokers.addr.is_empty() {
            return Err(CommandError::usage(
                "give --addr, or set FELIX_BROKERS; for a local cluster, source the file env in its directory",
            ));
        }
        let tls = self.tls_cert.clone().zip(self.tls_key.clone());
        let is_local = self.listen.ip().to_canonical().is_loopback();
        if !is_local && tls.is_none() && !self.trusted_network {
            return Err(CommandError::usage(format!(
                "--listen {} is beyond loopback, where tokens would cross the network unencrypted; give --tls-cert and \
                 --tls-key, or --trusted-network (FELIX_TRUSTED_NETWORK=true) behind a proxy that ends TLS",
                self.listen
            )));
        }
        Ok(Config {
            brokers: self.brokers.addr.iter().map(ToString::to_string).collect(),
            dialler: self.brokers.dialler()?,
            timeout: Duration::from_secs(self.timeout.max(1)),
            tls: tls.map(|(cert, key)| load_tls(cert, key)).transpose()?,
            limits: Limits {
                connections: self.max_connections,
                sessions: self.max_sessions,
                polls: self.max_polls,
                watched_shards: self.max_watched_shards,
                event_streams: self.max_event_streams,
                broker_connections: self.max_broker_connections,
                buffered_bytes: self.max_buffered_bytes,
            },
        })
    }
}

fn listed(faults: &[TlsFault]) -> String {
    Vec::from_iter(faults.iter().map(ToString::to_string)).join("\n")
}

fn load_tls(cert: PathBuf, key: PathBuf) -> Result<Arc<rustls::ServerConfig>, CommandError> {
    let tls = ClientTls::load(&ClientCertSource::Files { cert, key }, now_s());
    let tls = tls.map_err(|faults| CommandError::usage(listed(&faults)))?;
    for warning in tls.warnings() {
        tracing::warn!("{warning}");
    }
    if let Some(files) = tls.watch(Instant::now()) {
        let thread = std::thread::Builder::new().name("certificate".into());
        thread
            .spawn(move || renew_certificate(files))
            .map_err(CommandError::failed)?;
    }
    Ok(Arc::clone(tls.without_alpn()))
}

fn renew_certificate(mut files: CertWatch) {
    loop {
        std::thread::sleep(files.due().saturating_duration_since(Instant::now()));
        match files.poll(Instant::now(), now_s()) {
            Some(CertEvent::Replaced { .. }) => tracing::info!("a renewed certificate is in use"),
            Some(CertEvent::Kept(faults)) => {
                tracing::warn!("the old certificate stays in use: {}", listed(&faults))
            }
            None => {}
        }
    }
}
