//! A cluster that is already running: the flags that address it, and discovery of its layout and settings.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use felix_uring_protocol::wire::client::messages::OwnedKind;
use felix_uring_server::config::AdminArgs;
use serde_json::Value;

use crate::admin;
use crate::client::{
    FelixNames, HostAddr, Layout, LoadError, ReadPlan, Target, direct_targets, fetch_layout,
    resolve, trust, trust_this_host,
};
use crate::report::{BrokerFacts, Caveats};

#[derive(Debug, Clone, Args)]
pub(crate) struct RemoteArgs {
    /// Client addresses of a running cluster, separated by commas
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = HostAddr::resolve, requires = "token")]
    pub addr: Vec<HostAddr>,
    /// CA file of the running cluster [default: this host's authorities]
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Token for the running cluster
    #[arg(long, env = "FELIX_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Admin addresses of the running brokers, from which their settings are read
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = resolve)]
    pub admin: Vec<SocketAddr>,
    #[command(flatten)]
    pub admin_access: AdminArgs,
    /// Tenant of the token
    #[arg(long, default_value = "t1", value_name = "NAME")]
    pub tenant: String,
    /// Namespace in the running cluster
    #[arg(long, default_value = "default", value_name = "NAME")]
    pub namespace: String,
    /// Stream of the running cluster; required with --addr. Its first shard is used
    #[arg(
        long,
        default_value = "events",
        hide_default_value = true,
        value_name = "NAME"
    )]
    pub stream: String,
    /// Name in the running brokers' certificates; beside a full NAME the default is each broker's host
    #[arg(long, default_value = "localhost", value_name = "NAME")]
    pub server_name: String,
}

pub(crate) struct Remote {
    pub plan: ReadPlan,
    pub layout: Layout,
    /// The addresses of `--addr` at which a broker answered.
    pub addrs: Vec<SocketAddr>,
    pub admins: Vec<(BrokerFacts, SocketAddr)>,
}

impl Remote {
    pub(crate) fn connect(args: &RemoteArgs, kind: OwnedKind) -> Result<Self, LoadError> {
        let (Some(first), Some(token)) = (args.addr.first(), &args.token) else {
            return Err(LoadError::setup("--addr needs --token"));
        };
        felix_uring_server::preflight::raise_soft_limits();
        let setup = |error| LoadError::Setup(format!("{error:#}"));
        let mut plan = ReadPlan {
            addr: first.addr,
            server_name: args.server_name.as_str().into(),
            tls: args
                .ca
                .as_deref()
                .map_or_else(trust_this_host, trust)
                .map_err(setup)?,
            names: FelixNames {
                tenant: args.tenant.clone(),
                namespace: args.namespace.clone(),
                stream: args.stream.clone(),
                token: token.trim().into(),
            },
        };
        plan.server_name.add_hosts(&args.addr);
        let last = args.addr.last().map(|it| it.addr);
        let (mut addrs, mut layout) = (Vec::new(), None);
        for &HostAddr { addr, .. } in &args.addr {
            plan.addr = addr;
            match fetch_layout(&plan, kind) {
                Err(error @ LoadError::Unreachable { .. })
                    if layout.is_some() || last != Some(addr) =>
                {
                    eprintln!("felix-bench: warning: {error}; going on without it");
                }
                answer => {
                    let found = answer?;
                    plan.server_name.add_hosts(&found.advertised);
                    layout = Some(found);
                    addrs.push(addr);
                }
            }
        }
        let layout = layout
            .filter(|layout| !layout.owners.is_empty())
            .ok_or_else(|| {
                let kind = if kind == OwnedKind::Stream {
                    "stream"
                } else {
                    "cache"
                };
                LoadError::Refused(format!(
                    "there is no {kind} {:?}; create it, or name one with --{kind} or in full",
                    args.stream
                ))
            })?;
        plan.addr = addrs[0];
        let admins = ask_admins(&args.admin).map_err(setup)?;
        let (asked, brokers) = (admins.len(), layout.brokers.len());
        if (1..brokers).contains(&asked) {
            eprintln!(
                "felix-bench: warning: the brokers' figures and the advice cover only {asked} of {brokers} brokers; give all to --admin"
            );
        }
        Ok(Self {
            plan,
            layout,
            addrs,
            admins,
        })
    }

    /// The brokers to send to: with `direct`, each owner for its own shards; otherwise each of `addrs` for all shards.
    pub(crate) fn targets(&self, direct: bool) -> Result<Vec<Target>, LoadError> {
        if !direct {
            let shards = 0..self.layout.owners.len() as u32;
            return Ok(self
                .addrs
                .iter()
                .map(|&addr| Target {
                    addr,
                    shards: shards.clone().collect(),
                })
                .collect());
        }
        if let Some(shard) = self.layout.owner_addrs().position(|addr| addr.is_none()) {
            let why = format!("shard {shard} has no owner with an address");
            return Err(LoadError::Refused(why));
        }
        Ok(direct_targets(self.layout.owner_addrs().flatten()))
    }

    /// The brokers to which `connections` connections send so that every publish is forwarded.
    pub(crate) fn forwarding_targets(&self, connections: usize) -> Vec<Target> {
        self.layout.forwarding(&self.addrs, connections)
    }

    /// The number of cores of each broker; 0 unless all queried brokers report the same number.
    pub(crate) fn cores_per_broker(&self) -> u64 {
        let cores = self.admins.iter().map(|(facts, _)| facts.cores);
        cores.reduce(|a, b| if a == b { a } else { 0 }).unwrap_or(0)
    }

    /// The stream's replica count and consistency, from the admin port of a broker that holds one of its shards.
    pub(crate) fn replication(&self) -> Option<(u64, String)> {
        let names = &self.plan.names;
        let name = [&names.tenant, &names.namespace, &names.stream].map(|it| escape(it));
        self.admins.iter().find_map(|(facts, addr)| {
            let led = self
                .layout
                .owners
                .iter()
                .position(|owner| owner.as_ref() == Some(&facts.node_id));
            let path = format!("/shards/stream/{}/{}", name.join("/"), led.unwrap_or(0));
            // The admin port answers HTTP 202 until the shard's core has responded, which can take a second.
            let answer = (0..100)
                .map_while(|_| {
                    std::thread::sleep(Duration::from_millis(100));
                    admin::get(*addr, &path, admin::TIMEOUT).ok()
                })
                .find(|answer| answer.status != 202)?;
            let log = &serde_json::from_str::<Value>(&answer.body).ok()?["log"];
            Some((
                log["replicas"].as_u64()?,
                log["consistency"].as_str()?.into(),
            ))
        })
    }

    pub(crate) fn facts(&self) -> Vec<BrokerFacts> {
        self.admins.iter().map(|(facts, _)| facts.clone()).collect()
    }

    /// Caveats that name the `unknown` fields of a report, and its core count if the brokers did not tell one.
    pub(crate) fn caveats(&self, unknown: &[&str], warnings: Vec<String>) -> Caveats {
        let mut unknown = Vec::from_iter(unknown.iter().map(ToString::to_string));
        if self.cores_per_broker() == 0 {
            unknown.push("workload.cores_per_broker".into());
        }
        Caveats {
            unknown,
            unverified: None,
            warnings,
        }
    }
}

/// The brokers that answer at these admin ports. It is an error only if none does.
fn ask_admins(addrs: &[SocketAddr]) -> anyhow::Result<Vec<(BrokerFacts, SocketAddr)>> {
    let mut admins = Vec::new();
    for addr in addrs {
        match BrokerFacts::fetch(*addr) {
            Ok(facts) => admins.push((facts, *addr)),
            Err(error) if admins.is_empty() && addrs.last() == Some(addr) => return Err(error),
            Err(error) => eprintln!("felix-bench: warning: {error}; going on without it"),
        }
    }
    Ok(admins)
}

fn escape(name: &str) -> String {
    let escaped =
        name.bytes().map(
            |byte| match byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
                true => char::from(byte).to_string(),
                false => format!("%{byte:02X}"),
            },
        );
    escaped.collect()
}
