//! Injects *incidents*: lost disks, disks restored from a backup, and promotions of a replica without checking that its
//! log is the most complete. A simulated operator then applies the *remedies* that `/replication/halted` advises: name
//! another leader, or delete a replica.
//!
//! A shard has one incident at a time, because several could destroy the data of a majority of its replicas.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_machines::replication::leader::HaltReason;

use super::catalog::Acknowledge;
use super::core::logs_of_shard;
use super::disk::{LogImage, LogKey};
use super::env::{Event, Fault};
use super::features::Feature;
use super::random::Choices;
use super::world::World;

const LOOK_GAP_US: u64 = 700_000;

#[derive(Debug)]
pub(super) struct Incidents {
    choices: Choices,
    is_on: bool,
    /// Earlier snapshots of a shard's logs, by (shard, node).
    backups: BTreeMap<(usize, usize), Vec<LogImage>>,
    /// Shards that have not opened since their leader lost records, or was named without comparing the replicas' logs.
    pub unsettled: BTreeSet<usize>,
    /// For each shard, the replica whose disk was last damaged, wiped or restored from a backup.
    pub spoiled: BTreeMap<usize, usize>,
    refusals: u32,
}

impl Incidents {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            is_on: Feature::Incidents.is_on(seed),
            choices: Choices::new(seed, 44),
            backups: BTreeMap::new(),
            unsettled: BTreeSet::new(),
            spoiled: BTreeMap::new(),
            refusals: 0,
        }
    }
}

impl World {
    pub(super) fn on_incident_time(&mut self) {
        if !self.env.may_inject {
            return;
        }
        self.follow_remedies();
        let shard = self.incidents.choices.index(self.env.catalog.shards.len());
        if self.incidents.is_on && self.can_bear_an_incident(shard) {
            self.cause_incident(shard);
        }
        let after_us = self.incidents.choices.below(LOOK_GAP_US);
        self.env.schedule(after_us, Event::Incident);
    }

    fn can_bear_an_incident(&mut self, shard: usize) -> bool {
        let replicas = &self.env.catalog.current(shard).replicas;
        let is_free = |node: &usize| !self.env.plan.legacy_nodes[*node] && !self.held[*node];
        replicas.len() > 1
            && replicas.iter().all(is_free)
            && self.figure_eight.is_none()
            && !self.moves.contains_key(&shard)
            && self.leads_openly(shard)
            && self.mended(shard)
    }

    fn cause_incident(&mut self, shard: usize) {
        let current = self.env.catalog.current(shard).clone();
        let choices = &mut self.incidents.choices;
        let other = *choices.pick(&current.replicas);
        let node = *choices.pick(&[current.leader, other]);
        let is_quorum = self.env.catalog.shards[shard].acknowledge == Acknowledge::Quorum;
        match (
            choices.below(5),
            self.incidents.backups.remove(&(shard, node)),
        ) {
            (0, _) if is_quorum => {
                self.env.count_fault(Fault::CarelessPromotion);
                self.name_leader(shard, other);
            }
            (1, _) => {
                let nothing = vec![LogImage::default(); self.images(shard, node).len()];
                self.lose(shard, node, nothing, Fault::DiskLost);
            }
            (_, Some(backup)) => self.lose(shard, node, backup, Fault::DiskRestored),
            (_, None) => {
                for node in current.replicas {
                    let images = self.images(shard, node);
                    self.incidents.backups.insert((shard, node), images);
                }
            }
        }
    }

    pub(super) fn images(&self, shard: usize, node: usize) -> Vec<LogImage> {
        let journal = &self.nodes[node][self.env.core_of(node, shard)].journal;
        let image = |key: LogKey| journal.on_disk(key).cloned().unwrap_or_default();
        logs_of_shard(&self.env, shard)
            .into_iter()
            .map(image)
            .collect()
    }

    /// Simulates data loss: restarts a broker with a shard's logs replaced by `left` (empty logs or a backup). Does
    /// nothing unless every replica has records beyond `left`, because brokers detect a loss only by comparing their
    /// logs.
    fn lose(&mut self, shard: usize, node: usize, left: Vec<LogImage>, fault: Fault) {
        let current = self.env.catalog.current(shard).clone();
        let is_witness = |other: &usize| {
            let held = self.images(shard, *other);
            let is_current = |image: &LogImage| {
                image
                    .history
                    .last()
                    .is_some_and(|entry| entry.generation == current.generation)
            };
            let mut pairs = held.iter().zip(&left);
            is_current(&held[0])
                && pairs.any(|(held, left)| is_current(held) && held.tail() > left.tail())
        };
        if !current.replicas.iter().all(is_witness) {
            return;
        }
        self.env.count_fault(fault);
        if node == current.leader {
            self.incidents.unsettled.insert(shard);
        }
        let main = logs_of_shard(&self.env, shard)[0];
        let counted_for = self.images(shard, node)[0].tail();
        self.incidents.spoiled.insert(shard, node);
        self.mending.insert(shard, (node, main, counted_for));
        self.replace_logs(shard, node, left);
    }

    pub(super) fn replace_logs(&mut self, shard: usize, node: usize, images: Vec<LogImage>) {
        self.crash_if_up(node);
        self.env
            .note(|| format!("n{node} has other logs of shard {shard}: {images:?}"));
        self.file_floor[node] = self.files[node];
        let generation = self.env.catalog.current(shard).generation;
        for (key, image) in logs_of_shard(&self.env, shard).into_iter().zip(images) {
            self.env.judge.on_log_replaced(node, key, generation);
            let journal = &mut self.nodes[node][self.env.core_of(node, shard)].journal;
            journal.replace(key, image);
        }
    }

    fn name_leader(&mut self, shard: usize, leader: usize) {
        let current = self.env.catalog.current(shard).clone();
        let holders = self.holders_after_replacement(shard, &current.replicas);
        self.incidents.unsettled.insert(shard);
        self.reassign_shard(shard, leader, holders);
        // A replica that answers no status request would vote for both leaders, so the remedy says to stop the old one.
        let is_legacy = |node: &usize| self.env.plan.legacy_nodes[*node];
        if leader != current.leader && current.replicas.iter().any(is_legacy) {
            self.crash_if_up(current.leader);
            self.forbid_catalogs_before(current.leader, self.env.catalog.newest());
        }
    }

    /// Deletes a broker's replica of a shard, as `felix-uring log delete` does.
    fn delete_replica(&mut self, shard: usize, node: usize) {
        self.env.judge.count("replicas_deleted", 1);
        let nothing = vec![LogImage::default(); self.images(shard, node).len()];
        self.replace_logs(shard, node, nothing);
    }

    /// Applies the remedies for the replicas that leaders list as halted. Returns true if there was one to apply.
    pub(super) fn follow_remedies(&mut self) -> bool {
        let mut has_acted = false;
        for shard in 0..self.env.catalog.shards.len() {
            if self.leads_openly(shard) {
                self.incidents.unsettled.remove(&shard);
            }
            if let Some(node) = self.damaged_leftover(shard) {
                self.delete_replica(shard, node);
                has_acted = true;
            }
            let current = self.env.catalog.current(shard).clone();
            let mut halts =
                self.nodes[current.leader][self.env.core_of(current.leader, shard)].halts(shard);
            halts.retain(|halt| halt.generation.0 == current.generation);
            if self.env.etcd.is_on {
                // With etcd, brokers repair halted replicas themselves, unless a fault made a follower falsely claim
                // that its log differs.
                let has_lied = self.env.faults.contains_key(&Fault::FalseConflict);
                halts.retain(|halt| has_lied && halt.reason == HaltReason::Diverged);
            }
            let with = |reason| halts.iter().find(|halt| halt.reason == reason);
            let is_whole = |world: &Self, node: usize| {
                let journal = &world.nodes[node][world.env.core_of(node, shard)].journal;
                let keys = logs_of_shard(&world.env, shard);
                !keys.iter().any(|key| journal.is_damaged(*key))
            };
            // A broker refuses to lead with a damaged log, so the operator must make another replica the leader.
            let is_stuck = !self.env.may_inject
                && !self.env.etcd.is_on
                && !is_whole(self, current.leader)
                && current.replicas.iter().any(|node| is_whole(self, *node));
            if is_stuck || with(HaltReason::LeaderBehind).is_some() {
                self.env.judge.count("leaders_refused", 1);
                // After faults have stopped, count each time that a leader cannot open its shard. Once the count
                // reaches 8, the operator may also delete the replica that was damaged, wiped or restored from a
                // backup.
                self.incidents.refusals += u32::from(!self.env.may_inject);
                // Delete that replica only while the most complete of the other replicas leads: a lagging leader could
                // form a majority with the emptied replica and open.
                let merit = |node| (is_whole(self, node), self.images(shard, node)[0].rank());
                let may_delete = |spoiled: &usize| {
                    let mut others = current.replicas.iter().filter(|node| *node != spoiled);
                    self.incidents.refusals > 7
                        && *spoiled != current.leader
                        && others.all(|node| merit(*node) <= merit(current.leader))
                };
                has_acted = true;
                if let Some(node) = self
                    .incidents
                    .spoiled
                    .get(&shard)
                    .copied()
                    .filter(may_delete)
                {
                    self.incidents.spoiled.remove(&shard);
                    self.delete_replica(shard, node);
                    self.name_leader(shard, current.leader);
                    continue;
                }
                let leaders = self.images(shard, current.leader);
                let blocks = |node: &&usize| blocks_in_vain(&self.images(shard, **node), &leaders);
                let mut followers = current.replicas.iter().filter(|it| **it != current.leader);
                if let Some(&node) = followers.find(blocks)
                    && self.incidents.refusals > 20
                {
                    self.delete_replica(shard, node);
                    self.name_leader(shard, current.leader);
                    continue;
                }
                let rank = |node: &&usize| {
                    let main = &self.images(shard, **node)[0];
                    let led_it = main
                        .history
                        .last()
                        .is_some_and(|entry| entry.leader == **node);
                    (
                        is_whole(self, **node),
                        **node != current.leader,
                        main.rank(),
                        led_it,
                        self.counters_rank(shard, **node),
                    )
                };
                let best = current.replicas.iter().max_by_key(rank);
                let best = *best.unwrap_or(&current.leader);
                // While faults go on, do not promote an empty replica: the current leader may still open and refill it.
                if !self.env.may_inject || !self.images(shard, best)[0].records.is_empty() {
                    self.name_leader(shard, best);
                }
            } else if let Some(halt) =
                with(HaltReason::Diverged).filter(|_| self.has_retried_halts())
            {
                let node = super::catalog::node_index(&halt.follower);
                self.delete_replica(shard, node);
                has_acted = true;
            }
        }
        has_acted
    }
}

/// Whether a follower keeps its leader from opening although it has no record that the leader lacks, so that deleting
/// it discards nothing. That happens when one of the two was emptied for a refill, and got no record afterwards.
fn blocks_in_vain(follower: &[LogImage], leader: &[LogImage]) -> bool {
    let is_unfilled =
        |log: &LogImage| log.base > 0 && log.history.is_empty() && log.records.is_empty();
    let has_no_more = |(own, leaders): (&LogImage, &LogImage)| {
        own.records.is_empty() || own.tail() <= leaders.tail()
    };
    let is_trimmed_away = is_unfilled(&leader[0]) && !follower[0].records.is_empty();
    (is_unfilled(&follower[0]) || is_trimmed_away) && follower.iter().zip(leader).all(has_no_more)
}
