//! Invalid catalog files that an operator installs by mistake, and which a running broker must refuse.
//!
//! The broker's real validation code is used: the running catalog and the invalid one are written as TOML, parsed, and
//! compared by [`check_transition`] and [`check_accepted`]. If a broker accepts the file, its cores get it and the
//! checker reports a violation.

use felix_uring_catalog::{check_accepted, check_transition};
use felix_uring_protocol::ids::{Generation, ShardId};

use super::catalog::Assignment;
use super::core::{CoreInput, logs_of_shard};
use super::env::{Event, Fault};
use super::world::World;

/// The share of runs with invalid catalog files, in thousandths, and the most such files in one run.
const RUNS_PER_MILLE: u64 = 250;
const MOST: u64 = 3;
/// The latest virtual time at which an invalid file arrives.
const LATEST_US: u64 = 6_000_000;

/// What is wrong with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    /// A shard has another leader, at the same generation.
    AnotherLeader,
    /// A shard has another replica set, at the same generation.
    OtherHolders,
    /// An older version of the file is put back.
    Older,
}

impl World {
    /// Chooses at random whether, when and to which brokers invalid catalog files are given in this run.
    pub(crate) fn plan_mistakes(&mut self) {
        let mistakes = &mut self.env.random.mistakes;
        if !mistakes.chance(RUNS_PER_MILLE) {
            return;
        }
        for _ in 0..mistakes.between(1, MOST) {
            let at_us = mistakes.between(300_000, LATEST_US);
            let node = mistakes.index(self.env.plan.nodes);
            self.env.queue.push(at_us, Event::WrongFile { node });
        }
    }

    /// Gives a running broker an invalid file for one reload. The right file is back before the next reload.
    pub(crate) fn put_wrong_file(&mut self, node: usize) {
        let view = self.nodes[node].first().and_then(|core| core.view);
        let Some(running) = view.filter(|_| self.is_up(node) && self.env.may_inject) else {
            return;
        };
        let Some(wrong) = self.draw_wrong_file(running) else {
            return;
        };
        self.env.count_fault(Fault::WrongFile);
        let version = self.env.catalog.add_wrong(wrong);
        let is_followed = self.would_follow(node, running, version);
        self.env
            .note(|| format!("n{node} gets the wrong file {version}, followed: {is_followed}"));
        if !is_followed {
            return;
        }
        for core in 0..self.env.cores(node) {
            if let Some(at) = self.core_at(node, core) {
                self.env.schedule_input(1, at, CoreInput::View(version));
            }
        }
    }

    fn draw_wrong_file(&mut self, running: usize) -> Option<Vec<Assignment>> {
        let kinds = [
            Mistake::AnotherLeader,
            Mistake::OtherHolders,
            Mistake::Older,
        ];
        let catalog = &self.env.catalog;
        let mistakes = &mut self.env.random.mistakes;
        let kind = *mistakes.pick(&kinds);
        let mut shards = catalog.file(running).to_vec();
        let at = mistakes.index(shards.len());
        let nodes = self.env.plan.nodes;
        let Assignment {
            leader, replicas, ..
        } = &mut shards[at];
        match kind {
            Mistake::Older => {
                let older = running.checked_sub(1)?;
                // A revocation makes a version with the same assignments, which would be no mistake.
                let file = catalog.file(mistakes.index(older + 1));
                return (file != shards).then(|| file.to_vec());
            }
            Mistake::AnotherLeader => {
                let other = (*leader + 1 + mistakes.index(nodes - 1)) % nodes;
                if !replicas.contains(&other) {
                    let place = replicas.iter().position(|node| node == leader)?;
                    replicas[place] = other;
                }
                *leader = other;
            }
            Mistake::OtherHolders => {
                let outside = (0..nodes).find(|node| !replicas.contains(node));
                match outside {
                    Some(node) => replicas.push(node),
                    None => replicas.retain(|node| node == leader),
                }
            }
        }
        Some(shards)
    }

    /// Whether the broker's real reload code would replace catalog file number `running` with file number `version`.
    fn would_follow(&mut self, node: usize, running: usize, version: usize) -> bool {
        let (running, next) = (
            self.env.catalog.parsed(running),
            self.env.catalog.parsed(version),
        );
        let accepted = |id: &ShardId| -> Option<Generation> {
            let at = self.env.catalog.index_of(id);
            let owner = &self.nodes[node][self.env.core_of(node, at)];
            let logs = logs_of_shard(&self.env, at).into_iter();
            logs.map(|key| Generation(owner.journal.seen(key).accepted()))
                .max()
        };
        check_transition(&running, &next).is_ok() && check_accepted(&next, &accepted).is_ok()
    }
}
