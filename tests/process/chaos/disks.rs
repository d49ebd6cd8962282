//! The faults that fill, empty or damage a broker's disk, or move a replica to another.

use super::Chaos;
use super::checks::{require, until};
use super::clients::{BULK, Outcome, Session};
use crate::backup::peer_settings;
use crate::etcd::harness::STREAMS;
use crate::manage::{self, Operator};
use crate::replication::damaged_replica::zero;
use crate::support::PATIENCE;
use crate::support::brokers::sum_of;
use crate::support::cache_client::CACHE;
use crate::support::client::Way;
use crate::support::command::{felix, run};

/// The stream whose records get damaged.
pub const DAMAGED: &str = "damaged";

/// An unreplicated stream that fills the segments of one broker. It exists only during that fault, because it would not
/// survive a lost disk.
fn ballast(node: usize) -> String {
    format!("ballast{node}")
}

impl Chaos<'_> {
    /// Runs a `cluster` command. It can fail on a starved host, where the planner suspects live brokers.
    pub fn change(&self, line: &str) -> Outcome {
        let ran = Operator::of(&self.brokers).run(&format!("{line} --yes --wait --timeout 60s"));
        require(ran.code() == 0, &ran.text())
    }

    pub fn move_replica(&mut self) {
        let shards = [("stream", STREAMS[0]), ("stream", BULK), ("cache", CACHE)];
        let (kind, name) = self.random.pick(&shards);
        let replicas = self.brokers.shard_of(kind, name).replicas;
        let from = self.random.pick(&replicas);
        // A cluster of three has no broker to move to.
        if let Some(to) = (0..self.hosts.len()).find(|node| !replicas.contains(node)) {
            self.move_between(kind, name, from, to);
        }
    }

    fn move_between(&self, kind: &str, name: &str, from: usize, to: usize) {
        let ends = format!("--from {} --to {}", manage::node(from), manage::node(to));
        until(|| {
            if from == to || !self.brokers.shard_of(kind, name).replicas.contains(&from) {
                return Ok(());
            }
            self.change(&format!("move {kind}/t1/default/{name}/0 {ends}"))
        });
    }

    /// Fills each disk with a file that leaves `leave` bytes, then fills the prewritten segments too.
    pub fn fill_disks(&mut self, nodes: std::ops::Range<usize>, leave: u64) {
        for node in nodes.clone() {
            let name = ballast(node);
            until(|| self.change(&format!("create stream/t1/default/{name} --replicas 1")));
            self.move_between("stream", &name, self.brokers.shard(&name).leader, node);
        }
        for node in nodes {
            self.fillers.insert(node, self.hosts[node].0.fill(leave));
        }
        until(|| self.flood());
    }

    /// Publishes to each broker that has a filler until it refuses. The catalog must then list its disk as full.
    pub fn flood(&self) -> Outcome {
        for node in self.fillers.keys() {
            self.load.runtime.block_on(async {
                let mut session = Session::open(&Way::to(&self.brokers, *node)).await?;
                for record in [vec![0; 256 << 10], vec![0; 4 << 10]] {
                    while session.publish(&ballast(*node), &record).await.is_ok() {}
                }
                Outcome::Ok(())
            })?;
        }
        let status = Operator::of(&self.brokers).run("status --json").text();
        let is_full = |node: &usize| status.contains(&format!("{} is full", manage::node(*node)));
        require(self.fillers.keys().all(is_full), &status)
    }

    pub fn remove_ballast(&mut self) {
        for node in std::mem::take(&mut self.fillers).into_keys() {
            let line = format!("remove stream/t1/default/{}", ballast(node));
            Operator::of(&self.brokers).change(&line);
        }
    }

    pub fn lose_disk(&mut self, node: usize) {
        self.brokers.kill(node);
        for entry in std::fs::read_dir(&self.hosts[node].0.at).unwrap() {
            let path = entry.unwrap().path();
            let removed = std::fs::remove_file(&path);
            removed.or_else(|_| std::fs::remove_dir_all(&path)).unwrap();
        }
    }

    /// Damages a new record on the leader's disk. A client must read it whole, and the leader must have repaired it.
    pub fn damage_record(&self) -> Outcome {
        let runtime = &self.load.runtime;
        let before = self.brokers.shard(DAMAGED);
        let leader = self.brokers.cluster.node(before.leader);
        let repaired = || Outcome::Ok(sum_of(&leader.metrics()?, "felix_repaired_records_total"));
        let repaired_before = repaired()?;
        let mark = format!("<record {}>", rand::random::<u64>());
        // The padding keeps the mark out of the blocks that other logs share.
        let padding = ".".repeat(256 << 10);
        let record = format!("{padding}{mark}{padding}");
        let connect = || runtime.block_on(self.leader_of("stream", DAMAGED));
        let mut session = connect()?;
        let offset = runtime.block_on(session.publish(DAMAGED, record.as_bytes()))?;
        let last = runtime.block_on(session.publish(DAMAGED, b"after"))?;
        let is_stored = || self.brokers.durable_offset(before.leader, DAMAGED) > last;
        until(|| require(is_stored(), "the record is not on the disk"));
        zero(&self.brokers, before.leader, &mark, 1);
        let stored = until(|| runtime.block_on(connect()?.read(DAMAGED, last)));
        assert!(stored[&offset] == record, "the damage reached a client");
        until(|| {
            // The read may have come from the broker's block cache. `cluster verify` meets the damage in that case too.
            let mut verify = felix(&["cluster", "verify", "--rate", "0"]);
            run(verify.envs(peer_settings(&self.brokers)), 2 * PATIENCE);
            // A leader whose repair is slow hands the shard over.
            let has_moved = self.brokers.shard(DAMAGED).generation > before.generation;
            require(has_moved || repaired()? > repaired_before, "no repair")
        });
        Ok(())
    }
}
