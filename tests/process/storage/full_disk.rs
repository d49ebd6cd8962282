//! A broker with a full disk refuses writes, keeps serving reads, and takes writes again once there is space.

use std::path::Path;
use std::time::{Duration, Instant};

use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{PublishOutcome, RetryClass};
use felix_uring_server::local_cluster::ClusterSpec;

use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{Client, code_and_class};
use crate::support::command::{felix, run};
use crate::support::faults::{did, small_disk, small_ext4};
use crate::support::{PATIENCE, eventually, within};

const RECORD_BYTES: usize = 256 << 10;

/// Settings that leave most of a small disk to records.
fn tight(spec: &mut ClusterSpec) {
    spec.extra_args = ["--prewritten-segments=1", "--reserve-bytes=12582912"]
        .map(String::from)
        .to_vec();
}

/// One broker, not yet started, whose data directory is `dir`.
fn prepare_on(dir: &Path) -> Brokers {
    let brokers = Brokers::prepare_with(1, tight);
    let data = brokers.cluster.node(0).data_dir().to_path_buf();
    std::fs::remove_dir(&data).expect("an empty directory");
    std::os::unix::fs::symlink(dir, &data).expect("a link");
    brokers
}

fn record(number: usize) -> Vec<u8> {
    let mut bytes = vec![(number % 251) as u8; RECORD_BYTES];
    bytes[..8].copy_from_slice(&(number as u64).to_be_bytes());
    bytes
}

#[test_host::needs(mounts)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_is_not_reported_full_while_prewritten_segments_take_publishes() {
    let disk = small_disk(96 << 20);
    let mut brokers = prepare_on(&disk.at);
    brokers.start_node(0);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    stream.must_publish(FIRST, b"first").await;
    // This gauge starts at 0, so wait for its first update; otherwise the wait for 0 below could end too early.
    brokers.wait_metric(0, "felix_storage_headroom_bytes", 1.0);
    disk.fill(12 << 20);
    let state = || brokers.status(0)["data_dirs"][0]["state"].clone();
    let until = async |is_so: &dyn Fn() -> bool| {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let is_used_up = || brokers.metric(0, "felix_storage_headroom_bytes") == 0.0;
    within(PATIENCE, "no headroom", until(&is_used_up)).await;
    assert_eq!(state(), "ok");
    while let PublishOutcome::Accepted { .. } = stream.publish(FIRST, record(0)).await {}
    within(PATIENCE, "the state full", until(&|| state() == "full")).await;
}

#[test_host::needs(mounts)]
#[test]
fn the_check_fails_while_no_segment_can_be_created_and_names_the_cause() {
    let disk = small_ext4(96 << 20, &["-m", "0", "-N", "100"]);
    let mut brokers = prepare_on(&disk.at);
    brokers.start_node(0);
    let admin = brokers.cluster.node(0).admin_addr().to_string();
    let expect = |code: i32, text: &str| {
        eventually(&format!("status {code} with {text:?}"), || {
            let ran = run(&mut felix(&["status", "--check", &admin]), PATIENCE);
            ran.code() == code && ran.text().contains(text)
        });
    };
    expect(0, "");
    let filler = disk.fill(12 << 20);
    expect(1, "less than reserve-bytes and one segment is free");
    std::fs::remove_file(filler).expect("the filler");
    expect(0, "");

    let others = disk.at.join("others");
    std::fs::create_dir(&others).expect("a directory");
    for number in 0.. {
        if std::fs::write(others.join(number.to_string()), "").is_err() {
            break;
        }
    }
    expect(1, "no free inode");
    std::fs::remove_dir_all(others).expect("the other files");
    expect(0, "");
}

#[test_host::needs(mounts)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_writes_and_heals() {
    let disk = small_disk(96 << 20);
    let mut brokers = prepare_on(&disk.at);
    // Leave 40 MiB free: enough for the segments that the broker preallocates, and for some records.
    let filler = disk.fill(40 << 20);
    brokers.start_node(0);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let mut acked = Vec::new();
    let mut number = 0;
    let mut refusals = 0;
    let started = Instant::now();
    while refusals < 5 {
        assert!(started.elapsed() < PATIENCE, "the disk is never full");

        match stream.publish(FIRST, record(number)).await {
            PublishOutcome::Accepted { offset } => acked.push((offset.expect("an offset"), number)),
            PublishOutcome::Failed(refusal) => {
                let said = code_and_class(&refusal);
                assert_eq!(said, ("overloaded".to_string(), RetryClass::RetryAfter));
                refusals += 1;
            }
        }
        number += 1;
    }
    assert!(!acked.is_empty(), "nothing was taken at all");
    // On the full disk, reads still work and no log has failed.
    let mut events = client.subscribe(&token, FIRST, StartAt::Earliest).await;
    for ((offset, payload), (said, number)) in events.take(acked.len()).await.iter().zip(&acked) {
        assert_eq!(offset, said);
        assert!(*payload == record(*number), "record {number} has changed");
    }
    brokers.wait_metric(0, "felix_storage_refused_disk_full_total", 5.0);
    assert_eq!(brokers.metric(0, "felix_storage_failed_logs"), 0.0);
    brokers.assert_alive(0);

    // A broker that restarts on the full disk still serves reads.
    let exit = brokers.stop(0);
    assert!(exit.is_clean(), "{exit}: {}", brokers.log(0));
    brokers.start_node(0);
    let client = Client::connect(&brokers, 0).await;
    let mut events = client.subscribe(&token, FIRST, StartAt::Earliest).await;
    assert_eq!(events.take(acked.len()).await.len(), acked.len());
    let mut stream = client.stream(&token).await;

    // Space returns, and so do writes, without a restart.
    std::fs::remove_file(filler).expect("the filler");
    for _ in 0..20 {
        stream.publish_until_taken(FIRST).await;
    }
    assert_eq!(brokers.metric(0, "felix_storage_failed_logs"), 0.0);
    brokers.stop(0);
    let mut reader = storage_uring::offline::Reader::open(&disk.at, 1).expect("a readable log");
    let report = reader.verify();
    assert!(report.is_clean(), "{report:?}");
}

#[test_host::needs(mounts)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_of_4096_byte_sectors_is_written_whole() {
    let disk = small_disk(96 << 20);
    let mut brokers = prepare_on(&disk.at);
    brokers.start_node(0);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let lengths = [1usize, 4095, 4096, 4097, 65_536, 1 << 20, 0];
    for length in lengths {
        stream.must_publish(FIRST, vec![length as u8; length]).await;
    }
    let mut events = client.subscribe(&token, FIRST, StartAt::Earliest).await;
    let read: Vec<usize> = events
        .take(lengths.len())
        .await
        .iter()
        .map(|(_, r)| r.len())
        .collect();
    assert_eq!(read, lengths);
    drop(events);
    brokers.stop(0);
}

#[test_host::needs(mounts)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_that_hangs_does_not_hang_the_stop() {
    let disk = small_disk(112 << 20);
    let mut brokers = Brokers::prepare_with(1, |spec| {
        spec.extra_args.push("--shutdown-deadline-ms=1000".into());
    });
    let data = brokers.cluster.node(0).data_dir().to_path_buf();
    std::fs::remove_dir(&data).expect("an empty directory");
    std::os::unix::fs::symlink(&disk.at, &data).expect("a link");
    brokers.start_node(0);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    stream.must_publish(FIRST, b"before").await;
    let mount = disk.at.display().to_string();
    did("fsfreeze", &["-f", &mount]).unwrap_or_else(|e| panic!("{e}"));
    stream.start_publish(FIRST, &[b"hangs"]).await;
    brokers.wait_metric(0, "felix_publishes_in_flight", 1.0);
    let asked = brokers.cluster.node_mut(0).signal(libc::SIGTERM);
    asked.unwrap_or_else(|e| panic!("{e}"));
    // The process cannot exit while its write is stuck in the kernel, but it logs which records are not durable.
    let deadline = Instant::now() + PATIENCE;
    let mut log = brokers.log(0);
    while !log.contains("stopped with unfinished work") && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
        log = brokers.log(0);
    }
    did("fsfreeze", &["-u", &mount]).unwrap_or_else(|e| panic!("{e}"));
    assert!(log.contains("stopped with unfinished work"), "{log}");
    let named = "core 0: stream/t1/default/first/0: records 1 to 1 not durable";
    assert!(log.contains(named), "{log}");
    let exit = brokers.stop(0);
    assert_eq!(
        exit.status.expect("it ran").code(),
        Some(1),
        "{exit}: {log}"
    );
    assert!(!exit.killed, "{exit}");
}
