//! What the append path and idle logs cost in memory, counted at the allocator.
#![cfg(feature = "runtime")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use shard_executor::rt::{CoreSpec, spawn_core};
use storage_uring::slab::huge_slabs_made;
use storage_uring::{Append, LogKind, LogName, LogRef, Storage, StorageConfig, recover};

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}
/// Bytes held by all threads together, since one thread may free what another allocated.
static HELD_BYTES: AtomicI64 = AtomicI64::new(0);
/// Runs one test at a time, so that each counts only its own allocations.
static ALONE: Mutex<()> = Mutex::new(());

/// An allocator that counts each thread's allocations.
struct Counting;

fn count(allocations: u64, bytes: i64) {
    // An exiting thread may have lost its thread-local counter; its allocations are then not counted.
    let _ = ALLOCATIONS.try_with(|cell| cell.set(cell.get() + allocations));
    HELD_BYTES.fetch_add(bytes, Ordering::Relaxed);
}

fn held_bytes() -> i64 {
    HELD_BYTES.load(Ordering::Relaxed)
}

// SAFETY: every call goes to the system's allocator unchanged, and updating the counters allocates nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(1, layout.size() as i64);
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, and the arguments are passed on unchanged.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(0, -(layout.size() as i64));
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, and the arguments are passed on unchanged.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        count(1, bytes as i64 - layout.size() as i64);
        // SAFETY: the caller upholds the contract of `GlobalAlloc`, and the arguments are passed on unchanged.
        unsafe { System.realloc(at, layout, bytes) }
    }
}

#[global_allocator]
static COUNTING: Counting = Counting;

fn config(dir: &Path) -> StorageConfig {
    StorageConfig {
        segment_bytes: 8 << 20,
        recent_bytes: 1 << 20,
        reserve_bytes: 0,
        low_space_bytes: 0,
        ..StorageConfig::new(dir, 0, 1)
    }
}

fn disk_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory under target/")
}

fn log(storage: &Storage, shard: u32) -> LogRef {
    let name = LogName {
        kind: LogKind::Stream,
        tenant: "acme".into(),
        namespace: "prod".into(),
        name: "orders".into(),
        shard,
    };
    storage.open_log(&name).expect("opens")
}

fn on_core<R, F, Fut>(dir: &Path, body: F) -> R
where
    R: Send + 'static,
    F: FnOnce(Storage) -> Fut + Send + 'static,
    Fut: std::future::Future<Output = R> + 'static,
{
    let config = config(dir);
    let recovered = recover(&config.dir, 1).expect("recovers");
    let core = spawn_core(CoreSpec::new(0), move || async move {
        let storage = Storage::open(config, recovered).await.expect("opens");
        body(storage).await
    });
    core.expect("starts").join().expect("runs")
}

/// Makes `records` appends of one record each, and waits for their completions after every `burst` appends.
async fn append(storage: &Storage, logs: &[LogRef], records: u64, burst: u64) {
    let payload = [7u8; 100];
    let signal = storage.signal();
    let mut done = Vec::with_capacity(burst as usize);
    for _ in 0..records / burst {
        for token in 0..burst {
            let log = logs[(token % logs.len() as u64) as usize];
            let records = std::iter::once(&payload[..]);
            storage
                .append(Append::new(log, 1, 1, records, token))
                .expect("appends");
        }
        storage.kick();
        let mut left = burst as usize;
        while left > 0 {
            storage.poll_completions(&mut done);
            assert!(done.iter().all(|done| done.result.is_ok()));
            left -= done.len();
            if done.is_empty() {
                signal.wait_take().await;
            }
            done.clear();
        }
    }
}

/// Counts the allocations of 4,000 and of 40,000 appends, each made in 20 bursts. Any allocation per append shows as a
/// difference.
#[test]
fn an_append_allocates_nothing() {
    let _alone = ALONE.lock();
    for shards in [1, 50] {
        let dir = disk_dir();
        let (small, large, index) = on_core(dir.path(), move |storage| async move {
            let logs: Vec<LogRef> = (0..shards).map(|shard| log(&storage, shard)).collect();
            // Warm up, until buffers, lists and queues have reached their final size.
            append(&storage, &logs, 60_000, 2_000).await;
            count_two_runs(&storage, &logs).await
        });
        println!(
            "{shards} shards: {small} allocations for 4,000 appends, {large} for 40,000, {index} index entries"
        );
        assert!(
            large < small + FEW,
            "{shards} shards: {small} allocations for 4,000 appends, {large} for 40,000"
        );
    }
}

/// How many more allocations 40,000 appends may make than 4,000: a tenth of what one in each append would add. The logs'
/// offset indexes grow, and each sleep of the executor allocates, of which a slow device causes more.
const FEW: u64 = 3_600;

/// Returns the allocations of 4,000 appends, those of 40,000, and the index entries that both added.
async fn count_two_runs(storage: &Storage, logs: &[LogRef]) -> (u64, u64, u64) {
    let entries = storage.stats().index_entries;
    let before = ALLOCATIONS.get();
    let slabs = huge_slabs_made();
    append(storage, logs, 200 * 20, 200).await;
    let between = ALLOCATIONS.get();
    append(storage, logs, 2_000 * 20, 2_000).await;
    let after = ALLOCATIONS.get();
    assert!(
        huge_slabs_made() <= slabs + 1,
        "{} slabs",
        huge_slabs_made()
    );
    let grown = storage.stats().index_entries - entries;
    (between - before, after - between, grown)
}

#[test]
fn an_idle_log_takes_little_memory() {
    const SHARDS: u32 = 10_000;
    let _alone = ALONE.lock();
    let dir = disk_dir();
    let never_written = on_core(dir.path(), |storage| async move {
        let before = held_bytes();
        let logs: Vec<LogRef> = (0..SHARDS).map(|shard| log(&storage, shard)).collect();
        let held = held_bytes() - before;
        append(&storage, &logs, u64::from(SHARDS), 5_000).await;
        storage.close().await.expect("closes");
        held / i64::from(SHARDS)
    });
    // Counting starts before recovery, so `recovered` includes all of the core's memory, not only that of its logs.
    let before = held_bytes();
    let recovered = on_core(dir.path(), move |storage| async move {
        let logs: Vec<LogRef> = (0..SHARDS).map(|shard| log(&storage, shard)).collect();
        let tails: u64 = logs.iter().map(|log| storage.tail(*log)).sum();
        assert_eq!(tails, u64::from(SHARDS));
        (held_bytes() - before) / i64::from(SHARDS)
    });
    println!("bytes of an idle log: {never_written} never written, {recovered} recovered");
    assert!(never_written < 4096, "{never_written} bytes");
    assert!(recovered < 4096, "{recovered} bytes");
}
