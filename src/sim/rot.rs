//! Damages different records on every replica of a log, and checks the repair: it destroys no last good copy (I76), and
//! in the end every replica can read all its records (I77). Some runs damage long stretches of small records, and some keep
//! a leader from repairing itself until it has given way.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::wire::internal::Payloads;

use super::core::{CoreInput, Work, logs_of_shard};
use super::disk::{Journal, LogKey};
use super::env::Fault;
use super::features::Feature;
use super::random::Choices;
use super::workload::{Request, record};
use super::world::World;

const RUNS_PER_MILLE: u64 = 500;
/// The records of a long batch, and the most that one damage takes.
const STRETCH_RECORDS: u64 = 64;
const LONG_BATCHES: u32 = 2;
/// Once faults have ended, a damaged leader gives way within this time, which allows for a hand-over that times out.
const GIVE_WAY_US: u64 = 30_000_000;
/// The longest time between two rounds of damage or of the scrub.
const GAP_US: u64 = 1_000_000;

/// A record that some replica cannot read.
#[derive(Debug)]
struct Endangered {
    key: LogKey,
    offset: u64,
    record: Bytes,
    /// The brokers that last had a good copy.
    good: Vec<usize>,
}

/// A leader whose patches of one log are refused.
#[derive(Debug)]
struct HeldBack {
    node: usize,
    key: LogKey,
    /// When it last had followers that lacked nothing.
    could_give_way_us: u64,
    /// When other faults were last possible.
    disturbed_us: u64,
}

#[derive(Debug)]
pub(super) struct Rot {
    choices: Choices,
    /// `None` in a run without this fault.
    next_at_us: Option<u64>,
    endangered: Vec<Endangered>,
    has_stretches: bool,
    long_batches: u32,
    has_slow_repairs: bool,
    held_back: Option<HeldBack>,
}

impl Rot {
    pub(super) fn new(seed: u64) -> Self {
        let mut choices = Choices::new(seed, 76);
        let has_single_records = choices.chance(RUNS_PER_MILLE);
        let has_stretches = Feature::DamagedStretches.is_on(seed);
        Self {
            next_at_us: (has_single_records || has_stretches).then_some(0),
            has_stretches,
            long_batches: 0,
            has_slow_repairs: Feature::SlowRepairs.is_on(seed),
            held_back: None,
            choices,
            endangered: Vec::new(),
        }
    }

    pub(super) fn affects(&self, shard: usize) -> bool {
        self.endangered.iter().any(|it| it.key.shard == shard)
    }
}

impl World {
    fn disk_of(&self, node: usize, key: LogKey) -> &Journal {
        &self.nodes[node][self.env.core_of(node, key.shard)].journal
    }

    fn record_on(&self, node: usize, key: LogKey, offset: u64) -> Option<&Bytes> {
        self.disk_of(node, key).on_disk(key)?.record(offset)
    }

    fn is_holder(&self, node: usize, it: &Endangered) -> bool {
        self.env
            .catalog
            .current(it.key.shard)
            .replicas
            .contains(&node)
            && self.record_on(node, it.key, it.offset) == Some(&it.record)
    }

    /// The replicas with a good copy of the record, and those with a damaged one.
    fn copies(&self, it: &Endangered) -> (Vec<usize>, Vec<usize>) {
        let holders = (0..self.env.plan.nodes).filter(|node| self.is_holder(*node, it));
        holders.partition(|node| self.disk_of(*node, it.key).is_readable(it.key, it.offset))
    }

    /// Call it after each event.
    pub(super) fn step_rot(&mut self) {
        let is_due = self.rot.next_at_us.is_some_and(|at| at <= self.env.now_us);
        let mut endangered = std::mem::take(&mut self.rot.endangered);
        endangered.retain_mut(|it| {
            (!is_due && it.good.iter().any(|node| self.is_holder(*node, it)))
                || self.review_copies(it)
        });
        self.rot.endangered = endangered;
        // Only after the review: one sync can hold both a deletion and the next generation.
        self.forget_rejoined();
        if is_due {
            self.rot.next_at_us = Some(self.env.now_us + self.rot.choices.below(GAP_US));
            let shard = self.rot.choices.index(self.env.catalog.shards.len());
            self.review_held_back();
            if self.env.may_inject && self.can_bear_rot(shard) && !self.publish_long_batch(shard) {
                self.damage_replicas(shard);
            }
        }
    }

    fn forget_rejoined(&mut self) {
        let mut unassigned = std::mem::take(&mut self.env.judge.unassigned);
        unassigned.retain(|(node, key), generation| {
            let image = self.disk_of(*node, *key).on_disk(*key);
            image.is_some_and(|image| image.accepted <= *generation)
        });
        self.env.judge.unassigned = unassigned;
    }

    /// Gives a stream the records for a damaged stretch. Returns false if none are needed.
    fn publish_long_batch(&mut self, shard: usize) -> bool {
        let leader = self.env.catalog.current(shard).leader;
        let key = logs_of_shard(&self.env, shard)[0];
        let is_needed = self.rot.has_stretches
            && self.rot.long_batches < LONG_BATCHES
            && !self.env.catalog.shards[shard].is_cache()
            && self.disk_of(leader, key).durable_tail(key) < STRETCH_RECORDS;
        let Some(at) = self.core_at(leader, 0).filter(|_| is_needed) else {
            return false;
        };
        self.rot.long_batches += 1;
        for request in self.extra_requests(shard) {
            let records = Vec::from_iter(
                (0..STRETCH_RECORDS).map(|place| record(request.id, place, shard, 0)),
            );
            let work = Work::Publish(Payloads::from_slices(records).expect("they fit a frame"));
            self.env.schedule_input(
                1,
                at,
                CoreInput::Request(Arc::new(Request { work, ..*request })),
            );
        }
        true
    }

    /// A leader's repair is held back for as long as it could hand over to a replica that lacks nothing.
    fn review_held_back(&mut self) {
        let Some(mut held) = self.rot.held_back.take() else {
            return;
        };
        let HeldBack { node, key, .. } = held;
        let now_us = self.env.now_us;
        let current = self.env.catalog.current(key.shard);
        let leads =
            current.leader == node && current.replicas.len() > 1 && self.rot.affects(key.shard);
        if leads && self.leads_openly(key.shard) && self.is_caught_up(key.shard) {
            held.could_give_way_us = now_us;
        }
        if self.env.may_inject {
            held.disturbed_us = now_us;
        }
        if !leads || now_us > held.could_give_way_us + 2 * GAP_US {
            return self.disk_of(node, key).refuse_patches(None);
        }
        if now_us > held.disturbed_us + GIVE_WAY_US {
            self.env.judge.fail(
                77,
                format!("n{node} cannot read {key:?}, and keeps leading"),
            );
        }
        self.rot.held_back = Some(held);
    }

    /// Checks I76, and sometimes lets the scrub find the damage. Returns whether a damaged copy is left.
    fn review_copies(&mut self, it: &mut Endangered) -> bool {
        let ((good, damaged), key) = (self.copies(it), it.key);
        if good.is_empty() && !damaged.is_empty() {
            let assignment = self.env.catalog.current(key.shard);
            let was_discarded = |node: &usize| {
                let image = self.disk_of(*node, key).on_disk(key);
                assignment.replicas.contains(node)
                    && !self.env.judge.unassigned.contains_key(&(*node, key))
                    && image.is_some_and(|image| image.exists && image.base <= it.offset)
            };
            if damaged.contains(&assignment.leader) && it.good.iter().all(was_discarded) {
                let seen = format!(
                    "{:?} dropped the last good copy of {key:?} at {}",
                    it.good, it.offset
                );
                self.env.judge.fail(76, seen);
            }
            // Retention or the operator has removed the good copies, which no repair can make up for.
            damaged
                .iter()
                .for_each(|node| self.disk_of(*node, key).undo_rot());
            return false;
        }
        for node in &damaged {
            // Finding the rest of a stretch is left to the repair.
            let journal = self.disk_of(*node, key);
            let base = journal.on_disk(key).map_or(0, |image| image.base);
            let is_first = it.offset <= base || journal.is_readable(key, it.offset - 1);
            if is_first && self.is_up(*node) && self.rot.choices.chance(300) {
                self.disk_of(*node, key).scrub(key, it.offset);
            }
        }
        it.good = good;
        !damaged.is_empty()
    }

    /// An older release supplies no records, and a replica that is about to be discarded may be so at any moment.
    fn can_bear_rot(&mut self, shard: usize) -> bool {
        let current = self.env.catalog.current(shard);
        current.replicas.len() > 1
            && !self.env.plan.legacy_nodes.contains(&true)
            && self.nodes[current.leader][self.env.core_of(current.leader, shard)]
                .halts(shard)
                .is_empty()
            && self.leads_openly(shard)
            && self.mended(shard)
    }

    /// Damages some of the records that all replicas hold, and leaves a good copy of each.
    fn damage_replicas(&mut self, shard: usize) {
        let logs = logs_of_shard(&self.env, shard);
        let any = *self.rot.choices.pick(&logs);
        let key = *self.rot.choices.pick(&[logs[0], any]);
        let current = self.env.catalog.current(shard).clone();
        let image = self
            .disk_of(current.leader, key)
            .on_disk(key)
            .cloned()
            .unwrap_or_default();
        let records = (image.base..).zip(image.records);
        let mut shared = Vec::from_iter(records.map(|(offset, record)| Endangered {
            key,
            offset,
            record,
            good: Vec::new(),
        }));
        // An earlier leader's surplus record may have the same payload by chance, and is no copy.
        let writer = |node, offset| {
            let history = &self.disk_of(node, key).on_disk(key)?.history;
            Some(history.iter().rfind(|it| it.start <= offset)?.generation)
        };
        shared.retain(|it| {
            current.replicas.iter().all(|node| {
                self.is_holder(*node, it)
                    && writer(*node, it.offset) >= writer(current.leader, it.offset)
            })
        });
        if shared.is_empty() {
            return;
        }
        let mut victims = current.replicas.repeat(2);
        if self.rot.has_slow_repairs && self.env.etcd.is_on && self.rot.held_back.is_none() {
            victims = vec![current.leader];
            self.rot.held_back = Some(HeldBack {
                node: current.leader,
                key,
                could_give_way_us: self.env.now_us,
                disturbed_us: self.env.now_us,
            });
            self.disk_of(current.leader, key).refuse_patches(Some(key));
        }
        let end = shared.last().map_or(0, |last| last.offset + 1);
        for node in victims {
            let is_stretch = self.rot.has_stretches && self.rot.choices.chance(500);
            let records = if is_stretch { STRETCH_RECORDS } else { 1 };
            let offset = self.rot.choices.pick(&shared).offset;
            let journal = self.disk_of(node, key);
            if !journal.is_readable(key, offset) {
                continue;
            }
            let stretch = Vec::from_iter(
                (offset..end.min(offset + records)).filter(|at| journal.is_readable(key, *at)),
            );
            let flip = || stretch.iter().for_each(|at| journal.flip_record(key, *at));
            flip();
            // The records that share its label go with it, unless they have been repaired before.
            let mut hit =
                (offset..journal.durable_tail(key)).filter(|at| !journal.is_readable(key, *at));
            let has_copy = |at| {
                shared
                    .iter()
                    .any(|it| it.offset == at && !self.copies(it).0.is_empty())
            };
            if hit.all(has_copy) {
                self.env.count_fault(Fault::DamagedCopy);
            } else {
                flip();
            }
        }
        for mut it in shared {
            if self.review_copies(&mut it) {
                self.env.note(|| format!("damaged: {it:?}"));
                self.env.judge.count("records_damaged", 1);
                self.rot.endangered.push(it);
            }
        }
        if self.figure_eight.is_none() && self.rot.choices.chance(300) {
            // Its start finds the damage.
            let node = *self.rot.choices.pick(&current.replicas);
            self.crash_if_up(node);
        }
    }

    /// A violation of I77, if the run ended now.
    pub(super) fn unrepaired(&self) -> Option<(u8, String)> {
        self.rot.endangered.iter().find_map(|it| {
            let node = *self.copies(it).1.first()?;
            Some((
                77,
                format!(
                    "n{node} cannot read {:?} at {}, which {:?} hold",
                    it.key, it.offset, it.good
                ),
            ))
        })
    }
}
