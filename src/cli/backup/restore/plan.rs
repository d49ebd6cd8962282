//! Works out the tenants, streams and caches that a restore declares, and names whatever comes back weaker.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

use felix_uring_catalog::etcd::values::{Spec, TenantKeys};
use felix_uring_catalog::etcd::view::{Versioned, View};
use felix_uring_machines::backup::{Footprint, SavedShard, restore_name, start_of_use, totals};
use felix_uring_protocol::first_offsets::{OFFSET_STEP, is_first_offset};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{ShardKind, TenantId};
use serde_json::{Value, json};

use super::choice::Choice;
use super::{Restore, UNCHANGED};
use crate::backup::directory::Stock;
use crate::backup::findings::{Findings, about, refuse_faults};
use crate::backup::history::Summary;
use crate::backup::{CommandError, Exit, Result, size};
use crate::manage::restore::{Declaration, State};

/// Where a saved shard has the log of its records, before those of its counters or groups.
pub(super) const MAIN_LOG: usize = 0;

/// Why names cannot be restored.
pub(super) type Failures = BTreeMap<Name, CommandError>;

/// One stream or cache to restore.
pub(super) struct Item<'a> {
    pub backup: &'a Summary,
    pub source: Name,
    pub target: Name,
    pub spec: Versioned<Spec>,
    pub shards: Vec<SavedShard>,
    /// Of each shard, once its files have been read.
    pub footprints: Vec<Footprint>,
    /// The records move to the offsets from `spec.first_offset` on.
    pub is_renumbered: bool,
    /// Equal for restores that write the same records, so that one can continue the other.
    pub id: u64,
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    /// The tenants to create.
    pub tenants: BTreeMap<TenantId, Versioned<TenantKeys>>,
    pub items: Vec<Item<'a>>,
    /// What an earlier run has finished.
    pub restored: Vec<Item<'a>>,
    /// The withdrawn keys, issuers and tokens that the restore would make valid again.
    pub revivals: BTreeSet<String>,
    pub findings: Findings,
}

impl Item<'_> {
    pub(super) fn declaration(&self) -> Declaration<'_> {
        Declaration {
            name: &self.target,
            spec: &self.spec,
            id: restore_name(self.id),
        }
    }

    /// The first offset of the saved use of the name, in a shard whose saved log begins at `base`.
    pub(super) fn saved_start(&self, base: u64) -> u64 {
        match self.backup.catalog.specs[&self.source].first_offset {
            // A catalog file does not record where a use began.
            0 if is_first_offset(base) => base,
            0 => base - base % OFFSET_STEP,
            declared => start_of_use(base).max(declared.min(base)),
        }
    }

    /// What is added to the offsets of one of the shards.
    pub(super) fn shift(&self, shard: &SavedShard) -> u64 {
        if self.is_renumbered {
            self.spec.first_offset - self.saved_start(shard[MAIN_LOG].base)
        } else {
            0
        }
    }

    pub(super) fn total(&self) -> Footprint {
        let mut total = Footprint::default();
        for footprint in &self.footprints {
            total += *footprint;
        }
        total
    }

    fn describe(&self) -> String {
        let Self {
            source,
            target,
            spec,
            ..
        } = self;
        let name = if source == target {
            source.to_string()
        } else {
            format!("{source} as {target}")
        };
        let offsets = self.describe_shift();
        format!(
            "{name}: {} shards of {} replicas, from {} saved records; one replica of all takes {}{offsets}",
            spec.shards,
            spec.replicas,
            totals(&self.shards).0,
            size(self.total().disk_bytes)
        )
    }

    /// Empty for a cache, and for a stream that keeps its offsets.
    fn describe_shift(&self) -> String {
        match self.shift(&self.shards[0]) {
            shift @ 1.. if self.source.kind == ShardKind::Stream => {
                format!("; offsets rise by {shift}")
            }
            _ => String::new(),
        }
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "name": self.target.to_string(), "backup": self.backup.id, "disk_bytes": self.total().disk_bytes,
            "offset_shift": self.shift(&self.shards[0]),
        })
    }
}

impl Plan<'_> {
    pub(super) fn details(&self) -> Vec<String> {
        let tenants = self
            .tenants
            .keys()
            .map(|id| format!("tenant/{id}, with its last saved keys, revocations and limits"));
        let restored = self.restored.iter().map(|item| {
            format!(
                "{} was restored by an earlier run, and stays as it is{}",
                item.target,
                item.describe_shift()
            )
        });
        tenants
            .chain(restored)
            .chain(self.items.iter().map(Item::describe))
            .collect()
    }

    /// The tenants and names that the restore adds to the cluster's catalog, beside its nodes.
    pub(super) fn additions(&self, cluster: &View) -> View {
        View {
            nodes: cluster.nodes.clone(),
            tenants: self.tenants.clone(),
            specs: self
                .items
                .iter()
                .map(|item| (item.target.clone(), item.spec.clone()))
                .collect(),
            ..View::default()
        }
    }

    pub(super) fn leave_out(&mut self, failures: Failures) {
        self.items
            .retain(|item| !failures.contains_key(&item.target));
        let faults = failures
            .iter()
            .map(|(name, error)| about(format!("{name} is left out"), error));
        self.findings.faults.extend(faults);
    }
}

impl<'a> Restore<'a> {
    /// Fails if the command line does not suit the cluster, as when a name exists.
    pub(super) fn plan(&self, choice: &Choice<'a>, findings: Findings) -> Result<Plan<'a>> {
        let view = &self.survey.view;
        let mut plan = Plan {
            findings,
            ..Plan::default()
        };
        let mut refusals = Vec::new();
        for difference in &self.survey.differences {
            refusals.push(CommandError::usage(format!(
                "{}: {}",
                difference.name, difference.cause
            )));
        }
        let mut manifests = BTreeMap::new();
        let mut stock = Stock::default();
        let mut failures = Failures::new();
        for (&name, &backup) in &choice.names {
            let target = self.args.rename.as_ref().unwrap_or(name);
            if self.args.skip_existing
                && view.specs.contains_key(target)
                && view.restoring(target).is_none()
            {
                plan.findings.warn("left out, because they exist", target);
                continue;
            }
            let manifest = match manifests.entry(&backup.id) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    entry.insert(self.directory.load(&backup.id, &mut stock)?.manifest)
                }
            };
            let item = self.item(backup, name, target, manifest.shards(name).to_vec())?;
            match self.state_of(&item) {
                Ok(State::Restored) => plan.restored.push(item),
                Ok(State::Free | State::Restoring) => {
                    self.note_weaknesses(&item, &mut plan.findings);
                    plan.items.push(item);
                }
                Err(error) if error.exit == Exit::Usage => refusals.push(error),
                Err(error) => {
                    failures.insert(item.target, error);
                }
            }
        }
        refuse_faults(&refusals, UNCHANGED)?;
        plan.leave_out(failures);
        if let Some(name) = &self.args.rename {
            self.plan_tenant(&name.tenant, choice.newest, &mut plan)?;
        } else {
            for (id, backup) in &choice.tenants {
                self.plan_tenant(id, backup, &mut plan)?;
            }
        }
        if let (Some(saved), Some(own)) = (&choice.newest.catalog.cluster, &view.cluster)
            && saved.id != own.id
            && saved.limits != own.limits
        {
            let warning = "the saved cluster had other settings; repeat them with `felix-uring cluster set cluster`";
            plan.findings.warn(warning, json!(saved.limits));
        }
        Ok(plan)
    }

    /// Gives a saved stream or cache the replicas, consistency and retention of the command line.
    fn apply_flags(&self, source: &Name, spec: &mut Spec) -> Result<()> {
        let args = self.args;
        let brokers = u16::try_from(self.survey.view.nodes.len()).unwrap_or(u16::MAX);
        if let Some(replicas) = args.replicas.filter(|replicas| *replicas > brokers) {
            return Err(CommandError::usage(format!(
                "{source} would have {replicas} replicas, but the cluster has {brokers} brokers"
            )));
        }
        let replicas = args.replicas.unwrap_or(spec.wanted_replicas());
        let resized = spec
            .wanted_consistency()
            .after_resize(spec.wanted_replicas(), replicas);
        spec.consistency = args.consistency.unwrap_or(resized);
        // The notes describe the saved cluster, not the stream.
        *spec = spec.without_notes();
        spec.fit_replicas(replicas, brokers.into());
        if source.kind == ShardKind::Stream {
            spec.retention_age_s = args.retention_age.or(spec.retention_age_s);
            spec.retention_bytes = args.retention_bytes.or(spec.retention_bytes);
        } else if args.until.is_some() {
            return Err(CommandError::usage(format!(
                "--until does not apply to {source}; name the streams, and restore caches from \
                 an older --backup"
            )));
        }
        Ok(())
    }

    fn item(
        &self,
        backup: &'a Summary,
        source: &Name,
        target: &Name,
        shards: Vec<SavedShard>,
    ) -> Result<Item<'a>> {
        let mut spec = backup.catalog.specs[source].clone();
        self.apply_flags(source, Arc::make_mut(&mut spec.value))?;
        // A cache's keys keep their versions wherever its log begins, so nothing speaks against moving it.
        let is_used_cache =
            source.kind == ShardKind::Cache && self.highest_offset(target).is_some();
        let mut item = Item {
            backup,
            source: source.clone(),
            target: target.clone(),
            spec,
            footprints: vec![Footprint::default(); shards.len()],
            shards,
            is_renumbered: !self.args.keep_offsets || is_used_cache,
            id: 0,
        };
        self.choose_offsets(&mut item)?;
        Ok(item)
    }

    fn state_of(&self, item: &Item) -> Result<State> {
        let args = self.args;
        let view = &self.survey.view;
        let name = &item.target;
        let state = if view.cluster.is_some() {
            item.declaration().check(view)?
        } else if view.specs.contains_key(name) {
            return Err(CommandError::usage(format!(
                "{name} exists, and a restore never overwrites; leave it out with --skip-existing, \
                 choose another name with --as, or take it out of the catalog"
            )));
        } else {
            State::Free
        };
        let differs = |old: &Spec| {
            (args.replicas.is_some() && old.replicas != item.spec.replicas)
                || (args.consistency.is_some() && old.consistency != item.spec.consistency)
                || (args.retention_age.is_some()
                    && old.retention_age_s != item.spec.retention_age_s)
                || (args.retention_bytes.is_some()
                    && old.retention_bytes != item.spec.retention_bytes)
        };
        if state == State::Restored && differs(&view.specs[name]) {
            return Err(CommandError::usage(format!(
                "{name} was restored by an earlier run, with other replicas or retention, or another \
                 consistency; change those with `felix-uring cluster set`, or get trimmed records \
                 back under another name with --as"
            )));
        }
        Ok(state)
    }

    fn note_weaknesses(&self, item: &Item, findings: &mut Findings) {
        let view = &self.survey.view;
        let name = &item.target;
        let saved = &item.backup.catalog.specs[&item.source];
        if !item.is_renumbered && self.highest_offset(name).is_some() {
            findings.warn(
                "--keep-offsets gives out the offsets after the backup again, so readers that \
                 resume from one will skip records unnoticed",
                name,
            );
        }
        let active = view
            .nodes
            .keys()
            .filter(|node| view.cluster.is_none() || view.is_active(node))
            .count();
        let replicas = active.min(item.spec.replicas.into());
        let wanted = item.spec.wanted_replicas().max(saved.wanted_replicas());
        if replicas < wanted.into() {
            let warning = if view.cluster.is_some() && wanted == item.spec.wanted_replicas() {
                "restored with fewer replicas, until more brokers join"
            } else {
                "restored with fewer replicas than they had"
            };
            findings.warn(warning, format!("{name} has {replicas} of {wanted}"));
        }
        if view.cluster.is_none() && saved.all_in_sync {
            findings.warn(
                "a catalog file cannot keep all followers in sync, as these did",
                name,
            );
        }
        if self.args.until > Some(item.backup.started_s) {
            findings.warn(
                "the backup began before --until, and may lack records up to that time",
                &item.backup.id,
            );
        }
    }
}
