//! Retention by size: space is freed, readers of trimmed records learn the new base, and followers below it are
//! rebuilt.

use std::io::Read;
use std::process::Stdio;

use bytes::Bytes;
use felix_uring::wire::client::messages::{Answer, CursorErrorReason, StartAt};
use felix_uring_server::local_cluster::ShardedSpec;
use storage_uring::LogKind;
use storage_uring::offline::Reader;

use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{Stream, subscribe_frame};
use crate::support::command::felix;
use crate::support::eventually;
use crate::support::replica_set::{Log, client, wait_level};

const KEPT: &str = "kept";
const LOG: Log = Log::of(LogKind::Stream, KEPT);
const KEPT_BYTES: u64 = 4 << 20;
const RECORD_BYTES: usize = 1 << 20;
/// This many records fill more than three segments.
const MANY: u64 = 44;

fn start(replicas: u16) -> Brokers {
    let brokers = Brokers::start_with(usize::from(replicas), |spec| {
        spec.streams.push(ShardedSpec {
            replicas,
            consistency: Some("leader".into()),
            retention_bytes: Some(KEPT_BYTES),
            ..ShardedSpec::new(KEPT, 1).led_by(&[0])
        });
    });
    if replicas > 1 {
        brokers.wait_metric(0, "felix_replicated_shards_open", 1.0);
    }
    brokers
}

/// A large record that encodes its number.
fn record(number: u64) -> Vec<u8> {
    let mut bytes = vec![(number % 251) as u8; RECORD_BYTES];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes
}

fn number_of(record: &[u8]) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&record[..8]);
    assert!(*record == *self::record(u64::from_le_bytes(number)));
    u64::from_le_bytes(number)
}

async fn publish(stream: &mut Stream, numbers: std::ops::Range<u64>) {
    for number in numbers {
        stream.must_publish(KEPT, record(number)).await;
    }
}

/// The base and the records of a node's replica, read from its disk. The broker must not be running.
fn replica_of(brokers: &Brokers, node: usize) -> (u64, Vec<Bytes>) {
    let dir = brokers.cluster.node(node).data_dir();
    let mut reader = Reader::open(dir, 2).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    assert!(reader.verify().is_clean());
    let log = reader.log(&LOG.full_name()).expect("a copy");
    let records = reader.records(log.id).collect::<Result<Vec<_>, _>>();
    let records = records.expect("readable").into_iter();
    (log.base, records.map(|(_, record)| record).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_frees_space_and_readers_of_trimmed_records_learn_the_base() {
    let mut brokers = start(1);
    let (reader, mut stream) = client(&brokers, 0).await;
    publish(&mut stream, 0..MANY).await;
    brokers.wait_metric(0, "felix_storage_segments_freed_total", 2.0);

    let mut request = reader.stream(&brokers.token()).await;
    let frame = subscribe_frame(KEPT, StartAt::Offset(0));
    request.send(frame).await;
    let Answer::SubscribeCursorError(told) = request.answers.answer().await else {
        panic!("the first records are gone");
    };
    assert_eq!(told.reason, CursorErrorReason::TooOld);
    let base = told.available;
    assert!(base > 0 && (MANY - base) * RECORD_BYTES as u64 >= KEPT_BYTES);

    let token = brokers.token();
    let mut events = reader.subscribe(&token, KEPT, StartAt::Earliest).await;
    let held = (MANY - base) as usize;
    for (offset, record) in events.take(held).await {
        assert_eq!(number_of(&record), offset);
    }
    // Removing the limit in the catalog (`retention_bytes = 0`) stops the trimming, without a restart.
    brokers.edit_catalog(|catalog| {
        let streams = catalog["stream"].as_array_mut().expect("streams");
        let streams = streams.iter_mut().filter_map(toml::Value::as_table_mut);
        let kept = streams.filter(|table| table["name"].as_str() == Some(KEPT));
        for table in kept {
            table.insert("retention_bytes".into(), 0.into());
        }
    });
    brokers.wait_reloads(0, 1.0);
    publish(&mut stream, MANY..2 * MANY).await;
    brokers.cluster.stop().unwrap_or_else(|e| panic!("{e}"));
    let (base, records) = replica_of(&brokers, 0);
    assert!(base + records.len() as u64 == 2 * MANY && records.len() as u64 >= MANY);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_goes_on_behind_the_records_that_are_trimmed_meanwhile() {
    let brokers = start(1);
    let (_client, mut stream) = client(&brokers, 0).await;
    // `FIRST` is dumped first, and has the first segment to itself.
    for _ in 0..13 {
        stream.must_publish(FIRST, record(0)).await;
    }
    publish(&mut stream, 0..MANY / 2).await;
    let mut dump = felix(&["log", "dump", "--payload", "text"])
        .arg(brokers.cluster.node(0).data_dir())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The full pipe holds the command at its first record, while retention frees what it has found of `KEPT`.
    dump.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let listed = super::segments(&brokers, 0, 0);
    publish(&mut stream, MANY / 2..3 * MANY / 2).await;
    eventually("a freed segment", || !listed.last().unwrap().exists());
    let dumped = dump.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&dumped.stderr);
    assert!(dumped.status.success(), "{said}");
    assert!(said.contains("has trimmed the offsets"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_below_the_leaders_base_is_rebuilt() {
    let mut brokers = start(2);
    let (_client, mut stream) = client(&brokers, 0).await;
    publish(&mut stream, 0..3).await;
    brokers.wait_metric(1, "felix_follower_records_total", 3.0);
    brokers.kill(1);
    publish(&mut stream, 3..MANY).await;
    brokers.wait_metric(0, "felix_storage_segments_freed_total", 2.0);
    brokers.start_node(1);
    brokers.wait_metric(1, "felix_follower_rebuilds_total", 1.0);
    let log = brokers.wait_log(0, "needs_bootstrap");
    let mut halts = log.lines().filter(|line| line.contains("needs_bootstrap"));
    assert!(halts.all(|line| line.contains("WARN")), "{log}");
    wait_level(&brokers, 0, LOG, MANY).await;
    brokers.cluster.stop().unwrap_or_else(|e| panic!("{e}"));
    let (base, records) = replica_of(&brokers, 0);
    let (copy_base, copy) = replica_of(&brokers, 1);
    assert!(base > 3 && copy_base > 3, "{base} {copy_base}");
    for (at, records) in [(base, records), (copy_base, copy)] {
        assert_eq!(at + records.len() as u64, MANY);
        for (offset, record) in (at..).zip(&records) {
            assert_eq!(number_of(record), offset);
        }
    }
}
