//! With a catalog file, shards stay closed if their directory lacks their data, or holds somebody else's.

use felix_uring::wire::client::PublishOutcome;
use felix_uring_server::local_cluster::ShardedSpec;

use super::identity::{data_dir, force_catalog, publish, swap};
use crate::support::brokers::{Brokers, FIRST};
use crate::support::eventually;
use crate::support::replica_set::client;

const RELOADS: &str = "felix_catalog_reloads_total";

async fn assert_closed(brokers: &Brokers, node: usize, stream: &str, why: &str) {
    let says_why =
        |status: &serde_json::Value| status["catalog"]["error"].to_string().contains(why);
    brokers.wait_status(node, why, says_why).await;
    let (_client, mut requests) = client(brokers, node).await;
    let outcome = requests.publish(stream, b"lost").await;
    assert!(matches!(outcome, PublishOutcome::Failed(_)), "{outcome:?}");
}

/// Whether node 1 has stored the id of node 0's directory.
fn is_announced(brokers: &Brokers) -> bool {
    let identity = std::fs::read_to_string(data_dir(brokers, 1).join("identity"));
    identity.is_ok_and(|text| text.contains(r#""peers":{"node-1""#))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_mount_point_serves_no_unreplicated_shard_until_it_is_accepted() {
    let hashed = |n| ShardedSpec::new(&format!("s{n}"), 1);
    let mut brokers = Brokers::start_with(2, |spec| spec.streams.extend((0..8).map(hashed)));
    assert_eq!(publish(&brokers, 0, FIRST).await, 0);
    eventually("the announcement", || is_announced(&brokers));
    let mount_point = data_dir(&brokers, 0);
    let other = mount_point.with_extension("other");
    std::fs::create_dir(&other).expect("made");
    let change_disk = |brokers: &mut Brokers| {
        brokers.stop(0);
        swap(&mount_point, &other);
        brokers.start_node(0);
    };

    brokers.kill_and_restart(1);
    change_disk(&mut brokers);
    assert_closed(&brokers, 0, FIRST, "another data directory").await;
    change_disk(&mut brokers);
    assert_eq!(publish(&brokers, 0, FIRST).await, 1);

    // The directory remembers the objection.
    brokers.stop(1);
    change_disk(&mut brokers);
    assert_closed(&brokers, 0, FIRST, "another data directory").await;
    force_catalog(&brokers, 0);
    assert_eq!(publish(&brokers, 0, FIRST).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_is_declared_again_serves_its_old_records_only_once_they_are_accepted() {
    let mut brokers = Brokers::start(1);
    assert_eq!(publish(&brokers, 0, "events").await, 0);
    for (reloads, name) in [(1, "other"), (2, "events")] {
        brokers.edit_catalog(|catalog| {
            catalog["stream"][0]["name"] = name.into();
            catalog["generation"] = (1 + reloads).into();
        });
        brokers.wait_metric(0, RELOADS, f64::from(reloads));
    }
    assert_closed(&brokers, 0, "events", "an earlier use").await;
    assert_eq!(publish(&brokers, 0, FIRST).await, 0);
    brokers.kill_and_restart(0);
    assert_closed(&brokers, 0, "events", "an earlier use").await;
    force_catalog(&brokers, 0);
    assert_eq!(publish(&brokers, 0, "events").await, 1);
}
