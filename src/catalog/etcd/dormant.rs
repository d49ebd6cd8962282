//! Dormant names: streams and caches whose logs are on the brokers' disks but are not served: those that are being
//! restored from a backup, and those that were removed and are kept for a grace period.
//!
//! No broker acts on a dormant name's shard states in etcd. These can therefore be written in many transactions, and
//! one last write makes the whole name visible.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use serde::{Deserialize, Serialize};

use super::disks::Disks;
use super::key::Key;
use super::removal::delete_shards;
use super::shard::ShardState;
use super::store::Step;
use super::values::{Gone, Id, PlannerLimits, Spec, TenantKeys, Unknown};
use super::view::{Versioned, View};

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

impl Spec {
    pub fn begin_restore(&mut self, restore: Restore) {
        self.restored = None;
        self.restoring = Some(restore);
    }

    /// The number of replicas before [`Self::fit_replicas`] lowered it, unless an operator has set another since.
    pub fn wanted_replicas(&self) -> u16 {
        match self.lowered_replicas {
            Some((from, to)) if to == self.replicas => from,
            _ => self.replicas,
        }
    }

    /// Declares as many of the `wanted` replicas as `brokers` can hold. The planner adds the others as brokers join.
    pub fn fit_replicas(&mut self, wanted: u16, brokers: usize) {
        self.replicas = usize::from(wanted).min(brokers).max(1) as u16;
        self.lowered_replicas = (self.replicas < wanted).then_some((wanted, self.replicas));
    }

    pub fn finish_restore(&mut self, id: &str) {
        self.restoring = None;
        self.restored = Some(id.to_owned());
    }
}

impl Gone {
    pub fn is_kept(&self) -> bool {
        self.kept.is_some()
    }

    pub fn with_kept(&self, kept: Option<&Kept>) -> Self {
        Self {
            kept: kept.cloned().map(Box::new),
            ..self.clone()
        }
    }

    /// Brokers delete the removed name's logs of generations below this one, unless the name has been created again.
    pub fn deleted_below(&self) -> Generation {
        match &self.kept {
            Some(kept) => kept.spec.first_generation,
            None => Generation(self.generation.0.saturating_add(1)),
        }
    }
}

impl PlannerLimits {
    /// Seconds for which a removal can be undone.
    pub fn removal_grace_s(&self) -> u64 {
        self.removal_grace_s.unwrap_or(DEFAULT_GRACE_S)
    }
}

impl View {
    /// The id of the restore that is writing this name's logs, and the generation at which it writes them.
    pub fn restoring(&self, name: &Name) -> Option<(&str, Generation)> {
        let spec = self.specs.get(name)?;
        Some((&spec.restoring.as_ref()?.id, spec.first_generation))
    }

    pub fn restoring_names(&self) -> impl Iterator<Item = &Name> {
        let specs = self.specs.iter();
        specs.filter_map(|(name, it)| it.restoring.is_some().then_some(name))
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
}
