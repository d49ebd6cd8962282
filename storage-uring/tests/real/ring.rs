//! Tests that appends complete although the io_uring is full, the kernel refuses submissions, or a file opens slowly.

use shard_executor::rt::{spawn_local, yield_now};
use storage_uring::{Append, FaultEffect, FaultOp, Storage, StorageConfig};

use crate::common::{config, disk_dir, name, on_core, outcomes, read_all};
use crate::faults::plan;

async fn commit(storage: &Storage, shard: u32) {
    let log = storage.open_log(&name(shard)).expect("opens");
    storage
        .append(Append::new(log, 1, 1, [&[7; 50_000][..]], 0))
        .expect("is taken");
    assert_eq!(outcomes(storage, 1).await[0].result, Ok(()));
}

#[test]
fn a_submission_refused_with_eagain_is_repeated() {
    let dir = disk_dir();
    let faults = plan(FaultOp::Submit, 1, 5, FaultEffect::Error(libc::EAGAIN));
    on_core(
        StorageConfig {
            faults,
            ..config(dir.path())
        },
        async |storage| commit(&storage, 0).await,
    );
}

#[test]
fn a_commit_of_more_writes_than_the_queue_depth_completes() {
    let dir = disk_dir();
    let settings = StorageConfig {
        queue_depth: 2,
        max_transfer_bytes: 4096,
        ..config(dir.path())
    };
    on_core(settings, async |storage| {
        assert_eq!(storage.queue_depth(), 2);
        commit(&storage, 0).await;
    });
}

#[test]
fn a_slow_open_does_not_hold_up_the_core() {
    let dir = disk_dir();
    on_core(config(dir.path()), async |storage| {
        commit(&storage, 0).await
    });
    let faults = plan(FaultOp::Open, 1, 1, FaultEffect::DelayMs(10_000));
    on_core(
        StorageConfig {
            faults,
            ..config(dir.path())
        },
        async |storage| {
            let (reader, log) = (storage.clone(), storage.open_log(&name(0)).expect("opens"));
            let read = spawn_local(async move { read_all(&reader, log).await });
            yield_now().await;
            commit(&storage, 1).await;
            let stats = storage.stats();
            assert_eq!(
                (stats.active_reads, stats.reads),
                (1, 0),
                "the read still waits for its file"
            );
            assert_eq!(read.await.len(), 1);
        },
    );
}
