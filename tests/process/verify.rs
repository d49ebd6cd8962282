//! `cluster verify` against real brokers, with both kinds of catalog.

use std::os::unix::fs::FileExt;

use serde_json::{Value, json};
use storage_uring::LogKind;

use crate::backup::peer_settings;
use crate::etcd::harness;
use crate::replication::damaged_replica::find;
use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::command::{felix, run};
use crate::support::replica_set::{
    Log, assign, client, read_all, replicated, wait_open, wait_open_at,
};

const STREAM: &str = "s0";
const RECORDS: Log = Log::of(LogKind::Stream, STREAM);
const COUNT: usize = 60;
/// The polynomial of CRC-32C. Adding it to stored bytes leaves their checksums valid.
const UNNOTICED: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];

#[track_caller]
pub fn command(brokers: &Brokers, line: &str, status: i32) -> String {
    let words = Vec::from_iter(line.split_whitespace());
    let ran = run(felix(&words).envs(peer_settings(brokers)), PATIENCE);
    assert_eq!(ran.code(), status, "{line}: {}", ran.text());
    ran.stdout
}

#[track_caller]
pub fn verify(brokers: &Brokers, flags: &str, status: i32) -> Value {
    command(brokers, &format!("cluster verify --json {flags}"), status)
        .parse()
        .unwrap()
}

/// The records together need several digests.
fn record(n: usize) -> String {
    format!("record-{n:03}{}", ".".repeat(40_000))
}

async fn publish(brokers: &Brokers) {
    let (_client, mut stream) = client(brokers, 0).await;
    for n in 0..COUNT {
        stream.must_publish(STREAM, record(n)).await;
    }
}

fn flip(brokers: &Brokers, node: usize, text: &str, bits: &[u8]) {
    let (path, at) = find(brokers, node, text.as_bytes());
    let changed = Vec::from_iter(text.bytes().zip(bits).map(|(a, b)| a ^ b));
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&changed, at).unwrap();
}

/// Runs the commands that the report names for a shard in which `node` differs.
fn follow_way_out(brokers: &mut Brokers, shard: &Value, node: usize) {
    let dir = brokers.cluster.node(node).data_dir().display().to_string();
    let steps = shard["way_out"].as_array().unwrap().iter();
    for (_, line) in steps.filter_map(|it| it.as_str()?.split_once(": felix-uring ")) {
        if line.starts_with("log delete") {
            brokers.stop(node);
        }
        command(
            brokers,
            &line.replace("DIR", &dir).replace("--wait", "--wait --yes"),
            0,
        );
    }
    brokers.start_node(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_file_differences_are_named_and_the_way_out_ends_them() {
    let mut brokers = Brokers::start_with(3, |spec| {
        spec.streams = vec![replicated(STREAM, 3, "quorum")];
        spec.caches = vec![replicated(CACHE, 3, "leader")];
    });
    wait_open(&brokers, 0, RECORDS).await;
    wait_open(&brokers, 0, Log::of(LogKind::Cache, CACHE)).await;
    publish(&brokers).await;
    let mut cache = CacheClient::connect(&brokers, 0).await;
    for n in 0..5 {
        cache.add(&format!("counter-{n}"), 1).await;
    }
    let report = verify(&brokers, "", 0);
    assert_eq!(report["records"], COUNT + 5);
    assert_eq!(report["shards"]["equal"], 2);
    assert_eq!(report["shards"]["one_replica"], 2);
    command(&brokers, "cluster verify stream/t1/default/unknown", 2);

    brokers.cluster.stop().unwrap();
    flip(&brokers, 0, "record-031", &UNNOTICED);
    flip(&brokers, 0, "record-040", &UNNOTICED);
    flip(&brokers, 2, "counter-1", &UNNOTICED);
    (0..3).for_each(|node| brokers.start_node(node));
    let report = verify(&brokers, "", 5);
    let (stream, cache) = (&report["attention"][0], &report["attention"][1]);
    let differs = |log, offset, groups| json!([{"type": "different", "log": log, "offset": offset, "groups": groups}]);
    assert_eq!(
        stream["findings"],
        differs("stream", 31, json!([["node-2", "node-3"], ["node-1"]]))
    );
    assert_eq!(
        cache["findings"],
        differs("counters", 1, json!([["node-1", "node-2"], ["node-3"]]))
    );

    follow_way_out(&mut brokers, cache, 2);
    verify(&brokers, &format!("cache/t1/default/{CACHE}"), 0);
    assign(&brokers, "stream", STREAM, 2, &[1, 0, 2]);
    wait_open_at(&brokers, 1, RECORDS, 2).await;
    follow_way_out(&mut brokers, stream, 0);
    assert_eq!(verify(&brokers, "", 0)["records"], COUNT + 5);

    brokers.kill(2);
    let report = verify(&brokers, "--timeout 2s", 3);
    assert_eq!(report["shards"]["not_compared"], 2);
    assert_eq!(report["records"], COUNT + 5, "the others are compared");
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_etcd_the_way_out_ends_a_difference_and_damage_is_named() {
    let mut brokers = harness::start(3, |_| {});
    publish(&brokers).await;
    verify(&brokers, "", 0);
    brokers.stop(0);
    flip(&brokers, 0, "record-031", &UNNOTICED);
    brokers.start_all();
    command(
        &brokers,
        "cluster move stream/t1/default/s0/0 --leader node-1 --yes --wait",
        0,
    );
    let shard = &verify(&brokers, "", 5)["attention"][0];
    assert_eq!(shard["findings"][0]["offset"], 31);
    follow_way_out(&mut brokers, shard, 0);
    assert_eq!(verify(&brokers, "", 0)["records"], COUNT);
    let served = read_all(&brokers, brokers.shard(STREAM).leader, STREAM, COUNT).await;
    assert!(served.iter().all(|(at, it)| *it == record(*at as usize)));

    // After a start, records are read from the disk.
    brokers.stop(2);
    brokers.start_all();
    // The scrub must be past the record, or it might have it repaired before the command begins.
    let stored = (COUNT * record(0).len()) as f64;
    brokers.wait_metric(2, "felix_storage_scrubbed_bytes_total", stored);
    flip(&brokers, 2, "record-010", &[1]);
    let damaged = json!([{"type": "damaged", "log": "stream", "node": "node-3", "offset": 10}]);
    assert_eq!(verify(&brokers, "", 5)["attention"][0]["findings"], damaged);
}

#[test]
fn each_attempt_to_reach_a_silent_broker_comes_from_a_new_port() {
    let brokers = Brokers::start_with(2, |spec| {
        spec.streams = vec![replicated(STREAM, 2, "quorum").led_by(&[0])];
    });
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    silent.set_read_timeout(Some(PATIENCE)).unwrap();
    let catalog = std::fs::read_to_string(brokers.cluster.catalog()).unwrap();
    let real = brokers.cluster.node(0).internal_addr().to_string();
    let path = brokers.cluster.catalog().with_extension("silent");
    let in_its_place = silent.local_addr().unwrap().to_string();
    std::fs::write(&path, catalog.replace(&real, &in_its_place)).unwrap();
    let mut command = felix(&["cluster", "verify", "--timeout", "20s"]);
    command.envs(peer_settings(&brokers));
    let mut verify = command.env("FELIX_CATALOG", &path).spawn().unwrap();
    let source = || silent.recv_from(&mut [0; 2048]).ok().map(|it| it.1);
    let first = source();
    let has_other = std::iter::from_fn(source).any(|it| Some(it) != first);
    verify.kill().unwrap();
    verify.wait().unwrap();
    assert!(has_other, "every attempt came from {first:?}");
}
