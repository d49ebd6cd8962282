//! `recover`: rebuilds the catalog from the brokers after etcd was lost or restored.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use felix_uring_catalog::Consistency;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::{ShardState, min_in_sync};
use felix_uring_catalog::etcd::store::{Change, Step};
use felix_uring_catalog::etcd::values::{Cluster, ClusterState, Gone, Id};
use felix_uring_catalog::etcd::view::{Snapshot, View};
use felix_uring_catalog::guard::Limits;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use serde::Deserialize;

use super::brokers::{Admins, Logs, NEXT_LISTING, client, cut_off};
use super::retention::{self, limits_of};
use super::session::{Consent, Plan, cluster_of, names, refuse_any};
use super::{Result, access};

/// Generations skipped, in case a broker that does not answer was given some.
const RECOVERY_MARGIN: u64 = 100;
const PROMOTE: &str = "needs `felix-uring cluster promote`";

/// A broker's answer to `/catalog`.
#[derive(Deserialize)]
struct Testimony {
    node: NodeId,
    storage: Option<Id>,
    snapshot: Snapshot,
    accepted: BTreeMap<String, Generation>,
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// A backup made by `cluster export --snapshot`
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Go on although brokers that may know a newer leader do not answer
    #[arg(long)]
    accept_loss: bool,
    /// Go on although that takes back a revocation, suspension or removal of a key that only etcd knows of
    #[arg(long)]
    restore_access: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
}

/// Adds to `newest` what another copy of the catalog knows better.
fn merge(newest: &mut View, other: &View) {
    // Each removal raises this, and so does the end of its grace period. Copies that agree in it describe the same use
    // of a name.
    let stage = |gone: &Gone| (gone.generation, !gone.is_kept());
    let removals = |view: &View, name: &Name| view.gone.get(name).map(|gone| stage(gone));
    for (name, gone) in &other.gone {
        if removals(newest, name) < Some(stage(gone)) {
            newest.gone.insert(name.clone(), gone.clone());
            newest.specs.remove(name);
            newest.shards.retain(|id, _| Name::of(id) != *name);
        }
    }
    let current: Vec<_> = (other.specs.keys().chain(other.kept_names()))
        .filter(|name| removals(other, name) == removals(newest, name))
        .collect();
    for (name, spec) in current
        .iter()
        .filter_map(|name| other.specs.get_key_value(*name))
    {
        // A restore that any copy shows as finished may have been written to since.
        let is_finished = newest.restoring(name).is_some() && spec.restored.is_some();
        if is_finished || !newest.specs.contains_key(name) {
            newest.specs.insert(name.clone(), spec.clone());
        }
    }
    for (id, state) in current.iter().flat_map(|name| other.shards_of(name)) {
        if newest
            .shards
            .get(id)
            .is_none_or(|known| known.generation < state.generation)
        {
            newest.shards.insert(id.clone(), state.clone());
            for (id, node) in state
                .holders()
                .filter_map(|id| other.nodes.get_key_value(id))
            {
                newest
                    .nodes
                    .entry(id.clone())
                    .or_insert_with(|| node.clone());
            }
        }
    }
}

struct Recovery {
    cluster: Cluster,
    plan: Plan,
    brokers: Vec<Testimony>,
    /// The newest that any copy of the catalog knows.
    merged: View,
}

fn answered(brokers: &[Testimony]) -> BTreeSet<&NodeId> {
    brokers.iter().map(|it| &it.node).collect()
}

/// A line for each name that a broker still holds, and would delete because another copy shows its removal.
fn predict_deletions(merged: &View, brokers: &[Testimony]) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for broker in brokers {
        let (own, node) = (View::of(&broker.snapshot), &broker.node);
        let first_generation = |view: &View, name: &Name| match view.specs.get(name) {
            Some(spec) => Some(spec.first_generation),
            None => Some(view.gone.get(name)?.kept.as_ref()?.spec.first_generation),
        };
        for name in merged.gone.keys() {
            if !own
                .shards_of(name)
                .any(|(_, it)| it.replicas.contains(node))
            {
                continue;
            }
            if first_generation(&own, name) != first_generation(merged, name) {
                lines.insert(format!(
                    "{node} deletes its records of {name}, which was removed later"
                ));
            } else if merged.is_kept(name) && !own.is_kept(name) {
                lines.insert(format!(
                    "{name} was removed later, and is deleted unless that is undone"
                ));
            }
        }
    }
    lines
}

/// The restrictions that etcd has and the recovered catalog lacks, as when no broker that answers has learnt of them.
fn predict_restored_access(stored: &View, merged: &View) -> Vec<String> {
    let mut lines = Vec::new();
    for (id, tenant) in &merged.tenants {
        for line in access::restored(stored, id, tenant) {
            lines.push(format!("tenant/{id}: {line}"));
        }
    }
    lines
}

/// The same for longer retentions.
fn predict_lower_retention(stored: &View, merged: &View) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, spec) in &merged.specs {
        let Some(newer) = stored
            .specs
            .get(name)
            .filter(|other| other.revision > spec.revision)
        else {
            continue;
        };
        for line in retention::deletions(limits_of(newer), limits_of(spec), Limits::default()) {
            lines.push(format!("{name}: {line}"));
        }
    }
    lines
}

/// Why a shard will not open under its last leader. The brokers listed their logs first `earlier`, then `later`.
fn obstacle(
    view: &View,
    id: &ShardId,
    state: &ShardState,
    brokers: &[Testimony],
    [earlier, later]: [&Logs; 2],
) -> Option<String> {
    let testimony = |node: &NodeId| brokers.iter().find(|it| it.node == *node);
    let leader = &state.leader.node;
    let Some(own) = testimony(leader) else {
        return Some(format!(
            "waits for {leader}: no follower is known to be in sync any more"
        ));
    };
    if own
        .storage
        .zip(state.leader.storage)
        .is_some_and(|(is, was)| is != was)
    {
        return Some(format!("{PROMOTE}: {leader} has another data directory"));
    }
    let silent = Vec::from_iter(state.replicas.iter().filter(|it| testimony(it).is_none()));
    let is_quorum = view.specs.get(&Name::of(id))?.consistency == Consistency::Quorum;
    if is_quorum && state.replicas.len() - silent.len() <= min_in_sync(state.replicas.len()) {
        return Some(format!("has no majority without {}", names(silent)));
    }
    let end = later.end(leader, id).filter(|_| state.replicas.len() > 1)?;
    // Until a leader has opened the shard, followers may have uncommitted records of its predecessor.
    let others = state.replicas.iter().filter(|_| state.is_open());
    let known = others
        .filter_map(|it| earlier.end(it, id))
        .fold(state.min_offset, u64::max);
    (end < known)
        .then(|| format!("{PROMOTE}: the log of {leader} ends at offset {end}, not {known}"))
}

impl Recover {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        self.consent.access.refuse_open_etcd()?;
        let store = self.consent.access.open()?;
        let view = store.load()?;
        let Recovery {
            cluster,
            mut plan,
            brokers,
            merged,
        } = self.plan(&view)?;
        let closed = self.predict_closed(&merged, &brokers);
        let deletions = predict_deletions(&merged, &brokers);
        plan.summary += &format!(
            "; {} shards keep their last leader",
            merged.served_shards().count() - closed.len()
        );
        if !closed.is_empty() {
            plan.summary += &format!(", and {} stay closed", closed.len());
        }
        let obstacles = closed.iter().map(|(id, why)| format!("{id} {why}"));
        plan.details
            .splice(..0, deletions.iter().cloned().chain(obstacles));
        plan.warn(deletions.iter().cloned());
        let restored = predict_restored_access(&view, &merged);
        if !self.restore_access {
            let heading = "the brokers have not learnt of these restrictions; add --restore-access, and repeat them after the recovery:";
            refuse_any(Exit::Usage, heading, &restored)?;
        }
        plan.warn(restored);
        plan.warn(predict_lower_retention(&view, &merged));
        if self.consent.confirm(&view, &plan)? {
            store.rewrite(&view, &cluster, |view| {
                // Leaders may have changed until the other writers were shut out.
                let latest = self.plan(view)?;
                let is_as_confirmed = answered(&latest.brokers) == answered(&brokers)
                    && predict_deletions(&latest.merged, &latest.brokers).is_subset(&deletions);
                is_as_confirmed.then_some(latest.plan.steps).ok_or_else(|| {
                    CommandError::failed("the brokers' answers have changed; run the command again")
                })
            })?;
        }
        self.consent.finish(out, &store, &plan, |view| {
            let unsettled = view
                .served_shards()
                .filter(|(id, it)| match closed.get(id) {
                    None => !it.is_open() || !view.is_present(&it.leader),
                    // `promote` passes over a shard until its leader has refused it.
                    Some(why) => why.starts_with(PROMOTE) && view.has_leader(it) && !it.is_open(),
                });
            let unregistered = brokers.iter().filter(|it| view.is_absent(&it.node));
            match unsettled.count() + unregistered.count() {
                0 => cut_off(view),
                left => left,
            }
        })
    }

    /// The shards that will not open by themselves after the recovery, each with the reason.
    fn predict_closed(&self, view: &View, brokers: &[Testimony]) -> BTreeMap<ShardId, String> {
        let earlier = self.admins.logs(view);
        let judge = |later: &Logs| -> BTreeMap<_, _> {
            let why = |id, state| obstacle(view, id, state, brokers, [&earlier, later]);
            view.served_shards()
                .filter_map(|(id, state)| Some((id.clone(), why(id, state)?)))
                .collect()
        };
        if judge(&earlier).is_empty() {
            return BTreeMap::new();
        }
        // Under load a follower seems ahead of a leader that has answered before it.
        std::thread::sleep(NEXT_LISTING);
        judge(&self.admins.logs(view))
    }

    fn backup(&self) -> Result<Option<View>> {
        let Some(path) = &self.snapshot else {
            return Ok(None);
        };
        let snapshot = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let snapshot = snapshot.map_err(|error| {
            CommandError::usage(format!(
                "{} cannot be read as a backup of the catalog: {error}",
                path.display()
            ))
        })?;
        Ok(Some(View::of(&snapshot)))
    }

    /// The newest that any copy knows, and the highest epoch.
    fn merged(&self, stored: &View, brokers: &[Testimony]) -> Result<(View, u64)> {
        let epoch = |view: &View| view.cluster.as_ref().map_or(0, |cluster| cluster.epoch);
        let mut copies: Vec<_> = brokers
            .iter()
            .map(|it| View::of(&it.snapshot))
            .chain(self.backup()?)
            .collect();
        copies.sort_by_key(|view| std::cmp::Reverse((epoch(view), view.revision)));
        let mut newest = copies.first().unwrap_or(stored).clone();
        let ids: BTreeSet<_> = copies
            .iter()
            .filter_map(|view| Some(view.cluster.as_ref()?.id))
            .collect();
        // A cluster that was initialised by mistake, and never used, may be replaced.
        let stored_id = stored
            .cluster
            .as_ref()
            .filter(|_| !stored.nodes.is_empty())
            .map(|cluster| cluster.id);
        let ids: BTreeSet<_> = ids.into_iter().chain(stored_id).collect();
        if ids.len() > 1 {
            return Err(CommandError::usage(format!(
                "these are different clusters ({}); check --catalog, --admin and --snapshot",
                names(ids)
            )));
        }
        for other in copies.iter().chain([stored]) {
            merge(&mut newest, other);
        }
        let highest = epoch(&newest).max(epoch(stored));
        Ok((newest, highest))
    }

    fn plan(&self, stored: &View) -> Result<Recovery> {
        // The first brokers that answer know the addresses of the others.
        let mut brokers: Vec<Testimony> = Vec::new();
        for _ in 0..2 {
            brokers = self
                .admins
                .ask_all(&self.merged(stored, &brokers)?.0, "/catalog");
        }
        if brokers.is_empty() {
            return Err(CommandError::new(
                Exit::Unreachable,
                "no broker answers; start them, and give an address with --admin",
            ));
        }
        let (mut view, epoch) = self.merged(stored, &brokers)?;
        let mut cluster = Cluster {
            epoch: epoch + 1,
            ..Cluster::clone(cluster_of(&view)?)
        };
        let is_migrating = matches!(
            cluster.state,
            ClusterState::Importing | ClusterState::Frozen
        );
        if is_migrating {
            return Err(CommandError::failed(
                "the cluster was being imported or exported; restart its brokers with the catalog file",
            ));
        }
        cluster.state = ClusterState::Running;
        let (merged, answered) = (view.clone(), answered(&brokers));
        let summary = format!(
            "rewrite the catalog from {} of {} brokers",
            answered.len(),
            view.nodes.len()
        );
        let (mut plan, mut doubts) = (Plan::empty(summary), Vec::new());
        for (id, state) in std::mem::take(&mut view.shards) {
            // The logs of a removed name have accepted the generation of its fence, which has no leader.
            let removal = view.gone.get(&Name::of(&id)).filter(|it| it.is_kept());
            let known = removal.map_or(state.generation, |it| it.generation.max(state.generation));
            let (name, key) = (id.to_string(), Key::Shard(id));
            let accepted = brokers
                .iter()
                .filter_map(|it| it.accepted.get(&key.to_string()));
            let highest = accepted.fold(state.generation, |a, b| a.max(*b));
            let silent: Vec<_> = state
                .replicas
                .iter()
                .filter(|node| !answered.contains(*node))
                .collect();
            if highest > known {
                doubts.push(format!(
                    "{name}: the leader of generation {highest} is not known"
                ));
            } else if silent.len() > min_in_sync(state.replicas.len()).max(1) {
                doubts.push(format!("{name}: {} do not answer", names(&silent)));
            }
            let next = ShardState {
                generation: Generation(highest.0 + RECOVERY_MARGIN),
                in_sync: Vec::new(),
                ..state.next_generation()
            };
            plan.steps.push(Step::put(&key, 0, &next));
        }
        if !self.accept_loss {
            refuse_any(
                Exit::WouldLoseData,
                "these shards may have had a newer leader; start the missing brokers, or add --accept-loss:",
                &doubts,
            )?;
        }
        plan.details.splice(..0, doubts);
        if !client().has_tls() {
            let keys = view.tenants.values().map(|it| it.keys.len()).sum::<usize>();
            plan.details.push(format!("{keys} token keys come from admin ports that were asked without TLS; check them with `felix-uring cluster list`, or use --admin-ca"));
        }
        view.cluster = None;
        for entry in view.snapshot().entries {
            let put = entry.value.map(|value| Change::Put {
                key: entry.key.clone(),
                value,
                lease: None,
            });
            plan.steps.push(Step {
                unchanged: vec![(entry.key, 0)],
                changes: put.into_iter().collect(),
            });
        }
        Ok(Recovery {
            cluster,
            plan,
            brokers,
            merged,
        })
    }
}

#[cfg(test)]
mod tests {
    use felix_uring_catalog::etcd::store::Entry;

    use super::*;

    /// A copy in which the name was last removed at that generation, and perhaps imported since.
    fn copy(removed_at: u64, is_declared: bool) -> View {
        let gone = format!(r#"{{"v":1,"generation":{removed_at},"shards":1}}"#);
        let spec = r#"{"v":1,"shards":1,"replicas":1,"routing":"modulo","consistency":"leader","all_in_sync":false,"first_generation":0}"#;
        let entries = [
            ("gone", Some(gone.into())),
            ("spec", is_declared.then(|| spec.into())),
        ];
        let entries = entries.map(|(kind, value)| Entry {
            key: format!("{kind}/stream/t/n/s"),
            value,
            revision: 1,
        });
        View::of(&Snapshot {
            revision: 1,
            entries: entries.into(),
        })
    }

    #[test]
    fn a_suspension_that_only_etcd_knows_is_not_lifted_silently() {
        let [stored, merged] = [true, false].map(|suspended| {
            let tenant = format!(r#"{{"v":1,"keys":[],"suspended":{suspended}}}"#);
            let mut view = View::default();
            view.apply(&Entry {
                key: "tenant/t".to_owned(),
                value: Some(tenant.into()),
                revision: 1,
            });
            view
        });
        assert!(predict_restored_access(&stored, &merged)[0].contains("no longer suspended"));
        assert!(predict_restored_access(&merged, &stored).is_empty());
    }

    #[test]
    fn a_name_is_dropped_only_for_a_removal_that_its_copy_has_not_seen() {
        for (removed_at, is_kept) in [(1000, true), (2000, true), (3000, false)] {
            let (declared, other) = (copy(2000, true), copy(removed_at, false));
            for (mut first, second) in [(declared.clone(), &other), (other.clone(), &declared)] {
                merge(&mut first, second);
                assert_eq!(first.specs.len(), usize::from(is_kept), "{removed_at}");
            }
        }
    }
}
