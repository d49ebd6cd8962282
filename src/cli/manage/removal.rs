//! `remove`: takes a tenant, stream or cache away from clients, and deletes its records after a grace period.

use std::cell::OnceCell;
use std::io::Write;
use std::sync::Once;

use clap::Args;
use felix_uring_catalog::etcd::dormant::Kept;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::store::{Change, Step};
use felix_uring_catalog::etcd::values::{ClusterState, Gone, Spec, TenantKeys, Unknown};
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::policy::format_time;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::TenantId;

use super::brokers::Admins;
use super::declare::{Subject, subject};
use super::effects::Effects;
use super::session::{Consent, Plan, cluster_of, expect_state, refuse_any};
use super::{Result, tenant, undo};

#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// tenant/TENANT, stream/TENANT/NAMESPACE/NAME or cache/TENANT/NAMESPACE/NAME
    #[arg(value_parser = subject)]
    pub(super) name: Subject,
    /// Delete the records at once, also those of an earlier removal; this cannot be undone
    #[arg(long)]
    now: bool,
    /// Bring a removed name back, or a tenant with all its removed names
    #[arg(long, conflicts_with = "now")]
    undo: bool,
    /// Do not wait for brokers that hold the stream or cache and cannot be reached. With --undo: go on although records may be missing
    #[arg(long)]
    pub(super) accept_loss: bool,
    #[command(flatten)]
    pub(super) admins: Admins,
    #[command(flatten)]
    pub(super) consent: Consent,
}

/// Plans removals, also for `apply`.
pub(super) struct Remover<'a> {
    now: bool,
    accept_loss: bool,
    effects: &'a Effects<'a>,
}

fn unknown() -> CommandError {
    CommandError::usage("there is no such tenant, stream or cache")
}

impl Remove {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        if self.undo {
            return undo::run(self, out);
        }
        let pending = |view: &View| pending(view, |name| self.name.includes(name));
        // Steps apply one by one, so a plan that is made again may find the tenant removed already.
        let keys = OnceCell::new();
        let effects = Effects::new(&self.admins);
        let remover = Remover {
            now: self.now,
            accept_loss: self.accept_loss,
            ..Remover::new(&effects)
        };
        let plan = |view: &View| {
            expect_state(view, ClusterState::Running)?;
            match &self.name {
                Subject::Cluster => Err(unknown()),
                Subject::Tenant(id) => {
                    let now = view.tenants.get(id);
                    let first = keys.get_or_init(|| now.cloned()).as_ref();
                    remover.tenant(view, id, now.or(first).map(|it| &**it))
                }
                Subject::Sharded(name) => remover.sharded(view, name),
            }
        };
        self.consent.run(out, plan, pending)
    }
}

impl<'a> Remover<'a> {
    /// For removals with a grace period, which wait for every broker.
    pub(super) fn new(effects: &'a Effects<'a>) -> Self {
        Self {
            now: false,
            accept_loss: false,
            effects,
        }
    }

    fn deletion(&self, view: &View, name: &Name) -> String {
        self.effects.logs(view).contents(view, name) + "; they are deleted"
    }

    pub(super) fn tenant(
        &self,
        view: &View,
        id: &TenantId,
        keys: Option<&TenantKeys>,
    ) -> Result<Plan> {
        let owned = view.specs.keys().filter(|name| name.tenant == *id);
        let owned = Vec::from_iter(owned.map(Name::to_string));
        refuse_any(Exit::Usage, "first remove what the tenant owns:", &owned)?;
        let mut plan = Plan::empty(format!("remove tenant/{id}"));
        for name in view.kept_names().filter(|name| name.tenant == *id) {
            let gone = &view.gone[name];
            if self.now {
                plan.steps.push(view.end_grace(name));
                plan.warn([self.deletion(view, name)]);
                plan.password = Some(format!("tenant/{id}"));
            } else if let Some(mut kept) = gone.kept.clone().filter(|_| keys.is_some()) {
                kept.tenant = keys.cloned();
                let (key, next) = (Key::Gone(name.clone()), gone.with_kept(Some(&kept)));
                plan.steps.push(Step::put(&key, gone.revision, &next));
                plan.details.push(format!(
                    "--undo brings it back with {name} until {}",
                    end_of(&kept)
                ));
            }
        }
        if keys.is_none() && plan.steps.is_empty() {
            return Err(unknown());
        }
        plan.steps.push(tenant::step(view, id, None)?);
        Ok(plan)
    }

    pub(super) fn sharded(&self, view: &View, name: &Name) -> Result<Plan> {
        let mut plan = match view.specs.get(name) {
            Some(spec) => self.declared(view, name, spec)?,
            None => self.removed(view, name)?,
        };
        plan.password = Some(name.to_string());
        if self.accept_loss {
            plan.details.push(
                "a broker that is cut off may go on acknowledging writes to it, which are lost"
                    .to_owned(),
            );
        }
        Ok(plan)
    }

    fn declared(&self, view: &View, name: &Name, spec: &Spec) -> Result<Plan> {
        let step = |kept, end| vec![view.removal(name, !self.accept_loss, kept, end)];
        if view.restoring(name).is_some() {
            return Ok(Plan::new(
                format!("abandon the restore of {name}"),
                step(None, None),
            ));
        }
        let cluster = cluster_of(view)?;
        let logs = self.effects.logs(view);
        let written = view
            .shards_of(name)
            .filter(|(id, it)| logs.end(&it.leader.node, id) > Some(0));
        let kept = Kept {
            spec: spec.clone(),
            grace_s: cluster.limits.removal_grace_s(),
            removed_s: self.effects.clock(view).now().as_secs(),
            epoch: cluster.epoch,
            written: written.map(|(id, _)| id.shard).collect(),
            tenant: None,
            unknown: Unknown::new(),
        };
        let why_final = self.why_final(view, name, &kept);
        let (summary, fate) = match &why_final {
            Some(why) => (
                format!("remove {name} and give up all it holds"),
                format!("this cannot be undone, because {why}"),
            ),
            None => (
                format!("remove {name}"),
                format!(
                    "--undo brings it back until {}; then its records are deleted",
                    end_of(&kept)
                ),
            ),
        };
        let kept = why_final.is_none().then_some(&kept);
        let mut plan = Plan::new(summary, step(kept, logs.highest_end(view, name)));
        plan.is_final = why_final.is_some();
        plan.details.push(logs.contents(view, name));
        plan.details.extend(self.effects.readers(view, name));
        plan.details.push(fate);
        plan.lists_all = true;
        plan.warnings.push("its records are deleted".to_owned());
        Ok(plan)
    }

    /// Why the removal gets no grace period.
    fn why_final(&self, view: &View, name: &Name, kept: &Kept) -> Option<String> {
        Some(if self.now {
            "of --now".to_owned()
        } else if kept.grace_s == 0 {
            "the cluster's --removal-grace is 0s".to_owned()
        } else if view.is_kept(name) || view.shards_of(name).count() < kept.spec.shards as usize {
            "it has never been served".to_owned()
        } else {
            format!("the disk of {} is full", view.full_holder(name)?)
        })
    }

    /// Ends what is left of an earlier removal: its grace period, or its wait for brokers.
    fn removed(&self, view: &View, name: &Name) -> Result<Plan> {
        let mut plan = Plan::empty(format!("finish the removal of {name}"));
        if self.now && view.is_kept(name) {
            let mut step = view.end_grace(name);
            if self.accept_loss {
                let gone = Gone {
                    fence: None,
                    ..view.gone[name].with_kept(None)
                };
                step.changes[0] = Change::put(&Key::Gone(name.clone()), &gone, None);
            }
            plan.steps.push(step);
            plan.warn([self.deletion(view, name)]);
        } else if view.fence(name).is_some() {
            plan.steps
                .extend(self.accept_loss.then(|| view.set_fence(name, None)));
        } else if view.is_kept(name) {
            return Err(CommandError::usage(format!(
                "{name} was removed already; --undo brings it back, and --now deletes its records"
            )));
        } else {
            return Err(unknown());
        }
        Ok(plan)
    }
}

fn end_of(kept: &Kept) -> String {
    format_time(kept.removed_s.saturating_add(kept.grace_s))
}

/// The confirmations that are missing for the removals of the chosen names. Says once which broker
/// may keep the command waiting.
pub(super) fn pending(view: &View, is_chosen: impl Fn(&Name) -> bool) -> usize {
    static WARNED: Once = Once::new();
    let mut missing = 0;
    for (name, _, fence) in view.fences().filter(|(name, ..)| is_chosen(name)) {
        missing += fence.holders.len();
        if fence.holders.iter().all(|node| view.is_absent(node)) && !fence.is_outvoted() {
            WARNED.call_once(|| tracing::warn!("{}", fence.describe(name)));
        }
    }
    missing
}
