//! `import` and `export`: between a catalog file and etcd, with the brokers running.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::ShardState;
use felix_uring_catalog::etcd::store::Step;
use felix_uring_catalog::etcd::values::MAX_SHARDS;
use felix_uring_catalog::etcd::values::{Cluster, ClusterState, Id};
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::etcd::{export, import};
use felix_uring_catalog::{Catalog, CatalogFile};
use felix_uring_machines::backup::CatalogDigests;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::NodeId;
use felix_uring_server::admin::{BrokerStatus, ReplicationSnapshot};
use serde_json::{Value, json};

use super::Result;
use super::brokers::{Admins, text};
use super::moves::count;
use super::nesting::refuse_nested;
use super::restore::refuse_restoring;
use super::session::{Consent, Plan, Store, cluster_of, expect_state, refuse_any, set_state};
use crate::status::shard_name;

fn status_of<'a>(
    all: &'a [BrokerStatus],
    node: &NodeId,
) -> std::result::Result<&'a BrokerStatus, String> {
    let found = all.iter().find(|status| status.node_id == node.as_str());
    found.ok_or_else(|| {
        format!("{node} does not answer; start it, or give its address with --admin")
    })
}

fn replication(status: &BrokerStatus) -> impl Iterator<Item = &ReplicationSnapshot> {
    status.reports().map(|core| &core.snapshot.replication)
}

/// A failure leaves the previous backup whole.
fn replace_file(path: &Path, text: &str) -> std::io::Result<()> {
    if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return std::fs::write(path, text);
    }
    storage_uring::atomic_file::replace_with_mode(path, text.as_bytes(), 0o600)
}

fn expect_all_registered(view: &View) -> Result<()> {
    let missing = view
        .nodes
        .keys()
        .filter(|node| !view.live.contains_key(*node));
    let missing: Vec<_> = missing.map(NodeId::to_string).collect();
    refuse_any(
        Exit::Failed,
        "first restart these brokers with the etcd catalog:",
        &missing,
    )
}

#[derive(Debug, Args)]
pub(crate) struct Import {
    /// The catalog file that the brokers run with
    #[arg(required_unless_present = "finish", conflicts_with = "finish")]
    file: Option<PathBuf>,
    /// Switch failover on, once every broker has been restarted with the etcd catalog
    #[arg(long)]
    finish: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
}

impl Import {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        if let Some(file) = &self.file {
            return self.begin(file, out);
        }
        let plan = |view: &View| {
            let cluster = expect_state(view, ClusterState::Importing)?;
            expect_all_registered(view)?;
            Ok(Plan::new(
                "switch failover on",
                vec![set_state(cluster, ClusterState::Running)],
            ))
        };
        self.consent
            .run(out, plan, |view| count(view, |state| !state.is_open()))
    }

    fn begin(&self, file: &Path, out: &mut dyn Write) -> Result<()> {
        let catalog = CatalogFile::load(file)
            .map_err(CommandError::usage)?
            .catalog;
        let shards: usize = catalog
            .sharded()
            .iter()
            .map(|spec| spec.assignments.len())
            .sum();
        if shards > MAX_SHARDS {
            return Err(CommandError::usage(format!(
                "the file has {shards} shards; etcd takes at most {MAX_SHARDS}"
            )));
        }
        self.consent.access.refuse_open_etcd()?;
        refuse_nested(&self.consent.access)?;
        let store = self.consent.access.open()?;
        let view = store.load()?;
        let mut cluster = Cluster::new(
            Id(rand::random()),
            catalog.cluster().map(str::to_owned),
            ClusterState::Importing,
        );
        if let Some(earlier) = &view.cluster {
            if view.is_running() || !view.live.is_empty() || earlier.name != cluster.name {
                return Err(CommandError::usage(
                    "a cluster is using this prefix; give another one",
                ));
            }
            // Data directories remember it from before an export.
            (cluster.id, cluster.epoch) = (earlier.id, earlier.epoch + 1);
        }
        let mut faults = differences(&catalog, &self.admins.ask_all(&view, "/status"));
        faults.extend(other_policies(
            &catalog,
            &self.admins.ask_all(&view, "/digests"),
        ));
        refuse_any(
            Exit::WouldLoseData,
            "every broker must run with this file and lead its shards:",
            &faults,
        )?;
        let mut plan = Plan::empty(format!(
            "import {} brokers and {shards} shards",
            catalog.nodes().len()
        ));
        plan.details.push("next, restart one broker at a time with the etcd catalog, then run `felix-uring cluster import --finish`".to_owned());
        if self.consent.confirm(&view, &plan)? {
            store.rewrite(&view, &cluster, |_| Ok(import::steps(&catalog)))?;
        }
        self.consent.finish(out, &store, &plan, |_| 0)
    }
}

/// An outdated copy of the file would bring back removed keys or a shorter retention.
fn other_policies(catalog: &Catalog, answers: &[Value]) -> Vec<String> {
    let expected = CatalogDigests::of(catalog);
    let mut faults = Vec::new();
    for answer in answers {
        let node = text(&answer["node_id"]);
        if answer["digests"]["access"] != expected.access {
            faults.push(format!(
                "{node} has other tenants, keys, revocations or suspensions"
            ));
        }
        if answer["digests"]["retention"] != expected.retention {
            faults.push(format!(
                "{node} has another retention in force, or other queue settings"
            ));
        }
    }
    faults
}

/// Where the brokers' status contradicts the file.
fn differences(catalog: &Catalog, statuses: &[BrokerStatus]) -> Vec<String> {
    let check = |node: &NodeId| {
        let status = status_of(statuses, node)?;
        let expected = felix_uring_server::lifecycle::catalog_snapshot(catalog, node, 0);
        let found = status.catalog_in_use().cloned().unwrap_or_default();
        let other = |field: &str, value: Value| {
            format!("{node} runs with another catalog: its {field} is {value}")
        };
        for (field, found, expected) in [
            (
                "max_generation",
                found.max_generation,
                expected.max_generation,
            ),
            ("nodes", found.nodes, expected.nodes),
            ("streams", found.streams, expected.streams),
            ("caches", found.caches, expected.caches),
            ("shards_led", found.shards_led, expected.shards_led),
        ] {
            if found != expected {
                return Err(other(field, found.into()));
            }
        }
        if let Some(error) = found.error {
            return Err(other("error", error.into()));
        }
        let mut led = std::collections::BTreeMap::new();
        for spec in catalog.sharded() {
            let own = (0..)
                .zip(&spec.assignments)
                .filter(|(_, it)| catalog.node(it.leader()).node_id == *node);
            led.extend(
                own.map(|(shard, it)| (format!("{:#}", spec.shard_id(shard)), it.generation.0)),
            );
        }
        let mut listed = status
            .reports()
            .flat_map(|core| &core.snapshot.shards)
            .filter(|shard| shard.role == "leader");
        if let Some(other) = listed.find(|shard| led.get(&shard.shard) != Some(&shard.generation)) {
            return Err(format!(
                "{node} leads {} at generation {}, which the file does not say",
                shard_name(&other.shard),
                other.generation
            ));
        }
        let is_open = status.is_ready()
            && status.failures.is_empty()
            && replication(status).all(|core| core.shards_led == core.shards_open);
        is_open
            .then_some(())
            .ok_or_else(|| format!("{node} has shards that are not open; see `felix-uring status`"))
    };
    catalog
        .nodes()
        .iter()
        .filter_map(|node| check(&node.node_id).err())
        .collect()
}

#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Only write a backup of the catalog, for `cluster recover`
    #[arg(long, value_name = "FILE", conflicts_with = "undo")]
    snapshot: Option<PathBuf>,
    /// Stay on etcd after all, and switch failover on again
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
}

impl Export {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let store = self.consent.access.open()?;
        let view = store.load()?;
        let is_frozen = cluster_of(&view)?.state == ClusterState::Frozen;
        if let Some(path) = &self.snapshot {
            let plan = Plan::empty(format!(
                "write revision {} of the catalog to {}",
                view.revision,
                path.display()
            ));
            if !self.consent.dry_run {
                let written = replace_file(path, &json!(view.snapshot()).to_string());
                written.map_err(|error| {
                    CommandError::failed(format!("{}: {error}", path.display()))
                })?;
            }
            return self.consent.finish(out, &store, &plan, |_| 0);
        }
        if self.undo {
            return self.thaw(&store, &view, out);
        }
        let mut plan = Plan::empty("switch failover off and print the catalog as a file");
        let ended = |name: &Name| {
            format!("the records of {name} are deleted, and its removal can no longer be undone")
        };
        plan.warn(view.kept_names().map(ended));
        view.restoring_names()
            .try_for_each(|name| refuse_restoring(&view, name))?;
        if !is_frozen {
            expect_state(&view, ClusterState::Running)?;
            self.expect_caught_up(&view)?;
            if !self.consent.confirm(&view, &plan)? {
                return self.consent.finish(out, &store, &plan, |_| 0);
            }
            // With a file, nothing would end these periods and free the space.
            store.apply(|view| {
                let mut latest = Plan::default();
                latest.warn(view.kept_names().map(ended));
                latest.expect_within(&plan)?;
                Ok(view.kept_names().map(|name| view.end_grace(name)).collect())
            })?;
            change_state(&store, ClusterState::Running, ClusterState::Frozen)?;
        }
        let file = export::to_toml(&view).map_err(CommandError::failed)?;
        if !is_frozen && export::to_toml(&store.load()?).ok().as_ref() != Some(&file) {
            change_state(&store, ClusterState::Frozen, ClusterState::Running)?;
            return Err(CommandError::new(
                Exit::WouldLoseData,
                "a shard moved during the export; try again",
            ));
        }
        self.consent.access.print(
            out,
            &json!({ "outcome": "done", "catalog": file }),
            file.trim_end(),
        )
    }

    /// With a file, leaders are chosen by comparing logs, where a stale replica could win.
    fn expect_caught_up(&self, view: &View) -> Result<()> {
        let statuses = self.admins.ask_all(view, "/status");
        let mut faults: Vec<_> = view
            .unreadable
            .iter()
            .map(|(key, why)| format!("{key} {why}"))
            .collect();
        for (id, state) in view.served_shards() {
            if !state.is_open()
                || !view.is_present(&state.leader)
                || state.goal.is_some()
                || !state.joining.is_empty()
            {
                faults.push(format!("{id} is moving or has no leader"));
            }
            let absent = state.replicas.iter().filter(|node| view.is_absent(node));
            faults
                .extend(absent.map(|node| format!("{id} has a replica on {node}, which is gone")));
        }
        for node in view.live.keys() {
            match status_of(&statuses, node) {
                Err(fault) => faults.push(fault),
                Ok(status) => {
                    let behind = replication(status).flat_map(|core| {
                        let halted = core.halted.iter().map(|log| (&log.shard, &log.node));
                        core.behind
                            .iter()
                            .map(|log| (&log.shard, &log.node))
                            .chain(halted)
                    });
                    faults.extend(
                        behind.map(|(shard, node)| {
                            format!("{} is behind on {node}", shard_name(shard))
                        }),
                    );
                }
            }
        }
        refuse_any(
            Exit::WouldLoseData,
            "every replica must have caught up first:",
            &faults,
        )
    }

    fn thaw(&self, store: &Store, frozen: &View, out: &mut dyn Write) -> Result<()> {
        expect_state(frozen, ClusterState::Frozen)?;
        expect_all_registered(frozen)?;
        let plan =
            Plan::empty("switch failover on again; the exported file must not be used any more");
        if self.consent.confirm(frozen, &plan)? {
            // A leader that read the file meanwhile has not waited for its in-sync replicas.
            store.apply(|view| {
                let old = view.shards.iter().filter(|(id, state)| {
                    frozen
                        .shards
                        .get(id)
                        .is_some_and(|it| it.generation == state.generation)
                });
                let reset = |state: &ShardState| ShardState {
                    in_sync: Vec::new(),
                    ..state.next_generation()
                };
                Ok(old
                    .map(|(id, state)| {
                        Step::put(&Key::Shard(id.clone()), state.revision, &reset(state))
                    })
                    .collect())
            })?;
            change_state(store, ClusterState::Frozen, ClusterState::Running)?;
        }
        self.consent.finish(out, store, &plan, |view| {
            count(view, |state| !state.is_open())
        })
    }
}

fn change_state(store: &Store, from: ClusterState, to: ClusterState) -> Result<()> {
    store.apply(|view| Ok(vec![set_state(expect_state(view, from)?, to)]))
}
