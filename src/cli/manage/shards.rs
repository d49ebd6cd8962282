//! `shards`: where the shards of one stream or cache are, and how large. Also what to do if it has too few.

use std::collections::BTreeMap;
use std::io::Write;

use bytesize::ByteSize;
use clap::Args;
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::NodeId;
use serde::Deserialize;
use serde_json::json;

use super::Result;
use super::brokers::Admins;
use super::session::{Access, cluster_of, names};
use crate::status::table;

#[derive(Debug, Args)]
pub(crate) struct Shards {
    /// stream/TENANT/NAMESPACE/NAME or cache/TENANT/NAMESPACE/NAME
    #[arg(value_parser = |text: &str| Name::parse(text).ok_or("write stream/TENANT/NAMESPACE/NAME, or the same with cache"))]
    name: Name,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    access: Access,
}

/// A broker's `/sizes`.
#[derive(Deserialize)]
struct Sizes {
    node_id: NodeId,
    /// The bytes of each shard that has any.
    shards: BTreeMap<String, u64>,
    /// The core of each shard that the broker leads.
    cores: BTreeMap<String, u16>,
}

impl Shards {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let view = self.access.open()?.load()?;
        cluster_of(&view)?;
        let name = &self.name;
        if !view.specs.contains_key(name) {
            return Err(CommandError::usage(format!(
                "there is no {name}; `felix-uring cluster list` shows the names"
            )));
        }
        let answers: Vec<Sizes> = self.admins.ask_all(&view, "/sizes");
        let answer_of = |node: &NodeId| answers.iter().find(|answer| answer.node_id == *node);
        let mut shards = Vec::new();
        let mut rows = Vec::new();
        for (id, state) in view.shards_of(name) {
            let key = id.to_string();
            let leader = view.has_leader(state).then_some(&state.leader.node);
            let core = leader.and_then(|node| answer_of(node)?.cores.get(&key));
            let heard = state.replicas.iter().filter_map(answer_of);
            let bytes = heard
                .map(|answer| answer.shards.get(&key).copied().unwrap_or(0))
                .max();
            shards.push(json!({
                "shard": id.shard, "leader": leader, "core": core, "stored_bytes": bytes,
                "replicas": state.replicas,
            }));
            rows.push(json!({
                "shard": id.shard, "leader": leader, "core": core,
                "size": bytes.map(|bytes| ByteSize(bytes).to_string()),
                "replicas": names(&state.replicas),
            }));
        }
        let text = table(&["shard", "leader", "core", "size", "replicas"], &rows);
        let json = json!({ "name": name.to_string(), "shards": shards });
        self.access.print(out, &json, &text)
    }
}

/// Says why `name` keeps its number of shards and its routing, and what to do instead.
pub(super) fn fixed_width(view: &View, name: &Name) -> String {
    let spec = &view.specs[name];
    let cores: Option<u64> = view
        .nodes
        .values()
        .map(|node| node.cores.map(u64::from))
        .sum();
    let today = cores.map_or(String::new(), |cores| format!(" ({cores} today)"));
    format!(
        "has shards = {} and routing = {:?}, which cannot change, because they decide which shard holds a key. \
         To get more shards, create another name with a multiple of the data cores of all brokers{today}, \
         switch the writers to it, let the readers finish this one, and then remove it. \
         The manual has the steps under \"The number of shards\" in cluster.md",
        spec.shards,
        spec.routing.name()
    )
}
