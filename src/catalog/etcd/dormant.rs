//! Dormant names: streams and caches whose logs are on the brokers' disks but are not served: those that are being
//! restored from a backup, and those that were removed and are kept for a grace period.
//!
//! No broker acts on a dormant name's shard states in etcd. These can therefore be written in many transactions, and
//! one last write makes the whole name visible. While a name is dormant, only brokers with the matching feature flag
//! may join the cluster: older releases would create the name's shards or delete its logs.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use serde::{Deserialize, Serialize};

use super::disks::Disks;
use super::key::Key;
use super::later_fields::{KEPT, LOWERED_REPLICAS, REMOVAL_GRACE_S, RESTORED, RESTORING};
use super::removal::delete_shards;
use super::shard::ShardState;
use super::store::{Change, Step};
use super::values::{Cluster, Gone, Id, PlannerLimits, Spec, TenantKeys, Unknown};
use super::view::{Versioned, View};
use crate::queue::{self, WORK_QUEUES};

/// Feature flag: the broker stores the logs that a restore sends it and, as planner, does not create the shards of a
/// name being restored.
pub const RESTORES: &str = "restores";
/// Feature flag: the broker keeps the logs of a removed name during its grace period.
pub const REMOVAL_GRACE: &str = "removal-grace";

const DEFAULT_GRACE_S: u64 = 3600;

/// A restore in progress, stored in the name's `Spec`, its definition in etcd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    pub id: String,
    /// The brokers over which the shards are placed.
    pub brokers: BTreeMap<NodeId, RestoreTarget>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTarget {
    /// The data directory that receives the logs.
    pub storage: Id,
    /// The broker's disk usage when the restore began. Placing shards by its current usage would give different results
    /// as the restore fills the disks.
    pub disks: Disks,
}

/// What is needed to undo a removal, stored in the name's `gone` key (its tombstone in etcd).
///
/// Brokers delete the name's logs only after this value is deleted, so an undo that still finds it in etcd is safe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    pub spec: Spec,
    pub grace_s: u64,
    /// When the name was removed, in seconds since the Unix epoch. For display only.
    pub removed_s: u64,
    /// The cluster's epoch at the removal.
    pub epoch: u64,
    /// The shards whose leaders had records at the removal. If an undo finds a replica of such a shard empty, it
    /// concludes that the broker has deleted the log.
    pub written: BTreeSet<u32>,
    /// The name's tenant, if that has been removed too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantKeys>,
    #[serde(flatten)]
    pub unknown: Unknown,
}

#[doc(hidden)]
impl Spec {
    pub fn restore(&self) -> Option<Restore> {
        RESTORING.get(&self.unknown)
    }

    /// The id of the finished restore that created this stream or cache.
    pub fn restored_by(&self) -> Option<&str> {
        RESTORED.json(&self.unknown)?.as_str()
    }

    pub fn begin_restore(&mut self, restore: &Restore) {
        RESTORED.set(&mut self.unknown, None);
        RESTORING.set(&mut self.unknown, Some(restore));
    }

    /// The number of replicas before [`Self::fit_replicas`] lowered it, unless an operator has set another since.
    pub fn wanted_replicas(&self) -> u16 {
        match LOWERED_REPLICAS.get(&self.unknown) {
            Some((from, to)) if to == self.replicas => from,
            _ => self.replicas,
        }
    }

    /// Declares as many of the `wanted` replicas as `brokers` can hold. The planner adds the others as brokers join.
    pub fn fit_replicas(&mut self, wanted: u16, brokers: usize) {
        self.replicas = usize::from(wanted).min(brokers).max(1) as u16;
        let lowered = (self.replicas < wanted).then_some((wanted, self.replicas));
        LOWERED_REPLICAS.set(&mut self.unknown, lowered.as_ref());
    }

    pub fn finish_restore(&mut self, id: &str) {
        RESTORING.set(&mut self.unknown, None);
        RESTORED.set(&mut self.unknown, Some(&id.to_owned()));
    }
}

#[doc(hidden)]
impl Gone {
    pub fn is_kept(&self) -> bool {
        KEPT.is_set(&self.unknown)
    }

    pub fn kept(&self) -> Option<Kept> {
        KEPT.get(&self.unknown)
    }

    pub fn with_kept(&self, kept: Option<&Kept>) -> Self {
        let mut gone = self.clone();
        KEPT.set(&mut gone.unknown, kept);
        gone
    }

    /// Brokers delete the removed name's logs of generations below this one, unless the name has been created again.
    pub fn deleted_below(&self) -> Generation {
        match self.is_kept() {
            true => (self.kept()).map_or(Generation(0), |it| it.spec.first_generation),
            false => Generation(self.generation.0.saturating_add(1)),
        }
    }
}

#[doc(hidden)]
impl PlannerLimits {
    /// Seconds for which a removal can be undone.
    pub fn removal_grace_s(&self) -> u64 {
        REMOVAL_GRACE_S
            .get(&self.unknown)
            .unwrap_or(DEFAULT_GRACE_S)
    }

    pub fn set_removal_grace_s(&mut self, seconds: u64) {
        REMOVAL_GRACE_S.set(&mut self.unknown, Some(&seconds));
    }
}

/// [`View::require`] for several features, since a transaction may write the key `cluster` only once.
pub fn require_all(view: &View, features: &[&str]) -> Option<Change> {
    let mut cluster = Cluster::clone(view.cluster.as_ref()?);
    for feature in features {
        if cluster.needs.iter().all(|needed| needed != feature) {
            cluster.needs.push((*feature).to_owned());
        }
    }
    Some(Change::put(&Key::Cluster, &cluster, None))
}

#[doc(hidden)]
impl View {
    /// The id of the restore that is writing this name's logs, and the generation at which it writes them.
    pub fn restoring(&self, name: &Name) -> Option<(&str, Generation)> {
        let spec = self.specs.get(name)?;
        let id = RESTORING.json(&spec.unknown)?["id"].as_str()?;
        Some((id, spec.first_generation))
    }

    pub fn restoring_names(&self) -> impl Iterator<Item = &Name> {
        let specs = self.specs.iter();
        specs.filter_map(|(name, it)| RESTORING.is_set(&it.unknown).then_some(name))
    }

    /// Whether the name was removed, and its grace period has not ended.
    pub fn is_kept(&self, name: &Name) -> bool {
        self.gone.get(name).is_some_and(|it| it.is_kept())
    }

    pub fn kept_names(&self) -> impl Iterator<Item = &Name> {
        let gone = self.gone.iter();
        gone.filter_map(|(name, it)| it.is_kept().then_some(name))
    }

    pub fn is_dormant(&self, name: &Name) -> bool {
        self.is_kept(name) || self.restoring(name).is_some()
    }

    /// All shards but those of dormant names.
    pub fn served_shards(&self) -> impl Iterator<Item = (&ShardId, &Versioned<ShardState>)> {
        let dormant = BTreeSet::from_iter(self.kept_names().chain(self.restoring_names()));
        let shards = self.shards.iter();
        shards.filter(move |(id, _)| dormant.is_empty() || !dormant.contains(&Name::of(id)))
    }

    /// A registered broker that holds a replica of this stream or cache and has a full disk.
    pub fn full_holder(&self, name: &Name) -> Option<&NodeId> {
        let holds = |node| (self.shards_of(name)).any(|(_, it)| it.holders().any(|it| it == node));
        let live = self.live.iter();
        live.filter(|(_, it)| !it.disks.full_cores.is_empty())
            .map(|(node, _)| node)
            .find(|node| holds(*node))
    }

    /// The etcd write that ends the grace period of a removed name, after which the brokers delete its logs.
    pub fn end_grace(&self, name: &Name) -> Step {
        let (key, gone) = (Key::Gone(name.clone()), &self.gone[name]);
        let mut step = Step::put(&key, gone.revision, &gone.with_kept(None));
        step.changes.extend(delete_shards(name));
        step
    }

    /// The brokers, running or not, that did not list the feature when they last registered.
    pub fn lacking<'a>(&'a self, feature: &'a str) -> impl Iterator<Item = &'a NodeId> {
        let nodes = self.nodes.iter();
        nodes
            .filter(move |(_, node)| node.features.iter().all(|it| it != feature))
            .map(|(id, _)| id)
    }

    /// The etcd change that makes the feature a requirement for joining the cluster. The key `cluster` is written even
    /// if unchanged, so that a concurrent [`Self::release_features`] finds a new revision and cannot remove the
    /// feature.
    pub fn require(&self, feature: &str) -> Option<Change> {
        require_all(self, &[feature])
    }

    /// Raises the replicas of the names that were restored before enough brokers had joined.
    pub(super) fn regain_replicas(&self) -> impl Iterator<Item = Step> + '_ {
        let active = self.live.keys().filter(|it| self.is_active(it)).count();
        self.specs.iter().filter_map(move |(name, old)| {
            let wanted = old.wanted_replicas();
            let can_grow = usize::from(old.replicas) < active.min(wanted.into());
            (can_grow && !self.is_dormant(name) && self.unreadable.is_empty()).then(|| {
                let mut spec = Spec::clone(old);
                spec.fit_replicas(wanted, active);
                Step::put(&Key::Spec(name.clone()), old.revision, &spec)
            })
        })
    }

    /// Stops requiring the feature flags that no name needs any more, so that older releases can join again. Also
    /// requires [`WORK_QUEUES`] if a command left that out, as an older `cluster recover` may.
    pub(crate) fn release_features(&self) -> Option<Step> {
        let old = self.cluster.as_ref()?;
        let mut next = Cluster::clone(old);
        next.needs.retain(|feature| match feature.as_str() {
            RESTORES => self.restoring_names().next().is_some(),
            REMOVAL_GRACE => self.kept_names().next().is_some(),
            _ => true,
        });
        if !queue::is_used(self) {
            next.needs.retain(|feature| feature != WORK_QUEUES);
        } else if next.needs.iter().all(|feature| feature != WORK_QUEUES) {
            next.needs.push(WORK_QUEUES.to_owned());
        }
        (next.needs != old.needs && self.unreadable.is_empty())
            .then(|| Step::put(&Key::Cluster, old.revision, &next))
    }
}
