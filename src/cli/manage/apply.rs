//! `apply`: makes the tenants, streams and caches equal to a file.
//!
//! Everything is planned and checked before the first write. It never deletes the records of a name at once: that is
//! left to `remove --now`.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use felix_uring_catalog::etcd::import::{Declarations, WrittenKeys};
use felix_uring_catalog::etcd::values::{ClusterState, Spec, TenantKeys};
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::TenantId;

use super::brokers::Admins;
use super::declare::{expect_room, next_use};
use super::effects::Effects;
use super::omitted::Table;
use super::removal::Remover;
use super::restore::refuse_restoring;
use super::session::{Consent, Plan, Store, expect_state, names, refuse_any};
use super::sharded::{self, Outdated};
use super::{Result, access, tenant};

#[derive(Debug, Args)]
pub(crate) struct Apply {
    /// Tables of tenants, streams and caches, as in a catalog file
    file: PathBuf,
    /// Also remove the tenants, streams and caches that the file does not have
    #[arg(long)]
    prune: bool,
    /// Trust the file's keys and issuers although they were removed; with --prune, also lift the revocations that it lacks
    #[arg(long)]
    restore_access: bool,
    /// Go ahead although a queue's backlog would then be at its limit, so that publishes are refused
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
}

/// One thing that may differ, in the order in which they are changed.
enum Item<'a> {
    Tenant(&'a TenantId, &'a TenantKeys),
    Sharded(&'a Name, &'a Spec, Outdated),
    Surplus(&'a Name),
    SurplusTenant(&'a TenantId),
}

/// An item that differs, with the plan that the operator is shown.
struct Change<'a> {
    item: Item<'a>,
    shown: Plan,
}

struct Planner<'a> {
    prunes: bool,
    restores_access: bool,
    written: &'a WrittenKeys,
    effects: &'a Effects<'a>,
    remover: Remover<'a>,
    /// The catalog that the operator was shown the difference to.
    first: &'a View,
}

impl Apply {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let file = Declarations::load(&self.file).map_err(CommandError::usage)?;
        for warning in &file.warnings {
            tracing::warn!("{warning}");
        }
        let (store, view) = self.consent.access.open_current()?;
        self.check_whole(&view, &file)?;
        let effects = Effects::new(&self.admins);
        let planner = Planner {
            prunes: self.prune,
            restores_access: self.restore_access,
            written: &file.written,
            effects: &effects,
            remover: Remover::new(&effects),
            first: &view,
        };
        let (whole, changed) = planner.plan_all(items(&view, &file))?;
        self.consent.heed(&whole, self.force)?;
        if !changed.is_empty() && self.consent.confirm(&view, &whole)? {
            planner.write(&store, &changed).map_err(|error| {
                CommandError::new(
                    error.exit,
                    format!(
                        "{error}\npart of the file may have been applied; run the command again"
                    ),
                )
            })?;
        }
        let removed = view
            .specs
            .keys()
            .filter(|name| self.prune && !file.specs.contains_key(name));
        let served = file
            .specs
            .keys()
            .filter(|name| view.restoring(name).is_none());
        let names = Vec::from_iter(served.chain(removed));
        self.consent.finish(out, &store, &whole, |view| {
            names.iter().map(|name| sharded::pending(view, name)).sum()
        })
    }

    fn check_whole(&self, view: &View, file: &Declarations) -> Result<()> {
        let cluster = expect_state(view, ClusterState::Running)?;
        let path = self.file.display();
        // A failed command before a redirection leaves an empty file, which must not prune everything.
        let has_text = self.file.metadata().is_ok_and(|found| found.len() > 0);
        let is_of_empty_cluster = has_text && view.tenants.is_empty();
        if file.tenants.is_empty() && !is_of_empty_cluster {
            return Err(CommandError::usage(format!(
                "{path} declares nothing; add a [[tenant]]"
            )));
        }
        let is_other_cluster = file.cluster != cluster.name;
        if let Some(name) = file.cluster.as_ref().filter(|_| is_other_cluster) {
            let own = match &cluster.name {
                Some(own) => format!("is {own:?}"),
                None => "has no name".to_owned(),
            };
            return Err(CommandError::usage(format!(
                "{path} is for the cluster {name:?}, and this one {own}; check --catalog"
            )));
        }
        let new = file
            .specs
            .iter()
            .filter(|(name, _)| !view.specs.contains_key(name));
        expect_room(view, new.map(|(_, spec)| spec.shards).sum())
    }
}

fn items<'a>(view: &'a View, file: &'a Declarations) -> Vec<Item<'a>> {
    let mut items = Vec::new();
    for (id, tenant) in &file.tenants {
        items.push(Item::Tenant(id, tenant));
    }
    for (name, spec) in &file.specs {
        items.push(Item::Sharded(name, spec, Outdated::new()));
    }
    for name in view.specs.keys() {
        if !file.specs.contains_key(name) {
            items.push(Item::Surplus(name));
        }
    }
    for id in view.tenants.keys() {
        if !file.tenants.contains_key(id) {
            items.push(Item::SurplusTenant(id));
        }
    }
    items
}

impl Planner<'_> {
    /// The plan to show to the operator, and the items that it changes. Fails with the refusals of all items.
    fn plan_all<'a>(&self, items: Vec<Item<'a>>) -> Result<(Plan, Vec<Change<'a>>)> {
        let mut whole = Plan::default();
        let mut changed = Vec::new();
        let mut refusals = Vec::new();
        for item in items {
            let plan = match self.plan(self.first, &item) {
                Ok(plan) => plan,
                Err(refusal) => {
                    refusals.extend(refusal.message.lines().map(str::to_owned));
                    continue;
                }
            };
            if !plan.summary.is_empty() {
                whole.details.push(plan.summary.clone());
            }
            for detail in &plan.details {
                whole.details.push(format!("  {detail}"));
            }
            for warning in &plan.warnings {
                whole.warnings.push(format!("{}: {warning}", plan.summary));
            }
            if plan.password.is_some() {
                whole.password = Some("delete".to_owned());
            }
            whole.objections.extend_from_slice(&plan.objections);
            whole.goals.extend_from_slice(&plan.goals);
            if !plan.steps.is_empty() {
                changed.push(Change { item, shown: plan });
            }
        }
        refuse_any(
            Exit::Usage,
            "the file cannot be applied, and nothing was changed:",
            &refusals,
        )?;
        whole.lists_all = true;
        whole.summary = match changed.len() {
            0 => "change nothing".to_owned(),
            1 => "make 1 change".to_owned(),
            count => format!("make {count} changes"),
        };
        Ok((whole, changed))
    }

    /// Streams and caches share transactions. The other steps may each rewrite the key `cluster`, and go one by one.
    fn write(&self, store: &Store, changes: &[Change]) -> Result<()> {
        let is_sharded = |change: &Change| matches!(change.item, Item::Sharded(..));
        for together in changes.chunk_by(|a, b| is_sharded(a) && is_sharded(b)) {
            store.apply(|view| {
                expect_state(view, ClusterState::Running)?;
                let mut steps = Vec::new();
                for Change { item, shown } in together {
                    let plan = match item {
                        Item::SurplusTenant(id) => {
                            let latest = view.tenants.get(*id).unwrap_or(&self.first.tenants[*id]);
                            self.remover.tenant(view, id, Some(latest))
                        }
                        item => self.plan(view, item),
                    }?;
                    plan.expect_within(shown)?;
                    steps.extend(plan.steps);
                }
                Ok(steps)
            })?;
        }
        Ok(())
    }

    fn plan(&self, view: &View, item: &Item) -> Result<Plan> {
        let kept = |name: String| {
            Ok(Plan::empty(format!(
                "keep {name}, which the file does not have; --prune removes it"
            )))
        };
        match *item {
            Item::Tenant(id, wanted) => self.tenant(view, id, wanted),
            Item::Sharded(name, wanted, ref outdated) => self.sharded(view, name, wanted, outdated),
            Item::Surplus(name) if self.prunes => self.removal(view, name),
            Item::Surplus(name) => kept(name.to_string()),
            Item::SurplusTenant(id) if self.prunes => Ok(Plan::new(
                format!("remove tenant/{id}"),
                vec![tenant::step(view, id, None)?],
            )),
            Item::SurplusTenant(id) => kept(format!("tenant/{id}")),
        }
    }

    fn tenant(&self, view: &View, id: &TenantId, wanted: &TenantKeys) -> Result<Plan> {
        let old = view.tenants.get(id).map(|tenant| TenantKeys::clone(tenant));
        let verb = if old.is_some() { "change" } else { "create" };
        let old = old.unwrap_or_default();
        let mut new = TenantKeys {
            removed_keys: old.removed_keys.clone(),
            unknown: old.unknown.clone(),
            ..wanted.clone()
        };
        // Access is ended in a hurry, and the next routine run must not bring it back.
        let revived = access::revived(view, id, &new);
        if !revived.is_empty() && !self.restores_access {
            return Err(CommandError::usage(format!(
                "tenant/{id} would trust the removed {} again; update the file from \
                 `felix-uring cluster dump`, or add --restore-access",
                names(revived)
            )));
        }
        let mut table = Table::with_keys(&self.written.tenants[id]);
        table.complete_tenant(&mut new, &old);
        let mut notes = Vec::from_iter(table.note(&format!("tenant/{id}")));
        notes.extend(self.keep_revocations(id, &old, &mut new));
        if new == old {
            return Ok(Plan::empty(notes.join("; ")));
        }
        let mut plan = Plan::new(
            format!("{verb} tenant/{id}"),
            vec![tenant::step(view, id, Some(&new))?],
        );
        plan.details = tenant::differences(&old, &new);
        plan.details.extend(notes);
        plan.warn(access::widened(view, id, &new));
        Ok(plan)
    }

    /// Gives `new` the revocations that it lacks, unless the operator lifts them. Returns a note of those that stay
    /// despite `--prune`.
    fn keep_revocations(
        &self,
        id: &TenantId,
        old: &TenantKeys,
        new: &mut TenantKeys,
    ) -> Option<String> {
        let shown = self.first.tenants.get(id);
        let mut kept = Vec::new();
        for (subject, time) in &old.revoked {
            let was_shown = shown.is_some_and(|shown| shown.revoked.get(subject) == Some(time));
            let is_lifted = self.prunes && self.restores_access && was_shown;
            if !is_lifted && new.revoked.get(subject) < Some(time) {
                new.revoked.insert(subject.clone(), *time);
                kept.push(format!("{subject:?}"));
            }
        }
        (self.prunes && !kept.is_empty()).then(|| {
            let subjects = names(kept);
            format!("keep the tokens of {subjects} in tenant/{id} revoked; --restore-access accepts them again")
        })
    }

    fn sharded(
        &self,
        view: &View,
        name: &Name,
        wanted: &Spec,
        outdated: &Outdated,
    ) -> Result<Plan> {
        let mut wanted = wanted.clone();
        let mut table = Table::with_keys(&self.written.sharded[name]);
        match view.specs.get(name) {
            Some(old) => table.complete_existing(&mut wanted, old),
            None => table.complete_new(&mut wanted, sharded::default_replicas(self.first)),
        }
        let note = table.note(&name.to_string());
        let refuse = |why: String| Err(CommandError::usage(format!("{name} {why}")));
        let replicas = wanted.replicas;
        let brokers = view.nodes.len();
        let is_resized = self
            .first
            .specs
            .get(name)
            .is_none_or(|shown| shown.replicas != replicas);
        if is_resized && usize::from(replicas) > brokers {
            return refuse(format!(
                "is to have {replicas} replicas, and {brokers} brokers have joined; \
                 start more first"
            ));
        }
        let Some(old) = view.specs.get(name) else {
            let (first_generation, first_offset) = next_use(view, name)?;
            let mut plan = sharded::create(
                view,
                name,
                &Spec {
                    first_generation,
                    first_offset,
                    ..wanted
                },
            )?;
            plan.details.extend(decomposed_note(name));
            return Ok(plan);
        };
        if (old.shards, old.routing) != (wanted.shards, wanted.routing) {
            return refuse(super::shards::fixed_width(view, name));
        }
        let mut new = Spec {
            replicas,
            retention_bytes: wanted.retention_bytes,
            retention_age_s: wanted.retention_age_s,
            queue: wanted.queue.clone(),
            ..Spec::clone(old)
        };
        new.set_consistency(wanted.consistency);
        view.defer_quorum(name, &mut new);
        // Steps apply one by one, so a plan that is made again may find only the shards left to change.
        if new == **old && outdated.get().is_none() {
            return Ok(Plan::empty(note.unwrap_or_default()));
        }
        let mut plan = sharded::change(
            view,
            name,
            &new,
            is_resized.then_some(replicas),
            outdated,
            self.effects,
        )?;
        plan.details.extend(note);
        let differences = settings(old)
            .into_iter()
            .zip(settings(&new))
            .filter(|(old, new)| old != new);
        plan.details.splice(
            ..0,
            differences.map(|((key, old), (_, new))| format!("{key}: {old} -> {new}")),
        );
        Ok(plan)
    }

    fn removal(&self, view: &View, name: &Name) -> Result<Plan> {
        if !view.specs.contains_key(name) {
            return Ok(Plan::default());
        }
        refuse_restoring(view, name)?;
        let plan = self.remover.sharded(view, name)?;
        match plan.details.last().filter(|_| plan.is_final) {
            Some(why) => Err(CommandError::usage(format!(
                "{name} is not pruned: {why}; use `felix-uring cluster remove`"
            ))),
            None => Ok(plan),
        }
    }
}

/// Some editors save an accent apart from its letter, which looks the same and is another name.
fn decomposed_note(name: &Name) -> Option<String> {
    let is_combining =
        |c| matches!(c, '\u{300}'..='\u{36f}' | '\u{1160}'..='\u{11ff}' | '\u{3099}' | '\u{309a}');
    let note =
        "its name has combining characters (Unicode NFD), and clients must send the same bytes";
    name.shard(0)
        .names()
        .concat()
        .contains(is_combining)
        .then(|| note.to_owned())
}

/// What a file can change besides the queue settings, under its keys.
fn settings(spec: &Spec) -> [(&'static str, String); 4] {
    let limit = |limit: Option<u64>, unit| match limit {
        Some(limit) => format!("{limit}{unit}"),
        None => "the brokers' default".to_owned(),
    };
    [
        ("replicas", spec.replicas.to_string()),
        ("consistency", spec.wanted_consistency().as_str().to_owned()),
        ("retention_bytes", limit(spec.retention_bytes, "")),
        ("retention_age", limit(spec.retention_age_s, "s")),
    ]
}
