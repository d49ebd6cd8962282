//! Checks invariants I49 to I63 of `docs/internals/invariants.md` against etcd's content, the writes in flight, and the disks.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_catalog::etcd::member::Task;
use felix_uring_catalog::etcd::notice::{Proposal, Proposed};
use felix_uring_catalog::etcd::shard::{Replica, ShardState};
use felix_uring_catalog::etcd::store::{Change, Request};
use felix_uring_catalog::etcd::values::{Id, decode};
use felix_uring_catalog::etcd::view::View;

use super::transport::Sent;
use crate::catalog::node_index;
use crate::core::logs_of_shard;
use crate::env::Env;
use crate::log::LogKey;
use crate::world::World;

/// The cluster counts as settled (see `unrest`) only once nothing has been written to etcd for this long.
const REST_US: u64 = 3_000_000;

#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The last state of each shard at each generation.
    states: BTreeMap<(usize, u64), ShardState>,
    /// The shard, generation and writing process of each shard state update by a leader that etcd has applied.
    landed: BTreeSet<(usize, u64, Id)>,
    /// By (shard, generation): the durable tail of the leader's main log when it last began to lead, as it does again
    /// after a restart.
    began: BTreeMap<(usize, u64), u64>,
    opened_since_healing: BTreeSet<usize>,
    /// A running count of etcd writes, commits and acknowledgements. `check_in_sync` is skipped while it is unchanged.
    stamp: u64,
    pub written_at_us: u64,
}

/// The number of followers that form a majority together with the leader.
fn few(state: &ShardState) -> usize {
    state.replicas.len() / 2
}

impl Env {
    fn require(&mut self, invariant: u8, holds: bool, seen: impl FnOnce() -> String) {
        if !holds && !self.etcd.reuses_names {
            self.judge.fail(invariant, seen());
        }
    }

    pub(super) fn has_disk(&self, replica: &Replica) -> bool {
        replica.storage == Some(self.etcd.brokers[node_index(&replica.node)].storage)
    }

    /// The states that `shard` would get if etcd now applied each in-flight write sent by `task`. Leaders update their
    /// shard states with `Task::Propose`.
    fn pending_states(&self, shard: usize, task: Task) -> Vec<ShardState> {
        let of_task = self
            .etcd
            .transport
            .in_flight
            .values()
            .filter(|sent| sent.task == task);
        let steps = of_task.flat_map(|sent| match &sent.request {
            Request::Write { steps, .. } => &steps[..],
            _ => &[],
        });
        let changes = steps
            .filter(|step| self.etcd.store.would_apply(step))
            .flat_map(|step| &step.changes);
        let state = |change: &Change| match change {
            Change::Put { key, value, .. } if *key == self.shard_key(shard).to_string() => {
                decode(value).ok()
            }
            _ => None,
        };
        changes.filter_map(state).collect()
    }

    /// The shard state that etcd has stored for `generation`, and those of in-flight reports that may replace it.
    fn possible_states(&self, shard: usize, generation: u64) -> Vec<ShardState> {
        let mut states = self.pending_states(shard, Task::Propose);
        states.retain(|it| it.generation.0 == generation);
        states.push(self.etcd.watch.states[&(shard, generation)].clone());
        states
    }

    /// Whether the shard state names a data directory that no longer exists.
    pub(crate) fn names_a_lost_disk(&self, shard: usize) -> bool {
        if self.etcd.reuses_names {
            // The checker does not track the replicas of recreated streams and caches, so assume a lost disk. That is
            // the safe answer: it keeps the simulator from damaging another disk.
            return true;
        }
        let state = self.state(shard);
        state
            .in_sync
            .iter()
            .chain([&state.leader])
            .any(|it| !self.has_disk(it))
    }

    pub(crate) fn is_redundant(&self, shard: usize) -> bool {
        let state = self.state(shard);
        state.in_sync.len() >= few(state)
            && !self.names_a_lost_disk(shard)
            && self.pending_states(shard, Task::Propose).is_empty()
    }

    /// I51, I58: a leader or the planner must have read the shard state that it overwrites. Called after etcd has
    /// applied a write and before `Etcd::view` shows it.
    pub(super) fn check_write(&mut self, sent: &Sent) {
        for (shard, read_at) in sent.read_at.iter().enumerate() {
            let key = self.shard_key(shard);
            let before = self.etcd.view.revision_of(&key);
            let is_kept = self.etcd.store.get(&key.to_string()).revision == before;
            self.require(
                if sent.task == Task::Plan { 58 } else { 51 },
                is_kept || before == *read_at,
                || {
                    format!(
                        "n{} read {key} at {read_at} and overwrites {before}",
                        sent.node
                    )
                },
            );
            if !is_kept && sent.task == Task::Propose {
                self.etcd.watch.landed.insert((
                    shard,
                    self.state(shard).generation.0,
                    sent.process,
                ));
            }
        }
    }

    pub(super) fn check_stored(&mut self, shard: usize) {
        let (new, generation) = (
            self.state(shard).clone(),
            self.catalog.current(shard).generation,
        );
        if let Some(old) = self.etcd.watch.states.get(&(shard, generation)).cloned() {
            let seen = || format!("shard {shard} goes from {old:?} to {new:?}");
            let is_same_leader = old.leader.node == new.leader.node;
            let is_same_set =
                BTreeSet::from_iter(&old.replicas) == BTreeSet::from_iter(&new.replicas);
            let is_same = is_same_leader && is_same_set && old.joining == new.joining;
            let next = new.generation.0;
            let keeps_disk = old.leader.storage.is_none() || old.leader == new.leader;
            let least_in_sync = few(&new).min(old.in_sync.len());
            let keeps_fields = old.unknown.keys().all(|it| new.unknown.contains_key(it));
            let is_forced = new.accepted_loss > old.accepted_loss;
            for (invariant, holds) in [
                (34, next == generation + 1 || next == generation && is_same),
                (54, !is_same_leader || keeps_disk || is_forced),
                (
                    55,
                    is_same_leader || old.in_sync.contains(&new.leader) || is_forced,
                ),
                (59, is_same_set || new.in_sync.len() >= least_in_sync),
                (60, keeps_fields),
            ] {
                self.require(invariant, holds, seen);
            }
            self.judge
                .count("promotions", (!is_same_leader && !new.clean_start).into());
            self.judge
                .count("handovers", (!is_same_leader && new.clean_start).into());
            self.judge.count("replica_changes", (!is_same_set).into());
        }
        self.etcd
            .watch
            .states
            .insert((shard, new.generation.0), new);
    }

    pub(super) fn check_followed(&mut self, node: usize, view: &View) {
        let Some(known) = self.etcd.brokers[node].remembered.clone() else {
            return;
        };
        let known = known.view().expect("a member's catalog");
        let [old, new] = [known, view].map(|it| (it.cluster.as_ref().map(|it| it.id), it.revision));
        let is_kept = known.shards.iter().all(|(id, old)| {
            view.shards
                .get(id)
                .is_some_and(|new| new.revision >= old.revision)
        });
        self.require(57, is_kept && old.0 == new.0 && old.1 <= new.1, || {
            format!("n{node} follows {new:?} after {old:?}")
        });
    }

    pub(crate) fn on_leader_made(&mut self, shard: usize, generation: u64, tail: u64) {
        self.etcd.watch.began.insert((shard, generation), tail);
    }

    pub(super) fn check_proposal(&mut self, node: usize, proposal: &Proposal) {
        let (Proposed::Report { in_sync, .. }, false) = (&proposal.change, self.etcd.reuses_names)
        else {
            return;
        };
        let of = (
            self.catalog.index_of(&proposal.id.shard),
            proposal.id.generation.0,
        );
        let (key, began) = (logs_of_shard(self, of.0)[0], self.etcd.watch.began[&of]);
        for replica in in_sync {
            let answered = self
                .judge
                .highest_answer(key, of.1, node_index(&replica.node));
            let is_kept = self.etcd.watch.states[&of].in_sync.contains(replica);
            self.require(53, is_kept || answered >= began, || {
                format!("n{node} began {of:?} at {began} and names {replica:?} at {answered}")
            });
        }
    }

    /// I52: a leader may ship, rebuild or append only after etcd has stored a shard state that this same process wrote.
    pub(crate) fn check_landed(&mut self, node: usize, shard: usize, generation: u64) {
        if let Some(process) = &self.etcd.brokers[node].process {
            let has_landed = self
                .etcd
                .watch
                .landed
                .contains(&(shard, generation, process.id));
            let state = self.etcd.watch.states.get(&(shard, generation));
            let is_alone = state.is_some_and(|it| it.holders().count() == 1);
            self.require(52, has_landed || is_alone, || {
                format!("n{node} leads {shard} at {generation} unrecorded")
            });
        }
    }

    pub(crate) fn check_opened(&mut self, node: usize, shard: usize, generation: u64, tail: u64) {
        let state = self.etcd.watch.states[&(shard, generation)].clone();
        let is_fit = tail >= state.min_offset
            && (state.leader.storage.is_none() || self.has_disk(&state.leader));
        self.require(54, is_fit, || {
            format!("n{node} opens with {tail} under {state:?}")
        });
    }

    pub(crate) fn check_leader_write(&mut self, node: usize, shard: usize, generation: u64) {
        self.check_landed(node, shard, generation);
        let pending = self.pending_states(shard, Task::Propose);
        let mut later = pending
            .iter()
            .chain(self.etcd.watch.states.get(&(shard, generation + 1)));
        let is_handed_over = later.any(|it| {
            it.generation.0 == generation + 1
                && it.clean_start
                && node_index(&it.leader.node) != node
        });
        self.require(63, !is_handed_over, || {
            format!("n{node} writes to {shard} at {generation} during its hand-over")
        });
    }

    pub(crate) fn check_rebuild(&mut self, to: usize, shard: usize, generation: u64) {
        let states = self.possible_states(shard, generation);
        let is_named = states
            .iter()
            .flat_map(|it| &it.in_sync)
            .any(|it| node_index(&it.node) == to && self.has_disk(it));
        self.require(29, !is_named, || {
            format!("n{to} is rebuilt under {states:?}")
        });
    }

    /// I50: every state in `possible_states` must name enough in-sync replicas for a majority, and each of those must
    /// have confirmed the new commit offset. Returns the replicas that count towards a majority.
    pub(crate) fn check_commit(
        &mut self,
        shard: usize,
        generation: u64,
        commit: u64,
    ) -> Vec<usize> {
        let (key, states) = (
            logs_of_shard(self, shard)[0],
            self.possible_states(shard, generation),
        );
        for state in &states {
            let has_answered = |it: &Replica| {
                self.judge
                    .highest_answer(key, generation, node_index(&it.node))
                    >= commit
            };
            let holds = state.in_sync.len() >= few(state) && state.in_sync.iter().all(has_answered);
            self.require(50, holds, || {
                format!("{commit} of shard {shard} is committed under {state:?}")
            });
        }
        states[0].replicas.iter().map(node_index).collect()
    }
}

impl World {
    /// I49: every in-sync replica of a `quorum` shard holds everything that was acknowledged.
    pub(crate) fn check_in_sync(&mut self) {
        let env = &mut self.env;
        let stamp = env.etcd.store.revision
            + env.judge.promises.changes
            + env.judge.replication.counts.marks;
        if std::mem::replace(&mut env.etcd.watch.stamp, stamp) == stamp || env.etcd.reuses_names {
            return;
        }
        for shard in 0..env.catalog.shards.len() {
            let key = logs_of_shard(env, shard)[0];
            for replica in env.state(shard).in_sync.clone() {
                let node = node_index(&replica.node);
                let is_spoiled = self.mending.get(&shard).is_some_and(|it| it.0 == node);
                if env.catalog.needs_majority(shard) && env.has_disk(&replica) && !is_spoiled {
                    let journal = &self.nodes[node][env.core_of(node, shard)].journal;
                    env.judge
                        .holds_committed(49, node, key, journal.on_disk(key));
                    env.judge.holds_promised(node, shard, journal);
                }
            }
        }
    }

    pub(super) fn note_open_shards(&mut self) {
        for shard in 0..self.env.catalog.shards.len() {
            if !self.env.may_inject && self.leads_openly(shard) {
                self.env.etcd.watch.opened_since_healing.insert(shard);
            }
        }
    }

    pub(super) fn check_deadline(&mut self) {
        for shard in 0..self.env.catalog.shards.len() {
            let (state, has_opened) = (
                self.env.state(shard).clone(),
                self.env.etcd.watch.opened_since_healing.contains(&shard),
            );
            self.env.require(61, has_opened, || {
                format!("shard {shard} stays closed: {state:?}")
            });
        }
    }

    /// Why the cluster has not yet settled after the faults, and the invariant that is broken if it never does.
    pub(crate) fn unrest(&self) -> Option<(u8, String)> {
        let env = Some(&self.env).filter(|env| env.etcd.is_on)?;
        if env.now_us < env.etcd.watch.written_at_us + REST_US {
            return Some((62, "the store is still being written".into()));
        }
        let is_done = |shard| {
            self.leads_openly(shard) && env.is_redundant(shard) && env.state(shard).goal.is_none()
        };
        if let Some(shard) = (0..env.catalog.shards.len()).find(|shard| !is_done(*shard)) {
            return Some((
                61,
                format!("shard {shard} is stuck: {:?}", env.state(shard)),
            ));
        }
        // `attention` lists problems such as a broker that its peers cannot reach, and too few or badly placed
        // replicas.
        if let Some(found) = env.etcd.view.attention().first() {
            return Some((61, format!("the cluster needs attention: {}", found.line())));
        }
        let (shard, node) = self.surplus_replica()?;
        Some((
            70,
            format!("n{node} keeps shard {shard}: {:?}", env.state(shard)),
        ))
    }

    /// Finds a broker that still stores records of a shard that is not assigned to it. Returns (shard, broker).
    fn surplus_replica(&self) -> Option<(usize, usize)> {
        let env = Some(&self.env).filter(|env| !env.etcd.reuses_names)?;
        let mut all = (0..env.catalog.shards.len())
            .flat_map(|shard| (0..env.plan.nodes).map(move |node| (shard, node)));
        all.find(|&(shard, node)| {
            let journal = &self.nodes[node][env.core_of(node, shard)].journal;
            let has_records =
                |key: LogKey| journal.on_disk(key).is_some_and(|it| it.tail() > it.base);
            !self.predates_loss(shard, node)
                && !env.state(shard).holders().any(|it| node_index(it) == node)
                && logs_of_shard(env, shard).into_iter().any(has_records)
        })
    }
}
