//! Damaged replicas repair each other, and only a record without a good copy needs an operator.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use storage_uring::LogKind;

use crate::support::brokers::{Brokers, FIRST};
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::replica_set::{
    Log, assert_replicas_equal, client, equal_replicas, read_all, replicated, wait_open, wait_tail,
};
use crate::verify::command;

const ROTTEN: &str = "rotten";
const IDLE: &str = "events";
const RECORDS: Log = Log::of(LogKind::Stream, ROTTEN);
const BESIDE: Log = Log::of(LogKind::Stream, IDLE);
const VALUES: Log = Log::of(LogKind::Cache, CACHE);
const COUNTERS: Log = Log::of(LogKind::Counters, CACHE);
const TAILS: [(Log, u64); 4] = [(BESIDE, 1), (VALUES, 10), (COUNTERS, 10), (RECORDS, 40)];
const NODES: [usize; 3] = [0, 1, 2];

/// Large enough that no block holds parts of more than two records.
fn record(nth: usize) -> String {
    format!("rot-{nth:03}{}", ".".repeat(16 << 10))
}

async fn filled() -> Brokers {
    let brokers = Brokers::start_with(3, |spec| {
        // Small commits, so that a lagging follower does not put many records behind one header.
        spec.extra_args.push("--commit-max-bytes=64KiB".into());
        spec.streams = vec![replicated(ROTTEN, 3, "quorum")];
        spec.streams.push(replicated(IDLE, 3, "quorum"));
        spec.caches = vec![
            replicated(CACHE, 3, "quorum"),
            replicated("primary", 3, "quorum"),
        ];
    });
    wait_all_open(&brokers).await;
    let (_client, mut stream) = client(&brokers, 0).await;
    stream.must_publish(IDLE, "alone").await;
    let mut cache = CacheClient::connect(&brokers, 0).await;
    for nth in 0..10 {
        cache.put(&format!("key-{nth}."), b"v").await;
        cache.add(&format!("sum-{nth}."), 7).await;
    }
    for nth in 0..40 {
        stream.must_publish(ROTTEN, record(nth)).await;
    }
    for (log, records) in TAILS {
        for follower in [1, 2] {
            wait_tail(&brokers, follower, log, records).await;
        }
    }
    brokers
}

async fn wait_all_open(brokers: &Brokers) {
    for log in [RECORDS, BESIDE, VALUES] {
        wait_open(brokers, 0, log).await;
    }
}

/// Where `bytes` first occur in `content`. A search in unoptimised Rust takes a second for each segment.
pub fn position(content: &[u8], bytes: &[u8]) -> Option<u64> {
    let start = content.as_ptr().cast();
    // SAFETY: each pointer is valid for the length that follows it.
    let found = unsafe { libc::memmem(start, content.len(), bytes.as_ptr().cast(), bytes.len()) };
    (!found.is_null()).then(|| found as u64 - start as u64)
}

/// The segment of a broker that holds these bytes, and where.
pub fn find(brokers: &Brokers, node: usize, bytes: &[u8]) -> (PathBuf, u64) {
    let core = brokers.cluster.node(node).data_dir().join("core-log/0");
    for entry in std::fs::read_dir(core).expect("a core log") {
        let file = entry.expect("an entry").path();
        let content = match std::fs::read(&file) {
            // The running broker may have renamed a spare segment since the directory was listed.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            read => read.expect("readable"),
        };
        if let Some(at) = position(&content, bytes) {
            return (file, at);
        }
    }
    panic!("nobody wrote {:?}", String::from_utf8_lossy(bytes));
}

/// Zeroes the aligned `size` bytes in which `text` begins.
pub fn zero(brokers: &Brokers, node: usize, text: &str, size: u64) {
    let (path, at) = find(brokers, node, text.as_bytes());
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&vec![0; size as usize], at / size * size)
        .unwrap();
}

fn wait_healthy(brokers: &Brokers) {
    let admins = NODES.map(|it| brokers.cluster.node(it).admin_addr().to_string());
    command(
        brokers,
        &format!("status --check --wait --timeout 120s {}", admins.join(" ")),
        0,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_all_start_with_damage_repair_each_other() {
    let mut brokers = filled().await;
    brokers.cluster.stop().unwrap();
    for node in NODES {
        zero(&brokers, node, &format!("rot-0{}0", node + 1), 4096);
        zero(&brokers, node, &format!("key-{}.", 9 - node), 1);
        // The leader loses the end of its counter log without a trace.
        zero(
            &brokers,
            node,
            &format!("sum-{}.", 9 - node),
            [4096, 1, 1][node],
        );
    }
    NODES.into_iter().for_each(|it| brokers.start_node(it));
    wait_all_open(&brokers).await;
    wait_healthy(&brokers);
    assert_eq!(
        CacheClient::connect(&brokers, 0).await.sum("sum-9.").await,
        Some(7)
    );
    assert_eq!(
        brokers.metric(0, "felix_replication_rebuilds_started_total"),
        0.0
    );
    let records = assert_replicas_equal(&mut brokers, &NODES, RECORDS).records;
    assert!(records.into_iter().eq((0..40).map(record)));
    for (log, tail) in TAILS {
        assert_eq!(equal_replicas(&brokers, &NODES, log).tail(), tail);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_without_a_good_copy_is_named_and_one_command_gives_it_up() {
    let mut brokers = filled().await;
    brokers.cluster.stop().unwrap();
    for node in NODES {
        zero(&brokers, node, "rot-039", 1);
        zero(&brokers, node, "key-4.", 1);
        brokers.start_node(node);
    }
    brokers.wait_metric(0, "felix_lost_records", 2.0);
    let plan = command(&brokers, "cluster accept-loss --dry-run", 0);
    assert!(
        plan.contains("rotten/0, stream log: give up offsets 39..40"),
        "{plan}"
    );
    assert!(
        plan.contains("  state: ") && plan.contains("  puts and deletes: "),
        "{plan}"
    );
    brokers.wait_log(0, "a good copy of offsets [39..40]");

    command(&brokers, "cluster accept-loss --yes", 0);
    wait_healthy(&brokers);
    let mut cache = CacheClient::connect(&brokers, 0).await;
    assert_eq!(
        (cache.get("key-4.").await, cache.get("key-5.").await),
        (None, Some(b"v".to_vec()))
    );
    let (_client, mut stream) = client(&brokers, 0).await;
    stream.must_publish(ROTTEN, "after").await;
    let offsets = read_all(&brokers, 0, ROTTEN, 40)
        .await
        .into_iter()
        .map(|it| it.0);
    assert!(offsets.eq((0..39).chain([40])));
    command(&brokers, "cluster verify", 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_damage_closes_no_new_shard() {
    let mut brokers = Brokers::start(1);
    let (_client, mut stream) = client(&brokers, 0).await;
    for nth in 0..10 {
        stream.must_publish(FIRST, record(nth)).await;
    }
    brokers.cluster.stop().unwrap();
    // Without the commit's header, recovery cannot tell which logs have lost records.
    zero(&brokers, 0, "rot-005", 4096);
    brokers.start_node(0);
    brokers.edit_catalog(|catalog| {
        let streams = catalog["stream"].as_array_mut().unwrap();
        let mut added = streams[0].clone();
        added["name"] = "added".into();
        streams.push(added);
    });
    brokers.wait_reloads(0, 1.0);
    let (_client, mut stream) = client(&brokers, 0).await;
    stream.must_publish("added", "new").await;
}
