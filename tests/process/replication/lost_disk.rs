//! Brokers that restart with lost data, and cloned brokers:
//! no acknowledged record is lost, and promoting a complete replica makes the shard writable again.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use felix_uring::wire::client::PublishOutcome;
use serde_json::Value;
use storage_uring::LogKind;

use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::client::Client;
use crate::support::command::{felix, run};
use crate::support::replica_set::{
    Log, assert_replicas_equal, assign, client, read_all, replicated, status_of, wait_level,
    wait_open, wait_open_at,
};

const NAME: &str = "kept";
const LOG: Log = Log::of(LogKind::Stream, NAME);

/// Starts three brokers with node 0 as the leader, publishes `records` records, and waits until all three replicas
/// hold them.
async fn start(records: u64) -> Brokers {
    let brokers = Brokers::start_with(3, |spec| spec.streams = vec![replicated(NAME, 3, "quorum")]);
    publish(&brokers, 0, 0..records).await;
    wait_level(&brokers, 0, LOG, records).await;
    brokers
}

async fn publish(brokers: &Brokers, leader: usize, offsets: std::ops::Range<u64>) {
    wait_open(brokers, leader, LOG).await;
    let (_client, mut stream) = client(brokers, leader).await;
    for offset in offsets {
        assert_eq!(stream.must_publish(NAME, offset.to_string()).await, offset);
    }
}

/// Stops a broker and returns the path of its data directory.
fn stop(brokers: &mut Brokers, node: usize) -> PathBuf {
    brokers.stop(node);
    brokers.cluster.node(node).data_dir().to_path_buf()
}

fn back_up(brokers: &mut Brokers, node: usize) -> PathBuf {
    let data = stop(brokers, node);
    let backup = data.with_extension("backup");
    assert_eq!(
        run(
            Command::new("cp").arg("-a").args([&data, &backup]),
            PATIENCE
        )
        .code(),
        0
    );
    brokers.start_node(node);
    backup
}

/// Restarts a broker on an empty disk.
fn replace_disk(brokers: &mut Brokers, node: usize) {
    std::fs::remove_dir_all(stop(brokers, node)).expect("removed");
    brokers.start_node(node);
}

/// Waits until a leader lists a follower as halted for `reason`, and both `/status` and its log output say that the
/// shard is closed to writes.
async fn wait_closed(brokers: &Brokers, leader: usize, reason: &str) -> Value {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let status = brokers.status(leader);
        let halt = &status["cores"][0]["replication"]["halted"][0];
        let told = [status["failures"].to_string(), brokers.log(leader)];
        if halt["reason"] == reason && told.iter().all(|text| text.contains("the shard is closed"))
        {
            return halt.clone();
        }
        assert!(Instant::now() < deadline, "not closed: {status}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Checks that the lagging leader `nodes[0]` refuses writes. Then promotes the follower that the leader's `/status`
/// reports as ahead, and checks that no record is lost.
async fn follow_the_remedy(
    mut brokers: Brokers,
    mut nodes: [usize; 3],
    generation: u64,
    records: u64,
) {
    let halt = wait_closed(&brokers, nodes[0], "leader_behind").await;
    assert_eq!(halt["position"], records);
    assert_eq!(status_of(&brokers, nodes[0], LOG)["opening"], "halted");
    let (_client, mut stream) = client(&brokers, nodes[0]).await;
    assert!(matches!(
        stream.publish(NAME, "new").await,
        PublishOutcome::Failed(_)
    ));

    nodes.sort_by_key(|node| halt["node"] != format!("node-{}", node + 1));
    assign(&brokers, "stream", NAME, generation, &nodes);
    wait_open_at(&brokers, nodes[0], LOG, generation).await;
    publish(&brokers, nodes[0], records..records + 1).await;
    wait_level(&brokers, nodes[0], LOG, records + 1).await;
    let all: Vec<String> = (0..=records).map(|offset| offset.to_string()).collect();
    assert_eq!(
        assert_replicas_equal(&mut brokers, &nodes, LOG).records,
        all
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_on_an_empty_disk_stays_closed_and_is_refilled() {
    let mut brokers = start(20).await;
    replace_disk(&mut brokers, 0);
    follow_the_remedy(brokers, [0, 1, 2], 2, 20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_newest_segment_is_gone_costs_its_followers_nothing() {
    let mut brokers = start(20).await;
    let segment = stop(&mut brokers, 0).join("core-log/0/seg-0000000000000001.fxl");
    std::fs::remove_file(segment).expect("removed");
    brokers.start_node(0);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let (_client, mut stream) = client(&brokers, 0).await;
    assert!(matches!(
        stream.publish(NAME, "new").await,
        PublishOutcome::Failed(_)
    ));
    assign(&brokers, "stream", NAME, 2, &[1, 0, 2]);
    publish(&brokers, 1, 20..21).await;
    wait_level(&brokers, 1, LOG, 21).await;
    assert_eq!(
        assert_replicas_equal(&mut brokers, &[0, 1, 2], LOG)
            .records
            .len(),
        21
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_discarded_only_by_deleting_the_replicas_that_hold_them() {
    let mut brokers = start(5).await;
    replace_disk(&mut brokers, 0);
    wait_closed(&brokers, 0, "leader_behind").await;
    for follower in [1, 2] {
        let mut delete = felix(&[
            "log",
            "delete",
            "--stream",
            "t1/default/kept",
            "--shard",
            "0",
            "--yes",
        ]);
        let done = run(delete.arg(stop(&mut brokers, follower)), PATIENCE);
        assert_eq!(done.code(), 0, "{}", done.text());
        brokers.start_node(follower);
    }
    publish(&brokers, 0, 0..1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_quorum_stream_is_readable_after_a_change_of_leader() {
    let mut brokers = start(5).await;
    // Kill all brokers, so that no commit offset survives in memory.
    for node in 0..3 {
        brokers.kill(node);
    }
    assign(&brokers, "stream", NAME, 2, &[1, 0, 2]);
    brokers.start_node(1);
    brokers.start_node(2);
    crate::support::replica_set::wait_mark_past_all(&brokers, 1, LOG, 2).await;
    assert_eq!(read_all(&brokers, 1, NAME, 5).await[4], (4, "4".into()));
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_a_leader_and_its_clone_only_one_acknowledges() {
    let mut brokers = start(20).await;
    let image = back_up(&mut brokers, 0);
    wait_level(&brokers, 0, LOG, 20).await;
    // Start the clone with the leader's command line, changing only the data directory and the IP address.
    let original = brokers.cluster.node(0);
    let words = |file: &str| -> Vec<String> {
        let path = format!("/proc/{}/{file}", original.pid().expect("it runs"));
        let text = std::fs::read_to_string(path).expect("readable");
        let text = text.replace(
            &*original.data_dir().to_string_lossy(),
            &image.to_string_lossy(),
        );
        text.replace("127.0.0.1:", "127.0.0.2:")
            .split_terminator('\0')
            .map(String::from)
            .collect()
    };
    let mut serve = felix(&words("cmdline")[1..]);
    serve.arg("--if-copied=rejoin");
    serve.envs(
        words("environ")
            .iter()
            .filter_map(|pair| pair.split_once('=')),
    );
    let _clone = Running(serve.stderr(Stdio::null()).spawn().expect("started"));
    let addr = ([127, 0, 0, 2], original.client_addr().port()).into();
    let at_clone = Client::dial(addr, brokers.cluster.ca(), None)
        .await
        .expect("connected");
    let mut of_clone = at_clone.stream(&brokers.token()).await;
    of_clone.publish_until_taken(NAME).await;

    let (_client, mut stream) = client(&brokers, 0).await;
    let outcome = stream.publish(NAME, "original").await;
    assert!(matches!(outcome, PublishOutcome::Failed(_)), "{outcome:?}");
    wait_closed(&brokers, 0, "duplicate_leader").await;
    assert_eq!(of_clone.must_publish(NAME, "clone").await, 21);
}
