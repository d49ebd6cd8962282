//! Planned moves: a shard gets another leader while the old one lives and takes writes.
//!
//! The simulated operator takes these steps:
//!
//! 1. Narrow the replica set to the old and the new leader, so that every acknowledged write is on both.
//! 2. Wait until the new leader holds all that the old one had by then. That includes the companion logs, which the
//!    commit offset does not cover.
//! 3. Name the new leader.
//! 4. Widen the set again.
//!
//! After a change of the replica set, it takes time until a majority of the new set holds the leader's earlier records.
//! If the leader is lost meanwhile, the operator also compares the former replicas' logs to choose the next leader.

use super::core::logs_of_shard;
use super::env::{Event, Fault};
use super::log::LogKey;
use super::world::World;

/// How many times the operator polls for a step's completion before abandoning the move.
const MOST_LOOKS: u32 = 40;

#[derive(Debug, Clone)]
pub(crate) struct PlannedMove {
    step: Step,
    /// The new leader.
    to: usize,
    /// The replica set before and after the move.
    all: Vec<usize>,
    /// The replica set before the current step, whose logs a failover must also compare; empty if it need not.
    former: Vec<usize>,
    /// The shard's generation at the last poll. `held` is the leader's end offset at the first poll that found the
    /// shard open at that generation.
    generation: u64,
    held: Option<u64>,
    /// Whether some poll at this generation found the followers caught up in every log.
    was_caught_up: bool,
    looks: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Only the old and the new leader are replicas, and the old one leads.
    Narrowed,
    /// Only the old and the new leader are replicas, and the new one leads.
    Switched,
    /// The full set is restored.
    Widened,
}

impl PlannedMove {
    /// The replica sets whose logs the operator compares to choose a leader in a failover. The compared replicas must
    /// overlap every majority of each set.
    pub(crate) fn sets(&self, current: &[usize]) -> Vec<Vec<usize>> {
        let mut sets = vec![self.former.clone(), current.to_vec(), self.all.clone()];
        sets.retain(|set| !set.is_empty());
        if self.step == Step::Switched {
            // Every acknowledged write is on both replicas, so the full set need not be compared.
            sets.pop();
        }
        sets
    }

    /// Notes that a failover has interrupted the move and restored the full replica set.
    pub(crate) fn after_replacement(&mut self, narrowed: &[usize]) {
        if self.step != Step::Widened {
            self.former = narrowed.to_vec();
        }
        (self.step, self.held) = (Step::Widened, None);
    }

    pub(crate) fn holders(&self) -> Vec<usize> {
        self.all.clone()
    }
}

impl World {
    /// Starts a move by narrowing the replica set to the leader and one random follower.
    pub(crate) fn begin_move(&mut self, shard: usize) {
        let current = self.env.catalog.current(shard).clone();
        if self.moves.contains_key(&shard) || self.held[current.leader] || !self.mended(shard) {
            return;
        }
        let others = self.others(shard, &[current.leader]);
        let to = *self.env.random.schedule.pick(&others);
        self.env.count_fault(Fault::MoveBegun);
        let planned = PlannedMove {
            step: Step::Narrowed,
            to,
            former: current.replicas.clone(),
            all: current.replicas,
            generation: 0,
            held: None,
            was_caught_up: false,
            looks: 0,
        };
        self.write_step(shard, current.leader, vec![current.leader, to], planned);
        self.look_later(shard);
    }

    fn write_step(&mut self, shard: usize, leader: usize, set: Vec<usize>, planned: PlannedMove) {
        self.env.note(|| format!("shard {shard}: {planned:?}"));
        self.moves.insert(shard, planned);
        self.reassign_shard(shard, leader, set);
    }

    fn look_later(&mut self, shard: usize) {
        let after_us = self.env.random.schedule.between(20_000, 300_000);
        self.env.schedule(after_us, Event::MoveOn { shard });
    }

    /// Polls the move, and takes its next step if the current one is complete.
    pub(crate) fn move_on(&mut self, shard: usize) {
        let current = self.env.catalog.current(shard).clone();
        let Some(mut planned) = self.moves.get(&shard).cloned() else {
            return;
        };
        if !self.env.may_inject {
            // Once faults have stopped, the operator starts no further step.
            return;
        }
        if planned.generation != current.generation {
            (planned.generation, planned.held, planned.looks) = (current.generation, None, 0);
            planned.was_caught_up = false;
        }
        planned.looks += 1;
        let is_open = self.leads_openly(shard);
        let is_held = is_open && self.is_held_by_a_majority(shard, &mut planned);
        planned.was_caught_up |= is_open && self.is_caught_up(shard);
        let has_timed_out = planned.looks > MOST_LOOKS;
        self.moves.insert(shard, planned.clone());
        let leader = current.leader;
        match planned.step {
            Step::Narrowed if is_held && planned.was_caught_up => {
                self.env.count_fault(Fault::MoveSwitched);
                self.judge_switch(shard, planned.to);
                let holders = vec![planned.to, leader];
                (planned.step, planned.former) = (Step::Switched, Vec::new());
                self.write_step(shard, planned.to, holders, planned);
            }
            Step::Switched if is_open => self.widen(shard, leader, planned, &current.replicas),
            Step::Narrowed | Step::Switched if has_timed_out => {
                self.widen(shard, leader, planned, &current.replicas);
            }
            Step::Widened if is_held => return drop(self.moves.remove(&shard)),
            Step::Narrowed | Step::Switched | Step::Widened => {}
        }
        self.look_later(shard);
    }

    fn widen(&mut self, shard: usize, leader: usize, mut planned: PlannedMove, narrow: &[usize]) {
        (planned.step, planned.former) = (Step::Widened, narrow.to_vec());
        self.write_step(shard, leader, planned.holders(), planned);
    }

    /// Whether the shard's leader takes writes at the newest generation.
    pub(crate) fn leads_openly(&self, shard: usize) -> bool {
        let current = self.env.catalog.current(shard);
        let owner = &self.nodes[current.leader][self.env.core_of(current.leader, shard)];
        self.is_up(current.leader) && owner.leads_openly(shard, current.generation)
    }

    /// Whether the commit offset has reached `planned.held`, which the first call in a generation sets to the leader's
    /// end offset.
    fn is_held_by_a_majority(&mut self, shard: usize, planned: &mut PlannedMove) -> bool {
        let leader = self.env.catalog.current(shard).leader;
        let owner = &self.nodes[leader][self.env.core_of(leader, shard)];
        let log = self.env.catalog.shards[shard].main_log();
        let tail = owner.journal.seen(LogKey { shard, log }).tail();
        if planned.held.is_none() && planned.step == Step::Narrowed {
            let keys = logs_of_shard(&self.env, shard);
            self.env.judge.on_narrowed(shard, &keys, &owner.journal);
        }
        let held = *planned.held.get_or_insert(tail);
        owner.commit_offset(shard) >= Some(held)
    }

    /// Whether every follower has caught up in every log. The commit offset does not cover companion logs.
    pub(super) fn is_caught_up(&self, shard: usize) -> bool {
        let leader = self.env.catalog.current(shard).leader;
        let owner = &self.nodes[leader][self.env.core_of(leader, shard)];
        owner.lag(shard) == Some(0) && !owner.journal.has_completions()
    }

    /// Checks that the successor holds all committed records, and all that the leader held when the replica set was
    /// narrowed.
    fn judge_switch(&mut self, shard: usize, to: usize) {
        let generation = self.env.catalog.current(shard).generation + 1;
        let journal = &self.nodes[to][self.env.core_of(to, shard)].journal;
        self.env.judge.on_switch(shard, (generation, to), journal);
        self.judge_promotion(shard, to);
    }
}
