//! Tests the storage on small loop-mounted file systems: records of awkward sizes are read back, a full disk refuses
//! writes but serves reads and recovers, and a read-only disk is reported at start. Also tests running out of
//! descriptors.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use shard_executor::rt::{CoreSpec, spawn_core};
use storage_uring::datadir::Layout;
use storage_uring::{
    Append, AppendError, CommitError, ControlEvent, LogRef, ReadError, ReserveUse, Storage,
    StorageConfig, StorageError,
};

use crate::common::{
    PATIENCE, config, disk_dir, name, on_core, outcomes, read_all, recovered, until,
};
use crate::loop_fs::{Kind, LoopFs};

const SIZES: [usize; 9] = [0, 1, 511, 4095, 4096, 4097, 65_537, 1 << 20, 16 << 20];

fn record(number: usize, size: usize) -> Vec<u8> {
    (0..size)
        .map(|at| (at * 31 + number * 7 + 1) as u8)
        .collect()
}

fn sizes_come_back(kind: Kind, sector: u32) {
    let disk = LoopFs::make(kind, 400 << 20, sector);
    let mut settings = config(&disk.at.join("data"));
    settings.segment_bytes = 64 << 20;
    settings.max_queued_bytes = 64 << 20;
    settings.prewritten_segments = 1;
    settings.recent_bytes = 0;
    for start in 0..2 {
        on_core(settings.clone(), move |storage| async move {
            let log = storage.open_log(&name(0)).expect("opens");
            if start == 0 {
                for (number, size) in SIZES.iter().enumerate() {
                    let record = record(number, *size);
                    storage
                        .append(Append::new(log, 1, 1, [record.as_slice()], 0))
                        .expect("appends");
                    storage.kick();
                }
                let done = outcomes(&storage, SIZES.len()).await;
                assert!(done.iter().all(|done| done.result.is_ok()));
            }
            let all = read_all(&storage, log).await;
            assert_eq!(all.iter().map(Vec::len).collect::<Vec<_>>(), SIZES);
            assert!(
                all.iter()
                    .enumerate()
                    .all(|(number, found)| *found == record(number, found.len()))
            );
            storage.close().await.expect("closes");
        });
    }
}

#[test_host::needs(mounts)]
#[test]
fn awkward_sizes_on_ext4_with_large_sectors() {
    sizes_come_back(Kind::Ext4, 4096);
}

#[test_host::needs(mounts, xfs)]
#[test]
fn awkward_sizes_on_xfs_with_large_sectors() {
    sizes_come_back(Kind::Xfs, 4096);
}

// -- a full disk --

const RECORD_BYTES: usize = 100 << 10;

fn numbered(number: u64) -> Vec<u8> {
    let mut bytes = vec![(number % 251) as u8; RECORD_BYTES];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// Appends one record and waits for its completion. Returns false if the disk is full.
async fn appended(storage: &Storage, log: LogRef, number: u64) -> bool {
    let record = numbered(number);
    let taken = storage.append(Append::new(log, 1, 1, [record.as_slice()], number));
    match taken {
        Ok(_) => {
            storage.kick();
            match outcomes(storage, 1).await[0].result {
                Ok(()) => true,
                Err(CommitError::DiskFull) => false,
                Err(error) => panic!("{error}"),
            }
        }
        Err(AppendError::DiskFull) => false,
        Err(error) => panic!("{error}"),
    }
}

async fn check_held(storage: &Storage, log: LogRef) {
    let base = storage.base(log);
    let all = read_all(storage, log).await;
    assert_eq!(all.len() as u64, storage.tail(log) - base);
    for (offset, record) in (base..).zip(&all) {
        assert!(*record == numbered(offset), "offset {offset}");
    }
}

async fn fill(storage: &Storage, log: LogRef) -> u64 {
    let mut stored = 0;
    while appended(storage, log, storage.tail(log)).await {
        stored += 1;
        assert!(stored < 2000, "a small disk is never full");
    }
    for _ in 0..3 {
        assert!(
            !appended(storage, log, storage.tail(log)).await,
            "full is full"
        );
    }
    assert!(storage.failure().is_none(), "a full disk is no failure");
    check_held(storage, log).await;
    stored
}

/// Trims all but the log's last five records, and waits until appends succeed again.
async fn drain(storage: &Storage, log: LogRef) {
    let to = storage.tail(log) - 5;
    storage
        .control(log, ControlEvent::Base(to), 1, 0)
        .expect("is taken while full");
    storage.kick();
    assert_eq!(outcomes(storage, 1).await[0].result, Ok(()));
    assert_eq!(storage.base(log), to);
    assert!(matches!(
        storage.read(log, to - 1, 100).await,
        Err(ReadError::Trimmed { .. })
    ));
    let asked = Instant::now();
    while !appended(storage, log, storage.tail(log)).await {
        assert!(asked.elapsed() < PATIENCE, "no space comes back");
        shard_executor::rt::sleep(Duration::from_millis(20)).await;
    }
    check_held(storage, log).await;
}

fn small_settings(dir: &Path) -> StorageConfig {
    StorageConfig {
        prewritten_segments: 1,
        reserve_bytes: 2 << 20,
        low_space_bytes: 12 << 20,
        ..config(dir)
    }
}

#[test_host::needs(mounts)]
#[test]
fn a_small_disk_is_filled_and_drained_three_times() {
    let disk = LoopFs::make(Kind::Ext4, 64 << 20, 512);
    let settings = small_settings(&disk.at.join("data"));
    for round in 0..3 {
        let filled = on_core(settings.clone(), move |storage| async move {
            let log = storage.open_log(&name(0)).expect("opens");
            let stored = fill(&storage, log).await;
            // The helper thread that prepares segments sets `low_space`, possibly after the first append was refused.
            let full = Instant::now();
            while !storage.stats().low_space {
                assert!(full.elapsed() < PATIENCE, "no warning");
                shard_executor::rt::sleep(Duration::from_millis(20)).await;
            }
            storage.close().await.expect("closes");
            stored
        });
        // A restart on the full disk succeeds and serves reads.
        on_core(settings.clone(), |storage| async move {
            let report = storage.recovery_report();
            assert!(report.damages.is_empty(), "{report:?}");
            let log = storage.open_log(&name(0)).expect("opens");
            check_held(&storage, log).await;
            drain(&storage, log).await;
            // Appends go on as soon as one file is reused, when the disk is still nearly full.
            until("the rest is freed", || storage.stats().segments < 5).await;
            storage.close().await.expect("closes");
        });
        println!("round {round}: {filled} records until full");
        assert!(
            filled > 100,
            "round {round}: only {filled} records until full"
        );
    }
}

/// Every segment of the full disk holds a few records of the untrimmed log `kept`, so no segment can simply be deleted.
/// Only rewrites can free space, and they must write into the reserve.
#[test_host::needs(mounts)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn a_full_disk_is_drained_though_every_segment_holds_something() {
    const KEPT_EVERY: u64 = 8;
    let disk = LoopFs::make(Kind::Ext4, 64 << 20, 512);
    let settings = small_settings(&disk.at.join("data"));
    on_core(settings, move |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        let kept = storage.open_log(&name(1)).expect("opens");
        let mut filled = Vec::new();
        for _ in 0..3 {
            let mut stored = 0;
            while appended(&storage, log, storage.tail(log)).await {
                stored += 1;
                assert!(stored < 2000, "a small disk is never full");
                if stored % KEPT_EVERY == 0 && !appended(&storage, kept, storage.tail(kept)).await {
                    break;
                }
            }
            filled.push(stored);
            drain(&storage, log).await;
            // Wait until all segments total at most twice the size of `kept`, plus 6 MiB for the newest segments.
            let bound = 2 * storage.tail(kept) * RECORD_BYTES as u64 + (6 << 20);
            let asked = Instant::now();
            while storage.stats().segment_bytes > bound {
                let stats = storage.stats();
                assert!(asked.elapsed() < PATIENCE, "{bound}: {stats:?}");
                shard_executor::rt::sleep(Duration::from_millis(20)).await;
            }
            check_held(&storage, kept).await;
        }
        assert!(storage.tail(kept) > 10, "{}", storage.tail(kept));
        let stats = storage.stats();
        assert!(stats.machine.segments_rewritten > 10, "{stats:?}");
        // Rewrites free the space around the records of `kept`, so each later fill of the disk stores over a quarter as
        // much as the first.
        let least = filled[0] / 4;
        assert!(filled[1..].iter().all(|it| *it > least), "{filled:?}");
        storage.close().await.expect("closes");
    });
    let first = storage_uring::recover(&disk.at.join("data"), 1).expect("recovers");
    assert!(first.report().damages.is_empty(), "{:?}", first.report());
}

/// Takes every block that is left, as another program would.
fn take_last_block(dir: &Path) {
    let path = dir.join("other");
    let mut file = std::fs::File::options()
        .create(true)
        .append(true)
        .open(path)
        .expect("opens");
    for bytes in [1 << 20, 4096, 512] {
        while std::io::Write::write_all(&mut file, &vec![1; bytes]).is_ok() {}
        file.sync_all().expect("syncs");
    }
}

#[test_host::needs(mounts)]
#[test]
fn a_trim_frees_space_on_a_disk_without_a_free_block() {
    for needs_rewrites in [false, true] {
        let disk = LoopFs::make(Kind::Ext4, 32 << 20, 512);
        let root = disk.at.clone();
        on_core(small_settings(&root.join("data")), async move |storage| {
            let [log, kept] = [0, 1].map(|shard| storage.open_log(&name(shard)).expect("opens"));
            for number in 0..90 {
                assert!(appended(&storage, log, number).await);
                if needs_rewrites && number % 6 == 0 {
                    assert!(appended(&storage, kept, number / 6).await);
                }
            }
            until("a spare", || storage.stats().spare_segments > 0).await;
            take_last_block(&root);
            storage
                .control(log, ControlEvent::Base(90), 1, 0)
                .expect("is taken");
            until("free space", || {
                let stats = storage.stats();
                assert_eq!(stats.free_failures, 0);
                stats.segment_bytes < 4 << 20
            })
            .await;
            check_held(&storage, kept).await;
            storage.close().await.expect("closes");
        });
        assert_eq!(recovered(&disk.at.join("data"), 1).report().damages, []);
    }
}

#[test_host::needs(mounts)]
#[test]
fn the_directory_of_a_former_core_is_swept_once_there_is_space_again() {
    let disk = LoopFs::make(Kind::Ext4, 32 << 20, 512);
    let (root, data) = (disk.at.clone(), disk.at.join("data"));
    let former = StorageConfig {
        core_index: 1,
        core_count: 2,
        ..small_settings(&data)
    };
    on_core(former, async |storage| {
        let log = storage.open_log(&name(0)).expect("opens");
        for number in 0..40 {
            assert!(appended(&storage, log, number).await);
        }
        storage.close().await.expect("closes");
    });
    let recovered = recovered(&data, 1);
    let small = (1..=16).map(|number| format!("reserve-{number}.spare"));
    for held in small.chain(["reserve.spare", "spare-kept.fxs"].map(String::from)) {
        drop(std::fs::remove_file(data.join("core-log/1").join(held)));
    }
    std::fs::create_dir_all(data.join("core-log/0")).expect("creates");
    take_last_block(&root);
    let core = spawn_core(CoreSpec::new(0), async move || {
        let opened = Storage::open(small_settings(&data), recovered).await;
        let storage = opened.expect("opens");
        let log = storage.open_log(&name(0)).expect("opens");
        // Lets the sweep find that it cannot create a segment.
        shard_executor::rt::sleep(Duration::from_secs(1)).await;
        std::fs::remove_file(root.join("other")).expect("removes");
        until("a segment", || storage.stats().ready_segments > 0).await;
        let trim = ControlEvent::Base(40);
        storage.control(log, trim, 1, 0).expect("is taken");
        let layout = Layout::new(&data);
        until("freed segments", || {
            layout.segments(1).expect("lists").len() < 3
        })
        .await;
        storage.close().await.expect("closes");
    });
    core.expect("starts").join().expect("runs");
}

#[test_host::needs(mounts)]
#[test]
fn indexes_are_written_once_there_is_space_again() {
    let disk = LoopFs::make(Kind::Ext4, 32 << 20, 512);
    let settings = StorageConfig {
        reserve_bytes: 0,
        ..small_settings(&disk.at.join("data"))
    };
    // Room for segments, but less than an index has to leave.
    let filler = disk.fill(3 << 20);
    on_core(settings.clone(), async |storage| {
        let log = storage.open_log(&name(0)).expect("opens");
        assert!(appended(&storage, log, 0).await);
        storage.close().await.expect("closes");
    });
    on_core(settings, async move |storage| {
        until("a scrub", || storage.scrub_status().bytes > 0).await;
        // Lets the scrub find that its index does not fit.
        shard_executor::rt::sleep(Duration::from_secs(1)).await;
        assert_eq!(storage.scrub_status().unindexed_segments, 1);
        std::fs::remove_file(filler).expect("removes");
        until("an index", || {
            storage.scrub_status().unindexed_segments == 0
        })
        .await;
        storage.close().await.expect("closes");
    });
}

#[test_host::needs(mounts)]
#[test]
fn writes_resume_when_another_file_frees_space() {
    let disk = LoopFs::make(Kind::Ext4, 64 << 20, 512);
    let filler = disk.fill(16 << 20);
    on_core(
        small_settings(&disk.at.join("data")),
        move |storage| async move {
            let log = storage.open_log(&name(0)).expect("opens");
            fill(&storage, log).await;
            std::fs::remove_file(filler).expect("removes");
            let asked = Instant::now();
            while !appended(&storage, log, storage.tail(log)).await {
                assert!(asked.elapsed() < PATIENCE, "no space comes back");
                shard_executor::rt::sleep(Duration::from_millis(20)).await;
            }
            check_held(&storage, log).await;
            storage.close().await.expect("closes");
        },
    );
}

#[test_host::needs(mounts)]
#[test]
fn a_read_only_file_system_is_named_and_nothing_is_changed() {
    let disk = LoopFs::make(Kind::Ext4, 64 << 20, 512);
    let data = disk.at.join("data");
    on_core(small_settings(&data), |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        assert!(appended(&storage, log, 0).await);
    });
    disk.make_read_only();
    let refused = storage_uring::recover(&data, 1)
        .map(drop)
        .expect_err("cannot write");
    let StorageError::Io { path, source, .. } = &refused else {
        panic!("{refused}");
    };
    assert_eq!(source.raw_os_error(), Some(libc::EROFS), "{refused}");
    assert!(path.starts_with(&data), "{refused}");
    // The offline reader works on a read-only file system.
    let mut reader = storage_uring::offline::Reader::open(&data, 1).expect("opens");
    assert_eq!(reader.verify().records, 1);
}

#[test]
fn a_missing_directory_is_made_and_one_that_cannot_be_is_named() {
    let dir = disk_dir();
    let deep = dir.path().join("a/b/c");
    drop(storage_uring::recover(&deep, 1).expect("makes it"));
    let file = dir.path().join("file");
    std::fs::write(&file, b"x").expect("writes");
    for bad in [file.clone(), file.join("below")] {
        let refused = storage_uring::recover(&bad, 1)
            .map(drop)
            .expect_err("is no directory");
        assert!(
            refused.to_string().contains(&*file.to_string_lossy()),
            "{refused}"
        );
    }
}

// -- file descriptors --

const DIR: &str = "FELIX_TEST_DESCRIPTORS_DIR";
/// A descriptor limit that suffices for any number of segments. It covers the standard streams, the data directory's
/// lock, the io_uring instances, and the 64 most recently read segments, which stay open.
const FEW: u64 = 110;

fn limit_descriptors(to: u64) {
    let limit = libc::rlimit {
        rlim_cur: to,
        rlim_max: 4096,
    };
    // SAFETY: the pointer is to a live value for the length of the call.
    assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) }, 0);
}

/// The child process of `more_segments_than_descriptors_are_recovered_and_running_out_heals`.
#[test]
fn process_with_few_descriptors() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let settings = many_segments(Path::new(&dir));
    limit_descriptors(FEW);
    on_core(settings, |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        check_held(&storage, log).await;
        // With no descriptors left, appends and disk reads fail, but the storage does not enter its failed state.
        limit_descriptors(3);
        while appended(&storage, log, storage.tail(log)).await {}
        assert!(matches!(
            storage.read(log, 0, 100).await,
            Err(ReadError::Io(_))
        ));
        assert!(storage.failure().is_none());
        limit_descriptors(FEW);
        let asked = Instant::now();
        while !appended(&storage, log, storage.tail(log)).await {
            assert!(asked.elapsed() < PATIENCE, "it does not heal");
            shard_executor::rt::sleep(Duration::from_millis(20)).await;
        }
        check_held(&storage, log).await;
        storage.close().await.expect("closes");
    });
}

fn many_segments(dir: &Path) -> StorageConfig {
    StorageConfig {
        segment_bytes: 256 << 10,
        prewritten_segments: 1,
        recent_bytes: 0,
        ..config(dir)
    }
}

#[test]
fn more_segments_than_descriptors_are_recovered_and_running_out_heals() {
    let dir = disk_dir();
    on_core(many_segments(dir.path()), |storage| async move {
        let log = storage.open_log(&name(0)).expect("opens");
        for number in 0..320 {
            assert!(appended(&storage, log, number).await);
        }
        storage.close().await.expect("closes");
    });
    let segments = std::fs::read_dir(dir.path().join("core-log/0"))
        .expect("lists")
        .count();
    assert!(segments as u64 > FEW + 10, "{segments} segments");
    let ran = Command::new(std::env::current_exe().expect("this test"))
        .args([
            "--exact",
            "small_disks::process_with_few_descriptors",
            "--nocapture",
        ])
        .env(DIR, dir.path())
        .output()
        .expect("runs");
    assert!(
        ran.status.success(),
        "{}",
        String::from_utf8_lossy(&ran.stderr)
    );
}

#[test_host::needs(mounts)]
#[test]
fn a_full_disk_takes_essential_records_for_as_long_as_old_ones_are_trimmed() {
    let disk = LoopFs::make(Kind::Ext4, 64 << 20, 512);
    let settings = StorageConfig {
        reserve_bytes: 8 << 20,
        ..small_settings(&disk.at.join("data"))
    };
    on_core(settings.clone(), |storage| async move {
        let [log, positions] = [0, 1].map(|it| storage.open_log(&name(it)).expect("opens"));
        fill(&storage, log).await;
        // Each append is synced alone and takes a 4 KiB block, so together they write twice the reserve's size.
        for at in 0..4096 {
            let asked = Instant::now();
            loop {
                let mut append = Append::new(positions, 1, 1, [&b"position"[..]], 0);
                append.reserve = Some(ReserveUse::Essential);
                if storage.append(append).is_ok() {
                    storage.kick();
                    if outcomes(&storage, 1).await[0].result.is_ok() {
                        break;
                    }
                }
                assert!(asked.elapsed() < PATIENCE, "refused at {at}");
                shard_executor::rt::sleep(Duration::from_millis(20)).await;
            }
            if at % 256 == 255 {
                let trim = ControlEvent::Base(at);
                storage.control(positions, trim, 1, 0).expect("is taken");
                storage.kick();
                assert_eq!(outcomes(&storage, 1).await[0].result, Ok(()));
            }
        }
        assert!(storage.is_full() && !appended(&storage, log, storage.tail(log)).await);
        storage.close().await.expect("closes");
    });
    on_core(settings, |storage| async move {
        assert!(storage.recovery_report().damages.is_empty());
        let [log, positions] = [0, 1].map(|it| storage.open_log(&name(it)).expect("opens"));
        assert_eq!(
            (storage.base(positions), storage.tail(positions)),
            (4095, 4096)
        );
        drain(&storage, log).await;
        storage.close().await.expect("closes");
    });
}
