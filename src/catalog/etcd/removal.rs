//! Removes a stream or cache so that its name can safely be used again.
//!
//! Brokers keep serving without etcd, so a removal is complete only once they *confirm* in etcd that they have stopped
//! serving the name, or can no longer acknowledge writes. Until then the etcd key that records the removal (`gone`)
//! lists them in a [`Fence`], and the name gets no new shards.
//!
//! Clients can distinguish two uses of a name only by offsets, which are also the versions of cache values. So each use
//! gets its own range of offsets, and those of an earlier use look trimmed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use felix_uring_protocol::first_offsets::{OFFSET_STEP, OFFSETS_PER_USE};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::limits::MAX_STREAM_SHARDS;
use serde::{Deserialize, Serialize};

use super::dormant::Kept;
use super::key::Key;
use super::shard::min_in_sync;
use super::store::{Change, Step};
use super::values::{Gone, Spec, Unknown};
use super::view::View;
use crate::{Catalog, Consistency};

/// The generations skipped between two uses of a name. A promotion may raise a shard's generation after the removal has
/// read it, and the next use must still start higher.
const REMOVAL_MARGIN: u64 = 1000;
/// Keeps all offsets within `i64`, because some clients store them in signed integers.
pub const MAX_FIRST_OFFSET: u64 = i64::MAX as u64 - OFFSETS_PER_USE;
/// The longest that a leader which has missed a removal can keep serving on its lease, after its followers have
/// confirmed the removal.
pub const LEASES_END_AFTER: Duration = Duration::from_secs(2);

/// The first offset for the use of a name after one that has reached `reached`, and whose logs were seen to end at `end`.
/// Small steps keep offsets below 2^53, which programs that read JSON numbers as floats need.
fn first_offset_after(reached: u64, end: Option<u64>) -> u64 {
    let round_down = |offset: u64| offset - offset % OFFSET_STEP;
    let Some(end) = end else {
        return round_down(reached).saturating_add(OFFSETS_PER_USE);
    };
    let with_margin = reached.max(end).saturating_add(OFFSET_STEP / 2);
    // Every release lets the second use begin at `OFFSETS_PER_USE`.
    (round_down(with_margin).saturating_add(OFFSET_STEP)).max(OFFSETS_PER_USE)
}

/// The brokers that may still be serving a removed stream or cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// Brokers with a replica that have not confirmed the removal.
    pub holders: BTreeSet<NodeId>,
    /// The brokers in `holders` that may be acknowledging writes without waiting for any follower.
    pub leaders: BTreeSet<NodeId>,
    /// This many brokers, or fewer, cannot form a majority of any of the name's shards.
    pub minority: usize,
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Fence {
    pub fn retain(&mut self, is_awaited: impl Fn(&NodeId) -> bool) {
        self.holders.retain(&is_awaited);
        self.leaders.retain(&is_awaited);
    }

    /// Whether the brokers left in `holders` will be unable to acknowledge writes once their leader leases end.
    pub fn is_outvoted(&self) -> bool {
        self.leaders.is_empty() && self.holders.len() <= self.minority
    }
}

impl View {
    /// If the removal of `name` still awaits confirmations: an upper bound on the removed shards' generations, and the
    /// fence.
    pub fn fence(&self, name: &Name) -> Option<(Generation, &Fence)> {
        let gone = self.gone.get(name)?;
        // A name that was declared again by importing a catalog file resumes its old logs, so the fence does not apply.
        let is_imported = |spec: &Spec| spec.first_generation <= gone.generation;
        let fence = gone.fence.as_ref()?;
        (!self.specs.get(name).is_some_and(|it| is_imported(it)))
            .then_some((gone.generation, fence))
    }

    /// If `name` was removed for good by the revision `saved`: its shards that no new use of the name has, and the
    /// generation below which their logs are deleted.
    pub fn deleted_for_good(&self, name: &Name, saved: u64) -> Option<(Range<u32>, Generation)> {
        let gone = self.gone.get(name)?;
        let is_final = !gone.is_kept() && gone.fence.is_none() && gone.revision <= saved;
        let below = gone.deleted_below();
        let in_use = match self.specs.get(name) {
            Some(spec) if spec.first_generation == below => spec.shards,
            None if !self.unreadable.contains_key(&Key::Spec(name.clone())) => 0,
            // A name that was imported again, or whose removal was undone, keeps its logs.
            _ => return None,
        };
        is_final.then_some((in_use..gone.shards, below))
    }

    /// All removals that wait for brokers.
    pub fn fences(&self) -> impl Iterator<Item = (&Name, Generation, &Fence)> {
        self.fenced_names.iter().filter_map(|name| {
            let (generation, fence) = self.fence(name)?;
            Some((name, generation, fence))
        })
    }

    /// Returns the etcd write that replaces the fence of a removed name.
    pub fn set_fence(&self, name: &Name, fence: Option<Fence>) -> Step {
        let old = &self.gone[name];
        let gone = Gone {
            fence,
            ..Gone::clone(old)
        };
        Step::put(&Key::Gone(name.clone()), old.revision, &gone)
    }

    /// The first generation and first offset for the next use of a name. `None` once its offsets are used up.
    pub fn next_use(&self, name: &Name) -> Option<(Generation, u64)> {
        let Some(gone) = self.gone.get(name) else {
            return Some((Generation(0), 0));
        };
        let offset = match gone.next_offset {
            // An older release removed the name and stored no offset. Estimate the number of uses from the
            // generations that each removal skips.
            0 => (gone.generation.0 / REMOVAL_MARGIN)
                .checked_mul(OFFSETS_PER_USE)
                .filter(|offset| *offset <= MAX_FIRST_OFFSET / 2)
                .unwrap_or(OFFSETS_PER_USE),
            offset => offset,
        };
        (offset <= MAX_FIRST_OFFSET).then_some((Generation(gone.generation.0 + 1), offset))
    }

    /// Returns the etcd write that removes a stream or cache. Unless `is_fenced`, no broker has to confirm the removal.
    /// With `kept`, the name's shard keys and logs stay for a grace period. `end` is the highest log end offset of the
    /// name, if every leader has told its own.
    pub fn removal(
        &self,
        name: &Name,
        is_fenced: bool,
        kept: Option<&Kept>,
        end: Option<u64>,
    ) -> Step {
        let (spec, earlier) = (&self.specs[name], self.gone.get(name));
        let mut gone = earlier.map(|it| Gone::clone(it)).unwrap_or_default();
        let mut generation = gone.generation.max(spec.first_generation);
        let mut offset = gone.next_offset.max(spec.first_offset);
        for (_, state) in self.shards_of(name) {
            generation = generation.max(state.generation);
            offset = offset.max(state.min_offset);
        }
        gone.generation = Generation(generation.0 + REMOVAL_MARGIN);
        gone.next_offset = first_offset_after(offset, end);
        gone.shards = gone.shards.max(spec.shards);
        self.keep_slots(name, &mut gone);
        gone.fence = self.next_fence(name, spec).filter(|_| is_fenced);
        let key = Key::Gone(name.clone());
        let mut step = Step::delete(&Key::Spec(name.clone()), spec.revision)
            .if_unchanged(&key, self.revision_of(&key));
        step.changes
            .push(Change::put(&key, &gone.with_kept(kept), None));
        if kept.is_none() {
            step.changes.extend(delete_shards(name));
        }
        step
    }

    fn next_fence(&self, name: &Name, spec: &Spec) -> Option<Fence> {
        let earlier = self.fence(name).map(|(_, fence)| fence.clone());
        let is_held_back = earlier.is_some();
        let mut fence = earlier.unwrap_or(Fence {
            holders: BTreeSet::new(),
            leaders: BTreeSet::new(),
            minority: usize::MAX,
            unknown: Unknown::new(),
        });
        for (_, state) in self.shards_of(name) {
            let holders = state.holders().chain(state.target());
            fence.holders.extend(holders.cloned());
            // Use the smaller of the current and the target replica set: during a move, the leader may not know yet
            // that a replica was added, and so count a smaller majority.
            let replicas = state.replicas.len().min(state.target().len());
            fence.minority = fence.minority.min(replicas.saturating_sub(1) / 2);
            let is_short = state.in_sync.len() < min_in_sync(state.replicas.len());
            if is_short || spec.consistency == Consistency::Leader {
                fence.leaders.insert(state.leader.node.clone());
            }
        }
        let is_planned = !is_held_back && !self.is_dormant(name);
        if is_planned && self.shards_of(name).count() < spec.shards as usize {
            // Wait for every registered broker: the planner may be placing the missing shards on any of them right now.
            fence.holders.extend(self.live.keys().cloned());
            fence.minority = 0;
        }
        (!fence.holders.is_empty()).then_some(fence)
    }
}

/// Deletes the name's shard states, with one prefix delete for each possible first digit of a shard number. Deleting
/// all of `shard/{name}/` would also delete another cluster whose etcd prefix lies below it.
pub(super) fn delete_shards(name: &Name) -> impl Iterator<Item = Change> + '_ {
    (0..=MAX_STREAM_SHARDS / 10_000)
        .map(move |digit| Change::DeletePrefix(format!("shard/{name}/{digit}")))
}

impl Catalog {
    /// The shards that `me` may lead in streams and caches that reuse a removed name, each with its first offset.
    pub fn reused_shards<'a>(&'a self, me: &'a NodeId) -> impl Iterator<Item = (&'a ShardId, u64)> {
        self.view().into_iter().flat_map(move |view| {
            let reused = view
                .specs
                .iter()
                .filter(move |(name, it)| it.first_offset > 0 && !view.is_dormant(name));
            reused.flat_map(move |(name, spec)| {
                view.shards_of(name)
                    .filter(move |(id, it)| it.leader.node == *me && !self.withheld.contains(id))
                    .map(|(id, _)| (id, spec.first_offset))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::store::Entry;
    use crate::etcd::values::decode;

    const NAME: &str = "stream/t/n/s";

    fn put(view: &mut View, key: String, value: String) {
        view.revision += 1;
        view.apply(&Entry {
            key,
            value: Some(value.into()),
            revision: view.revision,
        });
        assert!(view.unreadable.is_empty(), "{:?}", view.unreadable);
    }

    /// Removes a stream of one shard, led by the first of `replicas` (a letter each).
    fn removed(consistency: &str, replicas: &str, in_sync: &str) -> Gone {
        let mut view = View::default();
        let list = |nodes: &str, each: fn(char) -> String| {
            Vec::from_iter(nodes.chars().map(each)).join(",")
        };
        let replica = |node| format!(r#"{{"node":"{node}"}}"#);
        let spec = format!(
            r#"{{"v":1,"shards":1,"replicas":1,"routing":"modulo","consistency":"{consistency}","all_in_sync":false,"first_generation":0}}"#
        );
        put(&mut view, format!("spec/{NAME}"), spec);
        let state = format!(
            r#"{{"v":1,"generation":7,"phase":"open","leader":{},"replicas":[{}],"in_sync":[{}],"min_offset":5,"clean_start":true}}"#,
            list(&replicas[..1], replica),
            list(replicas, |node| format!(r#""{node}""#)),
            list(in_sync, replica),
        );
        put(&mut view, format!("shard/{NAME}/00000"), state);
        let step = view.removal(&Name::parse(NAME).unwrap(), true, None, None);
        let Change::Put { value, .. } = &step.changes[1] else {
            panic!("{step:?}");
        };
        decode(value).unwrap()
    }

    #[test]
    fn a_removal_waits_for_all_who_could_acknowledge_together() {
        for (consistency, replicas, in_sync, silent, is_outvoted) in [
            ("quorum", "a", "", "a", false),
            ("quorum", "ab", "b", "a", false),
            ("quorum", "abc", "b", "a", true),
            ("quorum", "abc", "b", "ab", false),
            ("quorum", "abc", "", "a", false),
            ("quorum", "abcd", "bc", "ab", false),
            ("quorum", "abcde", "bc", "ab", true),
            ("leader", "abc", "b", "a", false),
            ("leader", "abc", "b", "b", true),
        ] {
            let mut fence = removed(consistency, replicas, in_sync).fence.unwrap();
            fence.retain(|node| silent.contains(node.as_str()));
            assert_eq!(
                fence.is_outvoted(),
                is_outvoted,
                "{consistency} {replicas} {in_sync} {silent}"
            );
        }
    }

    #[test]
    fn a_use_takes_a_small_step_only_if_its_end_is_known() {
        let first = 19 * OFFSET_STEP;
        assert_eq!(first_offset_after(first, None), first + OFFSETS_PER_USE);
        for records in [0, OFFSET_STEP / 2, OFFSET_STEP - 1, 3 * OFFSETS_PER_USE] {
            let end = first + records;
            assert!(first_offset_after(first, Some(end)) >= end + OFFSET_STEP / 2);
        }
        let after_two_years = (0..730).fold(0, |first, _| {
            first_offset_after(first, Some(first + 1_000_000_000_000))
        });
        assert!(after_two_years < 1 << 53, "{after_two_years}");
    }

    #[test]
    fn the_next_use_begins_above_all_earlier_ones_whichever_release_removed_it() {
        assert_eq!(removed("leader", "a", "").next_offset, OFFSETS_PER_USE);
        for (fields, expected) in [
            (r#""generation":3004"#, Some(3 * OFFSETS_PER_USE)),
            (r#""generation":1790000000"#, Some(OFFSETS_PER_USE)),
            (r#""generation":3004,"next_offset":7"#, Some(7)),
            (r#""generation":1,"next_offset":9223372036854775807"#, None),
        ] {
            let mut view = View::default();
            let gone = format!(r#"{{"v":1,"shards":1,{fields}}}"#);
            put(&mut view, format!("gone/{NAME}"), gone);
            let next = view.next_use(&Name::parse(NAME).unwrap());
            assert_eq!(next.map(|(_, offset)| offset), expected, "{fields}");
        }
    }
}
