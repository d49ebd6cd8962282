//! Manual failover as an operator does it: compare the replicas, choose a leader, edit the catalog.

use std::time::{Duration, Instant};

use felix_uring::cluster::{NAMESPACE, TENANT};

use super::brokers::Brokers;

/// The timeout of the waits here: long enough for a broker to restart and catch up on a busy machine.
pub const LATER: Duration = Duration::from_secs(60);

/// A shard that has three replicas, identified by the kind and name that the catalog and `/status` use.
#[derive(Debug, Clone, Copy)]
pub struct CopiedShard {
    /// `stream` or `cache`, which is also the name of its main log.
    pub kind: &'static str,
    pub name: &'static str,
}

impl CopiedShard {
    /// The durable tail of a node's replica of a log; `None` if the node lists none.
    pub fn tail_of(self, brokers: &Brokers, node: usize, log: &str) -> Option<u64> {
        let status = brokers.cluster.node(node).status().ok()?;
        let copy = format!("{}:{TENANT}/{NAMESPACE}/{}#0/{log}", self.kind, self.name);
        let shards = status["cores"][0]["shards"].as_array()?;
        let found = shards.iter().find(|shard| shard["shard"] == copy)?;
        found["durable_offset"].as_u64()
    }

    /// Waits until a node's replica of a log holds `least` records.
    pub async fn wait_tail(self, brokers: &Brokers, node: usize, log: &str, least: u64) {
        let deadline = Instant::now() + LATER;
        loop {
            let tail = self.tail_of(brokers, node, log);
            if tail >= Some(least) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "{self:?}/{log} of node {node} reaches {tail:?}, not {least}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until a leader's `/status` shows that all its followers have caught up.
    pub async fn wait_level(self, brokers: &Brokers, leader: usize) {
        brokers.wait_fresh_status(leader).await;
        let deadline = Instant::now() + LATER;
        loop {
            let status = brokers.cluster.node(leader).status();
            let status = status.unwrap_or_else(|e| panic!("{e}"));
            let replication = &status["cores"][0]["replication"];
            let is_level =
                replication["lag_records"] == 0 && replication["halted"] == serde_json::json!([]);
            if is_level {
                return;
            }
            assert!(Instant::now() < deadline, "followers lag: {replication}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Writes another leader and generation into the catalog.
    pub fn assign(self, brokers: &Brokers, leader: usize, generation: u64) {
        brokers.edit_catalog(|catalog| {
            let assignments = catalog["assignment"].as_array_mut().expect("assignments");
            let found = assignments
                .iter_mut()
                .filter_map(toml::Value::as_table_mut)
                .find(|table| {
                    let is = |field: &str, value| {
                        table.get(field).and_then(|v| v.as_str()) == Some(value)
                    };
                    is("name", self.name) && is("kind", self.kind)
                })
                .expect("the shard");
            found.insert("leader".into(), format!("node-{}", leader + 1).into());
            found.insert("generation".into(), (generation as i64).into());
        });
    }

    /// Replaces a dead leader by the follower with the higher tail, and waits until it has opened the shard. That
    /// follower holds every committed record, since every majority includes one of the two followers.
    pub async fn replace(self, brokers: &Brokers, gone: usize, generation: u64) -> usize {
        let others: Vec<usize> = (0..3).filter(|node| *node != gone).collect();
        // A stale `/status` could make us choose the shorter replica, which would refuse to open the shard.
        tokio::join!(
            brokers.wait_fresh_status(others[0]),
            brokers.wait_fresh_status(others[1])
        );
        let deadline = Instant::now() + LATER;
        let furthest = loop {
            let reaches: Vec<Option<u64>> = others
                .iter()
                .map(|node| self.tail_of(brokers, *node, self.kind))
                .collect();
            if let [Some(first), Some(second)] = reaches[..] {
                break others[usize::from(second > first)];
            }
            assert!(Instant::now() < deadline, "{self:?}: {reaches:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        self.assign(brokers, furthest, generation);
        brokers.wait_metric_for(furthest, "felix_replicated_shards_open", 1.0, LATER);
        furthest
    }
}
