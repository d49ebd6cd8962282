//! `/caught-up` and `status --caught-up` wait for the leaders that a broker can reach, and for no others.

use std::time::Duration;

use storage_uring::LogKind;

use crate::support::brokers::Brokers;
use crate::support::command::{Ran, felix, run};
use crate::support::replica_set::{Log, client, replicated, status_of, wait_level, wait_open};
use crate::support::udp_relay::{Path, UdpRelay};
use crate::support::{PATIENCE, eventually};

const NAME: &str = "kept";
const LOG: Log = Log::of(LogKind::Stream, NAME);
const RECORDS: u64 = 4;

pub fn ask(brokers: &Brokers, node: usize, flags: &[&str]) -> Ran {
    let admin = brokers.cluster.node(node).admin_addr().to_string();
    let mut command = felix(&["status", "--caught-up", "--timeout-ms=60000", &admin]);
    run(command.args(flags), PATIENCE)
}

pub fn wait_caught_up(brokers: &Brokers, node: usize) -> String {
    let ran = ask(brokers, node, &["--wait"]);
    assert_eq!(ran.code(), 0, "{}", ran.text());
    ran.text()
}

fn wait_lacking(brokers: &Brokers, node: usize) {
    eventually("a backlog", || {
        let ran = ask(brokers, node, &[]);
        assert_ne!(ran.code(), 0, "it has passed early: {}", ran.text());
        ran.text().contains("more records")
    });
}

fn replace_disk(brokers: &mut Brokers, node: usize) {
    brokers.kill(node);
    std::fs::remove_dir_all(brokers.cluster.node(node).data_dir()).expect("removed");
    brokers.start_node(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_on_an_empty_disk_passes_only_with_the_records() {
    let mut brokers =
        Brokers::prepare_with(3, |spec| spec.streams = vec![replicated(NAME, 3, "quorum")]);
    let relay = UdpRelay::start(brokers.cluster.node(2).internal_addr(), 7);
    brokers.set_internal_addr("node-3", relay.addr());
    (0..3).for_each(|node| brokers.start_node(node));
    wait_open(&brokers, 0, LOG).await;
    let (_client, mut stream) = client(&brokers, 0).await;
    for _ in 0..RECORDS {
        stream.must_publish(NAME, "record").await;
    }
    wait_level(&brokers, 0, LOG, RECORDS).await;

    // The follower reaches its leader, whose records do not arrive.
    relay.set(Path {
        cut_forth: true,
        ..Path::default()
    });
    replace_disk(&mut brokers, 2);
    wait_lacking(&brokers, 2);
    let told = ask(&brokers, 2, &[]).text();
    assert!(told.contains("node-1 has not connected"), "{told}");
    relay.set(Path::default());
    assert!(!wait_caught_up(&brokers, 2).contains("but"));
    brokers.wait_fresh_status(2).await;
    assert_eq!(status_of(&brokers, 2, LOG)["durable_offset"], RECORDS);

    // A leader stays closed on an empty disk.
    replace_disk(&mut brokers, 0);
    wait_lacking(&brokers, 0);
}

/// Each broker is started only when the one before it has passed, the leader neither first nor with a majority.
#[test]
fn a_cold_start_passes_one_broker_at_a_time() {
    let mut brokers =
        Brokers::prepare_with(4, |spec| spec.streams = vec![replicated(NAME, 4, "quorum")]);
    brokers.start_node(1);
    let told = wait_caught_up(&brokers, 1);
    assert!(told.contains("but node-1 cannot be reached"), "{told}");
    for node in [0, 2] {
        brokers.start_node(node);
        wait_caught_up(&brokers, node);
    }
    let admin = brokers.cluster.node(2).admin_addr();
    let answer = felix_uring_server::admin::get(admin, "/caught-up", Duration::from_secs(60));
    assert_eq!(answer.expect("an answer").status, 200);
}
