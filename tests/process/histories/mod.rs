//! Histories of caches and counters recorded from clients of every broker, while the owner is killed and started again,
//! and while the shard's leader changes (a *move*): every key's history must be linearizable.
//!
//! A change of leader may lose writes that the old leader acknowledged before replicating them: counter adds always,
//! and values at `leader` consistency. The histories record when that may have happened ([`Run::may_have_lost`]) and
//! when all replicas were caught up ([`Run::kept`]); any other loss fails the test. A `quorum` cache may lose no value,
//! and nothing may be lost in a move during which the clients paused.
//!
//! `FELIX_HISTORY_KILLS` is the number of kills (2 unless set), or of moves (4 unless set).

mod clients;

use std::time::Duration;

use felix_uring::cluster::ShardedSpec;
use storage_uring::LogKind;

use crate::support::brokers::Brokers;
use crate::support::cache_client::CACHE;
use crate::support::failover::{CopiedShard, LATER};
use crate::support::replica_set::{assign, wait_level, wait_mark_past_all, wait_open_at, Log};
use clients::Run;

/// How long clients run between two changes of leader; short, so that the linearizability search stays small.
const BETWEEN: Duration = Duration::from_millis(400);
/// How long clients write after all replicas have caught up and before the leader changes, which may lose those writes.
const AT_RISK: Duration = Duration::from_millis(150);

const SHARD: CopiedShard = CopiedShard {
    kind: "cache",
    name: CACHE,
};
const LOG: Log = Log::of(LogKind::Cache, CACHE);

fn rounds(unless_set: usize) -> usize {
    std::env::var("FELIX_HISTORY_KILLS").map_or(unless_set, |n| n.parse().expect("a number"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_clients_saw_over_kills_of_the_owner_is_linearizable() {
    let mut brokers = Brokers::start_with(2, |spec| {
        spec.caches = vec![ShardedSpec::new(CACHE, 1).led_by(&[0])];
    });
    let run = Run::new();
    let clients = run.start_clients(&brokers);
    for _ in 0..rounds(2) {
        run.wait_operations(200).await;
        let killed = brokers.cluster.node_mut(0).kill();
        killed.unwrap_or_else(|e| panic!("{e}"));
        tokio::task::block_in_place(|| brokers.start_node(0));
    }
    run.judge(clients).await;
}

/// How the shard's leader changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Move {
    /// The leader is killed.
    Killed,
    /// A planned hand-over while clients write.
    Planned,
    /// The leader is shut down gracefully.
    Stopped,
    /// A planned hand-over while clients are paused.
    Paused,
}

const MOVES: [Move; 4] = [Move::Killed, Move::Planned, Move::Stopped, Move::Paused];

/// A cluster with a cache of three replicas, and that cache's current leader and generation.
struct Moving {
    brokers: Brokers,
    leader: usize,
    generation: u64,
    of_values: bool,
}

impl Moving {
    fn start(consistency: &str) -> Self {
        let brokers = Brokers::start_with(3, |spec| {
            spec.caches = vec![ShardedSpec {
                replicas: 3,
                consistency: Some(consistency.to_string()),
                ..ShardedSpec::new(CACHE, 1).led_by(&[0])
            }];
        });
        brokers.wait_metric_for(0, "felix_replicated_shards_open", 1.0, LATER);
        Self {
            brokers,
            leader: 0,
            generation: 1,
            of_values: consistency == "leader",
        }
    }

    /// Kills or stops the leader, promotes a follower, and restarts the old leader as a follower.
    async fn fail_over(&mut self, run: &Run, how: Move) {
        let gone = self.leader;
        let since_ns = run.now_ns();
        let node = self.brokers.cluster.node_mut(gone);
        let ended = match how {
            Move::Killed => node.kill(),
            _ => tokio::task::block_in_place(|| node.stop()).map(|_| ()),
        };
        ended.unwrap_or_else(|e| panic!("{e}"));
        self.generation += 1;
        self.leader = SHARD.replace(&self.brokers, gone, self.generation).await;
        run.may_have_lost(since_ns, self.of_values);
        tokio::time::sleep(BETWEEN).await;
        tokio::task::block_in_place(|| self.brokers.start_node(gone));
    }

    /// Moves the leadership as an operator does: shrink the replica set, name the new leader, restore the replica set.
    async fn hand_over(&mut self, run: &Run, how: Move) {
        let (old, new) = (self.leader, (self.leader + 1) % 3);
        self.assign(&[old, new]).await;
        wait_mark_past_all(&self.brokers, old, LOG, self.generation).await;
        if how == Move::Paused {
            run.pause().await;
            wait_level(&self.brokers, old, LOG, 0).await;
        }
        let since_ns = run.now_ns();
        self.assign(&[new, old]).await;
        if how == Move::Planned {
            run.may_have_lost(since_ns, self.of_values);
        }
        run.resume();
        self.assign(&[new, old, 3 - old - new]).await;
    }

    /// Assigns the shard to `holders`, leader first, at the next generation, and waits until the leader takes writes.
    async fn assign(&mut self, holders: &[usize]) {
        self.generation += 1;
        assign(&self.brokers, SHARD.kind, CACHE, self.generation, holders);
        self.leader = holders[0];
        wait_open_at(&self.brokers, self.leader, LOG, self.generation).await;
    }
}

async fn judge_moves(consistency: &str) {
    let mut shard = Moving::start(consistency);
    let run = Run::new();
    let clients = run.start_clients(&shard.brokers);
    for round in 0..rounds(MOVES.len()) {
        let how = MOVES[round % MOVES.len()];
        tokio::time::sleep(BETWEEN).await;
        // Wait until all replicas have caught up. Otherwise a former leader that has not yet truncated its divergent
        // records could have the longest log, and `fail_over` would promote it.
        run.pause().await;
        let since_ns = run.now_ns();
        wait_level(&shard.brokers, shard.leader, LOG, 0).await;
        run.kept(since_ns);
        run.resume();
        tokio::time::sleep(AT_RISK).await;
        match how {
            Move::Killed | Move::Stopped => shard.fail_over(&run, how).await,
            Move::Planned | Move::Paused => shard.hand_over(&run, how).await,
        }
    }
    run.judge(clients).await;
}

/// No acknowledged put or delete is lost. Counters lose at most the newest adds, which only their leader had.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; run with --include-ignored"]
async fn what_clients_saw_over_moves_of_a_quorum_cache_is_linearizable() {
    judge_moves("quorum").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; run with --include-ignored"]
async fn what_clients_saw_over_moves_of_a_leader_cache_is_linearizable() {
    judge_moves("leader").await;
}
