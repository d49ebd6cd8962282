//! What the disk is asked for when the records of a log lie far apart, among those of other logs.

use std::collections::VecDeque;
use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::task::{Context, Waker};

use storage_uring::{Append, ControlEvent, LogRef, ReadBatch, Storage, StorageConfig};

use crate::common::{config, disk_dir, name, on_core, outcomes};

const RECORD_BYTES: usize = 300;
const READ_BYTES: usize = 1 << 20;

/// A configuration that keeps no records in memory, with segments larger than the cache of disk blocks.
fn cold(dir: &Path) -> StorageConfig {
    StorageConfig {
        segment_bytes: 64 << 20,
        commit_max_bytes: 1 << 20,
        max_queued_bytes: 8 << 20,
        max_transfer_bytes: 1 << 20,
        recent_bytes: 0,
        queue_depth: 256,
        ..config(dir)
    }
}

fn record(log: LogRef, offset: u64, version: u8) -> Vec<u8> {
    let mut bytes = vec![version; RECORD_BYTES];
    bytes[..8].copy_from_slice(&offset.to_le_bytes());
    bytes[8..16].copy_from_slice(&(log.index() as u64).to_le_bytes());
    bytes
}

fn open(storage: &Storage, shards: u32) -> Vec<LogRef> {
    let open = |shard| storage.open_log(&name(shard)).expect("opens");
    (0..shards).map(open).collect()
}

/// Appends one record to each log in turn, so that every record is an extent.
async fn fill(storage: &Storage, logs: &[LogRef], records: u64, version: u8) {
    for _ in 0..records {
        for &log in logs {
            let bytes = record(log, storage.tail(log), version);
            let batch = std::iter::once(&bytes[..]);
            storage
                .append(Append::new(log, 1, 1, batch, 0))
                .expect("is taken");
        }
        storage.kick();
        outcomes(storage, logs.len()).await;
    }
}

fn check(log: LogRef, batch: &ReadBatch, version_at: impl Fn(u64) -> u8) {
    assert!(!batch.records.is_empty(), "a read moves on");
    for (offset, bytes) in (batch.first_offset..).zip(&batch.records) {
        assert_eq!(bytes[..], record(log, offset, version_at(offset)));
    }
}

#[test]
fn one_record_costs_one_disk_read() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let logs = open(&storage, 64);
        fill(&storage, &logs, 150, 1).await;
        for offset in [0, 140, 64, 7, 149] {
            let before = storage.stats();
            let batch = storage.read(logs[5], offset, 1).await.expect("reads");
            check(logs[5], &batch, |_| 1);
            let after = storage.stats();
            assert_eq!(after.reads - before.reads, 1, "at {offset}");
            assert!(after.read_bytes - before.read_bytes <= 8192);
        }
        storage.close().await.expect("closes");
    });
}

#[test]
fn the_reads_of_one_log_are_in_flight_together_in_half_of_the_ring() {
    for (queue_depth, together) in [(256, 128), (32, 16), (1, 1)] {
        let dir = disk_dir();
        let config = StorageConfig {
            queue_depth,
            ..cold(dir.path())
        };
        on_core(config, move |storage| async move {
            let logs = open(&storage, 64);
            fill(&storage, &logs, 200, 1).await;
            // This opens the segment's file, which a read would wait for.
            storage.read(logs[5], 199, 1).await.expect("reads");
            let before = storage.stats().reads;
            let batch = {
                let mut read = pin!(storage.read(logs[5], 0, READ_BYTES));
                let mut nobody = Context::from_waker(Waker::noop());
                assert!(read.as_mut().poll(&mut nobody).is_pending());
                assert_eq!(storage.stats().reads - before, together);
                read.await.expect("reads")
            };
            assert_eq!(batch.next_offset, 200);
            let waits = storage.stats().waits;
            assert!(!(waits.depth + waits.device).is_zero(), "the others waited");
            check(logs[5], &batch, |_| 1);
            storage.close().await.expect("closes");
        });
    }
}

#[test]
fn readers_that_take_turns_read_a_segment_about_once() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let logs = open(&storage, 1024);
        fill(&storage, &logs, 100, 1).await;
        let written = storage.stats().machine.committed_bytes;
        assert!(written > 32 << 20, "twice what the cache holds");
        // Neighbours in the queue of readers are no neighbours on the disk.
        let shuffled = (0..logs.len()).map(|at| (logs[at * 389 % logs.len()], 0));
        let mut readers = VecDeque::from_iter(shuffled);
        while let Some((log, from)) = readers.pop_front() {
            let batch = storage.read(log, from, READ_BYTES).await.expect("reads");
            check(log, &batch, |_| 1);
            if batch.next_offset < storage.durable_tail(log) {
                readers.push_back((log, batch.next_offset));
            }
        }
        let read = storage.stats().read_bytes;
        assert!(read < 2 * written, "{read} bytes were read of {written}");
        storage.close().await.expect("closes");
    });
}

#[test]
fn truncated_records_are_not_read_from_their_old_locations() {
    let dir = disk_dir();
    on_core(cold(dir.path()), |storage| async move {
        let logs = open(&storage, 64);
        fill(&storage, &logs, 100, 1).await;
        let (log, cut) = (logs[5], 64);
        let truncate = ControlEvent::Truncate(cut);
        storage.control(log, truncate, 1, 0).expect("is taken");
        storage.kick();
        outcomes(&storage, 1).await;
        fill(&storage, &logs, 100, 2).await;
        for from in [0, cut - 1, cut, 99, cut + 99] {
            let batch = storage.read(log, from, READ_BYTES).await.expect("reads");
            assert_eq!(batch.first_offset, from);
            check(log, &batch, |offset| if offset < cut { 1 } else { 2 });
        }
        storage.close().await.expect("closes");
    });
}
