//! `remove --undo`: brings names back whose grace period has not ended.
//!
//! Their shard keys are still there. They are raised above the generation at which the brokers were fenced, and then
//! one write declares the name again.

use std::collections::BTreeSet;
use std::io::Write;

use felix_uring_catalog::Consistency;
use felix_uring_catalog::etcd::dormant::Kept;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::{Replica, ShardState};
use felix_uring_catalog::etcd::store::{Change, Step};
use felix_uring_catalog::etcd::values::{ClusterState, Gone, Id};
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, ShardId};

use super::brokers::Logs;
use super::declare::{Subject, expect_room};
use super::removal::Remove;
use super::session::{Plan, Store, cluster_of, expect_state, refuse_any};
use super::{Result, tenant};

/// The id of no data directory. A shard whose leader has it waits for `promote`.
const NO_STORAGE: Id = Id(0);

/// The undoing of one removal.
struct Undo<'a> {
    name: &'a Name,
    kept: Kept,
    /// The generation at which the brokers were fenced, which also identifies the removal.
    fenced_at: Generation,
    logs: &'a Logs,
    accept_loss: bool,
}

pub(super) fn run(args: &Remove, out: &mut dyn Write) -> Result<()> {
    let (subject, consent) = (&args.name, &args.consent);
    let (store, view) = consent.access.open_current()?;
    expect_state(&view, ClusterState::Running)?;
    let logs = &args.admins.logs(&view);
    let chosen = view.kept_names().filter(|name| subject.includes(name));
    let undos = Vec::from_iter(chosen.filter_map(|name| {
        let gone = &view.gone[name];
        Some(Undo {
            name,
            kept: *gone.kept.clone()?,
            fenced_at: gone.generation,
            logs,
            accept_loss: args.accept_loss,
        })
    }));
    let owner = &undos.first().ok_or_else(too_late)?.name.tenant;
    let tenant_steps = |view: &View| {
        let keys = undos.iter().find_map(|it| it.kept.tenant.as_ref());
        match (subject, keys) {
            _ if view.tenants.contains_key(owner) => Ok(Vec::new()),
            (Subject::Tenant(_), Some(_)) => Ok(vec![tenant::step(view, owner, keys)?]),
            _ => Err(CommandError::usage(format!(
                "tenant/{owner} was removed too; undo that removal, or create the tenant again"
            ))),
        }
    };
    expect_room(&view, undos.iter().map(|it| it.kept.spec.shards).sum())?;
    let summary = match subject {
        Subject::Sharded(name) => format!("undo the removal of {name}"),
        _ => format!("undo the removals of tenant/{owner}"),
    };
    let mut plan = Plan::new(summary, tenant_steps(&view)?);
    if !plan.steps.is_empty() {
        plan.warn(["the tenant's tokens are accepted again".to_owned()]);
    }
    let mut lost = BTreeSet::new();
    for undo in &undos {
        lost.extend(undo.shard_steps(&view)?.1);
        plan.details.push(logs.contents(&view, undo.name));
    }
    let waits = |id| format!("{id} may lack records, and waits for `felix-uring cluster promote`");
    plan.details.splice(..0, lost.iter().map(waits));
    if consent.confirm(&view, &plan)? {
        store.apply(tenant_steps)?;
        undos.iter().try_for_each(|undo| undo.apply(&store))?;
    }
    consent.finish(out, &store, &plan, |view| {
        let shards = undos.iter().flat_map(|undo| view.shards_of(undo.name));
        let closed = shards.filter(|(_, it)| !it.is_open() || !view.has_leader(it));
        closed.filter(|(id, _)| !lost.contains(*id)).count()
    })
}

fn too_late() -> CommandError {
    CommandError::usage(
        "there is no such removal, or its grace period has ended; `felix-uring cluster list` shows those that can be undone",
    )
}

impl Undo<'_> {
    fn apply(&self, store: &Store) -> Result<()> {
        store.apply(|view| Ok(self.shard_steps(view)?.0))?;
        store.apply(|view| {
            self.expect_kept(view)?;
            let (name, old) = (self.name, &view.gone[self.name]);
            let owner = view.tenants.get(&name.tenant).ok_or_else(too_late)?;
            // A broker that has missed the removal is now merely at an old generation.
            let gone = Gone {
                fence: None,
                ..old.with_kept(None)
            };
            let spec = Key::Spec(name.clone());
            let mut step = Step::put(&Key::Gone(name.clone()), old.revision, &gone)
                .if_unchanged(&Key::Tenant(name.tenant.clone()), owner.revision)
                .if_unchanged(&spec, 0);
            step.changes.push(Change::put(&spec, &self.kept.spec, None));
            Ok(vec![step])
        })
    }

    fn expect_kept(&self, view: &View) -> Result<()> {
        expect_state(view, ClusterState::Running)?;
        let is_kept = view.is_kept(self.name)
            && view.gone[self.name].generation == self.fenced_at
            && !view.specs.contains_key(self.name)
            && view.shards_of(self.name).count() == self.kept.spec.shards as usize;
        is_kept.then_some(()).ok_or_else(too_late)
    }

    /// Also returns the shards of which no replica is known to have every record.
    fn shard_steps(&self, view: &View) -> Result<(Vec<Step>, Vec<ShardId>)> {
        self.expect_kept(view)?;
        let (mut steps, mut lost, mut faults) = (Vec::new(), Vec::new(), Vec::new());
        for (id, state) in view.shards_of(self.name) {
            let (next, fault) = self.revived(view, id, state)?;
            if let Some(fault) = fault {
                faults.push(format!("{id}: its leader {} {fault}", state.leader.node));
                lost.push(id.clone());
            }
            steps.push(Step::put(&Key::Shard(id.clone()), state.revision, &next));
        }
        if !self.accept_loss {
            let heading = "these shards may lack records; restore a backup, or add --accept-loss:";
            refuse_any(Exit::WouldLoseData, heading, &faults)?;
        }
        Ok((steps, lost))
    }

    /// The shard's next state, and the fault of its leader if no other replica can stand in.
    fn revived(
        &self,
        view: &View,
        id: &ShardId,
        state: &ShardState,
    ) -> Result<(ShardState, Option<&'static str>)> {
        let mut next = state.next_generation();
        next.generation = next.generation.max(Generation(self.fenced_at.0 + 1));
        (next.goal, next.joining) = (None, Vec::new());
        next.replicas.retain(|node| view.nodes.contains_key(node));
        next.in_sync.retain(|it| self.fault(view, id, it).is_none());
        let Some(fault) = self.fault(view, id, &state.leader) else {
            return Ok((next, None));
        };
        next.clean_start = false;
        if self.kept.spec.consistency == Consistency::Quorum && !next.in_sync.is_empty() {
            next.leader = next.in_sync.remove(0);
            return Ok((next, None));
        }
        next.in_sync.clear();
        next.replicas = view.place(id, next.replicas, 1);
        let node = (next.replicas.first())
            .ok_or_else(|| CommandError::failed("no broker is active; start one first"))?;
        next.leader = Replica {
            node: node.clone(),
            storage: Some(NO_STORAGE),
        };
        Ok((next, Some(fault)))
    }

    /// Why the replica may no longer hold what it held at the removal.
    fn fault(&self, view: &View, id: &ShardId, replica: &Replica) -> Option<&'static str> {
        let Some(node) = view.nodes.get(&replica.node) else {
            return Some("has left the cluster");
        };
        if replica.storage.is_some() && replica.storage != node.storage {
            return Some("has another data directory");
        }
        // A recovered catalog may have lost the end of the grace period, on which a broker has acted.
        let is_recovered = cluster_of(view).is_ok_and(|it| it.epoch != self.kept.epoch);
        match self.logs.end(&replica.node, id) {
            Some(0) if self.kept.written.contains(&id.shard) => Some("has deleted its log"),
            None if is_recovered => Some("cannot be asked, and the catalog was recovered since"),
            _ => None,
        }
    }
}
