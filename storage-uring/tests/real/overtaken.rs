//! A running storage frees, rewrites and reuses segments while the offline `Reader` reads them.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use storage_uring::datadir::Layout;
use storage_uring::offline::Reader;
use storage_uring::{ReadError, RecoveryProgress, Storage};

use crate::common::{config, disk_dir, name, on_core, outcomes, until};
use crate::rewriting::{BUSY, SLOW, append, keep_little_of_the_busy_one, rounds};

/// The shard that has the first three segments to itself, and keeps them.
const KEPT: u32 = 2;
const KEPT_RECORDS: u64 = 60;
const ROUNDS: u64 = 40;
const MOST_READERS: usize = 60;

/// Makes whoever opens a file wait until this is dropped.
struct Lease(File);

impl Lease {
    async fn take(path: &Path) -> Self {
        const F_SETSIG: i32 = 10;
        let file = File::open(path).expect("opens");
        let fd = file.as_raw_fd();
        // SAFETY: the calls take no pointers. SIGURG, which is ignored, replaces the SIGIO that would end this process.
        until("nobody has the file open", || unsafe {
            libc::fcntl(fd, F_SETSIG, libc::SIGURG) == 0
                && libc::fcntl(fd, libc::F_SETLEASE, libc::F_WRLCK) == 0
        })
        .await;
        Self(file)
    }

    async fn wait_for_opener(&self) {
        // SAFETY: the call takes no pointers.
        let lease = || unsafe { libc::fcntl(self.0.as_raw_fd(), libc::F_GETLEASE) };
        until("the file is being opened", || lease() != libc::F_WRLCK).await;
    }
}

async fn write(storage: &Storage, shard: u32, records: u64) {
    let log = storage.open_log(&name(shard)).expect("opens");
    for _ in 0..records {
        append(storage, log, &[7; 60_000]).await;
        storage.kick();
        outcomes(storage, 1).await;
    }
}

/// Writes segments that will be kept, freed, rewritten and freed, in this order.
async fn write_all_kinds(storage: &Storage, dir: &Path) {
    write(storage, KEPT, KEPT_RECORDS).await;
    write(storage, BUSY, 50).await;
    rounds(storage, ROUNDS).await;
    write(storage, BUSY, 50).await;
    // The thread that indexes segments must not run into a lease.
    let is_indexed = |seq: u64| {
        dir.join(format!("core-log/0/index-{seq:016x}.fxi"))
            .exists()
    };
    until("segments are indexed", || (1..=3).all(is_indexed)).await;
}

/// Goes on until the newest of the present segments is freed, and others are rewritten and reused.
async fn overtake(storage: &Storage, layout: &Layout) {
    let newest = *layout.segments(0).expect("lists").last().expect("some");
    keep_little_of_the_busy_one(storage);
    while layout.segment(0, newest).exists() || storage.stats().machine.segments_rewritten < 2 {
        write(storage, BUSY, 20).await;
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Phase {
    /// The scan opens every segment for its header,
    Headers,
    /// and then again for its groups.
    Groups,
}

/// Returns a reader whose scan was held up in `phase` while the storage overtook it, and how often it has scanned.
fn overtaken_reader(dir: &Path, phase: Phase, harm: fn(&Layout)) -> (Reader, u64) {
    let path = dir.to_owned();
    on_core(config(dir), move |storage| async move {
        let layout = Layout::new(&path);
        write_all_kinds(&storage, &path).await;
        harm(&layout);
        let mut lease = Lease::take(&layout.segment(0, 3)).await;
        let scan = std::thread::spawn(move || {
            let progress = RecoveryProgress::default();
            let reader = Reader::open_with(&path, 1, &progress).expect("opens");
            (reader, progress.view().done_cores)
        });
        lease.wait_for_opener().await;
        if phase == Phase::Groups {
            lease = Lease::take(&layout.segment(0, 1)).await;
            lease.wait_for_opener().await;
        }
        overtake(&storage, &layout).await;
        drop(lease);
        until("the scan ends", || scan.is_finished()).await;
        storage.close().await.expect("closes");
        scan.join().expect("no panic")
    })
}

fn count_records(reader: &mut Reader, shard: u32) -> u64 {
    let records = reader.records(name(shard).id().0);
    records
        .map(|record| record.map(|_| 1).expect("reads"))
        .sum()
}

#[test]
fn a_scan_goes_on_when_segments_are_freed_and_rewritten() {
    for phase in [Phase::Headers, Phase::Groups] {
        let dir = disk_dir();
        let (mut reader, scans) = overtaken_reader(dir.path(), phase, |_| {});
        assert_eq!(scans, 1, "{phase:?}");
        let report = reader.report();
        assert!(
            report.damages.is_empty() && report.refused.is_empty(),
            "{phase:?}: {report:?}"
        );
        assert!(reader.verify().is_clean(), "{phase:?}");
        assert_eq!(count_records(&mut reader, KEPT), KEPT_RECORDS);
        assert_eq!(count_records(&mut reader, SLOW), ROUNDS);
    }
}

#[test]
fn a_scan_that_is_overtaken_reports_real_damage() {
    let flip = |layout: &Layout| {
        let file = File::options().write(true).open(layout.segment(0, 2));
        let written = file.expect("opens").write_all_at(&[6], 30_000);
        written.expect("writes");
    };
    let remove = |layout: &Layout| std::fs::remove_file(layout.segment(0, 2)).expect("goes");
    for harm in [flip, remove] {
        let dir = disk_dir();
        let (mut reader, _) = overtaken_reader(dir.path(), Phase::Groups, harm);
        assert!(!reader.report().damages.is_empty());
        let kept = reader.log(&name(KEPT)).expect("is known");
        assert!(kept.damage.is_some() && kept.base == 0, "{kept:?}");
        assert!(!reader.verify().is_clean());
    }
}

#[test]
fn reads_go_on_behind_what_is_trimmed_after_the_scan() {
    let dir = disk_dir();
    let path = dir.path().to_owned();
    on_core(config(dir.path()), move |storage| async move {
        write(&storage, BUSY, 100).await;
        let mut reader = Reader::open(&path, 1).expect("opens");
        keep_little_of_the_busy_one(&storage);
        until("segments are freed", || {
            storage.stats().machine.segments_freed >= 3
        })
        .await;
        storage.close().await.expect("closes");
        let id = name(BUSY).id().0;
        let Err(ReadError::Trimmed { base, .. }) = reader.read(id, 0, 1) else {
            panic!("the first record is gone");
        };
        assert!(reader.read(id, base, 1).is_ok() && reader.read(id, base - 1, 1).is_err());
        let report = reader.verify();
        assert!(report.is_clean() && base < 100, "{report:?}");
        assert_eq!(report.records, 100 - base);
    });
}

#[test]
fn a_file_that_is_reused_while_it_is_open_is_no_damage() {
    let dir = disk_dir();
    let path = dir.path().to_owned();
    on_core(config(dir.path()), move |storage| async move {
        write(&storage, BUSY, 100).await;
        keep_little_of_the_busy_one(&storage);
        // The pool decides which freed files it reuses, and when. So readers are added until one of them is hit.
        let (mut readers, mut given_back) = (Vec::new(), Vec::new());
        while given_back.is_empty() {
            assert!(readers.len() < MOST_READERS, "no open file was reused");
            let mut reader = Reader::open(&path, 1).expect("opens");
            // This leaves every file open.
            if reader.verify().given_back.is_empty() {
                readers.push(reader);
            }
            write(&storage, BUSY, 20).await;
            for report in readers.iter_mut().map(|reader| reader.verify()) {
                assert_eq!(report.damaged, [], "{report:?}");
                given_back.extend(report.given_back);
            }
        }
        storage.close().await.expect("closes");
        assert_eq!(given_back[0], name(BUSY).to_string());
    });
}
