//! Successions of leaders over three replicas of one short log, on the real leader and follower machines.
//!
//! In each generation any eligible replica leads, writes records of two possible payloads or none, and loses each
//! follower before any request that would change its log. With etcd, an operator may also promote any other replica and
//! accept the loss. [`run`] draws these choices from a seed, and [`search`] tries all of them.

mod generation;
pub(super) mod replica;

use std::collections::HashSet;

use felix_uring_protocol::ids::Generation;

use super::random::Choices;
use replica::{Disk, Record};

/// What a succession holds constant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Variant {
    /// Only in-sync replicas are promoted. Otherwise any replica is named, and has to pass its own check.
    is_on_etcd: bool,
    /// The log is a stream's, in which a record's time is a part of it. Otherwise it is a cache's.
    is_stream: bool,
    /// Leaders send their generation history, as earlier releases did not.
    sends_generations: bool,
    /// The commit offset survives a change of leader, as it may not in a crash.
    keeps_commit: bool,
    /// An operator may run `cluster promote --accept-loss`.
    accepts_losses: bool,
}

impl Variant {
    fn all(is_on_etcd: bool) -> impl Iterator<Item = Self> {
        (0..8).map(move |bits| Self {
            is_on_etcd,
            is_stream: bits & 1 == 0,
            sends_generations: bits & 2 == 0,
            keeps_commit: bits & 4 == 0,
            accepts_losses: is_on_etcd,
        })
    }
}

/// All that outlives a generation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Cluster {
    generation: u64,
    disks: [Disk; 3],
    /// The replicas that may lead next.
    eligible: Vec<usize>,
    committed: Vec<Record>,
    /// The newest generation that could serve a read, and how many records it inherited.
    served: Option<(u64, usize)>,
    accepted_loss: Option<Generation>,
}

impl Cluster {
    fn new() -> Self {
        Self {
            eligible: vec![0],
            ..Self::default()
        }
    }

    /// Makes `leader` the only in-sync replica of the current generation, and gives up the records that it lacks.
    fn accept_loss(&mut self, leader: usize) {
        let pairs = self.committed.iter().zip(&self.disks[leader].records);
        let kept = pairs
            .take_while(|(committed, held)| committed == held)
            .count();
        self.committed.truncate(kept);
        self.served = None;
        self.eligible = vec![leader];
        self.accepted_loss = Some(Generation(self.generation));
    }
}

/// Runs a few random successions, which are longer than those that [`search`] can afford.
pub(super) fn run(seed: u64, is_on_etcd: bool) -> Result<(), String> {
    let mut choices = Choices::new(seed, 42);
    for mut variant in Variant::all(is_on_etcd) {
        variant.accepts_losses &= choices.chance(500);
        let mut cluster = Cluster::new();
        for records in [3, 3, 4, 4, 5, 6, 6] {
            cluster = generation::run(&cluster, variant, records, &mut |options| {
                // The first option is the one without a fault.
                if choices.chance(400) {
                    0
                } else {
                    choices.index(options)
                }
            })?;
        }
    }
    Ok(())
}

/// Tries every succession of that many `generations` on a log of at most that many `records`, and one more leader that
/// writes nothing. Returns the number of generations that it ran, or the first broken invariant.
pub fn search(is_on_etcd: bool, generations: u64, records: usize) -> Result<u64, String> {
    let mut runs = 0;
    for variant in Variant::all(is_on_etcd) {
        let mut clusters = vec![Cluster::new()];
        for is_last in (0..=generations).map(|it| it == generations) {
            let mut seen = HashSet::new();
            for cluster in std::mem::take(&mut clusters) {
                for_all_choices(|choose| {
                    let after = generation::run(
                        &cluster,
                        variant,
                        if is_last { 0 } else { records },
                        choose,
                    )?;
                    runs += 1;
                    if !is_last && seen.insert(after.clone()) {
                        clusters.push(after);
                    }
                    Ok(())
                })?;
            }
        }
    }
    Ok(runs)
}

/// Picks one of a number of options.
type Choose<'a> = &'a mut dyn FnMut(usize) -> usize;

/// Calls `run` once for each sequence of choices that it can make.
fn for_all_choices(mut run: impl FnMut(Choose<'_>) -> Result<(), String>) -> Result<(), String> {
    // The option taken at each choice, counting down.
    let mut path = Vec::new();
    loop {
        let mut depth = 0;
        run(&mut |options| {
            if depth == path.len() {
                path.push(options - 1);
            }
            depth += 1;
            path[depth - 1]
        })?;
        while path.pop_if(|it| *it == 0).is_some() {}
        match path.last_mut() {
            Some(option) => *option -= 1,
            None => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sequence_of_choices_is_made_once() {
        let mut made = Vec::new();
        let result = for_all_choices(|choose| {
            let first = choose(3);
            made.push((first, choose(first + 1)));
            Ok(())
        });
        assert_eq!(result, Ok(()));
        assert_eq!(made, [(2, 2), (2, 1), (2, 0), (1, 1), (1, 0), (0, 0)]);
    }

    #[test]
    fn records_that_were_given_up_never_pass_for_later_ones() {
        for seed in 0..200 {
            assert_eq!(run(seed, true), Ok(()), "seed {seed}");
        }
    }
}
