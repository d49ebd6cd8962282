//! What must hold on etcd during a fault, after it, and at the end of a run.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::clients::{BULK, Outcome, Session};
use super::{Chaos, Fault};
use crate::etcd::harness::STREAMS;
use crate::manage::Operator;
use crate::support::PATIENCE;
use crate::support::cache_client::CACHE;
use crate::support::client::Way;
use crate::support::command::{felix, run};

const SEGMENT_BYTES: u64 = 12 << 20;
/// The segment being written, two that the core has ready, and a spare.
const PREWRITTEN_BYTES: u64 = 4 * SEGMENT_BYTES;
/// A segment is rewritten only once half of it is obsolete, which weighs heavily with as few records as here.
const SLACK_BYTES: u64 = 2 * SEGMENT_BYTES;

/// Waits until `attempt` succeeds. A timeout shows its last error.
#[track_caller]
pub fn until<T>(mut attempt: impl FnMut() -> Outcome<T>) -> T {
    let deadline = Instant::now() + 2 * PATIENCE;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "timed out: {error}"),
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

pub fn require(holds: bool, otherwise: &str) -> Outcome {
    holds.then_some(()).ok_or_else(|| otherwise.into())
}

impl Chaos<'_> {
    /// Connects to the leader of a stream or cache.
    pub async fn leader_of(&self, kind: &str, name: &str) -> Outcome<Session> {
        let leader = self.brokers.shard_of(kind, name).leader;
        Session::open(&Way::to(&self.brokers, leader)).await
    }

    /// Checks the cluster while `fault`, on `node`, is its only fault.
    pub fn check_during(&self, fault: Fault, node: usize) {
        match fault {
            Fault::KillAll => return until(|| self.agree(false)),
            Fault::Kill | Fault::Stop | Fault::Freeze | Fault::LoseDisk => until(|| {
                self.agree(false)?;
                let leaderships = self.brokers.leaderships();
                let leads = leaderships.iter().any(|(leader, _)| *leader == node);
                require(!leads, "no failover")
            }),
            Fault::FillDisk | Fault::FillAllDisks => until(|| {
                // Retention and rewrites give space back, so each attempt takes it again.
                self.flood()?;
                self.agree(false)
            }),
            _ => return,
        }
        let can_write = fault != Fault::FillAllDisks;
        until(|| self.load.runtime.block_on(self.probe(can_write)));
    }

    pub fn check_healthy(&self) {
        until(|| self.agree(true));
        until(|| self.load.runtime.block_on(self.probe(true)));
    }

    /// The gauge `felix_problems`, `status --check` and `cluster status --check` must all give this verdict.
    fn agree(&self, is_healthy: bool) -> Outcome {
        let nodes = self.brokers.cluster.nodes();
        let is_quiet = |text: String| text.contains("\nfelix_problems 0\n");
        let by_gauges = nodes.iter().all(|node| node.metrics().is_ok_and(is_quiet));
        let admins = nodes.iter().map(|node| node.admin_addr().to_string());
        let by_brokers = run(felix(&["status", "--check"]).args(admins), PATIENCE);
        require((by_brokers.code() == 0) == is_healthy, &by_brokers.text())?;
        let by_catalog = Operator::of(&self.brokers).run("status --check");
        require((by_catalog.code() == 0) == is_healthy, &by_catalog.text())?;
        require(by_gauges == is_healthy, "felix_problems disagrees")
    }

    /// New clients can read, acknowledge and delete, and if `can_write` also put and publish.
    async fn probe(&self, can_write: bool) -> Outcome {
        for name in &STREAMS[..self.hosts.len()] {
            let mut session = self.leader_of("stream", name).await?;
            session.consume(name, "probe").await?;
        }
        let mut session = self.leader_of("cache", CACHE).await?;
        session.value("cache_delete", "probe").await?;
        session.value("cache_get", "probe").await?;
        if can_write {
            session.put("probe").await?;
            session.publish(BULK, b"probe").await?;
            self.load.wait_progress();
        }
        Ok(())
    }

    /// Clients read back every acknowledged record, and the values of `keys`.
    pub async fn read_back(&self, keys: &[String]) -> Outcome {
        for (index, name) in STREAMS[..self.hosts.len()].iter().enumerate() {
            let acked = self.load.acked_records(index);
            let (last, _) = *acked.iter().max().unwrap();
            let session = self.leader_of("stream", name).await?;
            let stored = session.read(name, last).await?;
            for (offset, record) in acked {
                assert_eq!(stored[&offset], record.to_string(), "{name} at {offset}");
            }
        }
        let mut session = self.leader_of("cache", CACHE).await?;
        for key in keys {
            let value = session.value("cache_get", key).await?;
            assert_eq!(value, Some(key.clone().into()));
        }
        Ok(())
    }

    /// A disk holds only the replicas assigned to it, in at most 1.5 times their bytes plus a few segments.
    pub fn check_space(&self, node: usize) -> Outcome {
        let admin = self.brokers.cluster.node(node).admin_addr();
        let answer = felix_uring_server::admin::get(admin, "/sizes", PATIENCE)?;
        let sizes: Value = answer.body.parse()?;
        let mut assigned = 0;
        for (shard, size) in sizes["shards"].as_object().ok_or("no sizes")? {
            // A shard is spelled `stream/t1/default/s0/0`.
            let parts: Vec<_> = shard.split('/').collect();
            let is_assigned = !parts[3].starts_with("ballast")
                && self
                    .brokers
                    .shard_of(parts[0], parts[3])
                    .replicas
                    .contains(&node);
            let size = size.as_u64().unwrap();
            require(is_assigned || size == 0, &format!("{shard} is not deleted"))?;
            assigned += size;
        }
        // A segment is not rewritten before its damaged record is repaired, and the test does not always wait for that.
        let damaged = self.pauses.get("DamageRecord").map_or(0, Vec::len) as u64;
        let overhead = PREWRITTEN_BYTES + SLACK_BYTES + damaged * SEGMENT_BYTES;
        let used = self.capacity - self.hosts[node].0.free();
        let found = format!("disk {node} uses {used} bytes for replicas of {assigned}");
        println!("{found}");
        require(used <= overhead + assigned * 3 / 2, &found)
    }
}
