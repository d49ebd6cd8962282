//! Tests the scrub and segment index files (which spare recovery from reading sealed segments) on a real file system.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use shard_executor::rt::sleep;
use storage_uring::datadir::Layout;
use storage_uring::offline::{Editor, Keep, Reader};
use storage_uring::{Append, ControlEvent, ReadError, Storage};

use crate::common::{PATIENCE, config, disk_dir, name, on_core, outcomes, read_all, recovered};

const RECORDS: u64 = 70;

async fn until(is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_done() {
        assert!(Instant::now() < deadline, "waited in vain");
        sleep(Duration::from_millis(5)).await;
    }
}

fn index(dir: &Path, seq: u64) -> PathBuf {
    dir.join(format!("core-log/0/index-{seq:016x}.fxi"))
}

async fn append(storage: &Storage, records: u64) {
    let log = storage.open_log(&name(0)).expect("opens");
    for token in 0..records {
        storage
            .append(Append::new(log, 1, 1, [&[7; 50_000][..]], token))
            .expect("taken");
        outcomes(storage, 1).await;
    }
}

fn run(dir: &Path, body: impl AsyncFnOnce(&Storage, &Path) + Send + 'static) {
    let path = dir.to_owned();
    on_core(config(dir), async move |storage| {
        body(&storage, &path).await;
        storage.close().await.expect("closes");
    });
}

/// A data directory with three sealed segments and a part of a fourth.
fn written() -> tempfile::TempDir {
    let dir = disk_dir();
    run(dir.path(), async |storage, _| {
        append(storage, RECORDS).await
    });
    dir
}

/// Damages the first record of a segment as a failing device does: the file's mtime stays.
fn rot(dir: &Path, seq: u64) -> File {
    let file = File::options()
        .write(true)
        .open(Layout::new(dir).segment(0, seq))
        .expect("opens");
    let time = file.metadata().and_then(|it| it.modified()).expect("time");
    file.write_all_at(&[8], 20_000).expect("writes");
    file.set_modified(time).expect("sets");
    file
}

fn refused(dir: &Path) -> usize {
    recovered(dir, 1).report().refused.len()
}

#[test]
fn a_start_skips_sealed_segments_and_the_scrub_finds_their_damage() {
    let dir = written();
    rot(dir.path(), 2);
    assert_eq!(refused(dir.path()), 0);
    assert_eq!(
        Reader::open(dir.path(), 1)
            .expect("opens")
            .report()
            .refused
            .len(),
        1
    );
    run(dir.path(), async |storage, _| {
        until(|| !storage.scrub_status().damaged_segments.is_empty()).await;
        let found = storage.scrub_status().damaged_segments;
        assert!(found[0].ends_with("02.fxl is damaged at 4096"), "{found:?}");
    });
    assert_eq!(refused(dir.path()), 1);
}

#[test]
fn a_segment_that_was_written_to_or_copied_is_read() {
    let dir = written();
    rot(dir.path(), 2)
        .set_modified(std::time::UNIX_EPOCH)
        .expect("sets");
    assert_eq!(refused(dir.path()), 1);

    let dir = written();
    let time = rot(dir.path(), 2)
        .metadata()
        .and_then(|it| it.modified())
        .expect("time");
    let (segment, copy) = (
        Layout::new(dir.path()).segment(0, 2),
        dir.path().join("copy"),
    );
    std::fs::copy(&segment, &copy).expect("copies");
    File::open(&copy)
        .and_then(|it| it.set_modified(time))
        .expect("sets");
    std::fs::rename(copy, segment).expect("renames");
    assert_eq!(refused(dir.path()), 1);
}

#[test]
fn damage_that_a_reader_met_is_known_to_the_next_start() {
    // With 15 records the reader finds the damage before the segment is sealed; with `RECORDS`, afterwards.
    for records in [15, RECORDS] {
        let dir = disk_dir();
        run(dir.path(), async move |storage, dir| {
            append(storage, records).await;
            rot(dir, 1);
            let read = storage
                .read(storage.open_log(&name(0)).expect("opens"), 0, 1)
                .await;
            assert!(matches!(read, Err(ReadError::Damaged { .. })), "{read:?}");
            append(storage, RECORDS - records).await;
        });
        assert_eq!(refused(dir.path()), 1);
    }
}

#[test]
fn accepting_a_loss_reads_everything() {
    let dir = written();
    rot(dir.path(), 1);
    Editor::lock(dir.path(), 1)
        .and_then(|it| it.accept_loss(Keep::Newest))
        .expect("accepts");
    assert!(!index(dir.path(), 1).exists() && index(dir.path(), 2).exists());
    run(dir.path(), async |storage, _| {
        let log = storage.open_log(&name(0)).expect("opens");
        assert_eq!(read_all(storage, log).await.len() as u64, RECORDS - 1);
    });
}

#[test]
fn missing_torn_and_misplaced_indexes_are_built_in_the_background() {
    let dir = written();
    let all = |dir: &Path| [1, 2, 3].map(|seq| std::fs::read(index(dir, seq)).ok());
    let good = all(dir.path());
    std::fs::rename(index(dir.path(), 1), index(dir.path(), 2)).expect("renames");
    for seq in [3, 99] {
        std::fs::write(index(dir.path(), seq), b"FXINDEX1").expect("writes");
    }
    run(dir.path(), async move |storage, dir| {
        until(|| all(dir) == good && storage.scrub_status().unindexed_segments == 0).await;
        assert!(storage.scrub_status().damaged_segments.is_empty() && !index(dir, 99).exists());
    });
}

#[test]
fn the_scrub_reports_an_index_that_contradicts_its_segment() {
    let dir = written();
    let mut bytes = std::fs::read(index(dir.path(), 1)).expect("reads");
    // Falsify the index's `newest_time_us`, and recompute its checksum so that the index still looks valid.
    bytes[48] ^= 2;
    bytes.truncate(bytes.len() - 4);
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    std::fs::write(index(dir.path(), 1), bytes).expect("writes");
    run(dir.path(), async |storage, dir| {
        until(|| {
            storage
                .scrub_status()
                .damaged_segments
                .concat()
                .contains("contradicts")
        })
        .await;
        assert!(!index(dir, 1).exists());
    });
    assert_eq!(refused(dir.path()), 0);
}

#[test]
fn indexes_follow_freeing_and_rewriting() {
    let dir = disk_dir();
    run(dir.path(), async |storage, dir| {
        let [log, kept] = [0, 1].map(|shard| storage.open_log(&name(shard)).expect("opens"));
        append(storage, 25).await;
        storage
            .append(Append::new(kept, 1, 1, [&[7; 50_000][..]; 2], 0))
            .expect("taken");
        outcomes(storage, 1).await;
        append(storage, 45).await;
        until(|| index(dir, 3).exists()).await;
        let len = || index(dir, 2).metadata().map_or(0, |it| it.len());
        let before = len();
        storage
            .control(log, ControlEvent::Base(45), 1, 0)
            .expect("taken");
        until(|| !index(dir, 1).exists() && (1..before).contains(&len())).await;
        assert!(storage.scrub_status().damaged_segments.is_empty());
    });
    rot(dir.path(), 2);
    run(dir.path(), async |storage, _| {
        let kept = storage.open_log(&name(1)).expect("opens");
        assert_eq!(
            storage.read(kept, 1, 1).await.expect("reads").next_offset,
            2
        );
        until(|| !storage.scrub_status().damaged_segments.is_empty()).await;
    });
}
