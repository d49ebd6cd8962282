//! Asking brokers on their admin ports.

use std::net::ToSocketAddrs;
use std::time::{Duration, Instant};

use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::session::shard_name;
use crate::catalog::engine::member::Trouble;
use crate::catalog::engine::view::View;
use crate::ids::ShardId;

const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(super) struct Admins {
    /// Admin addresses of brokers, beside those that the catalog has
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    admin: Vec<String>,
}

fn ask<T: DeserializeOwned>(
    address: &str,
    path: &str,
    timeout: Duration,
) -> Result<T, Box<dyn std::error::Error>> {
    let host = address.trim_start_matches("http://").trim_end_matches('/');
    let addr = host.to_socket_addrs()?.next().ok_or("it has no address")?;
    let deadline = Instant::now() + timeout;
    loop {
        let answer = crate::admin::get(addr, path, timeout)?;
        match answer.status {
            200 => return Ok(serde_json::from_str(&answer.body)?),
            202 if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(100)),
            status => return Err(format!("{path} answers with status {status}").into()),
        }
    }
}

impl Admins {
    /// Asks all at once. Answers name their broker, since an address may reach another one from here.
    pub fn ask_all<T: DeserializeOwned + Send>(&self, view: &View, path: &str) -> Vec<T> {
        let known = view.nodes.values().filter_map(|node| node.admin.as_ref());
        let addresses: std::collections::BTreeSet<_> = known.chain(&self.admin).collect();
        let ask = |address: &String| {
            ask(address, path, TIMEOUT)
                .map_err(|error| tracing::warn!(address, %error, "a broker could not be asked"))
                .ok()
        };
        std::thread::scope(|scope| {
            let asked: Vec<_> = addresses
                .into_iter()
                .map(|address| scope.spawn(move || ask(address)))
                .collect();
            asked
                .into_iter()
                .filter_map(|thread| thread.join().ok()?)
                .collect()
        })
    }

    /// What the brokers that have a log of the shard say of it, as JSON and as lines.
    pub fn logs_of(&self, view: &View, shard: &ShardId) -> (Vec<Value>, Vec<String>) {
        let mut logs: Vec<Value> = self.ask_all(view, &format!("/shards/{}", shard_name(shard)));
        logs.retain(|log| !log["log"].is_null());
        logs.sort_by(|a, b| text(&a["node_id"]).cmp(text(&b["node_id"])));
        logs.dedup_by_key(|log| log["node_id"].clone());
        let line = |answer: &Value| {
            let (node, log) = (text(&answer["node_id"]), &answer["log"]);
            format!(
                "{node} holds offsets {} to {}, at generation {}",
                log["base_offset"], log["durable_offset"], log["generation"]
            )
        };
        let lines = logs.iter().map(line).collect();
        (logs, lines)
    }
}

/// Whether the planner has stopped following this catalog. Restored registrations look alive, so etcd
/// cannot tell. A planner that cannot be asked is no fault.
pub(super) fn has_gone_back(view: &View) -> bool {
    let planner = view
        .planner()
        .and_then(|holder| view.nodes.get(&holder.node)?.admin.as_ref());
    let status = planner.and_then(|admin| ask::<Value>(admin, "/status", TIMEOUT / 5).ok());
    status.is_some_and(|status| status["catalog"]["trouble"] == Trouble::WentBack.to_string())
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
