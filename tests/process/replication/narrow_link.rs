//! Two real brokers, joined by a narrow link that delays and reorders. A record needs several request timeouts to cross it.

use std::time::Duration;

use storage_uring::LogKind;

use super::damaged_replica::zero;
use crate::support::brokers::Brokers;
use crate::support::replica_set::{Log, assert_replicas_equal, client, replicated, wait_open};
use crate::support::udp_relay::{Path, UdpRelay};

const FAR: &str = "far";
const LOG: Log = Log::of(LogKind::Stream, FAR);
const OVERDUE: &str = "replication is not answered within peer-request-timeout-ms";
const BYTES_PER_S: u32 = 500_000;

/// A record that takes three seconds at least, whatever the host's speed.
fn slow_record(name: &str) -> String {
    format!("{name}{}", ".".repeat(3 * BYTES_PER_S as usize))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_outlast_the_request_timeout_are_replicated_and_repaired() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.streams = vec![replicated(FAR, 2, "quorum")];
        spec.extra_args
            .push("--peer-request-timeout-ms=1000".into());
    });
    let _relays = [0, 1].map(|node| {
        let relay = UdpRelay::start(brokers.cluster.node(node).internal_addr(), 7);
        relay.set(Path {
            delay: Duration::from_millis(10),
            late_per_mille: 10,
            bytes_per_s: Some(BYTES_PER_S),
            ..Path::default()
        });
        brokers.set_internal_addr(&format!("node-{}", node + 1), relay.addr());
        relay
    });
    (0..2).for_each(|node| brokers.start_node(node));
    wait_open(&brokers, 0, LOG).await;
    let records = [slow_record("large"), "behind".into(), "last".into()];
    let (_client, mut stream) = client(&brokers, 0).await;
    for record in &records {
        stream.must_publish(FAR, record).await;
    }
    brokers.wait_log(0, OVERDUE);

    // In a repair, it is the answer that is slow.
    brokers.stop(1);
    zero(&brokers, 1, "large.", 1);
    brokers.start_node(1);
    brokers.wait_log(1, "damaged records were repaired from other replicas");
    brokers.wait_log(1, OVERDUE);
    let stored = assert_replicas_equal(&mut brokers, &[0, 1], LOG).records;
    assert!(stored == records);
}
