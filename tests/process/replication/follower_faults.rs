//! A follower that is killed or stopped during replication, or gets batches on a core that does not own the shard.

use std::time::Duration;

use felix_uring::wire::internal::{ErrorCode, Message, ReplicaLog, encode};

use super::scripted_leader::{Site, ask, outcome, records};
use crate::support::dialler::PeerStream;
use crate::support::eventually;

const LOG: ReplicaLog = ReplicaLog::Stream;

/// Records whose bytes encode their offset.
fn batch(first: u64, count: u64) -> Message {
    let names: Vec<String> = (first..first + count)
        .map(|n| format!("record {n}"))
        .collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    records(LOG, 7, first, &names)
}

/// Pipelines batches until the follower stops answering. Returns the highest offset that it confirmed.
async fn ship_until_cut(stream: &mut PeerStream, from: u64, in_flight: u64) -> u64 {
    let (mut next, mut acknowledged) = (from, from);
    loop {
        while next < acknowledged + 3 * in_flight {
            stream.send(encode(&batch(next, 3)).expect("a frame")).await;
            next += 3;
        }
        match stream.next().await {
            Ok(answer) => match outcome(&answer) {
                Ok(durable) => acknowledged = durable,
                Err((ErrorCode::Unavailable, _)) => return acknowledged,
                Err(refused) => panic!("{refused:?} behind {acknowledged}"),
            },
            Err(_) => return acknowledged,
        }
    }
}

/// The environment variable `FELIX_FOLLOWER_KILLS` sets the number of kills (default 3).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_records_survive_kills_of_the_follower() {
    let kills: u64 =
        std::env::var("FELIX_FOLLOWER_KILLS").map_or(3, |text| text.parse().expect("a number"));
    let mut site = Site::start();
    let mut acknowledged = 0;
    for round in 0..kills {
        let (peer, mut stream) = site.leader(1).await;
        let pid = site.brokers.cluster.node(0).pid().expect("a process");
        assert!(ask(&mut stream, &batch(acknowledged, 3)).await.is_ok());
        acknowledged += 3;
        let killer = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(60 + 37 * (round % 7))).await;
            // SAFETY: sends a signal to a child of this test.
            unsafe { libc::kill(pid as i32, libc::SIGKILL) };
            tokio::time::sleep(Duration::from_millis(20)).await;
            peer.conn.close(0u32.into(), b"the broker is gone");
        });
        let reached = ship_until_cut(&mut stream, acknowledged, 32).await;
        killer.await.expect("killed");
        assert!(reached >= acknowledged);
        site.kill_and_restart().await;
        let (_peer, mut stream) = site.leader(1).await;
        // An empty batch far beyond the tail makes the follower report its tail.
        match ask(&mut stream, &records(LOG, 7, u64::MAX - 1, &[])).await {
            Err((ErrorCode::LogGap, tail)) => {
                assert!(tail >= reached, "{tail} after {reached} was acknowledged");
                acknowledged = tail;
            }
            other => panic!("{other:?}"),
        }
    }
    // Resend the whole log. The follower compares it with its own, and would refuse any record that differs.
    let (_peer, mut stream) = site.leader(1).await;
    let mut first = 0;
    while first < acknowledged {
        let count = (acknowledged - first).min(500);
        let answer = ask(&mut stream, &batch(first, count)).await;
        assert_eq!(answer, Ok(acknowledged), "from {first}");
        first += count;
    }
    site.verify_offline().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_stops_in_order_while_a_leader_ships() {
    let mut site = Site::start();
    let (_peer, mut stream) = site.leader(1).await;
    assert_eq!(ask(&mut stream, &batch(0, 3)).await, Ok(3));
    let shipping = tokio::spawn(async move { ship_until_cut(&mut stream, 3, 16).await });
    site.brokers
        .wait_metric(0, "felix_follower_records_total", 300.0);
    let exit = tokio::task::block_in_place(|| site.brokers.cluster.node_mut(0).stop());
    let exit = exit.expect("stopped");
    assert!(exit.is_clean(), "{exit:?}");
    let acknowledged = shipping.await.expect("shipped");
    site.brokers.start_node(0);
    let (_peer, mut stream) = site.leader(1).await;
    let answer = ask(&mut stream, &batch(0, acknowledged)).await;
    assert!(
        answer.is_ok_and(|durable| durable >= acknowledged),
        "{answer:?}"
    );
}

/// A batch reaches the same replica whether or not its connection is on the shard's core.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_find_the_core_that_owns_the_shard() {
    let site = Site::start_with_cores(2);
    let mut next = 0;
    // Reconnect until a connection lands on the core that does not own the shard, as about half of them do.
    while site.brokers.metric(0, "felix_lane_messages_sent_total") < 1.0 {
        assert!(next < 64, "no connection of 64 landed on the other core");
        let (_peer, mut stream) = site.leader(1).await;
        assert_eq!(ask(&mut stream, &batch(next, 1)).await, Ok(next + 1));
        next += 1;
    }
    let (_peer, mut stream) = site.leader(1).await;
    assert_eq!(
        ask(&mut stream, &batch(0, next)).await,
        Ok(next),
        "one copy"
    );
    assert_eq!(site.brokers.metric(0, "felix_follower_logs"), 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_that_cannot_be_replayed_is_no_failure_once_it_has_moved_away() {
    let site = Site::start();
    let (_peer, mut stream) = site.leader(1).await;
    let batch = records(ReplicaLog::Cache, 7, 0, &["no record of a cache"]);
    assert_eq!(ask(&mut stream, &batch).await, Ok(1));
    let is_listed = || {
        site.brokers.status(0)["failures"]
            .to_string()
            .contains("record 0")
    };
    site.write_catalog_with(8, "node-1", &["node-1"]);
    eventually("the failure", is_listed);
    site.assign(9, "node-2");
    site.write_catalog_with(10, "node-2", &["node-2", "node-3"]);
    eventually("the end of the failure", || !is_listed());
}
