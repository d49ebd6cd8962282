//! `recover` and `promote`: the ways out when etcd, or all in-sync replicas of a shard, are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use serde::Deserialize;

use super::brokers::{client, Admins};
use super::moves::count;
use super::session::{
    cluster_of, expect_state, listing, names, refuse_any, shard_id, state_of, Consent, Plan,
};
use super::Result;
use crate::catalog::engine::key::{Key, Name};
use crate::catalog::engine::shard::{min_in_sync, ShardState};
use crate::catalog::engine::store::{Change, Step};
use crate::catalog::engine::values::{Cluster, ClusterState, Intent};
use crate::catalog::engine::view::{Snapshot, View};
use crate::cli::exit::{CommandError, Exit};
use crate::ids::{Generation, NodeId, ShardId};

/// Generations skipped, in case a broker that does not answer was given some.
const RECOVERY_MARGIN: u64 = 100;

/// A broker's answer to `/catalog`.
#[derive(Deserialize)]
struct Testimony {
    node: NodeId,
    snapshot: Snapshot,
    accepted: BTreeMap<String, Generation>,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Recover {
    /// A backup made by `cluster export --snapshot`
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Go on although brokers that may know a newer leader do not answer
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
}

/// Adds to `newest` what another copy of the catalog knows better.
fn merge(newest: &mut View, other: &View) {
    // Each removal raises this, so copies that agree in it speak of the same use of a name.
    let removals = |view: &View, name: &Name| view.gone.get(name).map(|gone| gone.generation);
    for (name, gone) in &other.gone {
        if removals(newest, name) < Some(gone.generation) {
            newest.gone.insert(name.clone(), gone.clone());
            newest.specs.remove(name);
            newest.shards.retain(|id, _| Name::of(id) != *name);
        }
    }
    let current: Vec<_> = other
        .specs
        .iter()
        .filter(|(name, _)| removals(other, name) == removals(newest, name))
        .collect();
    for &(name, spec) in &current {
        newest
            .specs
            .entry(name.clone())
            .or_insert_with(|| spec.clone());
    }
    for (id, state) in current.iter().flat_map(|(name, _)| other.shards_of(name)) {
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

impl Recover {
    pub fn run(&self, out: &mut dyn Write) -> Result<()> {
        let store = self.consent.access.open()?;
        let view = store.load()?;
        let (cluster, plan, answered) = self.plan(&view)?;
        if self.consent.confirm(&plan)? {
            store.rewrite(&view, &cluster, |view| Ok(self.plan(view)?.1.steps))?;
        }
        self.consent.finish(out, &store, &plan, |view| {
            count(view, |state| {
                answered.contains(&state.leader.node)
                    && (!state.is_open() || !view.is_present(&state.leader))
            })
        })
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

    /// Also returns the brokers that answered.
    fn plan(&self, stored: &View) -> Result<(Cluster, Plan, BTreeSet<NodeId>)> {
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
            return Err(CommandError::failed("the cluster was being imported or exported; restart its brokers with the catalog file"));
        }
        cluster.state = ClusterState::Running;
        let answered: BTreeSet<_> = brokers.iter().map(|it| it.node.clone()).collect();
        let summary = format!(
            "rewrite the catalog from {} of {} brokers; {} shards keep their last leader",
            answered.len(),
            view.nodes.len(),
            view.shards.len()
        );
        let (mut plan, mut doubts) = (Plan::new(summary, Vec::new()), Vec::new());
        for (id, state) in std::mem::take(&mut view.shards) {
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
            if highest > state.generation {
                doubts.push(format!(
                    "{name}: the leader of generation {highest} is not known"
                ));
            } else if silent.len() > min_in_sync(state.replicas.len()).max(1) {
                doubts.push(format!("{name}: {} do not answer", names(&silent)));
            } else if silent.contains(&&state.leader.node) {
                plan.details.push(format!(
                    "{name} waits for {}: no follower is known to be in sync any more",
                    state.leader.node
                ));
            }
            let next = ShardState {
                generation: Generation(highest.0 + RECOVERY_MARGIN),
                in_sync: Vec::new(),
                ..state.next_generation()
            };
            plan.steps.push(Step::put(&key, 0, &next));
        }
        if !self.accept_loss {
            refuse_any(Exit::WouldLoseData, "these shards may have had a newer leader; start the missing brokers, or add --accept-loss:", &doubts)?;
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
        Ok((cluster, plan, answered))
    }
}

#[derive(Debug, Args)]
pub(in crate::cli) struct Promote {
    /// stream/TENANT/NAMESPACE/NAME/SHARD, or the same with cache
    #[arg(value_parser = shard_id)]
    shard: ShardId,
    /// The new leader
    #[arg(long, value_name = "NODE", value_parser = NodeId::new)]
    to: NodeId,
    /// Give up for good the acknowledged records that it lacks
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
}

impl Promote {
    pub fn run(&self, out: &mut dyn Write) -> Result<()> {
        let pending = |view: &View| {
            view.shards
                .get(&self.shard)
                .is_some_and(|state| !state.is_open())
                .into()
        };
        self.consent.run(out, |view| self.plan(view), pending)
    }

    /// What the brokers hold. An empty leader would erase the other replicas, which nobody means.
    fn candidates(&self, view: &View, state: &ShardState) -> Result<Vec<String>> {
        let (logs, mut lines) = self.admins.logs_of(view, &self.shard);
        let end = |node: &NodeId| {
            logs.iter().find(|it| it["node_id"] == node.as_str())?["log"]["durable_offset"].as_u64()
        };
        let has_records = |node: &NodeId| end(node) > Some(0);
        if !has_records(&self.to) {
            lines.push(format!("{} is not known to hold any record", self.to));
        }
        let is_better = |node: &NodeId| match state.replicas.contains(&self.to) {
            true => has_records(node) && !has_records(&self.to),
            false => view.live.contains_key(node) && end(node) != Some(0),
        };
        if let Some(best) = state
            .replicas
            .iter()
            .filter(|node| is_better(node))
            .max_by_key(|node| end(node))
        {
            let why = format!(
                "{} would erase what the running replicas hold; promote {best}",
                self.to
            );
            return Err(CommandError::new(
                Exit::WouldLoseData,
                listing(&why, &lines),
            ));
        }
        if state.min_offset > 0 {
            lines.push(format!(
                "at least the offsets below {} were acknowledged",
                state.min_offset
            ));
        }
        Ok(lines)
    }

    fn plan(&self, view: &View) -> Result<Plan> {
        expect_state(view, ClusterState::Running)?;
        let (state, name, to) = (
            state_of(view, &self.shard)?,
            self.shard.to_string(),
            &self.to,
        );
        let leader = view.replica(to);
        if !view.is_present(&leader) {
            return Err(CommandError::usage(format!(
                "{to} is not running; see `felix-uring cluster status`"
            )));
        }
        let can_lead = view.is_present(&state.leader) && state.refused.is_none();
        if can_lead && state.leader != leader {
            return Err(CommandError::usage(format!(
                "{} leads {name}; change that with `felix-uring cluster move`",
                state.leader.node
            )));
        }
        let mut plan = Plan::new(format!("make {to} the leader of {name}"), Vec::new());
        let mut next = if can_lead {
            state.next_generation()
        } else if state.in_sync.contains(&leader) {
            state.led_by(leader, false)
        } else {
            plan.details = self.candidates(view, state)?;
            if !self.accept_loss {
                let why = format!("{to} is not in sync and may lack acknowledged records; --accept-loss gives them up for good");
                return Err(CommandError::new(
                    Exit::WouldLoseData,
                    listing(&why, &plan.details),
                ));
            }
            plan.summary += " and give up the records it lacks";
            plan.password = Some(name);
            let next = state.next_generation();
            ShardState {
                leader,
                in_sync: Vec::new(),
                min_offset: 0,
                clean_start: false,
                accepted_loss: Some(next.generation),
                ..next
            }
        };
        if !next.replicas.contains(to) {
            next.replicas.retain(|node| *node != state.leader.node);
            next.replicas.insert(0, to.clone());
        }
        // Brokers that were replaced for good would keep it from a majority.
        let is_lost = |node: &NodeId| {
            view.is_absent(node)
                && view
                    .nodes
                    .get(node)
                    .is_none_or(|it| it.intent == Intent::Leaving)
        };
        let (lost, kept): (Vec<_>, Vec<_>) = next.replicas.into_iter().partition(is_lost);
        if !lost.is_empty() {
            plan.details.push(format!(
                "without {} it has {} replicas until new ones have caught up",
                names(&lost),
                kept.len()
            ));
        }
        let absent: Vec<_> = kept.iter().filter(|node| view.is_absent(node)).collect();
        if kept.len() - absent.len() <= min_in_sync(kept.len()) {
            plan.details.push(format!("it has no majority until {} return. If they never will: start new brokers, run `felix-uring cluster replace` for each, and promote again", names(absent)));
        }
        next.in_sync.retain(|replica| kept.contains(&replica.node));
        let next = ShardState {
            replicas: kept,
            joining: Vec::new(),
            goal: None,
            ..next
        };
        let node = Key::Node(to.clone());
        plan.steps.push(
            Step::put(&Key::Shard(self.shard.clone()), state.revision, &next)
                .if_unchanged(&node, view.revision_of(&node)),
        );
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::engine::store::Entry;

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
