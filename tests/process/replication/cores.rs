//! Brokers with several cores: where shards, connections and replication land, and the frames that shards share.

use std::time::Instant;

use felix_uring::wire::client::PublishOutcome;
use storage_uring::LogKind;

use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::client::publish_frame;
use crate::support::replica_set::{
    Log, client, equal_replicas, read_all, replicated, status_of, wait_open,
};

const STREAMS: usize = 48;

fn log(number: usize) -> Log {
    Log::of(LogKind::Stream, format!("s{number}").leak())
}

/// Brokers with these numbers of cores. The first leads all streams, and each holds them all.
async fn start(cores: &[usize]) -> Brokers {
    start_with(cores, |_| {}).await
}

async fn start_with(cores: &[usize], adapt: impl FnOnce(&mut Brokers)) -> Brokers {
    let mut brokers = Brokers::prepare_with(cores.len(), |spec| {
        spec.streams = (0..STREAMS)
            .map(|it| replicated(log(it).name, cores.len() as u16, "quorum"))
            .collect();
    });
    adapt(&mut brokers);
    for (node, cores) in cores.iter().enumerate() {
        brokers
            .cluster
            .node_mut(node)
            .set_flag("--cores", cores.to_string());
        brokers.start_node(node);
    }
    for number in (0..STREAMS).filter(|_| cores.len() > 1) {
        wait_open(&brokers, 0, log(number)).await;
    }
    brokers
}

/// Publishes one record to each stream, in one write for each round.
async fn publish(brokers: &Brokers, rounds: usize) {
    let (_client, mut stream) = client(brokers, 0).await;
    for round in 0..rounds {
        let frame = |it| {
            publish_frame(
                (round * STREAMS + it) as u64,
                log(it).name,
                &[format!("{it}.{round}")],
            )
        };
        stream
            .send(Vec::from_iter((0..STREAMS).map(frame)).concat())
            .await;
        for _ in 0..STREAMS {
            let outcome = stream.answers.ack().await.outcome;
            assert!(
                matches!(outcome, PublishOutcome::Accepted { .. }),
                "{outcome:?}"
            );
        }
    }
}

async fn of_each_core(brokers: &Brokers, node: usize, pointer: &str) -> Vec<u64> {
    brokers.wait_fresh_status(node).await;
    let status = brokers.status(node);
    let cores = status["cores"].as_array().unwrap().iter();
    cores
        .map(|it| it.pointer(pointer).unwrap().as_u64().unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_between_equal_brokers_crosses_no_lane() {
    let brokers = start(&[4, 4]).await;
    publish(&brokers, 2).await;
    assert_eq!(brokers.metric(1, "felix_lane_messages_sent_total"), 0.0);
    assert_eq!(
        of_each_core(&brokers, 1, "/accepted_peers/connections").await,
        [1; 4]
    );
    assert_eq!(of_each_core(&brokers, 1, "/storage/records").await, [24; 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_reaches_a_follower_with_other_cores_in_few_frames() {
    let mut brokers = start(&[1, 3]).await;
    let counts = || {
        ["frames", "requests"].map(|it| brokers.metric(0, &format!("felix_replication_{it}_total")))
    };
    publish(&brokers, 2).await;
    let before = counts();
    publish(&brokers, 20).await;
    let [frames, requests] = [0, 1].map(|it| counts()[it] - before[it]);
    assert!(frames < requests, "{requests} requests in {frames} frames");
    brokers.cluster.stop().unwrap();
    for number in [0, 17, STREAMS - 1] {
        let replica = equal_replicas(&brokers, &[0, 1], log(number));
        assert_eq!(replica.records[21], format!("{number}.19"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_core_gets_as_many_clients() {
    let brokers = start(&[4]).await;
    let mut clients = Vec::new();
    for _ in 0..24 {
        clients.push(client(&brokers, 0).await);
    }
    assert_eq!(
        of_each_core(&brokers, 0, "/client_connections").await,
        [6; 4]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_the_file_moves_shards_only_at_a_start_and_with_their_records() {
    let mut brokers = start(&[4]).await;
    publish(&brokers, 1).await;
    brokers.edit_catalog(|catalog| catalog["stream"].as_array_mut().unwrap().reverse());
    brokers.wait_reloads(0, 1.0);
    for _ in 0..2 {
        publish(&brokers, 1).await;
        brokers.kill_and_restart(0);
    }
    for number in 0..STREAMS {
        let expected = [0, 1, 2].map(|offset| (offset, format!("{number}.0").into()));
        assert_eq!(read_all(&brokers, 0, log(number).name, 3).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(debug_assertions)]
async fn a_followers_core_with_a_hung_disk_holds_up_no_shard_of_another_core() {
    const HANGS_AT: u64 = 300;
    let rules =
        format!("[[rules]]\nop = 'flush'\nnth = {HANGS_AT}\ncount = 9\neffect.delay_ms = 600000");
    let faults = ("FELIX_STORAGE_FAULTS".into(), rules);
    let brokers = start_with(&[1, 2], |it| {
        it.cluster.node_mut(1).command_mut().env.push(faults)
    })
    .await;
    publish(&brokers, 2).await;
    // One stream uses up the flushes of its core.
    let (_writer, mut stream) = client(&brokers, 0).await;
    let writes = tokio::spawn(async move {
        loop {
            stream.publish("s0", "x").await;
        }
    });
    let deadline = Instant::now() + PATIENCE;
    while !of_each_core(&brokers, 1, "/storage/commits")
        .await
        .contains(&(HANGS_AT - 1))
    {
        assert!(Instant::now() < deadline, "the disk does not hang");
    }
    writes.abort();

    let (_client, mut stream) = client(&brokers, 0).await;
    let frames = (1..STREAMS).map(|it| publish_frame(it as u64, log(it).name, &["x"]));
    stream.send(Vec::from_iter(frames).concat()).await;
    let is_committed = |it: &usize| status_of(&brokers, 0, log(*it))["mark"] == 3;
    while (1..STREAMS).filter(is_committed).count() < STREAMS / 2 {
        assert!(
            Instant::now() < deadline,
            "the other core's shards are not committed"
        );
        brokers.wait_fresh_status(0).await;
    }
    assert_eq!(
        brokers.metric(0, r#"felix_replication_requests_total{outcome="unknown"}"#),
        0.0
    );
}
