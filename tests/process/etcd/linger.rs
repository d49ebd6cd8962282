//! The setting `replica-linger-ms` reaches the cores of real brokers. The simulator checks its times.

use std::time::Instant;

use super::harness::start;
use crate::support::replica_set::{client, replicated};
use crate::support::{PATIENCE, eventually};

const STREAM: &str = "lingering";
const SENT_FRAMES: &str = "felix_replication_frames_total";
/// More than a follower saves by lagging for a moment.
const SAVED_FRAMES: u64 = 50;

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_third_replica_gets_all_records_in_fewer_frames() {
    let brokers = start(3, |spec| {
        spec.streams = vec![replicated(STREAM, 3, "quorum").led_by(&[0])];
        spec.extra_args.push("--replica-linger-ms=100".into());
        // Nothing lingers for a minute after a starved follower has been replaced.
        spec.extra_args.push("--in-sync-patience-ms=60000".into());
    });
    let (_client, mut stream) = client(&brokers, 0).await;
    let sent_frames = || brokers.metric(0, SENT_FRAMES) as u64;
    let before = sent_frames();
    let deadline = Instant::now() + PATIENCE;
    // Without a linger, each record takes a frame to each follower.
    let mut records = 0;
    while sent_frames() - before + SAVED_FRAMES > 2 * records {
        assert!(Instant::now() < deadline, "no frames are saved");
        for _ in 0..10 {
            assert_eq!(stream.must_publish(STREAM, "record").await, records);
            records += 1;
        }
    }
    eventually("all records on every replica", || {
        (0..3).all(|node| brokers.durable_offset(node, STREAM) == records)
    });
}
