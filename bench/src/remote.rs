//! A cluster that is already running: the flags that address it, and discovery of its layout and settings.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use felix_uring_protocol::wire::client::messages::OwnedKind;
use felix_uring_server::config::AdminArgs;
use serde_json::Value;

use crate::admin;
use crate::client::{
    FelixNames, LoadError, ReadPlan, Target, fetch_layout, trust, trust_this_host,
};
use crate::report::{BrokerFacts, Caveats};

/// A broker's address, and the host name from which it was resolved.
#[derive(Debug, Clone)]
pub(crate) struct HostAddr {
    pub addr: SocketAddr,
    /// `None` if the address was written as numbers.
    host: Option<String>,
}

impl HostAddr {
    pub(crate) fn resolve(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_numeric = text.parse::<SocketAddr>().is_ok();
        let named = text.rsplit_once(':').filter(|_| !is_numeric);
        Ok(Self {
            addr: resolve(text)?,
            host: named.map(|(host, _)| host.into()),
        })
    }
}

/// Resolves `HOST:PORT`. Prefers an IPv4 address, because brokers listen on IPv4 by default.
pub(crate) fn resolve(text: &str) -> Result<SocketAddr, String> {
    let found = text
        .trim()
        .to_socket_addrs()
        .map_err(|error| format!("{error}; write HOST:PORT"))?;
    let addr = found.min_by_key(SocketAddr::is_ipv6);
    Ok(addr.ok_or("the name has no address")?)
}

/// The name that a server's certificate must carry.
#[derive(Debug, Clone)]
pub(crate) enum ServerName {
    /// The same for all servers.
    Fixed(String),
    /// The host name from which the server's address was resolved, or else its IP address.
    Host(BTreeMap<SocketAddr, String>),
}

/// Reads `--server-name`, which is empty to ask for each server's host.
impl From<&str> for ServerName {
    fn from(name: &str) -> Self {
        match name {
            "" => Self::Host(BTreeMap::new()),
            name => Self::Fixed(name.into()),
        }
    }
}

impl ServerName {
    /// An address with several host names keeps the first, so the user's spelling wins over a broker's.
    fn add_hosts(&mut self, resolved: &[HostAddr]) {
        let Self::Host(hosts) = self else { return };
        for HostAddr { addr, host } in resolved {
            if let Some(host) = host {
                hosts.entry(*addr).or_insert_with(|| host.clone());
            }
        }
    }

    pub(crate) fn at(&self, addr: SocketAddr) -> String {
        match self {
            Self::Fixed(name) => name.clone(),
            Self::Host(hosts) => hosts
                .get(&addr)
                .cloned()
                .unwrap_or_else(|| addr.ip().to_string()),
        }
    }
}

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

/// Where the shards of a stream or cache are.
pub(crate) struct Layout {
    /// The client address that each node advertises.
    pub brokers: BTreeMap<String, Option<SocketAddr>>,
    /// The node id of each shard's owner.
    pub owners: Vec<Option<String>>,
    /// The addresses of `brokers`, with their host names.
    pub advertised: Vec<HostAddr>,
}

impl Layout {
    pub(crate) fn owner_addrs(&self) -> impl Iterator<Item = Option<SocketAddr>> + '_ {
        self.owners
            .iter()
            .map(|owner| *self.brokers.get(owner.as_ref()?)?)
    }

    /// For each shard of each target (an address that the load is sent to), the node at that address and whether it
    /// forwards. `None` if no node advertises the address, as behind a load balancer.
    fn paths(&self, targets: &[Target]) -> Option<Vec<(&str, bool)>> {
        let mut paths = Vec::new();
        for target in targets {
            let (node, _) = self
                .brokers
                .iter()
                .find(|(_, addr)| **addr == Some(target.addr))?;
            for shard in &target.shards {
                paths.push((
                    node.as_str(),
                    self.owners.get(*shard as usize)?.as_ref()? != node,
                ));
            }
        }
        Some(paths)
    }

    /// Targets among at most `most` of `addrs`, each with the shards that it has to forward. A shard goes to its owner
    /// only if there is no other address.
    fn forwarding(&self, addrs: &[SocketAddr], most: usize) -> Vec<Target> {
        let foreign = |&addr| {
            let shards = (0..)
                .zip(self.owner_addrs())
                .filter(|it| it.1 != Some(addr));
            Target {
                addr,
                shards: shards.map(|it| it.0).collect(),
            }
        };
        let mut targets = Vec::from_iter(addrs.iter().map(foreign));
        targets.retain(|it| !it.shards.is_empty());
        let targets = connected(&targets, most);
        let addr = targets.first().map_or(addrs[0], |it| it.addr);
        match targets.iter().all(|it| it.addr == addr) {
            true => vec![Target {
                addr,
                shards: (0..self.owners.len() as u32).collect(),
            }],
            false => targets.to_vec(),
        }
    }

    /// The share of the publishes that are forwarded, if each target gets equally many for each of its shards.
    pub(crate) fn forwarded_share(&self, targets: &[Target]) -> Option<f64> {
        let paths = self.paths(targets)?;
        Some(paths.iter().filter(|it| it.1).count() as f64 / paths.len() as f64)
    }

    pub(crate) fn mode(&self, targets: &[Target]) -> &'static str {
        match self.paths(targets) {
            None => "unknown",
            Some(paths) if paths.iter().all(|(_, forwards)| *forwards) => "forward",
            Some(paths) if paths.iter().any(|(_, forwards)| *forwards) => "mixed",
            Some(_) => "direct",
        }
    }

    pub(crate) fn role(&self, node: &str, targets: &[Target]) -> &'static str {
        let owns = self.owners.iter().flatten().any(|owner| owner == node);
        match (
            owns,
            self.paths(targets)
                .map(|paths| paths.contains(&(node, true))),
        ) {
            (true, Some(true)) => "both",
            (true, _) => "owner",
            (false, Some(true)) => "ingress",
            (false, Some(false)) => "idle",
            (false, None) => "unknown",
        }
    }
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

/// The first `connections` targets, since each needs a connection of its own. Warns if that leaves some out.
pub(crate) fn connected(targets: &[Target], connections: usize) -> &[Target] {
    if connections < targets.len() {
        eprintln!(
            "felix-bench: warning: --connections {connections} reaches only that many of {} brokers",
            targets.len()
        );
    }
    &targets[..connections.min(targets.len())]
}

/// One target for each owner, with its shards. `owners` has the owner's address for each shard.
pub(crate) fn direct_targets(owners: impl IntoIterator<Item = SocketAddr>) -> Vec<Target> {
    let mut targets: Vec<Target> = Vec::new();
    for (shard, addr) in (0..).zip(owners) {
        match targets.iter_mut().find(|target| target.addr == addr) {
            Some(target) => target.shards.push(shard),
            None => targets.push(Target {
                addr,
                shards: vec![shard],
            }),
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_server_name_a_certificate_must_carry_the_host_as_it_was_written() {
        let written = ["localhost:1", "127.0.0.1:2"].map(|text| HostAddr::resolve(text).unwrap());
        for (flag, names) in [("", ["localhost", "127.0.0.1"]), ("fixed", ["fixed"; 2])] {
            let mut name = ServerName::from(flag);
            name.add_hosts(&written);
            assert_eq!(written.each_ref().map(|it| name.at(it.addr)), names);
        }
    }

    #[test]
    fn an_address_that_no_broker_advertises_is_not_guessed_at() {
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let layout = Layout {
            brokers: [("a".into(), Some(addr(1))), ("b".into(), Some(addr(2)))].into(),
            owners: vec![Some("a".into())],
            advertised: Vec::new(),
        };
        for (port, mode, role) in [
            (1, "direct", "idle"),
            (2, "forward", "ingress"),
            (3, "unknown", "unknown"),
        ] {
            let targets = [Target {
                addr: addr(port),
                shards: vec![0],
            }];
            assert_eq!(
                (layout.mode(&targets), layout.role("b", &targets)),
                (mode, role)
            );
        }
    }

    #[test]
    fn every_shard_is_reached_and_through_its_owner_only_if_there_is_no_other_address() {
        let [a, b, c] = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let layout = Layout {
            brokers: [("a", a), ("b", b), ("c", c)]
                .map(|(name, addr)| (name.into(), Some(addr)))
                .into(),
            owners: ["a", "b", "c", "a"].map(|it| Some(it.into())).into(),
            advertised: Vec::new(),
        };
        for (addrs, most, shards, share) in [
            (&[a, b, c][..], 9, "[[1, 2], [0, 2, 3], [0, 1, 3]]", 1.0),
            (&[a, b, c], 2, "[[1, 2], [0, 2, 3]]", 1.0),
            (&[b, c], 1, "[[0, 1, 2, 3]]", 0.75),
            (&[a, a], 9, "[[0, 1, 2, 3]]", 0.5),
        ] {
            let targets = layout.forwarding(addrs, most);
            assert_eq!(
                format!("{:?}", Vec::from_iter(targets.iter().map(|it| &it.shards))),
                shards
            );
            assert_eq!(layout.forwarded_share(&targets), Some(share));
        }
    }
}
