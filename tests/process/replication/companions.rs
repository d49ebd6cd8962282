//! Tests that `quorum` caches, counters, group positions and dead letters survive the loss of their leader.

use felix_uring::wire::client::RetryClass;
use storage_uring::LogKind;

use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::cache_client::CacheClient;
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{
    Log, assert_replicas_equal, assign, client, equal_replicas, replicated, status_of, wait_level,
    wait_open, wait_tail,
};

const STREAM: &str = "kept";
const CACHE: &str = crate::support::cache_client::CACHE;
const RECORDS: Log = Log::of(LogKind::Stream, STREAM);
const CURSORS: Log = Log::of(LogKind::Cursors, STREAM);
const LETTERS: Log = Log::of(LogKind::DeadLetters, STREAM);
const VALUES: Log = Log::of(LogKind::Cache, CACHE);
const COUNTERS: Log = Log::of(LogKind::Counters, CACHE);

fn start(cores: usize) -> Brokers {
    Brokers::start_with(3, |spec| {
        spec.cores_per_node = cores;
        spec.streams.push(replicated(STREAM, 3, "quorum"));
        spec.caches = vec![replicated(CACHE, 3, "quorum")];
    })
}

/// Waits until the tail of `log` is at least `records` on both followers.
async fn shipped(brokers: &Brokers, log: Log, records: u64) {
    for follower in [1, 2] {
        wait_tail(brokers, follower, log, records).await;
    }
}

/// Kills the leader and gives the shard to node 1.
async fn fail_over(brokers: &mut Brokers, kind: &str, name: &str, log: Log) {
    if brokers.cluster.node(0).pid().is_some() {
        brokers.kill(0);
    }
    assign(brokers, kind, name, 2, &[1, 0, 2]);
    wait_open(brokers, 1, log).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_values_and_counters_outlive_their_leader_on_two_cores() {
    let mut brokers = start(2);
    wait_open(&brokers, 0, VALUES).await;
    // Writes through a follower are forwarded, and answered once a majority holds them.
    let mut cache = CacheClient::connect(&brokers, 2).await;
    for nth in 0..20 {
        cache
            .put(&format!("k{nth}"), format!("v{nth}").as_bytes())
            .await;
    }
    cache.put("empty", b"").await;
    assert_eq!(cache.delete("k3").await.as_deref(), Some(&b"v3"[..]));
    assert_eq!(cache.add("sum", 40).await, 40);
    assert_eq!(cache.add("sum", 2).await, 42);
    assert_eq!(cache.get("k7").await.as_deref(), Some(&b"v7"[..]));
    shipped(&brokers, COUNTERS, 2).await;

    fail_over(&mut brokers, "cache", CACHE, VALUES).await;
    // A new leader serves inherited records only once it knows that they are committed. `put("own")` below ensures
    // that.
    let mut cache = CacheClient::connect(&brokers, 1).await;
    // Before the new leader's first put, a get is either refused or returns the committed value.
    let early = cache.try_get("k7").await;
    let refused = ("shard_unavailable".to_owned(), RetryClass::Retry);
    let allowed = [Err(refused), Ok(Some(b"v7".to_vec()))];
    assert!(allowed.contains(&early), "{early:?}");
    cache.put("own", b"1").await;
    for nth in (0..20).filter(|nth| *nth != 3) {
        let value = cache.get(&format!("k{nth}")).await;
        assert_eq!(value, Some(format!("v{nth}").into_bytes()));
    }
    assert_eq!(cache.get("k3").await, None, "it was deleted");
    assert_eq!(cache.get("empty").await.as_deref(), Some(&b""[..]));
    assert_eq!(cache.add("sum", 8).await, 50, "the true sum");

    brokers.start_node(0);
    wait_level(&brokers, 1, VALUES, 23).await;
    shipped_to_all(&brokers, COUNTERS, 3).await;
    let copy = assert_replicas_equal(&mut brokers, &[0, 1, 2], VALUES);
    assert!(copy.tail() >= 23);
    let sums = equal_replicas(&brokers, &[0, 1, 2], COUNTERS);
    assert_eq!(sums.tail(), 3);
}

async fn shipped_to_all(brokers: &Brokers, log: Log, records: u64) {
    for node in [0, 2] {
        wait_tail(brokers, node, log, records).await;
    }
}

/// A new leader knows a group's position, the out-of-order acks that were stored with it, and its dead letters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_and_dead_letters_outlive_their_leader() {
    let mut brokers = start(1);
    wait_open(&brokers, 0, RECORDS).await;
    let (_client, mut stream) = client(&brokers, 0).await;
    for offset in 0..8 {
        let at = stream.must_publish(STREAM, format!("r{offset}")).await;
        assert_eq!(at, offset);
    }
    let mut member = GroupClient::connect(&brokers, 0, STREAM).await;
    assert_eq!(member.poll(3, 10_000).await, [(0, 1), (1, 1), (2, 1)]);
    for offset in 0..2 {
        assert_eq!(member.ack(offset).await, Ok(()));
    }
    assert_eq!(member.poll(3, 0).await, [(3, 1), (4, 1), (5, 1)]);
    assert_eq!(member.ack(4).await, Ok(()), "out of order");
    assert_eq!(member.dead_letter(5).await, Ok(()));
    assert_eq!(member.dead_letters().await, [5]);
    // This ack advances the position, and that write also stores the ack of 4.
    assert_eq!(member.ack(2).await, Ok(()));
    let cursors = status_of(&brokers, 0, RECORDS);
    assert_eq!(cursors["role"], "leader");
    shipped(&brokers, LETTERS, 1).await;
    shipped(&brokers, CURSORS, 1).await;
    // The ack did not wait for the position to be replicated, so let replication finish before killing the leader.
    brokers.wait_fresh_status(0).await;
    wait_level(&brokers, 0, RECORDS, 8).await;

    fail_over(&mut brokers, "stream", STREAM, RECORDS).await;
    let (_client, mut stream) = client(&brokers, 1).await;
    assert_eq!(stream.must_publish(STREAM, b"r8").await, 8);
    let mut member = GroupClient::connect(&brokers, 1, STREAM).await;
    assert_eq!(member.describe().await.committed, Some(3));
    assert_eq!(member.dead_letters().await, [5], "the whole group moved");
    // Offset 3 was never acknowledged, 4 was, and 5 is a dead letter.
    let again = member.poll(10, 10_000).await;
    assert_eq!(again, [(3, 1), (6, 1), (7, 1), (8, 1)]);
    for (offset, _) in again {
        assert_eq!(member.ack(offset).await, Ok(()));
    }
    assert_eq!(member.describe().await.committed, Some(9));

    brokers.start_node(0);
    wait_level(&brokers, 1, RECORDS, 9).await;
    wait_equal(&mut brokers).await;
    for log in [CURSORS, LETTERS] {
        let copy = equal_replicas(&brokers, &[0, 1, 2], log);
        assert!(copy.tail() > 0, "{log:?}");
    }
}

/// Waits until the companion logs are replicated to all three brokers, and stops the brokers.
async fn wait_equal(brokers: &mut Brokers) {
    let deadline = std::time::Instant::now() + PATIENCE;
    loop {
        let halves = [CURSORS, LETTERS]
            .map(|log| [0, 2].map(|node| crate::support::replica_set::tail_of(brokers, node, log)));
        if halves.iter().all(|[a, b]| a == b && *a > 0) && halves[0][0] >= 4 {
            break;
        }
        assert!(std::time::Instant::now() < deadline, "{halves:?}");
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    let log = RECORDS;
    assert_replicas_equal(brokers, &[0, 1, 2], log);
}
