//! Regrouping segments by log on a real file system.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::common::{config, disk_dir, name, on_core, outcomes, payload, read_all, until};
use crate::loop_fs::{Kind, LoopFs};
use storage_uring::offline::Reader;
use storage_uring::{
    Append, ControlEvent, FaultEffect, FaultOp, FaultPlan, FaultRule, Storage, StorageConfig,
};

const SHARDS: u32 = 16;
/// A log whose large records spread the other logs' extents over a long segment.
const FILLER: u32 = SHARDS;

/// Writes `count` rounds of one small record for each shard and one record of `filler_bytes` for `FILLER`.
async fn rounds(storage: &Storage, count: u64, filler_bytes: usize) {
    rounds_at(storage, count, filler_bytes, 1_000).await;
}

async fn rounds_at(storage: &Storage, count: u64, filler_bytes: usize, time_us: u64) {
    let filler = vec![7; filler_bytes];
    for _ in 0..count {
        for shard in 0..=SHARDS {
            let log = storage.open_log(&name(shard)).expect("opens");
            let small = payload(shard, storage.tail(log));
            let record = if shard == FILLER { &filler } else { &small };
            let records = [&record[..]].into_iter();
            storage
                .append(Append::new(log, 1, time_us, records, 0))
                .expect("appends");
        }
        outcomes(storage, SHARDS as usize + 1).await;
    }
}

async fn assert_whole(storage: &Storage, count: u64) {
    for shard in 0..SHARDS {
        let log = storage.open_log(&name(shard)).expect("opens");
        let expected: Vec<_> = (0..count).map(|it| payload(shard, it)).collect();
        assert!(read_all(storage, log).await == expected, "shard {shard}");
    }
}

fn assert_opens_whole(settings: StorageConfig, count: u64) {
    let report = Reader::open(&settings.dir, 1).expect("opens").verify();
    assert!(report.is_clean(), "{report:?}");
    on_core(settings, move |storage| async move {
        assert_eq!(storage.recovery_report().damages, []);
        assert_whole(&storage, count).await;
        storage.close().await.expect("closes");
    });
}

fn first_segment(dir: &Path) -> std::fs::Metadata {
    let file = dir.join("core-log/0/seg-0000000000000001.fxl");
    file.metadata().expect("exists")
}

/// The segment is longer than 16 MiB, the most that regrouping sorts by log at once.
#[test]
fn a_long_segment_is_read_whole_after_regrouping_a_start_and_shrinking() {
    const ROUNDS: u64 = 1800;
    let dir = disk_dir();
    let settings = StorageConfig {
        segment_bytes: 20 << 20,
        recent_bytes: 0,
        ..config(dir.path())
    };
    let rewritten = |storage: &Storage| storage.stats().machine.segments_rewritten;
    on_core(settings.clone(), move |storage| async move {
        rounds(&storage, ROUNDS, 1000).await;
        storage.regroup_after(Some(Duration::ZERO));
        until("the segment is regrouped", || rewritten(&storage) == 1).await;
        assert_whole(&storage, ROUNDS).await;
        let is_indexed = || storage.scrub_status().unindexed_segments == 0;
        until("it has an index", is_indexed).await;
        assert_eq!(storage.scrub_status().damaged_segments, [""; 0]);
        storage.close().await.expect("closes");
    });
    assert_opens_whole(settings.clone(), ROUNDS);
    let path = dir.path().to_owned();
    on_core(settings, move |storage| async move {
        let before = first_segment(&path).len();
        for shard in 2..=SHARDS {
            let log = storage.open_log(&name(shard)).expect("opens");
            let trim = ControlEvent::Base(ROUNDS);
            storage.control(log, trim, 1_000, 0).expect("trims");
        }
        outcomes(&storage, SHARDS as usize - 1).await;
        let has_shrunk = || first_segment(&path).len() < before / 4 && rewritten(&storage) > 0;
        until("the segment shrinks", has_shrunk).await;
        let log = storage.open_log(&name(1)).expect("opens");
        let expected: Vec<_> = (0..ROUNDS).map(|it| payload(1, it)).collect();
        assert!(read_all(&storage, log).await == expected);
        storage.close().await.expect("closes");
    });
}

#[test]
fn a_young_segment_is_regrouped_for_its_readers_and_then_costs_them_little() {
    const ROUNDS: u64 = 1200;
    let dir = disk_dir();
    let settings = StorageConfig {
        segment_bytes: 32 << 20,
        recent_bytes: 0,
        ..config(dir.path())
    };
    on_core(settings.clone(), async move |storage| {
        storage.regroup_after(Some(Duration::from_hours(1)));
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_us = now.expect("a time").as_micros() as u64;
        rounds_at(&storage, ROUNDS, 12_000, now_us).await;
        let machine = || storage.stats().machine;
        assert_eq!(machine().segments_demanded, 0);

        assert_whole(&storage, ROUNDS).await;
        assert_eq!(machine().segments_demanded, 1);
        until("it is regrouped", || machine().segments_rewritten == 1).await;
        assert_whole(&storage, ROUNDS).await;
        let before = storage.stats().reads;
        let log = storage.open_log(&name(3)).expect("opens");
        read_all(&storage, log).await;
        let reads = storage.stats().reads - before;
        assert!(reads < ROUNDS / 50, "{reads} reads");
        storage.close().await.expect("closes");
    });
    assert_opens_whole(settings, ROUNDS);
}

#[test_host::needs(mounts)]
#[test]
fn a_power_cut_at_any_step_of_regrouping_loses_nothing() {
    const ROUNDS: u64 = 120;
    let disk = LoopFs::make(Kind::Ext4, 32 << 20, 512);
    let data = disk.at.join("data");
    on_core(config(&data), |storage| async move {
        rounds(&storage, ROUNDS, 0).await;
        storage.close().await.expect("closes");
    });
    // Delay the syncs of the rewritten file and of the directory, so that the test can cut the power before each.
    let pause = |op| FaultRule {
        op,
        nth: 1,
        count: u64::from(u32::MAX),
        effect: FaultEffect::DelayMs(1500),
    };
    let rules = [FaultOp::SyncRewritten, FaultOp::SyncDirectory].map(pause);
    let settings = StorageConfig {
        faults: Some(FaultPlan {
            rules: rules.into(),
        }),
        ..config(&data)
    };
    let (left, _disk) = on_core(settings, move |storage| async move {
        let (dir, old) = (data.join("core-log/0"), first_segment(&data).ino());
        let new = dir.join("rewrite-0000000000000001.fxs");
        let is_written = || new.metadata().is_ok_and(|it| it.len() > 4096);
        let is_renamed = || first_segment(&data).ino() != old;
        let is_done = || storage.stats().machine.segments_rewritten > 0;
        let steps: [&dyn Fn() -> bool; 3] = [&is_written, &is_renamed, &is_done];
        storage.regroup_after(Some(Duration::ZERO));
        let mut left = Vec::new();
        for step in steps {
            until("the next step", step).await;
            left.push(disk.power_cut(Kind::Ext4, 512));
            // Cut the power again after a directory sync: the file system may make directory changes durable at any
            // time.
            let synced = std::fs::File::open(&dir).and_then(|it| it.sync_all());
            synced.expect("syncs");
            left.push(disk.power_cut(Kind::Ext4, 512));
        }
        storage.close().await.expect("closes");
        (left, disk)
    });
    for disk in left {
        assert_opens_whole(config(&disk.at.join("data")), ROUNDS);
    }
}
