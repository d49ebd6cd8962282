//! Requests to brokers' admin ports. Those that `--admin` names get the token and CA of the command line. The brokers
//! that this tool starts have open ports.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ArgMatches;
use felix_uring_server::admin::{self, AdminClient, BrokerStatus, HttpResponse};
use felix_uring_server::config::AdminArgs;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// The client for the ports of `--admin`, and each port as it was written: its certificate must carry that name.
static NAMED: OnceLock<(AdminClient, HashMap<SocketAddr, String>)> = OnceLock::new();

/// Reads the token and the CA, if `matches` has `--admin`.
pub(crate) fn configure(access: &AdminArgs, matches: &ArgMatches) -> Result<(), String> {
    if let Some((addrs, hosts)) = matches
        .get_many::<SocketAddr>("admin")
        .zip(matches.get_raw("admin"))
    {
        let hosts = hosts.map(|it| it.to_string_lossy().trim().to_owned());
        let client = AdminClient::new(access)?;
        NAMED.get_or_init(|| (client, addrs.copied().zip(hosts).collect()));
    }
    Ok(())
}

pub(crate) fn get(addr: SocketAddr, path: &str, timeout: Duration) -> Result<HttpResponse> {
    let answer = match NAMED
        .get()
        .and_then(|(client, hosts)| Some((client, hosts.get(&addr)?)))
    {
        Some((client, host)) => client.get(host, addr, path, timeout)?,
        None => admin::get(addr, path, timeout)?,
    };
    if let Some(why) = answer.refusal() {
        bail!("{addr} refuses: {why}");
    }
    Ok(answer)
}

/// Fetches `/status`.
pub(crate) fn status(addr: SocketAddr, timeout: Duration) -> Result<BrokerStatus> {
    let answer = get(addr, "/status", timeout)?;
    ensure!(
        answer.status == 200,
        "{addr} answered /status with {}",
        answer.status
    );
    let status = serde_json::from_str::<BrokerStatus>(&answer.body).ok();
    status
        .filter(|status| !status.node_id.is_empty())
        .with_context(|| format!("{addr} is not a broker's admin port"))
}
