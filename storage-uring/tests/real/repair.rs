//! Damage in a segment whose logs have changed cores, from the scrub that finds it to the freeing of the segment.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use shard_executor::rt::{CoreSpec, sleep, spawn_core};
use storage_uring::datadir::Layout;
use storage_uring::{Append, ControlEvent, LogRef, Placement, Storage, StorageConfig};

use crate::common::{PATIENCE, config, disk_dir, name, outcomes, read_all, recovered, until};

const LOGS: u32 = 2;
const RECORDS: u64 = 16_000;
const COMMITS: u64 = 80;
const SEGMENT_BYTES: usize = 1 << 20;

fn record(offset: u64) -> Vec<u8> {
    format!("{offset:0100}").into_bytes()
}

/// One run in which `owner` has all logs. The storages of all cores share one thread.
fn run(
    dir: &Path,
    cores: u16,
    owner: u16,
    body: impl AsyncFnOnce(&[Storage], &Storage, &Path) + Send + 'static,
) {
    let recovered = recovered(dir, 1);
    recovered.assign_logs(Placement::new(cores, owner.into()), |_| owner);
    let dir = dir.to_owned();
    let thread = spawn_core(CoreSpec::new(0), async move || {
        let mut all = Vec::new();
        for core_index in 0..cores {
            let settings = StorageConfig {
                core_index,
                core_count: cores,
                ..config(&dir)
            };
            all.push(
                Storage::open(settings, recovered.clone())
                    .await
                    .expect("opens"),
            );
        }
        all.iter().for_each(Storage::on_known_logs_opened);
        body(&all, &all[usize::from(owner)], &dir).await;
        for storage in all {
            storage.close().await.expect("closes");
        }
    });
    thread.expect("starts").join().expect("runs");
}

fn logs(storage: &Storage) -> Vec<LogRef> {
    Vec::from_iter((0..LOGS).map(|shard| storage.open_log(&name(shard)).expect("opens")))
}

async fn fill(storage: &Storage) {
    fill_to(storage, [RECORDS; LOGS as usize]).await;
}

/// Appends to all logs side by side, up to these end offsets.
async fn fill_to(storage: &Storage, ends: [u64; LOGS as usize]) {
    for commit in 1..=COMMITS {
        for (log, end) in logs(storage).into_iter().zip(ends) {
            let offsets = storage.tail(log)..end * commit / COMMITS;
            let records = Vec::from_iter(offsets.map(record));
            storage
                .append(Append::new(log, 1, 1, records.iter().map(Vec::as_slice), 0))
                .expect("is taken");
        }
        outcomes(storage, LOGS as usize).await;
    }
}

/// Zeroes `bytes` and keeps the file's time, so that a start trusts the segment's index.
fn decay(segment: &Path, bytes: Range<usize>) {
    let file = std::fs::File::options()
        .write(true)
        .open(segment)
        .expect("opens");
    let time = file
        .metadata()
        .and_then(|found| found.modified())
        .expect("a time");
    file.write_all_at(&vec![0; bytes.len()], bytes.start as u64)
        .expect("writes");
    file.set_modified(time).expect("sets");
}

fn has_alarm(all: &[Storage]) -> bool {
    all.iter()
        .any(|storage| !storage.scrub_status().damaged_segments.is_empty())
}

/// Does what a broker with sound replicas does.
async fn repair(all: &[Storage], owner: &Storage) {
    until("the scrub's alarm", || has_alarm(all)).await;
    let began = Instant::now();
    while has_alarm(all) {
        assert!(began.elapsed() < PATIENCE, "the alarm stays");
        for storage in all {
            storage.verify_damaged_segments().await;
        }
        for log in logs(owner) {
            for offsets in owner.unreadable(log) {
                assert!(has_alarm(all), "the alarm has ended before the repair");
                let records = Vec::from_iter(offsets.clone().map(record));
                owner
                    .patch(
                        (log, offsets.start),
                        1,
                        records.iter().map(Vec::as_slice),
                        &[],
                        0,
                    )
                    .expect("is taken");
                outcomes(owner, 1).await;
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn assert_whole(storage: &Storage) {
    for log in logs(storage) {
        assert!(
            read_all(storage, log)
                .await
                .into_iter()
                .eq((0..RECORDS).map(record))
        );
    }
}

/// Core 1 of two writes the logs, which `owner` of `cores` has afterwards.
fn damage_is_repaired_and_over(cores: u16, owner: u16) {
    let dir = disk_dir();
    let damaged = Layout::new(dir.path()).segment(1, 2);
    run(dir.path(), 2, 1, async |_, owner, _| fill(owner).await);
    decay(&damaged, 8192..SEGMENT_BYTES);
    run(dir.path(), cores, owner, async |all, owner, dir| {
        repair(all, owner).await;
        let read_bytes = owner.stats().read_bytes;
        assert!(read_bytes < 2 * SEGMENT_BYTES as u64, "{read_bytes}");
        assert_whole(owner).await;
        until("a record of the repair", || {
            dir.join("core-log/1/restated").exists()
        })
        .await;
    });
    run(dir.path(), cores, owner, async move |_, owner, _| {
        assert_eq!(owner.unattributed_loss(), None);
        assert_whole(owner).await;
        for log in logs(owner) {
            owner
                .control(log, ControlEvent::Base(RECORDS), 1, 0)
                .expect("is taken");
        }
        until("the segment to be freed", || !damaged.exists()).await;
    });
    assert_eq!(recovered(dir.path(), 1).report().damages, []);
}

#[test]
fn damage_of_logs_that_have_stayed() {
    damage_is_repaired_and_over(2, 1);
}

#[test]
fn damage_of_logs_that_have_changed_cores() {
    damage_is_repaired_and_over(2, 0);
}

#[test]
fn damage_in_the_directory_of_a_former_core() {
    damage_is_repaired_and_over(1, 0);
}

#[test]
fn a_segment_with_a_repaired_record_is_rewritten() {
    const KEPT: u64 = 800;
    const DAMAGED: u64 = 500;
    let dir = disk_dir();
    let segment = Layout::new(dir.path()).segment(0, 2);
    run(dir.path(), 1, 0, async |_, owner, _| {
        fill_to(owner, [KEPT, RECORDS]).await;
    });
    let bytes = std::fs::read(&segment).expect("reads");
    let damaged = record(DAMAGED);
    let mut windows = bytes.windows(damaged.len());
    let at = windows.position(|window| window == damaged);
    let at = at.expect("the segment holds the record");
    decay(&segment, at..at + damaged.len());
    run(dir.path(), 1, 0, async move |all, owner, _| {
        repair(all, owner).await;
        owner
            .control(logs(owner)[1], ControlEvent::Base(RECORDS), 1, 0)
            .expect("is taken");
        let file_bytes = || segment.metadata().expect("stays").len();
        until("the rewrite", || file_bytes() < SEGMENT_BYTES as u64 / 2).await;
    });
    assert_eq!(recovered(dir.path(), 1).report().damages, []);
    run(dir.path(), 1, 0, async |_, owner, _| {
        let records = read_all(owner, logs(owner)[0]).await;
        assert!(records.into_iter().eq((0..KEPT).map(record)));
    });
}

/// Reads reach the second log's extent through the index, but a start finds it only through its commit's header.
#[test]
fn readable_records_behind_a_destroyed_commit_header_survive_a_restart() {
    let dir = disk_dir();
    let damaged = Layout::new(dir.path()).segment(0, 2);
    run(dir.path(), 1, 0, async |_, owner, _| fill(owner).await);
    let bytes = std::fs::read(&damaged).expect("reads");
    let mut headers = (0..bytes.len())
        .step_by(4096)
        .filter(|at| bytes[*at..].starts_with(b"FXGROUP1"));
    let header = headers.nth(5).expect("six commits");
    decay(&damaged, header..header + 4096);
    run(dir.path(), 1, 0, async |all, owner, dir| {
        repair(all, owner).await;
        until("a record of the repair", || {
            dir.join("core-log/0/restated").exists()
        })
        .await;
    });
    run(dir.path(), 1, 0, async |_, owner, _| {
        assert_eq!(owner.damaged_logs(), []);
        assert_whole(owner).await;
    });
}
