//! Logs that are repaired in place, and logs that are halted for a violated invariant.

use std::ops::Range;

use super::{Rng, Sim, SimOptions, UUID, name, scan, write_id};
use crate::AppendError;
use crate::format::ALIGN;
use crate::machine::{Append, ControlEvent, LogSeed, Loss};
use crate::recovery::images::rewrite_image_for;
use crate::recovery::settle;
use crate::rewrite::RewriteFault;

fn record(offset: u64) -> Vec<u8> {
    format!("<record {offset:04}>").into_bytes()
}

fn new_sim() -> Sim {
    let mut sim = Sim::new(SimOptions::default());
    sim.keeps_shadows = false;
    sim
}

fn restart(sim: &mut Sim) {
    sim.restart(|_, _| false);
    sim.keeps_shadows = false;
}

/// Appends to log 0 in commit groups of three records.
fn append(sim: &mut Sim, groups: u64) {
    let log = sim.log(0);
    for _ in 0..groups {
        let records = Vec::from_iter((sim.machine.tail(log)..).take(3).map(record));
        sim.machine
            .append(
                Append::new(log, 1, 7, records.iter().map(Vec::as_slice), 0),
                0,
            )
            .unwrap();
        sim.settle();
    }
}

fn queue(sim: &mut Sim, event: ControlEvent<'_>) {
    let log = sim.log(0);
    sim.machine.push_control(log, event, 7, 0, 0).unwrap();
}

fn queue_patch(sim: &mut Sim, offsets: Range<u64>) {
    let (at, records) = (
        (sim.log(0), offsets.start),
        Vec::from_iter(offsets.map(record)),
    );
    sim.machine
        .patch(at, (7, 0), records.iter().map(Vec::as_slice), &[], 0)
        .unwrap();
}

/// Zeroes the newest block that holds these bytes.
fn zero_block(sim: &mut Sim, bytes: &[u8]) {
    let mut blocks = sim.durable.values_mut().flat_map(|it| it.chunks_mut(ALIGN));
    blocks
        .rfind(|block| block.windows(bytes.len()).any(|it| it == bytes))
        .unwrap()
        .fill(0);
}

/// The offsets of log 0 that cannot be read. All others must hold their records.
fn unreadable(sim: &mut Sim) -> Vec<u64> {
    let log = sim.log(0);
    let all = sim.machine.base(log)..sim.machine.durable_tail(log);
    let fails = |at: &u64| {
        sim.read(log, *at, 1)
            .map(|it| assert_eq!(it.records[0], record(*at)))
            .is_err()
    };
    all.filter(fails).collect()
}

fn loss(sim: &mut Sim) -> Option<Loss> {
    let log = sim.log(0);
    sim.machine.loss(log)
}

fn reopen(sim: &mut Sim) -> Vec<u64> {
    let log = sim.log(0);
    assert!(sim.machine.reopen(log, 0));
    sim.machine.unreadable(log).into_iter().flatten().collect()
}

#[test]
fn damage_costs_only_its_own_records_and_patches_outlast_a_restart() {
    for is_found_at_start in [false, true] {
        let mut sim = new_sim();
        append(&mut sim, 30);
        sim.flip_record(sim.logs[&0], 4).unwrap();
        // The second is the first group of a segment.
        [21, 45]
            .into_iter()
            .for_each(|it| zero_block(&mut sim, &record(it)));
        let damaged = [4, 21, 22, 23, 45, 46, 47];
        if is_found_at_start {
            restart(&mut sim);
            assert_eq!(loss(&mut sim), Some(Loss::Records));
            assert_eq!(reopen(&mut sim), damaged);
        }
        assert_eq!(unreadable(&mut sim), damaged);
        for offsets in [45..48, 4..5, 21..24] {
            queue_patch(&mut sim, offsets);
            append(&mut sim, 1);
        }
        for _ in 0..2 {
            assert_eq!(sim.machine.damaged_logs().count(), 0);
            assert_eq!(
                (unreadable(&mut sim).len(), sim.machine.tail(sim.logs[&0])),
                (0, 99)
            );
            restart(&mut sim);
        }
    }
}

#[test]
fn a_log_that_wrote_nothing_after_a_loss_is_in_doubt_until_it_is_reopened() {
    let mut sim = new_sim();
    append(&mut sim, 3);
    for _ in 0..5 {
        sim.append(1, &[vec![1]]);
        sim.settle();
    }
    zero_block(&mut sim, &record(8));
    restart(&mut sim);
    assert_eq!(loss(&mut sim), Some(Loss::End));
    assert!(sim.machine.reopen(sim.logs[&0], 9));
    sim.machine.reclaim(0, 0, 1);
    sim.settle();
    restart(&mut sim);
    assert_eq!(loss(&mut sim), Some(Loss::Records));
    assert_eq!(reopen(&mut sim), [6, 7, 8]);
}

#[test]
fn records_that_a_lost_event_truncated_are_not_served() {
    let mut sim = new_sim();
    let begin = |generation, leader| ControlEvent::Begin { generation, leader };
    queue(&mut sim, begin(1, "first"));
    append(&mut sim, 4);
    queue(&mut sim, ControlEvent::Truncate(9));
    queue(&mut sim, begin(2, "second"));
    append(&mut sim, 6);
    zero_block(&mut sim, b"second");
    let found = super::recover(sim.durable.clone());
    assert!(
        found.logs[&0].0.index.findings.is_none(),
        "its state is unknown"
    );
    sim.machine.note_commit(sim.logs[&0], 1);
    append(&mut sim, 1);
    restart(&mut sim);
    assert_eq!(reopen(&mut sim), [9, 10, 11]);
    assert_eq!(unreadable(&mut sim), [9, 10, 11]);
}

#[test]
fn patches_survive_truncations_trims_rewrites_and_a_full_disk() {
    for seed in 0..super::count("FELIX_MODEL_HISTORIES", 20) {
        let (mut sim, mut rng) = (new_sim(), Rng(seed));
        for _ in 0..60 {
            append(&mut sim, 1 + rng.below(2));
            let (base, tail) = (
                sim.machine.base(sim.logs[&0]),
                sim.machine.tail(sim.logs[&0]),
            );
            let at = base + rng.below(tail - base);
            match rng.below(12) {
                0 => queue(&mut sim, ControlEvent::Truncate(at)),
                1 => queue(&mut sim, ControlEvent::Base(at)),
                2 => restart(&mut sim),
                3 => {
                    queue_patch(&mut sim, at..tail);
                    sim.pump();
                    for write in std::mem::take(&mut sim.pending) {
                        sim.machine.on_write_done(
                            write_id(&write.action),
                            &write.action,
                            Err(libc::ENOSPC),
                            0,
                        );
                    }
                    assert_eq!(sim.machine.tail(sim.logs[&0]), tail);
                }
                _ => queue_patch(&mut sim, at..tail.min(at + 4)),
            }
            sim.machine.reclaim(0, 0, 1000);
            sim.settle();
            sim.free_next();
            sim.rewrite_waiting();
            assert_eq!(
                (loss(&mut sim), unreadable(&mut sim)),
                (None, vec![]),
                "seed {seed}"
            );
        }
    }
}

/// Appends to log 0 beside a much larger log, and trims that one whole.
fn append_beside_obsolete_records(sim: &mut Sim) {
    for _ in 0..20 {
        sim.append(1, &[vec![1; 9000]]);
        append(sim, 1);
    }
    let busy = sim.log(1);
    let trim = ControlEvent::Base(sim.machine.tail(busy));
    sim.machine.push_control(busy, trim, 7, 0, 0).unwrap();
    sim.settle();
}

/// Carries out the rewrites of several sweeps, and returns the segments whose rewrite met damage.
fn failed_rewrites(sim: &mut Sim) -> Vec<u64> {
    let mut failed = Vec::new();
    for _ in 0..50 {
        sim.machine.reclaim(0, 0, 1000);
        sim.settle();
        let Some(plan) = sim.rewriting.pop_front() else {
            continue;
        };
        let segment = plan.segment;
        let job = sim.machine.rewrite_job(plan);
        match rewrite_image_for(&UUID, 0, &sim.durable[&segment], &job) {
            Ok((file, totals)) => {
                sim.durable.insert(segment, file);
                sim.machine.on_segment_rewritten(segment, &totals);
            }
            Err(fault) => {
                failed.push(segment);
                sim.machine.on_rewrite_failed(segment, Some(fault));
            }
        }
    }
    failed
}

#[test]
fn a_segment_is_rewritten_once_its_damaged_records_are_repaired() {
    for restarts_after_repair in [false, true] {
        let mut sim = new_sim();
        append_beside_obsolete_records(&mut sim);
        let (segment, _) = sim.flip_record(sim.logs[&0], 4).unwrap();
        assert_eq!(failed_rewrites(&mut sim), [segment]);

        assert_eq!(unreadable(&mut sim), [4]);
        queue_patch(&mut sim, 4..5);
        sim.settle();
        if restarts_after_repair {
            restart(&mut sim);
        }
        let old_len = sim.durable[&segment].len();
        assert_eq!(failed_rewrites(&mut sim), [0; 0]);
        assert!(sim.durable[&segment].len() < old_len / 2);
        assert_eq!(unreadable(&mut sim), [0; 0]);
        assert_eq!(super::recover(sim.durable.clone()).damages, 0);
        restart(&mut sim);
        assert_eq!(unreadable(&mut sim), [0; 0]);
    }
}

#[test]
fn a_rewrite_that_fails_during_a_repair_is_tried_again() {
    let mut sim = new_sim();
    append_beside_obsolete_records(&mut sim);
    sim.machine.reclaim(0, 0, 1000);
    sim.settle();
    let segment = sim.rewriting.pop_front().expect("one is due").segment;
    sim.flip_record(sim.logs[&0], 4).unwrap();
    assert_eq!(unreadable(&mut sim), [4]);
    queue_patch(&mut sim, 4..5);
    sim.settle();

    let old_len = sim.durable[&segment].len();
    let fault = RewriteFault::Source("a group is not readable");
    sim.machine.on_rewrite_failed(segment, Some(fault));
    assert_eq!(failed_rewrites(&mut sim), [0; 0]);
    assert!(sim.durable[&segment].len() < old_len / 2);
}

#[test]
fn a_rewrite_is_tried_again_ten_minutes_after_a_passing_read_error() {
    let mut sim = new_sim();
    append_beside_obsolete_records(&mut sim);
    sim.machine.reclaim(0, 0, 1000);
    sim.settle();
    let segment = sim.rewriting.pop_front().expect("one is due").segment;
    let old_len = sim.durable[&segment].len();
    let fault = RewriteFault::Source("a group is not readable");
    sim.machine.on_rewrite_failed(segment, Some(fault));
    for (now_us, is_rewritten) in [(599_000_000, false), (600_000_000, true)] {
        sim.machine.reclaim(0, now_us, 1000);
        assert_eq!(failed_rewrites(&mut sim), [0; 0]);
        assert_eq!(sim.durable[&segment].len() < old_len / 2, is_rewritten);
    }
}

#[test]
fn a_damaged_patch_stops_the_rewrite_of_its_segment() {
    let mut sim = new_sim();
    append(&mut sim, 2);
    queue_patch(&mut sim, 4..5);
    append_beside_obsolete_records(&mut sim);
    let (segment, _) = sim.flip_record(sim.logs[&0], 4).unwrap();
    assert_eq!(failed_rewrites(&mut sim), [segment]);
}

#[test]
fn a_log_that_violates_an_invariant_is_halted_and_loses_nothing() {
    for event in [
        ControlEvent::Truncate(1),
        ControlEvent::Base(1),
        ControlEvent::Place(0),
    ] {
        for (commit, code) in [(9, "INV-S12"), (0, "INV-S13")] {
            let (mut sim, mut seed) = (new_sim(), LogSeed::default());
            (seed.tail, seed.control.commit) = (5, commit);
            let log = sim.machine.add_log(&name(1), seed).unwrap();
            for event in [event, ControlEvent::Place(0)] {
                assert_eq!(
                    sim.machine.push_control(log, event, 0, 0, 0),
                    Err(AppendError::Damaged)
                );
            }
            assert!(sim.machine.damage(log).unwrap().starts_with(code));
            assert!(!sim.machine.reopen(log, 0) && sim.machine.is_idle());
            append(&mut sim, 1);
        }
    }
}

#[test]
fn after_a_failure_freeing_waits_for_the_next_tick() {
    let mut sim = new_sim();
    append(&mut sim, 50);
    queue(&mut sim, ControlEvent::Base(150));
    sim.settle();
    for is_tick in [true, false, true, false] {
        sim.machine.reclaim_with(0, 0, 1000, is_tick);
        sim.settle();
        assert_eq!(sim.leaving.pop_front().is_some(), is_tick);
        sim.machine.on_free_failed();
    }
}

#[test]
fn a_wrong_segment_table_or_verdict_removes_no_segment() {
    let mut sim = new_sim();
    append(&mut sim, 20);
    let mut wrong = scan(&sim.durable);
    wrong.dead.push(1);
    assert!(
        settle::check(&wrong)
            .unwrap_err()
            .to_string()
            .contains("INV-S14")
    );

    let mut found = super::recover(sim.durable);
    found.segments.cut_entry(1, 0, 0);
    let mut sim = Sim::start(SimOptions::default(), found, 2);
    sim.machine.reclaim(0, 0, 1000);
    sim.settle();
    assert_eq!(sim.free_next(), None);
    assert!(
        sim.machine
            .damage(sim.logs[&0])
            .unwrap()
            .starts_with("INV-S5")
    );
}
