//! I85: once faults end, a shard with a sound majority takes writes and can be verified within a bounded time.
//!
//! Healing brings all brokers back and writes to all shards, which hides what waits for a dead broker or for a write. The
//! *outage drill* therefore restarts brokers of the settled, idle cluster, and may leave one dead.

use super::World;
use crate::core::logs_of_shard;
use crate::disk::LogKey;
use crate::env::Event;

/// Counts from the first round of final writes, and again after each remedy of the operator.
const HEALING_BOUND_US: u64 = 40_000_000;
const OUTAGE_BOUND_US: u64 = 25_000_000;
const LOOK_PERIOD_MS: u64 = 500;

impl World {
    /// Call it before each round of final writes. Returns whether all shards took the last round, and can be verified.
    pub(super) fn check_progress(&mut self) -> bool {
        let since_us = self.env.now_us.saturating_sub(self.round_us());
        let mut shards = 0..self.env.catalog.shards.len();
        let Some(seen) = shards.find_map(|shard| {
            self.unserved(shard, since_us)
                .or_else(|| self.unverified(shard))
        }) else {
            return true;
        };
        if u64::from(self.last_words) * self.round_us() >= HEALING_BOUND_US {
            self.env.judge.fail(85, format!("after healing, {seen}"));
        }
        false
    }

    /// I98, I113: what still slows or pauses a shard or a group.
    pub(crate) fn restraint(&self) -> Option<(u8, String)> {
        if let Some(stuck) = self.env.judge.stuck_queue() {
            return Some(stuck);
        }
        (0..self.env.catalog.shards.len()).find_map(|shard| {
            let node = self.env.catalog.current(shard).leader;
            let core = self.nodes[node].get(self.env.core_of(node, shard))?;
            let restraint = core.leader(shard)?.restraint()?;
            Some((98, format!("on shard {shard}, {restraint}")))
        })
    }

    fn unserved(&self, shard: usize, since_us: u64) -> Option<String> {
        let is_served = self.env.judge.has_acknowledged(shard, since_us);
        (!is_served).then(|| format!("shard {shard} takes no write"))
    }

    /// Why `cluster verify` would not compare the shard's replicas, apart from those that are kept stopped.
    fn unverified(&mut self, shard: usize) -> Option<String> {
        if !self.env.catalog.is_replicated(shard) {
            return None;
        }
        if !self.leads_openly(shard) {
            return Some(format!("shard {shard} is closed"));
        }
        logs_of_shard(&self.env, shard)
            .into_iter()
            .find_map(|key| self.unverified_log(key))
    }

    fn unverified_log(&mut self, key: LogKey) -> Option<String> {
        let current = self.env.catalog.current(key.shard);
        let mut offsets_on =
            |node: usize| self.nodes[node][self.env.core_of(node, key.shard)].offsets_of(key);
        let leader = offsets_on(current.leader).expect("an open leader runs");
        // An older release answers no request for digests.
        let mut asked = current
            .replicas
            .iter()
            .filter(|node| !self.held[**node] && !self.env.plan.legacy_nodes[**node]);
        asked.find_map(|node| {
            let answer = offsets_on(*node);
            let is_compared = answer.as_ref().is_some_and(|replica| {
                let known_end = replica.settled().max(replica.base).max(leader.base);
                replica.generation == leader.generation
                    && !replica.is_damaged
                    && known_end >= leader.tail
            });
            let both = || format!("{answer:?}, and its leader has {leader:?}");
            (!is_compared).then(|| format!("{key:?} of n{node} cannot be verified: {}", both()))
        })
    }

    /// With a catalog file the leader must be among the majority, since only an operator replaces it.
    fn has_sound_majority(&self, shard: usize) -> bool {
        let current = self.env.catalog.current(shard);
        let running = current.replicas.iter().filter(|node| !self.held[**node]);
        running.count() > current.replicas.len() / 2
            && (self.env.etcd.is_on || !self.held[current.leader])
    }

    /// Runs the seed's drill, if it has one. Returns whether it did, and the cluster must therefore settle again.
    pub(super) fn run_outage_drill(&mut self) -> bool {
        let Some(mut choices) = self.outage_drill.take() else {
            return false;
        };
        if self.unrepaired().or_else(|| self.unrest()).is_some() {
            return false;
        }
        let nodes = self.nodes.len();
        let dead = choices.chance(600).then(|| choices.index(nodes));
        let restarted = Vec::from_iter((0..nodes).filter(|_| choices.chance(500)));
        self.check_outage(dead, &restarted);
        self.last_words = 0;
        true
    }

    /// Gives each replicated shard a generation without records, and then kills brokers. `dead` returns only at the end.
    pub(crate) fn check_outage(&mut self, dead: Option<usize>, restarted: &[usize]) {
        self.env
            .note(|| format!("outage: {dead:?} dies, {restarted:?} restart"));
        self.env.judge.count("outage_drills", 1);
        let mut shards = Vec::from_iter(0..self.env.catalog.shards.len());
        shards.retain(|shard| self.env.catalog.is_replicated(*shard));
        shards
            .iter()
            .for_each(|shard| self.raise_generation(*shard));
        self.await_progress(&shards, |world, shard| {
            let is_protected = !world.env.etcd.is_on || world.env.is_redundant(shard);
            world.unverified(shard).or_else(|| {
                (!is_protected).then(|| format!("shard {shard} has too few in-sync replicas"))
            })
        });
        for node in dead.iter().chain(restarted) {
            self.held[*node] = dead == Some(*node);
            self.crash_if_up(*node);
        }
        shards.retain(|shard| self.has_sound_majority(*shard));
        self.await_progress(&shards, Self::unverified);
        let since_us = self.env.now_us;
        self.await_progress(&shards, |world, shard| {
            world.unserved(shard, since_us)?;
            world.write_for(shard, LOOK_PERIOD_MS);
            world.unserved(shard, since_us)
        });
        if let Some(node) = dead {
            self.held[node] = false;
            self.dispatch(Event::Restart { node });
        }
    }

    fn raise_generation(&mut self, shard: usize) {
        if self.env.etcd.is_on {
            self.env
                .edit_state(shard, |state| *state = state.next_generation());
        } else {
            let current = self.env.catalog.current(shard).clone();
            self.reassign_shard(shard, current.leader, current.replicas);
        }
    }

    /// Runs until `obstacle` finds nothing in any of the shards.
    fn await_progress(
        &mut self,
        shards: &[usize],
        obstacle: impl Fn(&mut Self, usize) -> Option<String>,
    ) {
        let deadline_us = self.env.now_us + OUTAGE_BOUND_US;
        while let Some(seen) = shards.iter().find_map(|shard| obstacle(self, *shard)) {
            if self.env.now_us >= deadline_us {
                return self.env.judge.fail(85, format!("in an outage, {seen}"));
            }
            self.pass(LOOK_PERIOD_MS);
        }
    }
}
