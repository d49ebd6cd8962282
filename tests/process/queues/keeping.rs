//! What a queue keeps and refuses after restarts, on new brokers, and while its `keep_for` changes.

use serde_json::json;

use super::*;
use crate::support::client::call;

const BACKLOG_PERCENT: &str = "felix_queue_backlog_percent";

/// The storage knows sizes only by segment, and the finished jobs share one with the others.
#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finished_jobs_are_no_backlog_for_a_new_leader_or_after_a_change_of_settings() {
    let brokers = start_queue("--keep-for workers --max-backlog-bytes 100000");
    let (_client, mut publisher) = client(&brokers, 0).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    for offset in 0..8 {
        publisher.must_publish(QUEUE, [7; 50_000]).await;
        member.try_poll(1, 0).await.unwrap();
        member.ack(offset).await.unwrap();
    }
    publisher.must_publish(QUEUE, [7; 2000]).await;
    assert_kept_from(&brokers, &[0, 1, 2], 8).await;

    let operator = Operator::of(&brokers);
    operator.change(&format!("move {QUEUE_PATH}/0 --leader {}", node(1)));
    let (_client, mut publisher) = client(&brokers, 1).await;
    publisher.must_publish(QUEUE, "small").await;
    eventually("the backlog is measured", || {
        brokers.metric(1, BACKLOG_PERCENT) == 2.0
    });
    operator.change(&format!("set {QUEUE_PATH} --keep-for workers,audit"));
    assert_eq!(fill(&mut publisher).await.0, 97);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_group_keeps_its_jobs_at_a_broker_that_never_knew_it_and_refuses_no_publish() {
    let settings = "--keep-for workers,audit --max-backlog-bytes 20000";
    let mut brokers = start_queue(settings);
    let (_client, mut publisher) = client(&brokers, 0).await;
    assert_eq!(fill(&mut publisher).await.0, 20);
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    member.seek(StartAt::Latest, false).await.unwrap();
    let operator = Operator::of(&brokers);
    operator.change(&format!("set {QUEUE_PATH} --keep-for workers"));
    eventually("the removed group is no backlog", || {
        brokers.metric(0, BACKLOG_PERCENT) == 0.0
    });
    publisher.publish_until_taken(QUEUE).await;

    brokers.stop(1);
    std::fs::remove_dir_all(brokers.cluster.node(1).data_dir()).unwrap();
    brokers.start_node(1);
    operator.change(&format!("move {QUEUE_PATH}/0 --leader {}", node(1)));
    // Each call lets more than a second pass.
    for _ in 0..3 {
        assert_kept_from(&brokers, &[0, 1, 2], 0).await;
    }
}

/// Retention goes by segments. The leader begins a new one after the finished jobs, and its followers do not.
#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_delete_what_their_leader_has_although_they_go_on_writing_that_segment() {
    let mut brokers = start_queue("--keep-for workers --retention-age 10s");
    let (_client, mut publisher) = client(&brokers, 0).await;
    publish_records(&mut publisher, 0..5).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    member.seek(StartAt::Latest, false).await.unwrap();
    brokers.stop(0);
    brokers.start_node(0);
    Operator::of(&brokers).change(&format!("move {QUEUE_PATH}/0 --leader {}", node(0)));
    let (_client, mut publisher) = client(&brokers, 0).await;
    let trimmed = async {
        while (0..3).any(|node| base(&brokers, node, QUEUE) < 5) {
            publisher.publish_until_taken(QUEUE).await;
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(PATIENCE, trimmed).await.unwrap();
}

/// The absent broker may have deleted what its successor still has, and could lead again before it is refilled.
#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_goes_back_only_half_its_retention_while_the_last_leader_is_away() {
    let mut brokers = start_queue("--keep-for workers,audit");
    let (_client, mut publisher) = client(&brokers, 0).await;
    publisher.must_publish(QUEUE, "x".repeat(3000)).await;
    publish_records(&mut publisher, 1..5).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    member.seek(StartAt::Latest, false).await.unwrap();
    // The other group keeps the records, although they expire.
    assert_kept_from(&brokers, &[0, 1, 2], 0).await;
    brokers.kill(0);
    eventually("a failover", || brokers.shard(QUEUE).leader != 0);
    let leader = brokers.wait_replaceable("stream", QUEUE).leader;
    let mut member = GroupClient::connect(&brokers, leader, QUEUE).await;
    let refused = async {
        // The first answers say that the leader is busy, while it reads the record's time.
        loop {
            let (_client, mut stream) = client(&brokers, leader).await;
            let seek =
                json!({"type": "group_seek", "shard": 0, "group": "workers", "start": "earliest"});
            let answer = call(&mut stream, QUEUE, seek).await;
            assert_eq!(answer["type"], "error", "{answer}");
            if answer.to_string().contains("is unreachable") {
                break;
            }
        }
    };
    tokio::time::timeout(PATIENCE, refused).await.unwrap();
    member.seek(StartAt::Offset(5), false).await.unwrap();

    let reason = format!("but the follower {} is unreachable", node(0));
    for flags in ["--dry-run", "--yes --force"] {
        let line = format!("group seek {QUEUE_PATH} workers --to 0 {flags}");
        let ran = try_command(&brokers, leader, &line, "");
        let says = |text| ran.stderr.contains(text);
        assert!(
            ran.code() == 1 && says("refusing to") && says(&reason),
            "{ran:?}"
        );
    }

    // The segment holds more than half of this limit, but the records to get again do not.
    let limits = "--retention-age 1d --retention-bytes 4000";
    Operator::of(&brokers).change(&format!("set {QUEUE_PATH} {limits}"));
    let line = format!("group seek {QUEUE_PATH} workers --to 1 --yes --force");
    eventually("the leader has the new limits", || {
        try_command(&brokers, leader, &line, "").code() == 0
    });
    assert_eq!(member.poll(10, 0).await.len(), 4);
}
