//! Changing a shard's generation, leader and replicas in the catalog file.

use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{Answer, RetryClass};
use felix_uring_server::local_cluster::ShardedSpec;
use storage_uring::LogKind;

use crate::support::brokers::Brokers;
use crate::support::client::{Stream, subscribe_frame};
use crate::support::replica_set::{
    Log, assert_replicas_equal, assign, client, read_all, replica_of, replicated, wait_level,
    wait_open,
};

const NAME: &str = "moved";
const LOG: Log = Log::of(LogKind::Stream, NAME);

fn start(nodes: usize, sharded: ShardedSpec) -> Brokers {
    Brokers::start_with(nodes, |spec| {
        spec.streams.push(sharded);
    })
}

async fn publish(stream: &mut Stream, prefix: &str, count: usize) {
    for nth in 0..count {
        stream.must_publish(NAME, format!("{prefix}-{nth}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_followers_records_its_generation_before_its_records() {
    let mut brokers = start(3, replicated(NAME, 1, "quorum"));
    let (_client, mut stream) = client(&brokers, 0).await;
    publish(&mut stream, "alone", 10).await;
    // The same leader, at a higher generation.
    assign(&brokers, "stream", NAME, 5, &[0]);
    brokers.wait_reloads(0, 1.0);
    publish(&mut stream, "alone", 5).await;
    // Add followers, which are sent the records that the leader wrote alone.
    assign(&brokers, "stream", NAME, 6, &[0, 1, 2]);
    // The shard opens once more when the followers are filled.
    brokers.wait_log(0, "consistency is now \"quorum\"");
    brokers.wait_fresh_status(0).await;
    wait_open(&brokers, 0, LOG).await;
    // This leader wrote all the records as the only replica, so they are committed and readable without a new write.
    let seen = read_all(&brokers, 0, NAME, 15).await;
    assert_eq!(seen.len(), 15);
    publish(&mut stream, "three", 5).await;
    wait_level(&brokers, 0, LOG, 20).await;
    let copy = assert_replicas_equal(&mut brokers, &[0, 1, 2], LOG);
    assert_eq!(copy.tail(), 20);
    let leader = |generation, start| (generation, start, "node-1".to_owned());
    let own = replica_of(&brokers, 0, LOG).expect("its replica").history;
    assert_eq!(own[1..], [leader(5, 10), leader(6, 15)]);
    assert_eq!((own[0].1, own.len()), (0, 3), "{own:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_followers_is_fenced_by_what_it_has_accepted() {
    let mut brokers = start(1, replicated(NAME, 1, "leader"));
    let (_client, mut stream) = client(&brokers, 0).await;
    publish(&mut stream, "one", 3).await;
    assign(&brokers, "stream", NAME, 7, &[0]);
    brokers.wait_reloads(0, 1.0);
    publish(&mut stream, "seven", 3).await;
    let exit = brokers.stop(0);
    assert!(exit.is_clean(), "{exit:?}");
    // A catalog with an older generation, as after restoring the wrong backup.
    assign(&brokers, "stream", NAME, 6, &[0]);
    let node = brokers.cluster.node_mut(0);
    node.start().unwrap_or_else(|e| panic!("{e}"));
    let ready = node.wait_ready();
    assert!(ready.is_err(), "a generation went back");
    assert!(brokers.log(0).contains("generation"), "{}", brokers.log(0));
}

/// The catalog names a leader for a generation that another broker has led. The named broker must not open the shard,
/// and serves no reads, since it does not know which of its records are committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_may_not_lead_shows_nothing() {
    let mut brokers = start(3, replicated(NAME, 3, "quorum"));
    wait_open(&brokers, 0, LOG).await;
    {
        let (_client, mut stream) = client(&brokers, 0).await;
        publish(&mut stream, "kept", 10).await;
        wait_level(&brokers, 0, LOG, 10).await;
    }
    for node in 0..3 {
        brokers.kill(node);
    }
    assign(&brokers, "stream", NAME, 1, &[1, 0, 2]);
    for node in 0..3 {
        crate::lifecycle::identity::force_catalog(&brokers, node);
        brokers.start_node(node);
    }
    let refuses =
        |status: &serde_json::Value| status["failures"].to_string().contains("was led by node-1");
    brokers.wait_status(1, "a refusal to lead", refuses).await;
    let (_client, mut request) = client(&brokers, 1).await;
    request.send(subscribe_frame(NAME, StartAt::Earliest)).await;
    let Answer::ErrorAnswer(error) = request.answers.answer().await else {
        panic!("a copy is shown");
    };
    let code = error.code.as_ref().map(|code| code.name());
    assert_eq!(
        (code, error.retry),
        (Some("shard_unavailable"), Some(RetryClass::Retry))
    );
}
