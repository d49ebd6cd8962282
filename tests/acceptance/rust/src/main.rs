//! Calls every method of the published Rust client that talks to a broker, and checks what it returns.
//!
//!     every-method CLUSTER.json
//!
//! CLUSTER.json holds the first line of output of `cluster up --shards N --json`. Each broker in turn is the only
//! bootstrap address. Requests that any broker can forward to the leader are sent to that address; requests that only a
//! leader serves are sent to the leader.

/// `call!(client.method(a, b))` adds tenant and namespace, and awaits.
macro_rules! call {
    ($client:ident . $method:ident ($($arg:expr),*)) => {
        anyhow::Context::context(
            $client.$method(crate::TENANT, crate::NAMESPACE, $($arg),*).await,
            concat!(stringify!($method), " at ", file!(), ":", line!()),
        )?
    };
}

mod caches;
#[cfg(not(feature = "preview"))]
mod closed;
mod connections;
mod failover;
mod groups;
#[cfg(feature = "preview")]
mod preview;
mod streams;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
#[cfg(not(feature = "preview"))]
use felix_client::{Client, ClusterClient};
use felix_client::{ClientConfig, ShardKind, quic_client_config, root_store_from_pem_file};
#[cfg(feature = "preview")]
use preview::{Client, ClusterClient};
use serde_json::Value;

const TENANT: &str = "t1";
const NAMESPACE: &str = "default";
/// The name shared by a stream and a cache that have several shards each.
const WIDE: &str = "sharded";
const SERVER: &str = "localhost";
/// The subject (`sub` claim) of the token that `cluster up` prints. Records name it as their publisher.
const PRINCIPAL: &str = "local-cluster";

struct Site {
    facts: Value,
    /// The names of a stream and a cache that have one shard each.
    stream: String,
    cache: String,
    seed: SocketAddr,
    /// A unique prefix that keeps this run's cache keys and group names apart from those of other runs.
    run: String,
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn now_us() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |it| it.as_micros() as u64)
}

fn records(names: &[&str]) -> Vec<Vec<u8>> {
    names.iter().map(|it| it.as_bytes().to_vec()).collect()
}

async fn soon<T>(future: impl Future<Output = T>) -> Result<T> {
    Ok(tokio::time::timeout(Duration::from_secs(300), future).await?)
}

impl Site {
    fn config(&self) -> Result<ClientConfig> {
        let roots = Arc::new(root_store_from_pem_file(text(&self.facts["ca"]))?);
        let mut config = ClientConfig::optimized_defaults(quic_client_config(Some(roots), true)?);
        config.auth_tenant_id = Some(TENANT.into());
        config.auth_token = Some(text(&self.facts["token"]));
        (config.timestamps, config.publishers) = (true, true);
        config.ack_on_commit = true;
        config.client_sub_queue_policy = felix_client::ClientSubQueuePolicy::Block;
        config.broker_sub_queue_capacity = Some(2);
        Ok(config)
    }

    async fn client(&self, addr: SocketAddr) -> Result<Arc<Client>> {
        Ok(Client::connect(addr, SERVER, self.config()?).await?.into())
    }

    async fn cluster(&self) -> Result<Arc<ClusterClient>> {
        let client = ClusterClient::connect(&[self.seed], SERVER, self.config()?).await?;
        Ok(client.into())
    }

    /// A client of the broker that leads shard 0.
    async fn leader(&self, asked: &Client, name: &str, kind: ShardKind) -> Result<Arc<Client>> {
        let owner = call!(asked.shard_owners(name, kind)).remove(0);
        self.client(owner.addr.context("an address")?.parse()?)
            .await
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let file = std::env::args().nth(1).context("no CLUSTER.json")?;
    let facts: Value = serde_json::from_str(&std::fs::read_to_string(file)?)?;
    let mut site = None;
    for node in facts["nodes"].as_array().context("no nodes")? {
        let site = site.insert(Site {
            facts: facts.clone(),
            stream: text(&facts["stream"]),
            cache: text(&facts["cache"]),
            seed: text(&node["client"]).parse()?,
            run: now_us().to_string(),
        });
        soon(connections::run(site)).await??;
        soon(streams::run(site)).await??;
        soon(caches::run(site)).await??;
        soon(groups::run(site)).await??;
        #[cfg(feature = "preview")]
        soon(preview::watch_status(site)).await??;
        println!("ok every method of the Rust client by way of {}", site.seed);
    }
    #[cfg(feature = "preview")]
    soon(preview::trim(site.as_ref().context("a broker")?)).await??;
    #[cfg(not(feature = "preview"))]
    soon(closed::run(site.as_ref().context("a broker")?)).await??;
    match site {
        Some(site) if facts["catalog"].is_string() => failover::run(&site).await,
        _ => Ok(()),
    }
}
