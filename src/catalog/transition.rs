//! Detects changes between two catalogs that would let two leaders write one shard, map a key to a different shard, or
//! move a shard *away from its data*: to brokers that do not hold its records.

use std::collections::HashSet;

use felix_uring_protocol::wire::routing::Routing;

use super::fault::{CatalogError, CatalogErrors};
use super::layout::{Layout, ShardChange};
use super::model::{Catalog, ShardedSpec};

/// The two texts of an error: what is wrong, and how the operator can correct it.
type Fault = (String, String);

/// Refuses to replace `running` with `next` if a shard's generation goes down, its leader or replicas change without a
/// higher generation, a stream changes its shard count or its mapping of keys to shards, or a stream or cache is
/// removed without raising the `generation` at the top of the file.
pub fn check_transition(running: &Catalog, next: &Catalog) -> Result<(), CatalogErrors> {
    CatalogErrors::unless_empty(faults(&Layout::of(running), next, &generation_fault))
}

/// The errors in going from the shard placement `before` to the catalog `next`. `of_shard` gives the error, if any, for
/// a shard whose nodes or generation differ.
pub fn faults(
    before: &Layout,
    next: &Catalog,
    of_shard: &dyn Fn(&ShardChange) -> Option<Fault>,
) -> Vec<CatalogError> {
    let mut errors = removal_faults(before, next);
    for spec in &next.sharded {
        if let Some((cause, remedy)) = shape_fault(before, spec) {
            errors.push(next.error(Some(spec.line), cause, remedy));
        }
    }
    for change in before.changes(next) {
        if let Some((cause, remedy)) = of_shard(&change) {
            let cause = format!("{} {cause}", change.title());
            errors.push(next.error(Some(change.spec.line), cause, remedy));
        }
    }
    errors.sort_by_key(|error| error.line);
    errors
}

fn shape_fault(before: &Layout, spec: &ShardedSpec) -> Option<Fault> {
    let title = spec.title();
    let old = before.names.get(&title)?;
    let (had, has) = (old.shards.len(), spec.assignments.len());
    if had != has {
        let remedy = "keep the number: records would be looked for in other shards than they are in; \
                      declare a new name instead";
        return Some((
            format!("{title} had {had} shards and now has {has}"),
            remedy.into(),
        ));
    }
    (old.jump_hash != (spec.routing == Routing::JumpHash)).then(|| {
        let remedy = "keep it: keys would move to other shards; declare a new name instead";
        (format!("{title} changes its routing"), remedy.into())
    })
}

/// Refuses the removal of a stream or cache unless the `generation` at the top of the catalog file was raised. A
/// half-written file can be valid and merely lack streams; only that number shows that a removal is deliberate.
fn removal_faults(before: &Layout, next: &Catalog) -> Vec<CatalogError> {
    let generation = before.generation;
    if next.generation.0 > generation {
        return Vec::new();
    }
    let kept: HashSet<String> = next.sharded.iter().map(ShardedSpec::title).collect();
    let gone = before.names.keys().filter(|title| !kept.contains(*title));
    gone.map(|title| {
        let cause = format!("{title} is gone within generation {generation} of the file");
        let remedy = format!(
            "put it back (a file cut short looks like this: replace it by a rename), or raise the file's \
             generation to {} if it is to be removed",
            generation.saturating_add(1)
        );
        next.error(None, cause, remedy)
    })
    .collect()
}

/// Refuses a shard's new assignment if it moves the shard away from its data or has too low a generation. `node` is the
/// calling broker, if the caller is a broker.
pub fn shard_fault(change: &ShardChange, node: Option<&str>) -> Option<Fault> {
    let ShardChange { was, is, .. } = change;
    if change.is_drift && is.generation >= was.generation {
        return Some((
            format!("would move from {was} to {is}, away from its data"),
            "keep it in place with `felix-uring catalog pin`, or move it with an [[assignment]] that \
             names its replicas"
                .into(),
        ));
    }
    // A broker that was down while a shard moved over several generations may find that none of the old replicas
    // remains. It accepts the new assignment if it neither held the shard nor is the new leader.
    let is_bystander = node.is_some_and(|node| !was.holds(node) && is.leader() != node);
    let may_have_missed_steps = is_bystander && is.generation.saturating_sub(was.generation) > 1;
    let keeps_a_replica = was.replicas.iter().any(|replica| is.holds(replica));
    generation_fault(change).or_else(|| {
        (!keeps_a_replica && !may_have_missed_steps).then(|| {
            (
                format!("would move from {was} to {is} and start empty there"),
                "add the new node to its replicas first, and let it lead once it has caught up"
                    .into(),
            )
        })
    })
}

pub(super) fn generation_fault(ShardChange { was, is, .. }: &ShardChange) -> Option<Fault> {
    let (old, new) = (was.generation, is.generation);
    if new < old {
        return Some((
            format!("goes back from generation {old} to {new}"),
            format!("use {old} or more: brokers that saw {old} refuse an older one for good"),
        ));
    }
    if new > old || !is.differs(was) {
        return None;
    }
    let (from, to) = (was.leader(), is.leader());
    let cause = match from == to {
        true => format!("changes its replicas within generation {old}"),
        false => format!("moves from {from} to {to} within generation {old}"),
    };
    let remedy = format!(
        "raise its generation to {}, or pin the shard with [[assignment]]",
        old.saturating_add(1)
    );
    Some((cause, remedy))
}
