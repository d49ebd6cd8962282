//! Regrouped segments have format version 5. With `regroup-after-s=0`, rewritten segments must keep version 3.

use felix_uring::wire::client::messages::StartAt;

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::Client;

/// Starts a broker with `flag`, writes two streams into one segment, and returns that segment's format version after
/// its rewrite.
async fn version_after_rewriting(flag: &str) -> u8 {
    const RECORDS: usize = 60;
    let mut brokers = Brokers::start_with(1, |spec| spec.extra_args.push(flag.into()));
    let token = brokers.token();
    let mut stream = Client::connect(&brokers, 0).await.stream(&token).await;
    for nth in 0..RECORDS {
        for name in [FIRST, SECOND] {
            stream.must_publish(name, format!("{name} {nth}")).await;
        }
    }
    // A restart and a write seal the segment. The sweep then rewrites it, because it is mostly padding.
    brokers.stop(0);
    brokers.start_node(0);
    let client = Client::connect(&brokers, 0).await;
    client
        .stream(&token)
        .await
        .must_publish(FIRST, "last")
        .await;
    brokers.wait_metric(0, "felix_storage_segments_rewritten_total", 1.0);
    let mut events = client.subscribe(&token, SECOND, StartAt::Earliest).await;
    for (offset, record) in events.take(RECORDS).await {
        assert_eq!(record, format!("{SECOND} {offset}"));
    }
    let dir = brokers.cluster.node(0).data_dir();
    let segment = std::fs::read(dir.join("core-log/0/seg-0000000000000001.fxl"));
    segment.expect("reads")[8]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_regrouping_off_no_file_gets_the_new_version() {
    assert_eq!(version_after_rewriting("--regroup-after-s=0").await, 3);
    assert_eq!(version_after_rewriting("--regroup-after-s=1m").await, 5);
}
