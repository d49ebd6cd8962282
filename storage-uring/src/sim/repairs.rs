//! Zeroes a stretch of a segment under the running machine, and repairs it. Checks that all of the damage is found, and
//! that it is over afterwards: it closes no later log, and its segment can be freed (I79).

use std::collections::BTreeMap;

use super::device::{Sim, machine_config};
use super::losses::since;
use super::plain::Op;
use super::recovered::{Recovered, recover, recover_since};
use super::reuse::is_unwritten;
use super::rig::{LEADERS, Rig, found};
use super::violation::holds;
use super::{Rng, name};
use crate::format::ALIGN;
use crate::machine::moved::Remnant;
use crate::machine::{CommitMachine, ControlEvent, Loss, MachineConfig};
use crate::offsets::Offsets;
use crate::recovery::scan::Since;
use crate::rewrite::RewriteFault;

/// The shard whose log is created after the repair.
const LATER: u32 = 99;

impl Rig {
    /// Call it just after a restart.
    pub(super) fn check_repair(mut self, rng: &mut Rng) {
        let before = recover(self.sim.durable.clone());
        let nth = rng.below(before.segments.len() as u64) as usize;
        let Some((seq, _)) = before.segments.iter().nth(nth) else {
            return;
        };
        // Undone groups count again once the link that leaves them out is lost, which is a documented limit.
        let has_undone = before
            .segments
            .iter()
            .take(nth)
            .last()
            .is_some_and(|(previous, used)| !is_unwritten(&before.images[&previous], used.end));
        let spared = if has_undone { 2 } else { 0 };
        let image = self.sim.durable.get_mut(&seq).expect("it was recovered");
        let blocks = (image.len() / ALIGN) as u64;
        let count = [1, 1 + rng.below(blocks)][rng.below(2) as usize];
        let stretch = image
            .chunks_mut(ALIGN)
            .skip(rng.below(blocks).max(spared) as usize);
        stretch.take(count as usize).for_each(|block| block.fill(0));

        let core = rng.below(2) as u16;
        for (shard, suspects) in self.suspects_on(core, seq, before) {
            self.check_failed_reads(seq, shard, suspects.clone());
            self.patch(shard, &suspects);
            self.check_readable(shard);
        }
        self.sim.machine.restate_after(seq, 0);
        let restated = (0..100).find_map(|_| {
            self.sim.machine.reclaim(0, 0, 1);
            self.settle();
            self.sim.machine.poll_restated()
        });
        self.control(LATER, Op::Begin(1, LEADERS[0]));
        self.settle();

        let since = Since {
            restated,
            ..since(self.epoch, self.sim.marker)
        };
        let after = recover_since(self.sim.durable.clone(), since);
        let notes = &after.notes;
        holds!(
            79,
            !after.refuses_unknown,
            "repaired damage closes new logs: {notes}"
        );
        self.check_whole_or_refused(&after);
        for (shard, (seed, _)) in &after.logs {
            // Records that a lost event may have truncated are fetched once more.
            let loss = seed.index.findings.as_ref().map(|found| found.loss);
            let opens = seed.damage.is_none() || (*shard != LATER && loss == Some(Loss::Records));
            holds!(
                79,
                opens,
                "shard {shard} is closed after a repair: {:?}",
                seed.damage
            );
        }
    }

    /// What a start with all logs on `core` would verify of segment `seq` of core 0.
    fn suspects_on(&self, core: u16, seq: u64, start: Recovered) -> BTreeMap<u32, Offsets> {
        let config = machine_config(self.options, &start, self.epoch);
        let mut other = CommitMachine::new(MachineConfig { core, ..config });
        let survey = self.sim.survey(seq);
        let mut suspects = BTreeMap::new();
        for (shard, (seed, _)) in start.logs {
            let (machine, log) = if core == 0 {
                (&self.sim.machine, self.sim.logs[&shard])
            } else {
                let log = other.add_log(&name(shard), seed).expect("a new log");
                let parts = start.segments.parts_after(name(shard).id(), 0);
                let remnants = parts.map(|part| Remnant {
                    end: part.entry.end,
                    bytes: part.entry.bytes,
                    newest_time_us: part.newest_us,
                    core: 0,
                    segment: part.segment,
                });
                other.adopt_elsewhere(log, remnants.collect());
                (&other, log)
            };
            suspects.insert(shard, machine.suspects_in((0, seq), log, &survey));
        }
        suspects
    }

    /// I78: reads the suspects as the driver does.
    fn check_failed_reads(&mut self, seq: u64, shard: u32, mut suspects: Offsets) {
        let log = self.sim.logs[&shard];
        let mut errors = Vec::new();
        while let Some(from) = self.sim.machine.next_suspect((0, seq), log, &mut suspects) {
            suspects.remove_below(from + 1);
            if let Err(error) = self.sim.read(log, from, 1) {
                let repeats = errors.iter().filter(|earlier| **earlier == error).count();
                holds!(
                    78,
                    repeats < 2,
                    "shard {shard} is read for each record: {error}"
                );
                errors.push(error);
            }
        }
    }

    fn patch(&mut self, shard: u32, offsets: &Offsets) {
        let log = self.sim.logs[&shard];
        let plain = &self.logs[&shard].acked;
        for range in offsets.within(0..plain.tail()) {
            let first = range.start;
            let records = Vec::from_iter(range.map_while(|offset| plain.record(offset)));
            let queued = self
                .sim
                .machine
                .patch((log, first), (7, 0), records.into_iter(), &[], 0);
            queued.expect("is taken");
            self.sim.settle();
            self.sim.completions.clear();
        }
    }

    fn check_readable(&mut self, shard: u32) {
        let plain = &self.logs[&shard].acked;
        let mut from = plain.base;
        while from < plain.tail() {
            let read = self.sim.read(self.sim.logs[&shard], from, usize::MAX);
            let next = read.as_ref().map_or(from, |batch| batch.next_offset);
            holds!(
                77,
                next > from,
                "verifying has missed shard {shard} at {from}: {read:?}"
            );
            from = next;
        }
    }

    /// Trims logs after a start whose damage is all accepted, and frees some or all of what is no longer needed.
    pub(super) fn check_freeing(&self, start: Recovered, before: Since<'_>, rng: &mut Rng) {
        let places = start.places.clone();
        let epoch = before.epoch + 1;
        let mut sim = Sim::start(self.options, start, epoch);
        let frees_all = rng.below(2) == 0;
        sim.machine.force_group();
        for log in sim.logs.values().filter(|_| frees_all || rng.below(4) > 0) {
            let trim = ControlEvent::Base(sim.machine.tail(*log));
            sim.machine
                .push_control(*log, trim, 0, 0, 0)
                .expect("is taken");
        }
        let all_steps = 4 * sim.durable.len() as u64 + 4;
        let steps = if frees_all {
            all_steps
        } else {
            rng.below(all_steps / 2)
        };
        sim.settle();
        for _ in 0..steps {
            sim.machine.reclaim(0, 0, 1000);
            sim.settle();
            sim.free_next();
            while let Some(plan) = sim.rewriting.pop_front() {
                sim.machine
                    .on_rewrite_failed(plan.segment, Some(RewriteFault::NotWorth));
            }
        }
        let kept = places.iter().find(|(seq, _)| sim.durable.contains_key(seq));
        holds!(
            79,
            !frees_all || kept.is_none(),
            "the damage at {kept:?} is never freed"
        );
        let since = Since {
            epoch,
            marker: Some(sim.marker),
            ..before
        };
        let after = recover_since(sim.durable, since);
        holds!(
            79,
            after.damages == 0,
            "freeing after {places:?} is taken for damage: {}",
            after.notes
        );
        for (shard, log) in sim.logs {
            let (seed, _) = found(&after, shard);
            let is_whole = seed.damage.is_none() && seed.tail == sim.machine.tail(log);
            holds!(
                79,
                is_whole,
                "freeing has harmed shard {shard}: {:?}",
                seed.damage
            );
        }
    }
}
