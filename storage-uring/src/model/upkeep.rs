//! Tests that the work of retention, freeing and rewriting depends on what is owed, not on what is stored.

use super::{Recovered, SEGMENT_BYTES, Sim, SimOptions, name, write_id};
use crate::format::Place;
use crate::machine::{Append, LogSeed, Retention};
use crate::usage::{GroupUse, UseSlot, VISITS};

const LOGS: u64 = 1000;
/// Each log has one record in every `STRIDE`th segment.
const STRIDE: u64 = 20;
const RECORD_BYTES: u64 = 1000;
const AGE_US: u64 = 1_000_000;

fn shards_in(segment: u64) -> impl Iterator<Item = u32> {
    ((segment % STRIDE) as u32..LOGS as u32).step_by(STRIDE as usize)
}

/// A machine that has recovered `segments` segments, without their files. A segment's time is its sequence.
fn stored(segments: u64) -> Sim {
    let mut found = Recovered::empty();
    let ids = Vec::from_iter((0..LOGS as u32).map(|shard| name(shard).id()));
    let mut seeds = vec![LogSeed::default(); ids.len()];
    for seq in 1..=segments {
        let group = GroupUse {
            group: seq,
            link: found.end,
            end: SEGMENT_BYTES,
            time_us: seq,
            file_bytes: SEGMENT_BYTES,
        };
        found.segments.on_group(seq, &group);
        found.end = (seq, SEGMENT_BYTES);
        for shard in shards_in(seq) {
            let (id, seed) = (ids[shard as usize], &mut seeds[shard as usize]);
            let (place, prev) = (Place::new(0, seq, 4096), seed.index.last());
            seed.index.on_extent(seed.tail, place, prev, RECORD_BYTES);
            seed.tail += 1;
            seed.held_bytes += RECORD_BYTES;
            (found.segments).on_records(id, &mut UseSlot::default(), seed.tail, RECORD_BYTES);
        }
    }
    (found.next_segment, found.next_group) = (segments + 1, segments + 1);
    let logs = seeds.into_iter().map(|seed| (seed, Vec::new()));
    found.logs.extend((0..).zip(logs));
    let mut sim = Sim::start(SimOptions::default(), found, 2);
    sim.keeps_shadows = false;
    sim.machine.step_entries = 64;
    sim
}

fn limit(sim: &mut Sim, shards: std::ops::Range<u32>, bytes: u64, age_us: u64) {
    for shard in shards {
        let below = u64::MAX;
        let retention = Retention {
            bytes,
            age_us,
            below,
        };
        sim.machine.set_retention(sim.logs[&shard], retention);
    }
}

/// Appends the records of the segment with this sequence.
fn append(sim: &mut Sim, segment: u64) {
    for shard in shards_in(segment) {
        let records = [&[7; RECORD_BYTES as usize][..]].into_iter();
        let log = sim.logs[&shard];
        sim.machine
            .append(Append::new(log, 1, segment, records, 0), 0)
            .unwrap();
    }
    sim.settle();
}

/// Reclaims in small steps until `is_done`, and returns how many entries of the segment table that visited.
fn work_until(sim: &mut Sim, wall_us: u64, mut is_done: impl FnMut(&mut Sim) -> bool) -> u64 {
    let before = VISITS.get();
    for _ in 0..50_000 {
        if is_done(sim) {
            return VISITS.get() - before;
        }
        sim.machine.expire_newest_segment(wall_us, 0);
        sim.machine.reclaim(wall_us, 0, 64);
        sim.settle();
    }
    panic!("the work is never done");
}

fn assert_alike([few, many]: [u64; 2]) {
    println!("{few} visits with few segments, {many} with many");
    assert!(many <= 2 * few && few <= 2 * many);
}

/// The work to free one segment for each that is written.
fn work_to_free(segments: u64, bytes: u64, age_us: u64) -> u64 {
    let mut sim = stored(segments);
    limit(&mut sim, 0..LOGS as u32, bytes, age_us);
    let work = Vec::from_iter((1..=6).map(|oldest| {
        append(&mut sim, segments + oldest);
        work_until(&mut sim, AGE_US + oldest, |it| {
            it.free_next() == Some(oldest)
        })
    }));
    for log in sim.logs.values() {
        let kept = sim.machine.tail(*log) - sim.machine.base(*log);
        assert_eq!(kept, segments / STRIDE);
    }
    // The first round also applies the new limits to every log.
    work[1..].iter().sum()
}

#[test]
fn freeing_by_size_costs_the_same_however_much_is_stored() {
    assert_alike([100, 10_000].map(|it| work_to_free(it, it / STRIDE * RECORD_BYTES, 0)));
}

#[test]
fn freeing_by_age_costs_the_same_however_much_is_stored() {
    assert_alike([100, 10_000].map(|it| work_to_free(it, 0, AGE_US)));
}

#[test]
fn a_backlog_takes_one_trim_for_each_log() {
    let mut sim = stored(200);
    limit(&mut sim, 0..LOGS as u32, RECORD_BYTES, 0);
    let work = work_until(&mut sim, 0, |sim| {
        sim.free_next();
        sim.machine.stats().segments_freed == 180
    });
    assert_eq!(sim.machine.stats().retention_raises, LOGS);
    assert!(work < 10 * 180 * LOGS / STRIDE, "{work} visits");
}

#[test]
fn records_that_a_hold_keeps_are_not_visited_again() {
    assert_alike([100, 2000].map(|segments| {
        let mut sim = stored(segments);
        limit(&mut sim, 0..LOGS as u32, 0, AGE_US);
        for log in sim.logs.values() {
            sim.machine.hold_retention(*log, 0);
        }
        let [_, work] = [segments - 2 * STRIDE, segments - STRIDE].map(|expired| {
            work_until(&mut sim, AGE_US + expired, |sim| {
                let mut logs = sim.logs.values();
                logs.all(|log| sim.machine.retention_due(*log) == expired / STRIDE)
            })
        });
        assert_eq!(sim.machine.stats().retention_raises, 0);
        work
    }));
}

#[test]
fn a_trim_that_a_full_disk_undid_is_repeated() {
    let mut sim = stored(60);
    let log = sim.logs[&1];
    limit(&mut sim, 1..2, 2 * RECORD_BYTES, 0);
    sim.machine.reclaim(0, 0, 1);
    sim.pump();
    let write = sim.pending.remove(0).action;
    (sim.machine).on_write_done(write_id(&write), &write, Err(libc::ENOSPC), 0);
    assert_eq!(sim.machine.stored_bytes(log), 3 * RECORD_BYTES);
    work_until(&mut sim, 0, |sim| {
        sim.machine.stored_bytes(log) == 2 * RECORD_BYTES
    });
    assert_eq!(sim.machine.base(log), 1);
}

#[test]
fn held_records_are_judged_again_when_the_hold_ends() {
    let mut sim = stored(100);
    let log = sim.logs[&1];
    limit(&mut sim, 1..2, RECORD_BYTES, 0);
    for (held_from, exempt_records, base) in [(0, 0, 0), (1, 0, 1), (9, 2, 2), (9, 0, 4)] {
        sim.machine.hold_retention(log, held_from);
        sim.machine
            .exempt_from_limit(log, exempt_records * RECORD_BYTES);
        for _ in 0..3 {
            sim.machine.reclaim(0, 0, 1);
            sim.settle();
        }
        assert_eq!(sim.machine.base(log), base);
    }
}

#[test]
fn a_rewrite_starts_after_the_same_work_however_much_is_stored() {
    assert_alike([100, 2000].map(|segments| {
        let mut sim = stored(segments);
        limit(&mut sim, 0..900, 0, AGE_US);
        work_until(&mut sim, AGE_US + 1, |sim| !sim.rewriting.is_empty())
    }));
}

#[test]
fn records_that_will_expire_are_copied_only_for_an_excess_or_for_stragglers() {
    // Of 40 segments, `expired` keep only the logs with the longer limit. From 12 on, the files are in excess.
    for (long_lived, expired, now_us, is_low, starts) in [
        (300, 5, 10 * AGE_US, false, false),
        (300, 5, 0, true, true),
        (300, 12, 0, false, false),
        (300, 12, AGE_US, false, true),
        (300, 30, 0, false, true),
        (100, 5, AGE_US / 2, false, false),
        (100, 5, AGE_US, false, true),
    ] {
        let mut sim = stored(40);
        limit(&mut sim, 0..long_lived, 0, 2 * AGE_US);
        limit(&mut sim, long_lived..1000, 0, AGE_US);
        sim.machine.on_space(is_low, u64::MAX);
        for now_us in [0, 0, now_us] {
            sim.machine.reclaim(AGE_US + expired, now_us, usize::MAX);
            sim.settle();
        }
        let case = (long_lived, expired, now_us, is_low);
        assert_eq!(!sim.rewriting.is_empty(), starts, "{case:?}");
    }
}

#[test]
fn retention_goes_on_while_the_append_queue_is_full() {
    let mut sim = stored(60);
    limit(&mut sim, 1..2, RECORD_BYTES, 0);
    let record = || [&[7; RECORD_BYTES as usize][..]].into_iter();
    while sim
        .machine
        .append(Append::new(sim.logs[&2], 1, 0, record(), 0), 0)
        .is_ok()
    {}
    sim.machine.reclaim(0, 0, 64);
    assert_eq!(sim.machine.stats().retention_raises, 1);
}

#[test]
fn space_is_owed_until_it_is_returned() {
    let owing = |shards| {
        let mut sim = stored(40);
        limit(&mut sim, shards, 0, AGE_US);
        for _ in 0..2 {
            assert_eq!(sim.machine.owed_bytes(), 0);
            sim.machine.reclaim(AGE_US + 10, 0, usize::MAX);
            sim.settle();
        }
        sim
    };
    let by_rewrites = owing(0..900).machine.owed_bytes();
    assert!((7 * SEGMENT_BYTES..9 * SEGMENT_BYTES).contains(&by_rewrites));
    let mut sim = owing(0..1000);
    for left in (0..10).rev() {
        work_until(&mut sim, AGE_US + 10, |sim| sim.free_next().is_some());
        assert_eq!(sim.machine.owed_bytes(), left * SEGMENT_BYTES);
    }
}
