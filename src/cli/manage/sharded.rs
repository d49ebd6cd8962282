//! The steps that create or change a stream or cache, for `create`, `set` and `apply`.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use felix_uring_catalog::Consistency;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::{Goal, ShardState};
use felix_uring_catalog::etcd::store::Step;
use felix_uring_catalog::etcd::values::{Intent, Spec};
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::queue::group_warning;
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, ShardId};

use super::backlog::note_refusals;
use super::effects::Effects;
use super::moves::aim;
use super::queue::released_groups;
use super::restore::refuse_restoring;
use super::retention::{deletions, limits_of};
use super::session::Plan;
use super::{Result, removal};
use crate::catalog::risk;

/// The last first offset below 2^53, from which on a float no longer holds every whole number.
const INEXACT_SOON: u64 = 9_000_000_000_000_000;

/// The generations at which shards were `leader`. A plan that is made again finds the name `quorum` already.
pub(super) type Outdated = OnceCell<BTreeMap<ShardId, Generation>>;

/// The replicas of a new name whose user gives no number: the fewest that outlive the loss of a broker, if there are as
/// many brokers. Two would cost twice the space, and could not fail over.
pub(super) fn default_replicas(view: &View) -> u16 {
    let nodes = view.nodes.values();
    let staying = nodes.filter(|node| node.intent != Intent::Leaving);
    if staying.count() >= 3 { 3 } else { 1 }
}

fn describe(spec: &Spec) -> String {
    format!(
        "shards {}, replicas {}, consistency {}",
        spec.shards,
        spec.replicas,
        spec.wanted_consistency().as_str()
    )
}

fn plan_of(view: &View, name: &Name, spec: &Spec, step: Step) -> Plan {
    let old = view.specs.get(name).map(|old| &**old);
    let verb = if old.is_some() { "change" } else { "create" };
    let mut plan = Plan::new(format!("{verb} {name} ({})", describe(spec)), vec![step]);
    plan.details
        .extend(risk(spec.replicas.into(), spec.wanted_consistency(), true));
    if spec.becomes_quorum {
        let note = "writes go on with consistency leader until a majority of each shard's replicas is filled; --wait waits for that";
        plan.details.push(note.to_owned());
    }
    let before = old.map(|old| old.queue.clone()).unwrap_or_default();
    let queue = &spec.queue;
    plan.details.extend(queue.changes_since(&before));
    let added = queue.keep_for.difference(&before.keep_for);
    plan.details
        .extend(added.filter_map(|group| group_warning(group)));
    plan
}

pub(super) fn create(view: &View, name: &Name, spec: &Spec) -> Result<Plan> {
    if view.is_kept(name) {
        return Err(CommandError::usage(format!(
            "{name} was removed, which can still be undone; \
             first run `felix-uring cluster remove {name}` with --undo or --now"
        )));
    }
    let (tenant, gone) = (Key::Tenant(name.tenant.clone()), Key::Gone(name.clone()));
    let step = Step::put(&Key::Spec(name.clone()), 0, spec)
        .if_unchanged(&tenant, view.revision_of(&tenant))
        .if_unchanged(&gone, view.revision_of(&gone));
    let mut plan = plan_of(view, name, spec, step);
    if spec.first_offset >= INEXACT_SOON {
        plan.details.push(format!(
            "this name was used so often that its offsets begin at {}; jq 1.6 and JavaScript misread numbers \
             from 2^53 on, so prefer a new name",
            spec.first_offset
        ));
    }
    Ok(plan)
}

/// Shards with more than `replicas` replicas lose the others.
pub(super) fn change(
    view: &View,
    name: &Name,
    spec: &Spec,
    replicas: Option<u16>,
    outdated: &Outdated,
    effects: &Effects,
) -> Result<Plan> {
    refuse_restoring(view, name)?;
    let old = &view.specs[name];
    let step = Step::put(&Key::Spec(name.clone()), old.revision, spec);
    let mut plan = plan_of(view, name, spec, step);
    let is_quorum = spec.consistency == Consistency::Quorum;
    let alone = view
        .shards_of(name)
        .filter(|(_, it)| it.replicas.len() == 1);
    if let (true, 2.., shards @ 1..) = (is_quorum, spec.replicas, alone.count()) {
        plan.details.push(format!(
            "writes to {shards} of its shards wait until a second replica is filled"
        ));
    }
    // Only a shard that opens again shows that its leader no longer acknowledges alone.
    let outdated = outdated.get_or_init(|| {
        let shards = view
            .shards_of(name)
            .filter(|_| is_quorum && old.consistency != spec.consistency);
        shards.map(|(id, it)| (id.clone(), it.generation)).collect()
    });
    if old.consistency == Consistency::Quorum && spec.wanted_consistency() == Consistency::Leader {
        plan.warn(["writes are no longer acknowledged by a majority".to_owned()]);
    }
    if spec.replicas < old.replicas {
        plan.warn([format!(
            "all but {} of each shard's replicas are deleted",
            spec.replicas
        )]);
    }
    note_deletions(&mut plan, view, name, spec, effects);
    note_refusals(&mut plan, view, name, &old.queue, &spec.queue, effects);
    if usize::from(spec.replicas) < 3 && old.replicas >= 3 {
        plan.details.push(
            "with fewer than 3 replicas its shards have no majority once a broker is lost"
                .to_owned(),
        );
    }
    // The planner adds replicas by itself, but never takes any away.
    let count = replicas.map_or(usize::MAX, usize::from);
    for (id, state) in view.shards_of(name) {
        if state.target().len() > count {
            let replicas = view.narrowed(id, state, count);
            if let Some(damaged) = view.awaited_repair(id, state, &replicas) {
                plan.details.push(format!(
                    "{id} keeps all its replicas until the one on {damaged} is repaired"
                ));
            }
            aim(
                &mut plan,
                id,
                state,
                Goal {
                    replicas,
                    first_leads: false,
                },
            );
        } else if let Some(goal) = replicas.and_then(|_| widened(state, count)) {
            aim(&mut plan, id, state, goal);
        } else if outdated.get(id) == Some(&state.generation)
            && state.is_open()
            && state.replicas.len() > 1
        {
            let (key, next) = (Key::Shard(id.clone()), state.next_generation());
            plan.steps.push(Step::put(&key, state.revision, &next));
        }
    }
    Ok(plan)
}

/// For a shard that has yet to drop replicas: a goal that keeps up to `count` of them, if its own keeps fewer.
fn widened(state: &ShardState, count: usize) -> Option<Goal> {
    let mut goal = state.goal.clone()?;
    let kept = goal.replicas.len();
    if kept >= count.min(state.replicas.len()) {
        return None;
    }
    let dropped = (state.replicas.iter()).filter(|node| !state.target().contains(node));
    goal.replicas.extend(dropped.take(count - kept).cloned());
    Some(goal)
}

/// Adds what a change of retention or `keep_for` deletes, and who has yet to read the stream.
fn note_deletions(plan: &mut Plan, view: &View, name: &Name, spec: &Spec, effects: &Effects) {
    let old = limits_of(&view.specs[name]);
    let new = limits_of(spec);
    let mut warnings = released_groups(&view.specs[name].queue.keep_for, &spec.queue.keep_for);
    if old != new {
        warnings.extend(deletions(old, new, effects.default_retention(view)));
    }
    if !warnings.is_empty() {
        plan.warn(warnings);
        plan.details.push(effects.logs(view).contents(view, name));
        plan.details.extend(effects.readers(view, name));
        plan.password = Some(name.to_string());
    }
}

/// The shards of a name that are not yet as declared.
pub(super) fn pending(view: &View, name: &Name) -> usize {
    pending_up_to(view, name, usize::MAX)
}

/// [`pending`] for a user who has not asked for a number of replicas, and need not wait for brokers that are down.
pub(super) fn pending_on_live_brokers(view: &View, name: &Name) -> usize {
    let live = view.nodes.keys().filter(|node| view.is_active(node));
    pending_up_to(view, name, live.count())
}

fn pending_up_to(view: &View, name: &Name, most_replicas: usize) -> usize {
    if view.fence(name).is_some() {
        return removal::pending(view, |it| it == name);
    }
    view.specs.get(name).map_or(0, |spec| {
        let wanted = most_replicas.min(spec.replicas.into());
        let ready = view
            .shards_of(name)
            .filter(|(_, state)| !state.is_changing() && state.replicas.len() >= wanted);
        let ready = if spec.becomes_quorum {
            0
        } else {
            ready.count()
        };
        (spec.shards as usize).saturating_sub(ready)
    })
}
