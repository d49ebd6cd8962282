//! Damages different records on every replica of a log, and checks the repair: it destroys no last good copy (I76), and
//! in the end every replica can read all its records (I77).

use bytes::Bytes;

use super::core::logs_of_shard;
use super::disk::{Journal, LogKey};
use super::env::Fault;
use super::random::Choices;
use super::world::World;

const RUNS_PER_MILLE: u64 = 500;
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

#[derive(Debug)]
pub(super) struct Rot {
    choices: Choices,
    /// `None` in a run without this fault.
    next_at_us: Option<u64>,
    endangered: Vec<Endangered>,
}

impl Rot {
    pub(super) fn new(seed: u64) -> Self {
        let mut choices = Choices::new(seed, 76);
        Self {
            next_at_us: choices.chance(RUNS_PER_MILLE).then_some(0),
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
        if is_due {
            self.rot.next_at_us = Some(self.env.now_us + self.rot.choices.below(GAP_US));
            let shard = self.rot.choices.index(self.env.catalog.shards.len());
            if self.env.may_inject && self.can_bear_rot(shard) {
                self.damage_replicas(shard);
            }
        }
    }

    /// Checks I76, and sometimes lets the scrub find the damage. Returns whether a damaged copy is left.
    fn review_copies(&mut self, it: &mut Endangered) -> bool {
        let ((good, damaged), key) = (self.copies(it), it.key);
        if good.is_empty() && !damaged.is_empty() {
            let assignment = self.env.catalog.current(key.shard);
            let was_discarded = |node: &usize| {
                let image = self.disk_of(*node, key).on_disk(key);
                assignment.replicas.contains(node)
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
            if self.is_up(*node) && self.rot.choices.chance(300) {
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
        for &node in current.replicas.iter().chain(&current.replicas) {
            let offset = self.rot.choices.pick(&shared).offset;
            let journal = self.disk_of(node, key);
            if !journal.is_readable(key, offset) {
                continue;
            }
            journal.flip_record(key, offset);
            // The records that share its label go with it, unless they have been repaired before.
            let mut hit =
                (offset..journal.durable_tail(key)).filter(|at| !journal.is_readable(key, *at));
            let has_copy = |at| {
                shared
                    .iter()
                    .any(|it| it.offset == at && !self.copies(it).0.is_empty())
            };
            match hit.all(has_copy) {
                true => self.env.count_fault(Fault::DamagedCopy),
                false => journal.flip_record(key, offset),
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
