//! The operator of a cluster whose catalog is a file: replaces leaders by the rule in `docs/catalog-file.md`.
//!
//! The operator stops the old leader, and reads enough replicas' logs to overlap every majority. It promotes a replica
//! that is certain to hold every acknowledged write, and gives the new generation to every broker, the stopped one
//! first. If no log qualifies, nobody is promoted.

use std::collections::BTreeSet;

use super::core::CoreInput;
use super::disk::{LogKey, SimLog};
use super::env::{Event, Fault};
use super::figure_eight::MEMBERS;
use super::world::World;

/// What the operator read from one replica's disk: its node, the newest generation in its history, and its end
/// offset.
type Seen = (usize, (u64, u64));

/// A leader being replaced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Replacement {
    pub shard: usize,
    pub old: usize,
}

impl World {
    /// One random operator action: gives a replicated shard a new generation, or moves an unreplicated shard.
    pub(crate) fn operate_once(&mut self) {
        let shards = self.env.catalog.shards.len();
        let drawn = self.env.random.schedule.index(shards);
        let drawn = self.env.preferred_shard(drawn);
        // Often pick the same shard again, so that a replica still has uncommitted records several leader changes
        // later.
        let is_same = self.env.random.schedule.chance(500);
        let shard = self.last_moved.filter(|_| is_same).unwrap_or(drawn);
        self.last_moved = Some(shard);
        self.send_burst(shard, 1_500_000);
        if self.env.etcd.is_on {
            return self.act_on_etcd(shard);
        }
        if self.incidents.unsettled.contains(&shard) || self.figure_eight.is_some() {
            return;
        }
        if !self.env.catalog.is_replicated(shard) {
            return self.move_a_shard(shard);
        }
        let current = self.env.catalog.current(shard).clone();
        let is_large = current.replicas.len() == MEMBERS;
        if is_large && self.env.random.schedule.chance(400) && self.begin_figure_eight(shard) {
            return;
        }
        if self.env.random.schedule.chance(200) {
            self.env.count_fault(Fault::GenerationRaised);
            if self.env.injects(Fault::FullDisk, 300) {
                self.starve_followers(shard, current.leader);
            }
            return self.reassign_shard(shard, current.leader, current.replicas);
        }
        if self.env.random.schedule.chance(250) {
            return self.begin_move(shard);
        }
        let old = current.leader;
        match self.env.random.schedule.chance(400) {
            true => self.isolate(shard, old, &current.replicas),
            false => self.stop_leader(Replacement { shard, old }),
        }
    }

    /// Assigns a shard at its next generation, and sends the new catalog to every broker.
    pub(super) fn reassign_shard(&mut self, shard: usize, leader: usize, replicas: Vec<usize>) {
        let version = self.env.catalog.assign(shard, leader, replicas);
        self.env
            .note(|| format!("shard {shard} to n{leader}, version {version}"));
        self.distribute(version);
    }

    /// Fills the followers' disks, so that they accept the next generation but no records. Their leader is then
    /// replaced, and has an uncommitted suffix that spans two generations.
    fn starve_followers(&mut self, shard: usize, old: usize) {
        let at_us = self.env.now_us + 1_500_000;
        for node in (0..self.env.plan.nodes).filter(|node| *node != old) {
            self.env.disk_is_full[node] = true;
            self.env.queue.push(at_us, Event::Mend { node });
        }
        self.env
            .queue
            .push(at_us, Event::StopLeader(Replacement { shard, old }));
    }

    /// Partitions a leader, alone or with some followers, before it is replaced. It keeps taking writes, which
    /// leaves it with an uncommitted suffix.
    fn isolate(&mut self, shard: usize, old: usize, replicas: &[usize]) {
        self.env.count_fault(Fault::LeaderIsolated);
        let for_us = self.env.random.faults.between(20_000, 800_000);
        let mut group = vec![old];
        for replica in replicas.iter().filter(|replica| **replica != old) {
            if self.env.random.faults.chance(250) {
                group.push(*replica);
            }
        }
        for inside in &group {
            for outside in (0..self.env.plan.nodes).filter(|node| !group.contains(node)) {
                self.env.cut_both_ways(*inside, outside, for_us);
            }
        }
        if let Some(at) = self.core_at(old, 0).filter(|_| self.has_bursts) {
            for _ in 0..self.env.random.workload.between(1, 4) {
                let after_us = self.env.random.workload.below(for_us);
                for request in self.extra_requests(shard) {
                    self.env
                        .schedule_input(after_us, at, CoreInput::Request(request));
                }
            }
        }
        self.env
            .schedule(for_us, Event::StopLeader(Replacement { shard, old }));
    }

    /// Stops the leader, and schedules the choice of its replacement.
    pub(crate) fn stop_leader(&mut self, replacement: Replacement) {
        let Replacement { shard, old } = replacement;
        if self.held[old] || !self.env.may_inject {
            return;
        }
        // Sometimes trim a log first, but not in runs with idempotent producers: checking their writes needs the whole
        // stream.
        if self.env.random.faults.chance(300) && !self.env.judge.has_resends {
            self.trim_a_log(shard);
        }
        self.held[old] = true;
        self.crash_if_up(old);
        let after_us = self.env.random.schedule.between(1_000, 1_000_000);
        self.env
            .schedule(after_us, Event::Promote(Replacement { shard, old }));
    }

    /// Promotes a replica in place of the stopped leader, if one qualifies, and then lets the old leader restart.
    /// `reached` lists the replicas whose logs the operator can read; `None` picks them at random.
    pub(crate) fn promote(&mut self, replacement: Replacement, reached: Option<&[usize]>) {
        let Replacement { shard, old } = replacement;
        let current = self.env.catalog.current(shard).clone();
        // A planned move changes the replica set, so acknowledged writes may be on the replicas of an earlier set.
        let moving = self.moves.get(&shard);
        let sets = moving.map(|planned| planned.sets(&current.replicas));
        let sets = sets.unwrap_or_else(|| vec![current.replicas.clone()]);
        let mut seen = self.inspect(shard, old, &sets, reached);
        // Among equal replicas `choose` takes the last, which must be the one with the most counters.
        seen.sort_by_key(|(node, _)| self.counters_rank(shard, *node));
        let promoted = match current.leader == old {
            true => choose(&seen, &sets, self.unsafe_promotion),
            false => None,
        };
        if let Some(leader) = promoted {
            let holders = self.holders_after_replacement(shard, &current.replicas);
            self.env.count_fault(Fault::LeaderReplaced);
            self.judge_promotion(shard, leader);
            let version = self.env.catalog.assign(shard, leader, holders);
            self.env
                .note(|| format!("shard {shard} to n{leader}, version {version}; saw {seen:?}"));
            self.forbid_catalogs_before(old, version);
            self.distribute(version);
        } else {
            self.env
                .note(|| format!("shard {shard}: nobody qualifies; saw {seen:?}"));
        }
        self.held[old] = false;
        let after_us = self.env.random.schedule.below(2_000_000);
        self.env.schedule(after_us, Event::Restart { node: old });
    }

    /// A stopped leader must never restart with a catalog from before its replacement.
    pub(super) fn forbid_catalogs_before(&mut self, node: usize, version: usize) {
        self.files[node] = self.files[node].max(version);
        self.file_floor[node] = self.files[node];
    }

    /// The replica set for a new leader: normally `narrowed`, the current set. A planned move shrinks the set to the
    /// leader and its successor, so a promotion during a move restores the full set.
    pub(crate) fn holders_after_replacement(
        &mut self,
        shard: usize,
        narrowed: &[usize],
    ) -> Vec<usize> {
        let Some(planned) = self.moves.get_mut(&shard) else {
            return narrowed.to_vec();
        };
        planned.after_replacement(narrowed);
        planned.holders()
    }

    /// I35: a promoted replica holds every committed record.
    pub(crate) fn judge_promotion(&mut self, shard: usize, leader: usize) {
        let log = self.env.catalog.shards[shard].main_log();
        let key = LogKey { shard, log };
        let journal = &self.nodes[leader][self.env.core_of(leader, shard)].journal;
        self.env
            .judge
            .holds_committed(35, leader, key, journal.on_disk(key));
    }

    /// The end offset of a replica's counter log.
    pub(super) fn counters_rank(&self, shard: usize, node: usize) -> Option<u64> {
        let journal = &self.nodes[node][self.env.core_of(node, shard)].journal;
        let counters = journal.on_disk(LogKey::new(shard, SimLog::Counters))?;
        Some(counters.tail())
    }

    /// Reads the generation and end offset of each replica that the operator can reach.
    fn inspect(
        &mut self,
        shard: usize,
        old: usize,
        sets: &[Vec<usize>],
        reached: Option<&[usize]>,
    ) -> Vec<Seen> {
        let holders: BTreeSet<usize> = sets.iter().flatten().copied().collect();
        let mut seen = Vec::new();
        for node in holders {
            let reached_per_mille = if node == old { 150 } else { 850 };
            let is_reached = match reached {
                Some(reached) => reached.contains(&node),
                None => self.env.random.schedule.chance(reached_per_mille),
            };
            // Skip a replica that is being rebuilt: it may lack records that it had confirmed.
            let is_mending =
                !self.mended(shard) && self.mending.get(&shard).is_some_and(|it| it.0 == node);
            if !is_reached || is_mending || self.is_refilling(shard, node) {
                continue;
            }
            seen.push((node, self.images(shard, node)[0].rank()));
        }
        seen
    }
}

/// Chooses the next leader, or `None` if no replica is known to be safe.
///
/// The logs seen must overlap every majority of each replica set in `sets`. The newest generation alone does not
/// decide: a follower that was still catching up has its leader's generation in its history, yet may be shorter than a
/// log of an older generation. So the chosen log must also be the longest one seen.
fn choose(seen: &[Seen], sets: &[Vec<usize>], by_generation_alone: bool) -> Option<usize> {
    let is_met = |set: &Vec<usize>| {
        let majority = set.len() / 2 + 1;
        let met = seen.iter().filter(|(node, _)| set.contains(node)).count();
        met + majority > set.len()
    };
    if !sets.iter().all(is_met) {
        return None;
    }
    let longest = seen.iter().map(|(_, rank)| rank.1).max()?;
    let (best, rank) = seen.iter().max_by_key(|(_, rank)| *rank)?;
    (by_generation_alone || rank.1 >= longest).then_some(*best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_promoted_only_when_it_can_lack_nothing() {
        let choose = |seen: &[Seen]| choose(seen, &[vec![0, 1, 2]], false);
        assert_eq!(
            choose(&[(1, (2, 10))]),
            None,
            "a majority may have met elsewhere"
        );
        assert_eq!(choose(&[(1, (1, 10)), (2, (1, 12))]), Some(2));
        assert_eq!(choose(&[(1, (2, 12)), (2, (1, 12))]), Some(1));
        assert_eq!(
            choose(&[(1, (2, 11)), (2, (1, 15))]),
            None,
            "a newer label on a shorter log proves nothing"
        );
    }

    #[test]
    fn a_promotion_during_a_move_compares_both_replica_sets() {
        let sets = [vec![0, 1], vec![0, 1, 2]];
        let choose = |seen: &[Seen]| choose(seen, &sets, false);
        assert_eq!(choose(&[(1, (2, 10))]), None, "0 and 2 may have met");
        assert_eq!(choose(&[(2, (1, 12)), (1, (2, 12))]), Some(1));
        assert_eq!(choose(&[(2, (1, 13)), (1, (1, 12))]), Some(2));
    }
}
