//! The data directory and catalog that a released build wrote are opened whole.

use std::process::Command;

use felix_uring::cluster::ShardedSpec;
use felix_uring::wire::client::messages::StartAt;

use super::{log, stop};
use crate::support::brokers::Brokers;
use crate::support::cache_client::CacheClient;
use crate::support::group_client::GroupClient;
use crate::support::replica_set::client;

/// A stopped cluster of one broker, without its keys.
const ARCHIVE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/fixtures/data-54b7a8a.tar.gz"
);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_the_first_release_opens_whole() {
    let mut brokers = Brokers::prepare_with(1, |spec| {
        let unpacked = Command::new("tar")
            .args(["-xzf", ARCHIVE, "-C"])
            .arg(&spec.dir)
            .status();
        assert!(unpacked.expect("tar runs").success());
        spec.streams = vec![
            ShardedSpec::new("events", 1),
            ShardedSpec::new("sharded", 4),
        ];
        spec.caches = vec![ShardedSpec::new("primary", 1)];
    });
    let before = log(&brokers, "dump", 0).stdout;
    assert_eq!(before.matches("stream/t1/default/sharded/").count(), 400);
    // The second start reads what the first has added to the directory.
    for next in [700u64, 701] {
        brokers.start_node(0);
        let (reader, mut stream) = client(&brokers, 0).await;
        assert_eq!(
            stream.must_publish("events", next.to_be_bytes()).await,
            next
        );
        let mut events = reader
            .subscribe(&brokers.token(), "events", StartAt::Earliest)
            .await;
        for (n, (offset, record)) in (0u64..).zip(events.take(next as usize).await) {
            assert_eq!((offset, &record[..8]), (n, &n.to_be_bytes()[..]));
        }
        let mut cache = CacheClient::connect(&brokers, 0).await;
        cache.cache = "primary";
        for n in 0..300 {
            assert_eq!(
                cache.get(&format!("k{n}")).await.is_some(),
                n % 5 != 0,
                "k{n}"
            );
        }
        for n in 0..6i64 {
            let sum = (n..60).step_by(6).map(|m| m - 20).sum();
            assert_eq!(cache.sum(&format!("c{n}")).await, Some(sum));
        }
        let mut group = GroupClient::connect(&brokers, 0, "events").await;
        group.group = "readers";
        assert_eq!(group.describe().await.committed, Some(40));
        stop(&mut brokers);
    }
    log(&brokers, "verify", 0);
    let after = log(&brokers, "dump", 0).stdout;
    let is_sharded = |line: &&str| line.contains("/sharded/");
    assert!(before
        .lines()
        .filter(is_sharded)
        .eq(after.lines().filter(is_sharded)));
}
