//! Waits for followers to catch up, and compares their logs with the leader's byte for byte.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use felix_uring_server::admin::ReplicationSnapshot;
use storage_uring::name::LogName;
use storage_uring::offline::Reader;

use super::destination::Destination;
use super::readback::{READ_BYTES, log_name, open_reader};
use crate::admin;
use crate::client::StreamShard;
use crate::report::ReplicaCounts;

const STABLE: Duration = Duration::from_millis(2500);
const POLL: Duration = Duration::from_millis(50);

impl Destination {
    /// Waits until every leader reports no lag and no halted replica. A report can be a second old, so that must last
    /// for `STABLE`.
    pub(crate) fn wait_caught_up(&self, timeout: Duration) -> Result<()> {
        let Some(own) = &self.own else {
            return Ok(());
        };
        let deadline = Instant::now() + timeout;
        let mut caught_up_at = None;
        loop {
            let mut lagging = Vec::new();
            for node in own.nodes() {
                let status = admin::status(node.admin_addr(), admin::TIMEOUT)?;
                for core in status.reports() {
                    let replication = &core.snapshot.replication;
                    if !is_caught_up(replication) {
                        lagging.push(format!(
                            "{}: {}",
                            node.node_id(),
                            serde_json::json!(replication)
                        ));
                    }
                }
            }
            if !lagging.is_empty() {
                caught_up_at = None;
            } else if caught_up_at.get_or_insert_with(Instant::now).elapsed() > STABLE {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("the followers have not caught up: {}", lagging.join("; "));
            }
            std::thread::sleep(POLL);
        }
    }
}

/// Judges `replication` in a core's status. Its lag leaves out a replica that has fallen behind retention, and waits
/// for its rebuild.
fn is_caught_up(replication: &ReplicationSnapshot) -> bool {
    replication.lag_records == 0
        && replication.waiting_writes == 0
        && replication.rebuilding == 0
        && replication.halted.is_empty()
}

/// Compares every replica of every shard with its leader's log. The brokers must be stopped.
pub(crate) fn compare_replicas(destination: &Destination) -> Result<ReplicaCounts> {
    let shards = StreamShard::all(&destination.names.stream, destination.shards);
    compare_shards(destination, &shards, false)
}

/// Like `compare_replicas`. With `has_retention`, brokers trim at different times, so only records that both leader and
/// follower still hold are compared.
pub(crate) fn compare_shards(
    destination: &Destination,
    shards: &[StreamShard],
    has_retention: bool,
) -> Result<ReplicaCounts> {
    let mut counts = ReplicaCounts::default();
    let Some(own) = &destination.own else {
        return Ok(counts);
    };
    let mut readers = Vec::new();
    for node in own.nodes() {
        readers.push(open_reader(node.data_dir())?);
    }
    for (shard, place) in shards.iter().enumerate() {
        let name = LogName {
            name: place.stream.clone(),
            ..log_name(destination, place.index)
        };
        let leader = destination.owner_of[shard];
        for follower in (0..readers.len()).filter(|node| *node != leader) {
            // A broker that holds no replica of the shard has no such log.
            if readers[follower].log(&name).is_none() {
                continue;
            }
            let [ours, theirs] = readers.get_disjoint_mut([leader, follower])?;
            counts.copies += 1;
            if let Some(finding) = difference(ours, theirs, &name, has_retention, &mut counts)? {
                counts.unequal += 1;
                let node = own.node(follower).node_id();
                let what = format!("shard {shard} on {node}: {finding}");
                if counts.findings.len() < 16 {
                    counts.findings.push(what);
                }
            }
        }
    }
    Ok(counts)
}

/// Describes the first difference between two replicas of a log.
fn difference(
    leader: &mut Reader,
    follower: &mut Reader,
    name: &LogName,
    has_retention: bool,
    counts: &mut ReplicaCounts,
) -> Result<Option<String>> {
    let (Some(ours), Some(theirs)) = (leader.log(name), follower.log(name)) else {
        return Ok(Some("the leader has no log".to_string()));
    };
    if ours.tail != theirs.tail || (ours.base != theirs.base && !has_retention) {
        return Ok(Some(format!(
            "it holds {} to {}, the leader {} to {}",
            theirs.base, theirs.tail, ours.base, ours.tail
        )));
    }
    let mut next = ours.base.max(theirs.base);
    while next < ours.tail {
        let here = leader.read(ours.id, next, READ_BYTES)?;
        let mut copied = next;
        while copied < here.next_offset {
            let there = follower.read(theirs.id, copied, READ_BYTES)?;
            if there.records.is_empty() {
                bail!("nothing at offset {copied}, below the end");
            }
            for (offset, record) in (copied..here.next_offset).zip(&there.records) {
                if here.records[(offset - next) as usize] != *record {
                    return Ok(Some(format!("other bytes at offset {offset}")));
                }
                counts.records += 1;
            }
            copied = there.next_offset.min(here.next_offset);
        }
        next = here.next_offset;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_awaits_its_rebuild_is_not_caught_up() {
        let mut status = ReplicationSnapshot::default();
        assert!(is_caught_up(&status));
        status.halted.push(Default::default());
        assert!(!is_caught_up(&status));
    }
}
