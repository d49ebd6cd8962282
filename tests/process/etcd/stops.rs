//! Stops of a broker: while its followers, behind narrow links, lack an acknowledged record, and after a second signal.

use std::time::Duration;

use super::harness::prepare;
use crate::support::brokers::Brokers;
use crate::support::eventually;
use crate::support::replica_set::{client, replicated};
use crate::support::udp_relay::{Path, UdpRelay};

const STREAM: &str = "behind";
const BYTES_PER_S: u32 = 100_000;

/// Node 0 leads, and has acknowledged offset 0, which needs six seconds at least to reach a follower.
async fn with_backlog(shutdown_deadline: &str) -> (Brokers, [UdpRelay; 2]) {
    let mut brokers = prepare(3, |spec| {
        spec.streams = vec![replicated(STREAM, 3, "leader")];
    });
    let leader = brokers.cluster.node_mut(0);
    leader.set_flag("--shutdown-deadline-ms", shutdown_deadline);
    let relays = [1, 2].map(|node| {
        let follower = brokers.cluster.node_mut(node);
        let relay = UdpRelay::start(follower.internal_addr(), 7);
        relay.set(Path {
            delay: Duration::from_millis(10),
            late_per_mille: 10,
            bytes_per_s: Some(BYTES_PER_S),
            ..Path::default()
        });
        follower.set_flag("--internal-advertise", relay.addr().to_string());
        relay
    });
    // The followers register their relays first. A leader that had dialled them directly would keep those links.
    for node in [1, 2, 0] {
        brokers.start_node(node);
    }
    brokers.wait_in_sync();
    assert_eq!(brokers.wait_replaceable("stream", STREAM).leader, 0);
    let (_client, mut stream) = client(&brokers, 0).await;
    let record = vec![b'.'; 6 * BYTES_PER_S as usize];
    assert_eq!(stream.must_publish(STREAM, record).await, 0);
    (brokers, relays)
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_hands_its_backlog_over() {
    let (mut brokers, _relays) = with_backlog("100s").await;
    assert!(brokers.stop(0).is_clean(), "{}", brokers.log(0));
    let leader = brokers.shard(STREAM).leader;
    assert_ne!(leader, 0);
    eventually("the record on the next leader", || {
        brokers.durable_offset(leader, STREAM) == 1
    });
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_that_leaves_a_record_behind_names_it_and_fails() {
    let (mut brokers, _relays) = with_backlog("200ms").await;
    let status = brokers.stop(0).status.and_then(|status| status.code());
    let log = brokers.log(0);
    assert_eq!(status, Some(1), "{log}");
    assert!(log.contains("acknowledged records 0 to 0"), "{log}");
    assert!(!log.contains("stopped in order"), "{log}");
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_signal_blames_no_core_that_has_ended() {
    let mut brokers = prepare(2, |_| {});
    brokers.start_node(1);
    brokers.start_node(0);
    // The broker lingers for this client, so that the second signal arrives before its core ends.
    let _client = client(&brokers, 0).await;
    let node = brokers.cluster.node_mut(0);
    node.signal(libc::SIGTERM).expect("it runs");
    brokers.wait_log(0, "stop signal");
    brokers.stop(0);
    let log = brokers.log(0);
    assert!(!log.contains("does not take control messages"), "{log}");
}
