//! A broker refuses to serve logs with data in a lost or damaged segment until `log accept-loss` is run or a leader
//! rebuilds them.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use felix_uring::wire::client::messages::StartAt;
use storage_uring::LogKind;

use super::{log, publish, segments, stop, written};
use crate::replication::damaged_replica::position;
use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::client::refusal;
use crate::support::eventually;
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{
    Log, assert_replicas_equal, client, replicated, wait_level, wait_open, wait_tail,
};

fn writable(file: &Path) -> File {
    File::options()
        .read(true)
        .write(true)
        .open(file)
        .expect("opens")
}

fn position_of(file: &Path, bytes: &[u8]) -> u64 {
    let content = std::fs::read(file).expect("readable");
    position(&content, bytes).expect("written")
}

fn flip(file: &Path, at: u64) {
    let (file, mut byte) = (writable(file), [0]);
    file.read_exact_at(&mut byte, at).expect("read");
    file.write_all_at(&[byte[0] ^ 1], at).expect("written");
}

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    !bytes
        .iter()
        .fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

fn wait_listed(brokers: &Brokers) {
    eventually("the failure", || {
        let failures = brokers.status(0)["failures"].to_string();
        failures.contains(FIRST) && failures.contains("accept-loss")
    });
    brokers.wait_metric(0, "felix_storage_failed_logs", 1.0);
}

async fn assert_refused(brokers: &mut Brokers) {
    brokers.start_node(0);
    let (_client, mut stream) = client(brokers, 0).await;
    refusal(stream.publish(FIRST, b"new").await);
    wait_listed(brokers);
    stop(brokers);
}

/// Runs `log accept-loss`, which discards the damaged data, and checks that the next record gets offset `next`.
async fn accept_loss(brokers: &mut Brokers, options: &str, next: u64) -> String {
    let said = log(brokers, &format!("accept-loss {options}"), 0).stdout;
    for offset in next..next + 2 {
        log(brokers, "verify", 0);
        brokers.start_node(0);
        publish(brokers, offset..offset + 1).await;
        stop(brokers);
    }
    said
}

/// Starts a broker that must exit with status 2, and returns its log output.
fn refused_start(brokers: &mut Brokers) -> String {
    let node = brokers.cluster.node_mut(0);
    node.start().expect("spawned");
    let error = node.wait_ready().expect_err("refused").to_string();
    assert!(error.contains("exit status 2"), "{error}");
    node.kill().expect("ended");
    brokers.log(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_which_nothing_is_left_is_refused_until_the_loss_is_accepted() {
    let mut brokers = written().await;
    writable(&segments(&brokers, 0, 0)[0])
        .set_len(4096)
        .expect("cut");
    assert_refused(&mut brokers).await;
    log(&brokers, "accept-loss", 2);
    assert!(
        log(&brokers, "accept-loss --dry-run", 0)
            .stdout
            .contains("given out again")
    );
    assert_refused(&mut brokers).await;
    log(
        &brokers,
        "delete --stream t1/default/first --shard 0 --next-offset 1000 --yes",
        0,
    );
    accept_loss(&mut brokers, "--yes", 1000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_segments_of_the_last_start_are_known_to_be_missing() {
    for crashes in [false, true] {
        let mut brokers = written().await;
        brokers.start_node(0);
        publish(&brokers, 25..30).await;
        if crashes {
            brokers.kill(0);
        } else {
            stop(&mut brokers);
        }
        // Remove the last written segment. If the broker crashed, also remove the preallocated segments that follow it.
        for file in segments(&brokers, 0, 0)[1..]
            .iter()
            .take(if crashes { 9 } else { 1 })
        {
            std::fs::remove_file(file).expect("removed");
        }
        log(&brokers, "verify", 5);
        assert_refused(&mut brokers).await;
        let said = accept_loss(&mut brokers, "--yes", 25).await;
        assert!(
            said.contains("keep offsets 0..25") && said.contains("given out again"),
            "{said}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_directory_in_place_of_a_cores_stops_the_start() {
    let mut brokers = written().await;
    let core = brokers.cluster.node(0).data_dir().join("core-log/0");
    std::fs::remove_dir_all(&core).expect("removed");
    std::fs::create_dir(&core).expect("created");
    assert!(refused_start(&mut brokers).contains("accept-loss"));
    accept_loss(&mut brokers, "--yes", 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_lost_all_its_segments_is_rebuilt() {
    const RECORDS: Log = Log::of(LogKind::Stream, FIRST);
    let mut brokers = Brokers::start_with(3, |spec| {
        spec.streams = vec![replicated(FIRST, 3, "quorum")]
    });
    wait_open(&brokers, 0, RECORDS).await;
    publish(&brokers, 0..10).await;
    wait_tail(&brokers, 2, RECORDS, 10).await;
    brokers.kill(2);
    for file in segments(&brokers, 2, 0) {
        std::fs::remove_file(file).expect("removed");
    }
    brokers.start_node(2);
    publish(&brokers, 10..11).await;
    wait_tail(&brokers, 2, RECORDS, 11).await;
    wait_level(&brokers, 0, RECORDS, 11).await;
    assert_replicas_equal(&mut brokers, &[0, 1, 2], RECORDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_does_not_erase_the_accepted_generation() {
    let brokers = written().await;
    let file = &segments(&brokers, 0, 0)[0];
    // Corrupt the event that stores the generation in three places, one at a time: commit group header, extent header
    // and body.
    for at in [
        4096 + 50,
        position_of(file, b"FXEX\x06") + 24,
        position_of(file, b"node-1"),
    ] {
        flip(file, at);
        let said = log(&brokers, "inspect", 5).stdout;
        assert!(
            said.lines()
                .any(|line| line.contains("first/0") && line.contains("accepted 1")),
            "{said}"
        );
        flip(file, at);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_a_reader_meets_is_listed_and_the_records_before_it_are_delivered() {
    for (keep, next, left) in [("newest", 25, 19), ("oldest", 5, 5)] {
        let mut brokers = written().await;
        brokers.start_node(0);
        let file = &segments(&brokers, 0, 0)[0];
        flip(file, position_of(file, b"record-5."));
        let (reader, _stream) = client(&brokers, 0).await;
        let mut events = reader
            .subscribe(&brokers.token(), FIRST, StartAt::Earliest)
            .await;
        assert_eq!(events.take(5).await[4].1, "record-4.");
        wait_listed(&brokers);
        stop(&mut brokers);
        accept_loss(&mut brokers, &format!("--yes --keep {keep}"), next).await;
        assert_eq!(log(&brokers, "dump", 0).stdout.lines().count(), left + 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_that_ends_at_damage_says_so() {
    let brokers = written().await;
    let file = &segments(&brokers, 0, 0)[0];
    flip(file, position_of(file, b"record-5."));
    let ran = log(&brokers, "dump", 5);
    assert_eq!(ran.stdout.lines().count(), 5);
    assert!(ran.stderr.contains("damaged"), "{ran:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_reports_an_overwritten_segment_header() {
    let brokers = written().await;
    writable(&segments(&brokers, 0, 0)[0])
        .write_all_at(&[0x55; 4096], 0)
        .expect("written");
    assert!(log(&brokers, "verify", 5).stdout.contains("header"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_data_format_is_status_2() {
    let mut brokers = written().await;
    let path = brokers.cluster.node(0).data_dir().join("meta");
    let mut meta = std::fs::read(&path).expect("readable");
    meta[8] = 99;
    let crc = crc32c(&meta[..4092]);
    meta[4092..].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(path, meta).expect("written");
    assert!(refused_start(&mut brokers).contains("format version 99"));
    log(&brokers, "verify", 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_name_empties_all_its_logs_and_no_other() {
    const SECOND_USE: u64 = 10_000_000_000_000;
    let mut brokers =
        Brokers::start_with(1, |spec| spec.caches = vec![replicated(CACHE, 1, "leader")]);
    publish(&brokers, 0..3).await;
    client(&brokers, 0)
        .await
        .1
        .must_publish(SECOND, b"stays")
        .await;
    let mut group = GroupClient::connect(&brokers, 0, FIRST).await;
    group.seek(StartAt::Offset(2), false).await.expect("moved");
    let mut cache = CacheClient::connect(&brokers, 0).await;
    cache.put("key", b"value").await;
    cache.add("sum", 7).await;
    assert!(
        log(&brokers, "delete --stream t1/default/first --yes", 1)
            .stderr
            .contains("in use")
    );
    stop(&mut brokers);
    log(
        &brokers,
        "delete --stream t1/default/first --shard 1 --yes",
        2,
    );
    log(&brokers, "delete --stream t1/default/second --dry-run", 0);
    log(&brokers, "delete --stream t1/default/first --yes", 0);
    assert!(log(&brokers, "dump", 0).stdout.contains("counters/"));
    log(&brokers, "delete --cache t1/default/first --yes", 0);
    assert_eq!(
        log(&brokers, "dump --payload text", 0).stdout,
        "stream/t1/default/second/0 0 5 stays\n"
    );
    brokers.start_node(0);
    publish(&brokers, SECOND_USE..SECOND_USE + 1).await;
    assert_eq!(
        CacheClient::connect(&brokers, 0).await.get("key").await,
        None
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrub_lists_what_a_start_did_not_read_and_a_restart_rebuilds_the_follower() {
    const RECORDS: Log = Log::of(LogKind::Stream, FIRST);
    let mut brokers = Brokers::start_with(3, |spec| {
        spec.streams = vec![replicated(FIRST, 3, "quorum")]
    });
    let kill = |brokers: &mut Brokers| brokers.kill(1);
    wait_open(&brokers, 0, RECORDS).await;
    // Without a large record, the first segment would be mostly padding, and the sweep could rewrite it before the test
    // corrupts it.
    client(&brokers, 0)
        .await
        .1
        .must_publish(FIRST, vec![7; 400_000])
        .await;
    publish(&brokers, 1..2).await;
    for node in [1, 2] {
        wait_tail(&brokers, node, RECORDS, 2).await;
    }
    kill(&mut brokers);
    brokers.start_node(1);
    publish(&brokers, 2..3).await;
    for node in [1, 2] {
        wait_tail(&brokers, node, RECORDS, 3).await;
    }
    let file = &segments(&brokers, 1, 0)[0];
    let index = file.with_file_name("index-0000000000000001.fxi");
    eventually("the index", || {
        index.metadata().is_ok_and(|it| it.len() > 0)
    });
    kill(&mut brokers);

    // Corrupt the segment but keep its modification time, so that recovery trusts its index and does not read it.
    let time = file
        .metadata()
        .and_then(|it| it.modified())
        .expect("a time");
    flip(file, 200_000);
    writable(file).set_modified(time).expect("set");
    brokers.start_node(1);
    brokers.wait_metric(1, "felix_storage_damaged_segments", 1.0);
    brokers.wait_metric(1, "felix_storage_failed_logs", 1.0);
    eventually("the damaged segment", || {
        let status = brokers.status(1);
        status["failures"].to_string().contains("01.fxl is damaged")
    });

    kill(&mut brokers);
    brokers.start_node(1);
    publish(&brokers, 3..4).await;
    for node in [1, 2] {
        wait_tail(&brokers, node, RECORDS, 4).await;
    }
    assert_replicas_equal(&mut brokers, &[0, 1, 2], RECORDS);
}
