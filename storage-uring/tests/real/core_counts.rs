//! Restarts with a changing number of cores: each log keeps its records and state as it moves between cores.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use shard_executor::rt::{CoreSpec, spawn_core};
use storage_uring::{
    Append, ControlEvent, LogRef, Placement, ReadError, Retention, Storage, StorageConfig,
};

use crate::common::{PATIENCE, config, disk_dir, name, outcomes, payload, read_all, recovered};

const LOGS: u32 = 12;
/// Records appended to each log in one run; enough for several segments on each core.
const RECORDS: u64 = 300;

/// A log's state at the end of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Left {
    base: u64,
    tail: u64,
    accepted: u64,
    history: usize,
}

impl Left {
    fn of(storage: &Storage, log: LogRef) -> Self {
        let state = storage.state(log);
        Self {
            base: state.base,
            tail: state.tail,
            accepted: state.accepted,
            history: state.history.len(),
        }
    }
}

/// The core of a log. Every second log moves when the number of cores changes between one and two.
fn home(shard: u32, cores: u16) -> u16 {
    u16::try_from(shard).expect("few") % cores
}

/// One run with this many cores: `visit` is called for every log on its core, then `after` for each core.
fn start<F, G>(dir: &Path, cores: u16, visit: F, after: G) -> BTreeMap<u32, Left>
where
    F: AsyncFn(&Storage, LogRef, u32) + Clone + Send + 'static,
    G: AsyncFn(&Storage, u16) + Clone + Send + 'static,
{
    start_placed(dir, cores, None, visit, after)
}

/// With `shift`, the run has a placement that gives each log the core so many after its usual one.
fn start_placed<F, G>(
    dir: &Path,
    cores: u16,
    shift: Option<u32>,
    visit: F,
    after: G,
) -> BTreeMap<u32, Left>
where
    F: AsyncFn(&Storage, LogRef, u32) + Clone + Send + 'static,
    G: AsyncFn(&Storage, u16) + Clone + Send + 'static,
{
    let recovered = recovered(dir, 2);
    let core_of = move |shard| home(shard + shift.unwrap_or(0), cores);
    if let Some(shift) = shift {
        recovered.assign_logs(Placement::new(cores, shift.into()), |log| {
            core_of(log.shard)
        });
    }
    let report = recovered.report();
    let is_clean = report.cuts.is_empty() && report.damages.is_empty();
    assert!(is_clean && report.refused.is_empty(), "{report:?}");
    let mut running = Vec::new();
    for core in 0..cores {
        let settings = StorageConfig {
            core_index: core,
            core_count: cores,
            ..config(dir)
        };
        let (recovered, visit, after) = (recovered.clone(), visit.clone(), after.clone());
        let spec = CoreSpec {
            name: format!("storage-test-{core}"),
            ..CoreSpec::new(core.into())
        };
        let handle = spawn_core(spec, move || async move {
            let storage = Storage::open(settings, recovered).await.expect("opens");
            let here = || (0..LOGS).filter(|shard| core_of(*shard) == core);
            let open = |shard| storage.open_log(&name(shard)).expect("opens");
            for shard in here() {
                visit(&storage, open(shard), shard).await;
            }
            after(&storage, core).await;
            storage.close().await.expect("closes");
            let left = here().map(|shard| (shard, Left::of(&storage, open(shard))));
            left.collect::<Vec<_>>()
        });
        running.push(handle.expect("starts"));
    }
    let ended = running.into_iter().map(|core| core.join().expect("runs"));
    ended.flatten().collect()
}

async fn append(storage: &Storage, log: LogRef, shard: u32, count: u64) {
    append_at(storage, log, shard, count, 1_000).await;
}

async fn append_at(storage: &Storage, log: LogRef, shard: u32, count: u64, time_us: u64) {
    for _ in 0..count {
        let record = payload(shard, storage.tail(log));
        storage
            .append(Append::new(log, 1, time_us, [record.as_slice()], 0))
            .expect("is taken");
    }
    storage.kick();
    outcomes(storage, count as usize).await;
}

async fn control(storage: &Storage, log: LogRef, event: ControlEvent<'_>) {
    storage.control(log, event, 1_000, 0).expect("is taken");
    storage.kick();
    outcomes(storage, 1).await;
}

async fn assert_whole(storage: &Storage, log: LogRef, shard: u32) {
    let all = read_all(storage, log).await;
    assert_eq!(all.len() as u64, storage.tail(log) - storage.base(log));
    for (offset, record) in (storage.base(log)..).zip(&all) {
        assert_eq!(*record, payload(shard, offset), "{shard}: {offset}");
    }
}

#[test]
fn logs_keep_their_records_and_state_over_changes_of_the_number_of_cores() {
    let dir = disk_dir();
    let mut left = BTreeMap::new();
    for (generation, cores) in (1..).zip([1u16, 2, 1, 3, 2, 1, 2]) {
        let known: BTreeMap<u32, Left> = left;
        let visit = async move |storage: &Storage, log, shard| {
            let before = known.get(&shard).copied().unwrap_or_default();
            assert_eq!(Left::of(storage, log), before, "{shard}");
            assert_whole(storage, log, shard).await;
            let begin = ControlEvent::Begin {
                generation,
                leader: "broker-1",
            };
            control(storage, log, begin).await;
            append(storage, log, shard, RECORDS).await;
            match shard % 4 {
                // Truncate records that an earlier run may have written on another core.
                1 => {
                    let to = storage.tail(log).saturating_sub(RECORDS + RECORDS / 3);
                    control(storage, log, ControlEvent::Truncate(to)).await;
                    append(storage, log, shard, 5).await;
                }
                2 => {
                    let to = storage.tail(log) - RECORDS / 2;
                    control(storage, log, ControlEvent::Base(to)).await;
                }
                _ => {}
            }
            assert_whole(storage, log, shard).await;
        };
        left = start(dir.path(), cores, visit, async |_: &Storage, _| {});
        assert_eq!(left.len(), LOGS as usize, "every log is somewhere");
    }
}

/// Bytes of records, headers included, that retention has to leave.
const KEPT_BYTES: u64 = 256 << 10;

fn held_bytes(storage: &Storage, log: LogRef, shard: u32) -> u64 {
    let records = storage.base(log)..storage.tail(log);
    let bytes = |offset| payload(shard, offset).len() as u64 + 16;
    records.map(bytes).sum()
}

#[test]
fn retention_keeps_what_it_was_told_to_over_changes_of_the_number_of_cores() {
    let dir = disk_dir();
    let mut left: BTreeMap<u32, Left> = BTreeMap::new();
    for (round, cores) in [1u16, 2, 1, 2].into_iter().enumerate() {
        let known = std::mem::take(&mut left);
        let visit = async move |storage: &Storage, log, shard| {
            let before = known.get(&shard).copied().unwrap_or_default();
            assert_eq!(Left::of(storage, log), before, "{shard}");
            for _ in 0..4 {
                append(storage, log, shard, RECORDS).await;
            }
            let retention = Retention {
                bytes: KEPT_BYTES,
                ..Retention::default()
            };
            storage.set_retention(log, retention);
        };
        let waiting = Arc::new(AtomicU8::new((1 << cores) - 1));
        let after = async move |storage: &Storage, core: u16| {
            // Only a core with segments from an earlier run must free one: core 0 from round 1 on, core 1 in round 3.
            let gives_back = matches!((round, core), (1.., 0) | (3, 1));
            let freed = || storage.stats().machine.segments_freed;
            for _ in 0..600 {
                if !gives_back || freed() > 0 {
                    waiting.fetch_and(!(1 << core), Ordering::Relaxed);
                }
                // A segment may hold logs that moved to the other core, and is freed only once that core trims them. So
                // both cores keep retention on until every core that must free a segment has done so.
                if waiting.load(Ordering::Relaxed) == 0 {
                    break;
                }
                shard_executor::rt::sleep(Duration::from_millis(50)).await;
            }
            assert!(!gives_back || freed() > 0, "segments go within 30 seconds");
            let here = (0..LOGS).filter(|shard| home(*shard, cores) == core);
            for shard in here {
                let log = storage.open_log(&name(shard)).expect("opens");
                // Turn retention off, so that the base stays put during the checks.
                storage.set_retention(log, Retention::default());
                while !storage.is_settled(log) {
                    shard_executor::rt::sleep(Duration::from_millis(10)).await;
                }
                let held = held_bytes(storage, log, shard);
                assert!(held >= KEPT_BYTES, "{shard} in round {round}: {held} bytes");
                if let base @ 1.. = storage.base(log) {
                    let refused = storage.read(log, 0, 100).await;
                    assert_eq!(refused, Err(ReadError::Trimmed { offset: 0, base }));
                }
                assert_whole(storage, log, shard).await;
            }
        };
        left = start(dir.path(), cores, visit, after);
    }
}

#[test]
fn records_after_a_truncation_on_another_core_are_not_trimmed_with_the_truncated_ones() {
    let dir = disk_dir();
    // Log 1 is written on core 0, truncated and refilled on core 1, and continued on core 0.
    let rounds = [(1u16, None), (2, Some(100)), (1, None)];
    for (round, (cores, cut)) in rounds.into_iter().enumerate() {
        let visit = async move |storage: &Storage, log, shard| {
            if shard != 1 {
                return;
            }
            if let Some(cut) = cut {
                control(storage, log, ControlEvent::Truncate(cut)).await;
            }
            let (count, time_us) = if round == 0 {
                (2000, 1_000)
            } else {
                (100, u64::MAX / 2)
            };
            append_at(storage, log, shard, count, time_us).await;
            if round < 2 {
                return;
            }
            // Only the records of the first run exceed the age limit.
            let retention = Retention {
                age_us: 1,
                ..Retention::default()
            };
            storage.set_retention(log, retention);
            for _ in 0..600 {
                if storage.base(log) > 0 {
                    break;
                }
                shard_executor::rt::sleep(Duration::from_millis(50)).await;
            }
        };
        let after = async move |storage: &Storage, _| {
            if round == 2 {
                let log = storage.open_log(&name(1)).expect("opens");
                let (base, tail) = (storage.base(log), storage.tail(log));
                assert_eq!(
                    (base, tail),
                    (100, 300),
                    "the first 100 are old, the others are not"
                );
                storage.set_retention(log, Retention::default());
                assert_whole(storage, log, 1).await;
            }
        };
        start(dir.path(), cores, visit, after);
    }
}

#[test]
fn a_moved_log_is_read_from_segments_that_another_core_rewrites() {
    for (before, after) in [(1, 2), (2, 1)] {
        let dir = disk_dir();
        let write = async |storage: &Storage, log, shard| {
            append(storage, log, shard, if shard == 1 { 20 } else { RECORDS }).await;
        };
        start(dir.path(), before, write, async |_: &Storage, _| {});
        let trim = async |storage: &Storage, log, shard| {
            if shard != 1 {
                control(storage, log, ControlEvent::Base(RECORDS)).await;
            }
        };
        let file = storage_uring::datadir::Layout::new(dir.path()).segment(home(1, before), 1);
        let read = async move |storage: &Storage, core| {
            let deadline = std::time::Instant::now() + PATIENCE;
            while file.metadata().expect("still needed").len() > 100_000 {
                assert!(std::time::Instant::now() < deadline, "not rewritten");
                shard_executor::rt::sleep(Duration::from_millis(50)).await;
            }
            if home(1, after) == core {
                assert_whole(storage, storage.open_log(&name(1)).expect("opens"), 1).await;
            }
        };
        let left = start(dir.path(), after, trim, read);
        assert_eq!((left[&1].base, left[&1].tail), (0, 20));
        assert_eq!(
            start(dir.path(), 3, assert_whole, async |_: &Storage, _| {}),
            left
        );
    }
}

#[test]
fn logs_move_with_the_placement_and_recovery_tells_placements_apart() {
    let dir = disk_dir();
    let visit = async |storage: &Storage, log, shard| {
        assert_whole(storage, log, shard).await;
        append(storage, log, shard, 5).await;
    };
    for (runs, shift) in (1..).zip([None, Some(1), Some(2), None]) {
        let left = start_placed(dir.path(), 2, shift, visit, async |_: &Storage, _| {});
        assert!(left.values().all(|it| it.tail == 5 * runs), "{left:?}");
        let recovered = recovered(dir.path(), 2);
        for other in [1, 2] {
            let homes = (0..LOGS)
                .filter(|_| shift == Some(other))
                .map(|it| (name(it), home(it + other, 2)));
            assert_eq!(
                recovered.homes(Placement::new(2, other.into())),
                Vec::from_iter(homes)
            );
        }
    }
}
