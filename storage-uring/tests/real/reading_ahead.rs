//! Read-ahead: sequential readers use it, and it stays correct after every change to the log.

use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::task::{Context, Waker};

use storage_uring::{Append, ControlEvent, LogRef, Storage, StorageConfig};

use crate::common::{config, disk_dir, name, on_core, outcomes};

const RECORD_BYTES: usize = 1000;
const READ_BYTES: usize = 256 << 10;

/// A configuration that keeps no records in memory, with segments large enough for several reads.
fn cold(dir: &Path) -> StorageConfig {
    StorageConfig {
        segment_bytes: 4 << 20,
        recent_bytes: 0,
        ..config(dir)
    }
}

fn record(version: u8, offset: u64) -> Vec<u8> {
    let mut bytes = vec![version; RECORD_BYTES];
    bytes[..8].copy_from_slice(&offset.to_le_bytes());
    bytes
}

async fn append(storage: &Storage, log: LogRef, version: u8, count: u64) {
    let tail = storage.tail(log);
    let records: Vec<Vec<u8>> = (tail..tail + count)
        .map(|offset| record(version, offset))
        .collect();
    for batch in records.chunks(64) {
        let batch = batch.iter().map(Vec::as_slice);
        storage
            .append(Append::new(log, 1, 1, batch, 0))
            .expect("is taken");
        storage.kick();
        outcomes(storage, 1).await;
    }
}

/// Reads and checks records from `from` on, in at most `reads` reads. Returns the next offset.
async fn read_on(
    storage: &Storage,
    log: LogRef,
    mut from: u64,
    reads: usize,
    version_at: impl Fn(u64) -> u8,
) -> u64 {
    for _ in 0..reads {
        if from == storage.durable_tail(log) {
            break;
        }
        let batch = storage.read(log, from, READ_BYTES).await.expect("reads");
        assert_eq!(batch.first_offset, from);
        assert!(batch.next_offset > from, "a read moves on");
        for (offset, bytes) in (from..).zip(&batch.records) {
            assert_eq!(bytes[..], record(version_at(offset), offset), "{offset}");
        }
        from = batch.next_offset;
    }
    from
}

#[test]
fn sequential_reads_use_read_ahead_and_a_single_read_starts_none() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        append(&storage, log, 1, 6000).await;
        for from in [0, 4000, 1000] {
            read_on(&storage, log, from, 1, |_| 1).await;
        }
        assert_eq!(storage.stats().reads_ahead, 0);
        let before = storage.stats().reads;
        let end = read_on(&storage, log, 0, usize::MAX, |_| 1).await;
        assert_eq!(end, 6000);
        let after = storage.stats();
        assert!(after.reads_ahead > 5, "{} were used", after.reads_ahead);
        // Nothing is read twice: 6 MB need about 30 disk reads of 200 KiB, and a few more at segment ends.
        assert!(after.reads - before < 60, "{} reads", after.reads - before);
        storage.close().await.expect("closes");
    });
}

#[test]
fn large_records_are_read_only_one_ahead() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let (log, record) = (storage.open_log(&name(0)).expect("opens"), vec![7; 1 << 20]);
        for _ in 0..12 {
            let batch = std::iter::once(&record[..]);
            storage
                .append(Append::new(log, 1, 1, batch, 0))
                .expect("is taken");
            storage.kick();
            outcomes(&storage, 1).await;
        }
        for from in 0..2 {
            storage.read(log, from, READ_BYTES).await.expect("reads");
        }
        while storage.stats().active_reads > 0 {
            shard_executor::rt::sleep(std::time::Duration::from_millis(1)).await;
        }
        assert_eq!(storage.stats().read_bytes >> 20, 3);
        storage.close().await.expect("closes");
    });
}

#[test]
fn what_was_cut_meanwhile_is_never_handed_out() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        append(&storage, log, 1, 3000).await;
        // The second read starts a read-ahead for the third. Those records are then truncated and replaced.
        let at = read_on(&storage, log, 0, 2, |_| 1).await;
        storage
            .control(log, ControlEvent::Truncate(at + 10), 1, 0)
            .expect("is taken");
        storage.kick();
        outcomes(&storage, 1).await;
        append(&storage, log, 2, 1000).await;
        let end = read_on(&storage, log, at, usize::MAX, |offset| {
            if offset < at + 10 { 1 } else { 2 }
        })
        .await;
        assert_eq!(end, at + 1010);
        // Several readers at once, each from its own offset.
        let mut places = [0u64, 100, 500, 700];
        while places.iter().any(|at| *at < end) {
            for place in &mut places {
                *place = read_on(&storage, log, *place, 1, |offset| {
                    if offset < at + 10 { 1 } else { 2 }
                })
                .await;
            }
        }
        // Start a read-ahead and never read its records: `close` must still return.
        read_on(&storage, log, 0, 2, |_| 1).await;
        storage.close().await.expect("closes");
    });
    // Reopening shows that the abandoned read-ahead does not keep the directory locked.
    on_core(cold(dir.path()), |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        assert!(storage.durable_tail(log) > 1000);
        storage.close().await.expect("closes");
    });
}

#[test]
fn a_read_over_a_cut_gives_nothing_that_was_cut() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        append(&storage, log, 1, 200).await;
        for is_refilled in [true, false] {
            // Start a read and leave it pending across the truncation.
            let mut read = pin!(storage.read(log, 150, READ_BYTES));
            let mut context = Context::from_waker(Waker::noop());
            assert!(read.as_mut().poll(&mut context).is_pending());
            storage
                .control(log, ControlEvent::Truncate(100), 1, 0)
                .expect("is taken");
            if is_refilled {
                outcomes(&storage, 1).await;
                append(&storage, log, 2, 100).await;
            }
            let batch = read.await.expect("reads");
            assert_eq!(batch.records.is_empty(), !is_refilled);
            for (offset, bytes) in (150..).zip(&batch.records) {
                assert_eq!(bytes[..], record(2, offset), "{offset}");
            }
        }
        storage.close().await.expect("closes");
    });
}

#[test]
fn readers_that_share_blocks_see_what_is_written_behind_them() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let logs = [0, 1].map(|shard| storage.open_log(&name(shard)).expect("opens"));
        // Each read covers blocks beyond the end of the log, which the next append fills.
        for offset in 0..20 {
            for (version, log) in (1..).zip(logs) {
                append(&storage, log, version, 1).await;
                let end = read_on(&storage, log, offset, 1, |_| version).await;
                assert_eq!(end, offset + 1);
            }
        }
        assert_eq!(storage.stats().reads, 40, "none was repeated");
        storage.close().await.expect("closes");
    });
}

#[test]
fn a_reader_that_is_not_polled_holds_no_other_up_for_good() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let logs = [0, 1].map(|shard| storage.open_log(&name(shard)).expect("opens"));
        for _ in 0..50 {
            append(&storage, logs[0], 1, 1).await;
            append(&storage, logs[1], 2, 1).await;
        }
        read_on(&storage, logs[1], 49, 1, |_| 2).await;
        let mut stalled = pin!(storage.read(logs[0], 0, READ_BYTES));
        let mut context = Context::from_waker(Waker::noop());
        assert!(stalled.as_mut().poll(&mut context).is_pending());
        assert_eq!(read_on(&storage, logs[1], 0, 9, |_| 2).await, 50);
        assert!(!stalled.await.expect("reads").records.is_empty());
        storage.close().await.expect("closes");
    });
}

#[test]
fn the_rest_of_an_answer_does_not_outlive_a_cut() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        append(&storage, log, 1, 20).await;
        read_on(&storage, log, 0, 1, |_| 1).await;
        let reads = storage.stats().reads;
        assert_eq!(read_on(&storage, log, 5, 1, |_| 1).await, 20);
        assert_eq!(storage.stats().reads, reads);
        storage
            .control(log, ControlEvent::Truncate(10), 1, 0)
            .expect("is taken");
        outcomes(&storage, 1).await;
        append(&storage, log, 2, 10).await;
        read_on(&storage, log, 5, 2, |offset| 1 + u8::from(offset >= 10)).await;
        storage.close().await.expect("closes");
    });
}
