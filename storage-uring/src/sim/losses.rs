//! Destroys synced data on copies of the simulated disk. Checks that no log that lacks acknowledged records is served,
//! at this start or a later one, until an operator *accepts* the loss (`felix-uring log accept-loss`).

use std::collections::{BTreeMap, BTreeSet};

use super::Rng;
use super::device::Sim;
use super::recovered::{FREED, Recovered, recover_since};
use super::rig::{Rig, found};
use super::violation::holds;
use crate::end_marker::EndMarker;
use crate::format::ALIGN;
use crate::offline::Keep;
use crate::recovery::scan::Since;

/// What recovery is told about the previous run: its boot epoch and its end marker.
pub(super) fn since<'a>(epoch: u64, marker: EndMarker) -> Since<'a> {
    Since {
        marker: Some(marker),
        ..Since::epoch(epoch)
    }
}

impl Rig {
    /// I6: checks that recovery notices a segment that is removed (alone or with all newer ones), shortened or zeroed.
    pub(super) fn check_lost_segments(&self, rng: &mut Rng) -> bool {
        let mut images = self.sim.durable.clone();
        let segments = images.range_mut(FREED + 1..).rev();
        let Some((&seq, image)) = segments.take(1 + rng.below(6) as usize).last() else {
            return false;
        };
        let at = rng.below((image.len() / ALIGN).min(4) as u64) as usize * ALIGN;
        let mut marker = self.sim.marker;
        match rng.below(4) {
            0 => drop(images.remove(&seq)),
            1 => images.retain(|other, _| *other < seq),
            2 => image.truncate(at),
            _ => {
                image[at..].fill(0);
                // Use the exact end marker that an orderly stop writes. After a crash the marker may lie before the
                // core log's end, and recovery takes zeroed data beyond it for unused space.
                marker = self.sim.newest_marker();
            }
        }
        self.check_loss(recover_since(images, since(self.epoch, marker)), rng);
        true
    }

    /// Checks three recoveries: `first`, which found the loss, the next one, and one after the loss was accepted.
    pub(super) fn check_loss(&self, first: Recovered, rng: &mut Rng) {
        self.check_whole_or_refused(&first);
        let shortened: BTreeSet<u64> = first.shortened.iter().copied().collect();
        let after = |starts: u64, sim: &Sim| Since {
            shortened: Some(&shortened),
            ..since(self.epoch + starts, sim.marker)
        };
        let mut sim = Sim::start(self.options, first, self.epoch + 1);
        if rng.below(2) == 0 {
            sim.machine.force_group();
        }
        sim.settle();
        let since = after(1, &sim);
        let second = recover_since(sim.durable, since);
        self.check_whole_or_refused(&second);

        let keep = [Keep::Newest, Keep::Oldest][rng.below(2) as usize];
        let kept: BTreeMap<_, _> = second
            .logs
            .iter()
            .map(|(shard, (seed, _))| (*shard, keep.of(seed)))
            .collect();
        let mut sim = Sim::start(self.options, second, self.epoch + 2);
        sim.machine.force_group();
        for (shard, kept) in &kept {
            sim.machine.reduce(sim.logs[shard], kept.clone());
        }
        sim.settle();
        let since = after(2, &sim);
        let third = recover_since(sim.durable, since);
        let since = Since {
            epoch: self.epoch + 3,
            marker: Some(third.marker),
            accepted: Some(&third.places),
            ..since
        };
        let last = recover_since(third.images, since);
        let notes = &last.notes;
        holds!(
            7,
            last.damages == 0 && !last.refuses_unknown,
            "an accepted loss is reported: {notes}"
        );
        for (shard, kept) in kept {
            let (seed, _) = found(&last, shard);
            let is = (seed.base..seed.tail, seed.damage);
            holds!(
                7,
                is == (kept.clone(), None),
                "shard {shard} was to keep {kept:?} and is {is:?}: {notes}"
            );
        }
        self.check_freeing(last, since, &mut Rng(rng.0));
    }

    pub(super) fn check_whole_or_refused(&self, recovered: &Recovered) {
        for (shard, tracked) in &self.logs {
            let (seed, records) = found(recovered, *shard);
            let is_unknown = !recovered.logs.contains_key(shard);
            let is_refused = seed.damage.is_some() || (is_unknown && recovered.refuses_unknown);
            holds!(
                6,
                is_refused || tracked.allows(&seed, records),
                "shard {shard} is served with {:?}, and {:?} was acknowledged: {}",
                seed.base..seed.tail,
                tracked.acked.base..tracked.acked.tail(),
                recovered.notes
            );
        }
    }
}
