//! Checks of replication, based on the disks, the followers' answers and the commit offsets.
//!
//! The checker keeps two models: the leader's log for each generation of each log, and for each `Quorum` shard
//! every record that any leader has committed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::ReplicateBody;
use felix_uring_machines::replication::follower::FollowerNote;
use felix_uring_machines::replication::leader::{Answered, HaltReason};

use super::Judge;
use crate::ReplicationCounts;
use crate::catalog::Acknowledge;
use crate::disk::{Journal, LogImage, LogKey, SimLog};

/// The log of one generation's leader, from `base` on.
#[derive(Debug, Default)]
pub(super) struct LeaderLog {
    pub node: usize,
    pub base: u64,
    /// The end offset when the leader took over. It appended all later records itself.
    pub began: u64,
    records: Vec<Bytes>,
}

impl LeaderLog {
    pub(super) fn get(&self, offset: u64) -> Option<&Bytes> {
        self.records.get(offset.checked_sub(self.base)? as usize)
    }

    pub(super) fn tail(&self) -> u64 {
        self.base + self.records.len() as u64
    }
}

/// A follower as the leader's state machine sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Counted {
    pub node: usize,
    pub position: Option<u64>,
    /// The follower is halted for a reason other than a failed disk, so its confirmations must not count for a commit.
    pub is_halted: bool,
}

/// Every record that any leader of a shard has committed.
#[derive(Debug, Default)]
pub(crate) struct Committed {
    pub base: u64,
    records: Vec<Bytes>,
}

impl Committed {
    /// Whether `image` has the committed record at `offset`. Whole logs are compared at every commit, so bytes are read
    /// only if the two records do not share them.
    fn is_held(&self, offset: u64, image: &LogImage) -> bool {
        let pair = self.get(offset).zip(image.record(offset));
        pair.is_some_and(|(ours, theirs)| {
            ours.len() == theirs.len()
                && (ours.is_empty() || ours.as_ptr() == theirs.as_ptr() || ours == theirs)
        })
    }

    pub(crate) fn tail(&self) -> u64 {
        self.base + self.records.len() as u64
    }

    pub(crate) fn get(&self, offset: u64) -> Option<&Bytes> {
        self.records.get(offset.checked_sub(self.base)? as usize)
    }

    /// Keeps only the records with which `image` begins, and returns where they end.
    pub(super) fn keep_those_of(&mut self, image: &LogImage) -> u64 {
        let held = (image.base..).zip(&image.records);
        let common = held.take_while(|(offset, record)| self.get(*offset) == Some(record));
        self.records = common.map(|(_, record)| record.clone()).collect();
        self.base = image.base;
        self.tail()
    }

    pub(crate) fn extend(&mut self, records: Vec<Bytes>) {
        self.records.extend(records);
    }
}

/// The checker's state for replicated logs.
#[derive(Debug, Default)]
pub(crate) struct ReplicationWatch {
    pub(super) leaders: BTreeMap<(LogKey, u64), LeaderLog>,
    pub committed: BTreeMap<LogKey, Committed>,
    pub(super) opened: BTreeMap<(usize, u64), usize>,
    /// The commit offset by broker, log and generation. A broker's entries are removed when its process dies.
    pub(super) marks: BTreeMap<(usize, LogKey, u64), u64>,
    /// Highest offset that each follower has confirmed as durable, by log and generation.
    pub(super) answered: BTreeMap<(LogKey, u64), BTreeMap<usize, u64>>,
    /// Like `answered`, but the highest offset that the follower has ever confirmed: a rebuild does not reset it.
    pub(super) said: BTreeMap<(LogKey, u64, usize), u64>,
    /// Highest generation at which each broker has answered a leader, by log.
    pub(super) answered_at: BTreeMap<(usize, LogKey), u64>,
    /// For each replica, the generation and offset up to which the checker has compared it with the leader's log.
    pub(super) verified: BTreeMap<(usize, LogKey), (u64, u64)>,
    pub(super) accepted: BTreeMap<(usize, LogKey), u64>,
    /// Leaders that have learnt of a newer generation, as (node, shard, generation).
    pub(super) fenced: BTreeSet<(usize, usize, u64)>,
    pub(super) halts: BTreeMap<(usize, LogKey, u64), HaltReason>,
    /// Every generation that has been the last entry in a replica's generation history.
    labels: BTreeSet<(usize, LogKey, u64)>,
    pub counts: ReplicationCounts,
}

impl Judge {
    pub(crate) fn on_note(&mut self, note: FollowerNote) {
        let watch = &mut self.replication;
        match note {
            FollowerNote::Truncated { .. } => watch.counts.truncations += 1,
            FollowerNote::Conflict { .. } => watch.counts.conflicts += 1,
            FollowerNote::Bootstrapped { .. } => watch.counts.bootstraps += 1,
            FollowerNote::Rebuilt { .. } => watch.counts.rebuilds += 1,
            FollowerNote::Accepted { .. }
            | FollowerNote::Shortened { .. }
            | FollowerNote::Poisoned => {}
        }
    }

    /// Records the logs with which a broker begins to lead. From now on its followers must match them.
    pub(crate) fn on_begin(
        &mut self,
        node: usize,
        keys: &[LogKey],
        generation: u64,
        journal: &Journal,
    ) {
        for key in keys {
            let image = journal.on_disk(*key).cloned().unwrap_or_default();
            self.begin_whole(*key, generation, &image);
            let before = self.replication.leaders.get(&(*key, generation));
            let log = LeaderLog {
                node,
                base: image.base,
                began: before.map_or(image.tail(), |before| before.began.min(image.tail())),
                records: image.records,
            };
            let before = self.replication.leaders.insert((*key, generation), log);
            if before.is_some_and(|before| before.node != node) {
                self.fail(11, format!("{key:?} has two leaders at {generation}"));
            }
        }
    }

    /// The checker's record lists that a leader's append must extend: that of its `LeaderLog` and, for a compacted log,
    /// the untrimmed copy in `readings.whole`.
    pub(super) fn leader_records(
        &mut self,
        key: LogKey,
        generation: u64,
    ) -> impl Iterator<Item = &mut Vec<Bytes>> {
        let of = (key, generation);
        let whole = self.readings.whole.get_mut(&of).map(|it| &mut it.records);
        let log = self.replication.leaders.get_mut(&of);
        whole.into_iter().chain(log.map(|it| &mut it.records))
    }

    /// Checks a broker that opens a shard: it is the generation's only leader, has recorded that generation on disk,
    /// and holds every committed record.
    pub(crate) fn on_opened(
        &mut self,
        node: usize,
        keys: &[LogKey],
        generation: u64,
        journal: &Journal,
    ) {
        self.replication.counts.openings += 1;
        let shard = keys[0].shard;
        let before = self.replication.opened.insert((shard, generation), node);
        if before.is_some_and(|before| before != node) {
            let seen = format!("{shard} at {generation} is opened by n{node} and {before:?}");
            self.fail(11, seen);
        }
        for key in keys {
            let image = journal.on_disk(*key);
            let is_recorded = image.is_some_and(|image| {
                let last = image.history.last();
                image.accepted == generation
                    && last.is_some_and(|l| l.generation == generation && l.leader == node)
            });
            if !is_recorded {
                let seen = format!("n{node} opens {key:?} at {generation} with {image:?} on disk");
                self.fail(14, seen);
            }
            self.check_no_surplus(node, *key, generation, image);
            self.on_opened_reading(node, *key, generation, journal);
            if key.log == SimLog::GroupCursors {
                self.on_opened_groups(node, *key, journal);
            }
        }
        // With etcd, a paused leader may open after a later leader has, and so lack committed records. That is allowed:
        // I2, I50 and I56 check that it then commits and serves nothing.
        let later = (shard, generation + 1)..=(shard, u64::MAX);
        if self.promises.is_on && self.replication.opened.range(later).next().is_some() {
            return;
        }
        let invariant = match self.is_handed_over(shard, generation, node) {
            true => 36,
            false => 32,
        };
        self.holds_committed(invariant, node, keys[0], journal.on_disk(keys[0]));
        if !self.promises.is_on {
            self.holds_additions(node, shard, journal);
        }
    }

    /// Checks that a replica holds every committed record at or above its log start offset.
    pub(crate) fn holds_committed(
        &mut self,
        invariant: u8,
        node: usize,
        key: LogKey,
        image: Option<&LogImage>,
    ) {
        let Some(committed) = self.replication.committed.get(&key) else {
            return;
        };
        let base = image.map_or(0, |image| image.base).max(committed.base);
        let lost = (base..committed.tail())
            .find(|offset| !image.is_some_and(|image| committed.is_held(*offset, image)));
        if let Some(offset) = lost {
            let rank = image.map(LogImage::rank);
            let seen = format!("n{node} lacks committed record {offset} of {key:?}; has {rank:?}");
            self.fail(invariant, seen);
        }
    }

    /// Checks that a new commit offset has not fallen and is durable on a majority, and that its leader is not fenced.
    pub(crate) fn on_commit_offset(
        &mut self,
        node: usize,
        key: LogKey,
        (generation, commit_offset): (u64, u64),
        replicas: &[usize],
        counted: &[Counted],
        journal: &Journal,
    ) {
        self.replication.counts.marks += 1;
        let durable = journal.durable_tail(key);
        if commit_offset > durable {
            self.fail(
                23,
                format!("n{node} commits {commit_offset} of {key:?}, synced {durable}"),
            );
        }
        let before = self
            .replication
            .marks
            .insert((node, key, generation), commit_offset);
        if before.is_some_and(|before| before > commit_offset) {
            self.fail(
                23,
                format!("n{node} {key:?}: commit offset {before:?} falls to {commit_offset}"),
            );
        }
        if self.is_fenced(node, key, generation) {
            self.fail(
                28,
                format!("n{node} commits {commit_offset} of {key:?} after it was fenced"),
            );
        }
        self.check_majority(node, key, generation, commit_offset, replicas, counted);
        let history = journal.seen(key).history().iter();
        if history
            .rev()
            .find(|it| it.start < commit_offset)
            .is_some_and(|it| it.leader != node)
            && !self.promises.is_on
        {
            self.check_inherited(node, key, generation, commit_offset, replicas);
        }
        self.commit(node, key, commit_offset, journal);
    }

    /// An inherited record may be committed only if all replicas hold it, or a majority holds it and has this
    /// generation in its history (figure 8 of the Raft paper).
    fn check_inherited(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        commit: u64,
        replicas: &[usize],
    ) {
        let holds =
            |at: &&usize| **at == node || self.highest_answer(key, generation, **at) >= commit;
        let is_labelled = |at: &&usize| self.replication.labels.contains(&(**at, key, generation));
        let holders = replicas.iter().filter(holds);
        let labelled = holders.clone().filter(|at| **at == node || is_labelled(at));
        if commit > self.committed_tail(key)
            && holders.count() < replicas.len()
            && labelled.count() * 2 <= replicas.len()
        {
            self.fail(32, format!("n{node} commits inherited {commit} of {key:?}"));
        }
    }

    fn is_fenced(&self, node: usize, key: LogKey, generation: u64) -> bool {
        let leader = (node, key.shard, generation);
        self.replication.fenced.contains(&leader)
    }

    pub(crate) fn highest_answer(&self, key: LogKey, generation: u64, node: usize) -> u64 {
        let said = self.replication.said.get(&(key, generation, node));
        said.copied().unwrap_or(0)
    }

    /// Checks that a majority has confirmed `commit_offset`, and that no matched offset exceeds what its follower confirmed.
    fn check_majority(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        commit_offset: u64,
        replicas: &[usize],
        counted: &[Counted],
    ) {
        let empty = BTreeMap::new();
        let answered = self.replication.answered.get(&(key, generation));
        let answered = answered.unwrap_or(&empty);
        let is_there = |at: &&usize| **at != node && answered.get(*at) >= Some(&commit_offset);
        let holders: Vec<usize> = replicas.iter().filter(is_there).copied().collect();
        let is_halted = |at: &usize| counted.iter().any(|c| c.node == *at && c.is_halted);
        let sound = holders.iter().filter(|at| !is_halted(at)).count();
        let is_majority = |followers: usize| (1 + followers) * 2 > replicas.len();
        let said = &self.replication.said;
        let is_guess = |c: &&Counted| {
            let ever = said.get(&(key, generation, c.node)).copied();
            !c.is_halted && c.position > ever
        };
        let invariant = if counted.iter().any(|c| is_guess(&c)) {
            31
        } else if is_majority(sound) {
            return;
        } else if is_majority(holders.len()) {
            27
        } else {
            24
        };
        let seen = format!(
            "n{node} commits {commit_offset} of {key:?} at {generation}: {answered:?}, {counted:?}"
        );
        self.fail(invariant, seen);
    }

    fn commit(&mut self, node: usize, key: LogKey, commit_offset: u64, journal: &Journal) {
        let Some(image) = journal.on_disk(key) else {
            return;
        };
        let committed = self.replication.committed.entry(key).or_default();
        if image.base > committed.tail() {
            // A shard with `leader` consistency may trim uncommitted records, so restart `committed` at the log's base.
            *committed = Committed {
                base: image.base,
                records: Vec::new(),
            };
        }
        let base = image.base.max(committed.base);
        let changed = (base..commit_offset.min(committed.tail()))
            .find(|offset| !committed.is_held(*offset, image));
        for offset in committed.tail()..commit_offset {
            committed.records.extend(image.record(offset).cloned());
        }
        if let Some(offset) = changed {
            let seen = format!("n{node} commits another record at {offset} of {key:?}");
            self.fail(2, seen);
        }
    }

    /// Checks that a sending leader is not fenced, overstates no commit offset, and rebuilds only halted followers.
    pub(crate) fn on_ship(
        &mut self,
        (node, to): (usize, usize),
        key: LogKey,
        generation: u64,
        body: &ReplicateBody,
        commit_offset: Option<u64>,
        acknowledge: Acknowledge,
    ) {
        if self.is_fenced(node, key, generation) {
            let seen =
                format!("n{node} ships {key:?} to n{to} at {generation} after it was fenced");
            self.fail(28, seen);
        }
        let base = match body {
            ReplicateBody::Committed { commit, .. } if Some(*commit) > commit_offset => {
                let seen = format!(
                    "n{node} tells n{to} the commit offset {commit}, marked {commit_offset:?}"
                );
                return self.fail(24, seen);
            }
            ReplicateBody::Records { .. }
            | ReplicateBody::Committed { .. }
            | ReplicateBody::Status { .. } => return,
            ReplicateBody::Bootstrap { base_offset } | ReplicateBody::Trim { base_offset } => {
                *base_offset
            }
            ReplicateBody::Rebuild { base_offset } => {
                let halt = self.replication.halts.get(&(to, key, generation)).copied();
                let may = matches!(
                    halt,
                    Some(HaltReason::Diverged | HaltReason::NeedsBootstrap)
                );
                if !may {
                    let seen = format!("n{node} rebuilds {key:?} of n{to}, halted for {halt:?}");
                    self.fail(29, seen);
                }
                *base_offset
            }
        };
        let bound = commit_offset.unwrap_or(0).max(self.committed_tail(key));
        if acknowledge == Acknowledge::Quorum && key.log.is_main() && base > bound {
            let seen = format!("n{node} places {key:?} of n{to} at {base}, committed {bound}");
            self.fail(30, seen);
        }
    }

    pub(crate) fn on_ship_answer(
        &mut self,
        node: usize,
        shard: usize,
        generation: u64,
        answer: Answered,
    ) {
        if answer.code() == Some(PeerCode::FencedEpoch) {
            self.replication.fenced.insert((node, shard, generation));
        }
    }

    pub(crate) fn on_halt(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        reason: HaltReason,
    ) {
        self.replication
            .halts
            .insert((node, key, generation), reason);
    }

    /// The highest commit offset that any leader of the log has had.
    pub(crate) fn committed_tail(&self, key: LogKey) -> u64 {
        let committed = self.replication.committed.get(&key);
        committed.map_or(0, Committed::tail)
    }

    /// I26: a client's write must not be acknowledged before the commit offset reaches `end`, the offset after its last
    /// record.
    pub(crate) fn on_quorum_release(&mut self, key: LogKey, end: u64, reply: &PeerReply) {
        if let PeerReply::Appended(at) = reply {
            self.acked_quorum += at.last.0 - at.first.0 + 1;
        }
        let committed = self.committed_tail(key);
        if end > committed {
            let seen = format!("{key:?} answers {reply:?} at {end}, committed {committed}");
            self.fail(26, seen);
        }
    }

    /// Checks that a log's accepted generation on disk never falls, and that its generation history ascends.
    pub(crate) fn on_disk(&mut self, node: usize, key: LogKey, image: &LogImage) {
        let before = self.replication.accepted.entry((node, key)).or_default();
        let (was, is) = (*before, image.accepted);
        *before = is;
        if is < was {
            self.fail(
                8,
                format!("n{node} {key:?}: accepted falls from {was} to {is}"),
            );
        }
        self.replication.labels.insert((node, key, image.rank().0));
        let ascends = image
            .history
            .is_sorted_by(|a, b| a.generation < b.generation && a.start <= b.start);
        let within = image
            .history
            .iter()
            .all(|entry| entry.start <= image.tail());
        if !ascends || !within {
            let seen = format!(
                "n{node} {key:?}: history {:?}, tail {}",
                image.history,
                image.tail()
            );
            self.fail(12, seen);
        }
    }

    /// I13: the history enters no record under a later generation than the one that sent it, or under one whose leader
    /// had another record there.
    pub(super) fn check_labels(&mut self, node: usize, key: LogKey, image: &LogImage) {
        for (offset, sender) in (image.base..).zip(&image.generations) {
            let entry = image.history.iter().rev().find(|it| it.start <= offset);
            let is_right = entry.is_some_and(|entry| {
                let leader = self.replication.leaders.get(&(key, entry.generation));
                let leader = leader.filter(|it| offset >= it.base);
                // A log that was restored from a backup has 0 for every sender.
                (entry.generation <= *sender || *sender == 0)
                    && leader.is_none_or(|it| it.get(offset) == image.record(offset))
            });
            if !is_right {
                let seen = format!("n{node} {key:?}: {offset} of {sender}, {:?}", image.history);
                return self.fail(13, seen);
            }
        }
    }
}
