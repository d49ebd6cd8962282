//! Tests retention by age when the timestamps of a log's records do not ascend.

use super::{Sim, SimOptions};
use crate::machine::{Append, Retention, Trim};

const AGE_US: u64 = 1_800_000_000;
const NOW_US: u64 = 100 * AGE_US;

fn append(sim: &mut Sim, shard: u32, time_us: u64) {
    let log = sim.log(shard);
    let retention = Retention {
        age_us: AGE_US,
        ..Retention::default()
    };
    sim.machine.set_retention(log, retention);
    let record = [7; 1000];
    let records = [&record[..]].into_iter();
    sim.machine
        .append(Append::new(log, 1, time_us, records, 0), 0)
        .unwrap();
    sim.settle();
}

/// Fills the current segment with recent records of another log.
fn finish_segment(sim: &mut Sim) {
    let segment = sim.machine.durable_segment();
    while sim.machine.durable_segment() == segment {
        append(sim, 9, NOW_US);
    }
}

fn base_at(sim: &mut Sim, time_us: u64) -> u64 {
    for _ in 0..3 {
        sim.machine.expire_newest_segment(time_us, 0);
        sim.machine.reclaim(time_us, 0, usize::MAX);
        sim.settle();
    }
    let log = sim.log(0);
    sim.machine.base(log)
}

#[test]
fn an_old_timestamp_does_not_expire_newer_records_before_it() {
    for is_apart in [false, true] {
        let mut sim = Sim::new(SimOptions::default());
        append(&mut sim, 0, NOW_US);
        if is_apart {
            finish_segment(&mut sim);
        }
        append(&mut sim, 0, NOW_US - 2 * AGE_US);
        assert_eq!(base_at(&mut sim, NOW_US + AGE_US - 1), 0);
        assert_eq!(base_at(&mut sim, NOW_US + AGE_US), 2);
        let (log, offsets, is_by_age) = (sim.log(0), 0..2, true);
        assert_eq!(
            sim.machine.take_trim(log),
            Some(Trim { offsets, is_by_age })
        );
        assert_eq!(sim.machine.take_trim(log), None);
    }
}

#[test]
fn a_record_replicated_late_expires_by_its_own_time_unless_retention_is_held() {
    let mut sim = Sim::new(SimOptions::default());
    append(&mut sim, 0, NOW_US - AGE_US);
    finish_segment(&mut sim);
    append(&mut sim, 0, NOW_US);
    let log = sim.log(0);
    sim.machine.hold_retention(log, 0);
    assert_eq!(base_at(&mut sim, NOW_US), 0);
    assert_eq!(sim.machine.retention_due(log), 1);
    sim.machine.hold_retention(log, u64::MAX);
    assert_eq!(base_at(&mut sim, NOW_US), 1);
}

#[test]
fn a_time_far_ahead_keeps_a_log_for_one_age_only() {
    let mut sim = Sim::new(SimOptions::default());
    append(&mut sim, 0, 2 * NOW_US);
    assert_eq!(base_at(&mut sim, NOW_US), 0);
    assert_eq!(base_at(&mut sim, NOW_US + AGE_US - 1), 0);
    assert_eq!(base_at(&mut sim, NOW_US + AGE_US), 1);
}
