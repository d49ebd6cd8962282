//! `check`: can this host run the broker, and would the broker serve clients with these settings?

use std::io::Write;

use clap::Args;
use felix_uring_catalog::HostPort;
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_server::config::{self, Config, HostArgs, Loaded, ServeArgs};
use felix_uring_server::deployment;
use felix_uring_server::lifecycle::{identity, preflight_report};
use felix_uring_server::preflight::{self, PreflightReport};
use felix_uring_server::tls::served::{ClientTrust, ServedCertificate};

use super::client_trust::TrustArgs;
use super::manage::client_ports;
use super::remote::link::Dialler;

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    # Everything a broker with one core needs\n  \
    felix-uring check\n\n  \
    # As it will be run: four cores, and the disk the logs will be on\n  \
    felix-uring check --cores 4 --data-dir /var/lib/felix\n\n  \
    # With the settings of a broker: also its certificates, its ports and its catalog\n  \
    felix-uring check --config /etc/felix-uring/broker.toml\n\n  \
    # Only what is wrong, for a script\n  \
    felix-uring check --json | jq '.checks[] | select(.status != \"ok\")'\n\n\
    It takes every flag and variable of `serve`; without --config none is required.\n\
    A failed check gives exit status 6: the broker would not start, or would not serve clients.\n\
    A warning stops nothing. Ports that the running broker of --data-dir holds count as free.")]
pub(super) struct CheckArgs {
    #[command(flatten)]
    settings: HostArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    trust: TrustArgs,
}

/// Looks at the host and prints every check.
pub(super) fn run(args: &CheckArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    // `serve` raises them too, so what it could raise by itself is not missing.
    preflight::raise_soft_limits();
    let (settings, environment) = (&args.settings.0, Config::process_environment());
    let whole = Config::resolve(settings, &environment);
    let is_whole = whole.is_ok();
    let config = match settings.config {
        Some(_) => whole,
        None => Config::resolve_partial(settings, &environment),
    };
    let config = config.map_err(CommandError::usage)?;
    let mut report = preflight_report(&config);
    let loaded = is_whole.then(|| load(settings, &environment));
    if let Some(loaded) = &loaded {
        report.add_configuration(loaded.as_ref().err().cloned());
        for warning in config::overridden_catalog(settings, &environment) {
            eprintln!("warning: {warning}");
        }
    }
    deployment::check_listeners(&mut report, &config, is_whole);
    let cluster = deployment::check_catalog(&mut report, &config);
    if let (Some(Ok(loaded)), Some(view)) = (&loaded, &cluster) {
        compare_certificate(&mut report, loaded, view, &args.trust.load()?);
        // A broker that has joined knows the cluster's CA, and its settings are checked against that.
        if !view.nodes.contains_key(&loaded.config.node_id) {
            let refusal = refusal_by_peers(loaded, view)?;
            deployment::add_peer_certificate(&mut report, refusal.as_deref());
        }
    }
    let text = if args.json {
        report.to_json() + "\n"
    } else {
        report.to_text()
    };
    write!(out, "{text}").map_err(output_error)?;
    Ok(if report.ok {
        Exit::Done
    } else {
        Exit::HostUnfit
    })
}

/// The error is the first thing that `serve --check-config` objects to.
fn load(settings: &ServeArgs, environment: &[(String, String)]) -> Result<Loaded, String> {
    let first_line = |refusal: String| refusal.lines().next().unwrap_or_default().to_owned();
    let loaded = config::load(settings, environment, super::now_s())
        .map_err(|errors| first_line(errors.to_string()))?;
    identity::check(&loaded.config, &loaded.catalog.catalog)
        .map_err(|error| first_line(error.to_string()))?;
    Ok(loaded)
}

/// Judges this broker's certificate beside those of the running brokers, so that it is mended before the broker gets
/// shards. Brokers whose client ports cannot be reached from here are left out.
fn compare_certificate(
    report: &mut PreflightReport,
    loaded: &Loaded,
    view: &View,
    trust: &ClientTrust,
) {
    let me = &loaded.config.node_id;
    let address = client_address(&loaded.config, view);
    let host = address.as_ref().map(HostPort::host);
    let own =
        ServedCertificate::configured(me.as_str(), host, &loaded.client_tls, &loaded.peer_tls);
    let (mut brokers, _) = client_ports::visit(view, |id| id != me);
    for other in &mut brokers {
        other.share_peer_authorities(&own);
    }
    let others = brokers.len();
    brokers.push(own);
    let refusals = trust.refusals(&brokers, super::now_s());
    let refusal = refusals.iter().find(|(node, _)| node == me.as_str());
    let message = refusal.map(|(_, message)| message.as_str());
    deployment::add_client_certificate(report, others, message);
}

/// Makes a handshake with each running broker, as this one would. Returns the first refusal.
fn refusal_by_peers(loaded: &Loaded, view: &View) -> Result<Option<String>, CommandError> {
    let dialler = Dialler::start(loaded.config.node_id.clone(), &loaded.peer_tls)
        .map_err(CommandError::failed)?;
    let running = (view.nodes.iter()).filter(|(id, _)| view.live.contains_key(*id));
    Ok(std::thread::scope(|scope| {
        let dialler = &dialler;
        let handshakes = Vec::from_iter(
            running.map(|(id, node)| scope.spawn(move || dialler.tls_refusal(id, &node.internal))),
        );
        handshakes
            .into_iter()
            .find_map(|handshake| handshake.join().ok()?)
    }))
}

/// Where clients will be told to find this broker.
fn client_address(config: &Config, view: &View) -> Option<HostPort> {
    let listener = config.client_listen.to_string();
    let registered = view.nodes.get(&config.node_id);
    let address = config
        .text("client-advertise")
        .or(registered.map(|node| node.client.as_str()));
    HostPort::parse(address.unwrap_or(&listener)).ok()
}
