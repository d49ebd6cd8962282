//! Groups with very many records that wait for a retry, and the updates in which their progress is stored.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use storage_uring::sim::Rng;

use super::cursor::Cursor;
use super::entry::{KnownEnds, of_position_value};
use super::notices::Notice;
use super::stored::GroupLogs;
use super::tests::{CursorLog, Rig};
use super::*;
use crate::cache::Copy;
use crate::cache::record::ValueRecord;

const HOUR_S: u64 = 3600;

/// Of the first `2 * delayed` records, the even ones wait an hour for their retry, and the odd ones are finished.
fn scattered(delayed: u64) -> Rig {
    let mut rig = Rig::new(2 * delayed);
    while let batch @ [_, ..] = &rig.offsets()[..] {
        for &offset in batch {
            if offset % 2 == 0 {
                rig.nack(offset, 1, HOUR_S);
            } else {
                rig.ack([offset]);
            }
        }
        rig.pass(250);
    }
    rig
}

/// Polls and acks until nothing is left. Returns the records with their attempts.
fn finish_all(rig: &mut Rig) -> Vec<(u64, u32)> {
    let mut all = Vec::new();
    while let batch @ [_, ..] = &rig.poll(1000)[..] {
        rig.ack(batch.iter().map(|record| record.0));
        all.extend(
            batch
                .iter()
                .map(|&(offset, attempts, _)| (offset, attempts)),
        );
    }
    all
}

#[test]
fn delays_beyond_the_limit_of_claims_hold_back_no_new_record_and_outlast_hand_overs() {
    let mut rig = scattered(15_000);
    for _ in 0..3 {
        rig.tail += 1;
        assert_eq!(finish_all(&mut rig), [(rig.tail - 1, 1)]);
        rig.hand_over(1_000);
        assert!(rig.cursor().unwrap().len() < 225_000);
    }
    rig.pass((HOUR_S - 60) * 1000);
    assert_eq!(rig.poll(1), []);
    rig.pass(65_000);
    // The counts alone must carry the attempts, now that no delay does.
    rig.hand_over(0);
    let again = (0..30_000).step_by(2).map(|offset| (offset, 2));
    assert!(finish_all(&mut rig).into_iter().eq(again));
}

#[test]
fn the_attempts_of_many_records_end_in_dead_letters_although_each_leader_crashes() {
    let mut rig = Rig::new(1000);
    rig.settings.max_attempts = Some(2);
    for attempt in 1..=2 {
        rig.restart();
        while let batch @ [_, ..] = &rig.offsets()[..] {
            for &offset in batch {
                rig.nack(offset, attempt, HOUR_S);
            }
        }
        rig.pass(500);
    }
    assert_eq!(rig.letters.len(), 1000);
}

#[test]
fn the_bytes_written_for_a_job_do_not_grow_with_the_jobs_that_wait() {
    let [few, many] = [1_000, 10_000].map(|delayed| {
        let mut rig = scattered(delayed);
        rig.pass(HOUR_S * 1000);
        assert_eq!(finish_all(&mut rig).len() as u64, delayed);
        rig.log.appended_bytes as u64 / delayed
    });
    assert!(many <= few * 5 / 4 && many < 300, "{few} and {many} bytes");
}

#[test]
fn a_failure_count_is_written_once_however_many_saves_follow() {
    let [one_save, many_saves] = [1_000, 100_000].map(|jobs| {
        let mut rig = Rig::new(jobs);
        while let batch @ [_, ..] = &rig.poll(1000)[..] {
            for &(offset, attempts, _) in batch {
                rig.nack(offset, attempts, HOUR_S);
            }
            rig.pass(250);
            let log = rig.log.index.log_use();
            assert!(
                log.log_bytes() < 2 * log.live_bytes(),
                "{log:?} would be compacted in vain"
            );
        }
        rig.log.appended_bytes as u64 / jobs
    });
    assert!(many_saves <= one_save, "{one_save} and {many_saves} bytes");
}

#[test]
fn delays_that_end_during_a_hand_over_cause_no_write() {
    let mut rig = scattered(1000);
    rig.group.save_claims(rig.now, 1);
    rig.run();
    let written = rig.log.appended_bytes;
    rig.pass(HOUR_S * 1000);
    rig.group.save_claims(rig.now, 2);
    rig.run();
    assert_eq!(rig.log.appended_bytes, written);
}

#[test]
fn each_limit_that_holds_back_new_records_is_named_once_a_minute() {
    let mut rig = Rig::new(100);
    rig.group.limits.unsettled = 4;
    rig.group.limits.claim = Duration::from_secs(HOUR_S);
    assert_eq!(rig.offsets(), [0, 1, 2, 3]);
    assert_eq!(rig.group.poll_notice(), None);
    for expected in [Some(Notice::ClaimsFull(4)), None] {
        assert!(rig.offsets().is_empty());
        assert_eq!(rig.group.poll_notice(), expected);
    }
    (0..4).for_each(|offset| rig.nack(offset, 1, 100));
    rig.group.set_crowded(true);
    rig.pass(60_000);
    assert!(rig.offsets().is_empty());
    assert_eq!(rig.group.poll_notice(), Some(Notice::CoreCrowded(4)));
    rig.pass(40_000);
    assert_eq!(
        rig.offsets(),
        [0, 1, 2, 3],
        "retries go on in a crowded core"
    );
    (0..4).for_each(|offset| rig.nack(offset, 2, 100));
    rig.group.set_crowded(false);
    assert_eq!(rig.offsets(), [4, 5, 6, 7]);
}

#[test]
fn a_group_that_always_has_an_update_in_flight_is_compacted() {
    let mut rig = scattered(500);
    rig.pass(HOUR_S * 1000);
    rig.poll(10);
    rig.ack([0]);
    rig.compacts = true;
    rig.ack([2]);
    let copy = Cursor::decode(value_of(&rig.log.records[1])).unwrap();
    assert_eq!((copy.position, copy.is_update), (4, false));
    assert_eq!(copy.progress, rig.group.progress());

    let update = Bytes::copy_from_slice(value_of(&rig.log.records[0]));
    let index = &mut rig.log.index;
    let _in_flight = index.stage_put(&"g".into(), &update, None, 0);
    let copied = index.stage_copy(index.next_offset() - 1, &rig.log.records[1]);
    assert!(matches!(copied, Ok(Copy::Staged(_))));
}

fn value_of(record: &Bytes) -> &[u8] {
    match ValueRecord::decode(record).unwrap() {
        ValueRecord::Put { value, .. } => value,
        ValueRecord::Delete { .. } => panic!("a delete"),
    }
}

/// 0.7.0 compacts a log to the last record of each group.
#[test]
fn an_update_that_has_lost_its_whole_value_only_causes_redeliveries() {
    let mut rig = scattered(500);
    rig.pass(HOUR_S * 1000);
    rig.poll(10);
    rig.ack([4, 0]);
    let last = rig.log.records.pop().unwrap();
    assert!(Cursor::decode(value_of(&last)).unwrap().is_update);
    assert_eq!(of_position_value(value_of(&last)).unwrap().0, 2);
    rig.log = CursorLog::of(vec![last]);
    rig.restart();
    let again = Vec::from_iter(finish_all(&mut rig).into_iter().map(|record| record.0));
    assert_eq!(
        again,
        Vec::from_iter((2..1000).filter(|offset| *offset != 4))
    );
}

/// Random requests, with compaction passes and restarts. After each save the log must hold what the machine does.
#[test]
fn the_updates_always_add_up_to_the_progress() {
    let mut updates = 0;
    for seed in 1..=20 {
        let mut rng = Rng(seed);
        let mut rig = scattered(300);
        let mut claimed = BTreeSet::new();
        rig.pass(HOUR_S * 1000);
        for _ in 0..400 {
            take_random_step(&mut rig, &mut rng, &mut claimed);
            rig.compacts |= rng.below(20) == 0;
            if rng.below(3) == 0 {
                rig.pass(250);
                rig.group.save();
                rig.run();
                check_stored(&rig, seed);
                let last = value_of(rig.log.records.last().unwrap());
                updates += usize::from(Cursor::decode(last).unwrap().is_update);
            }
        }
    }
    assert!(updates > 500, "{updates} updates");
}

fn take_random_step(rig: &mut Rig, rng: &mut Rng, claimed: &mut BTreeSet<u64>) {
    let any = rng.below(claimed.len().max(1) as u64) as usize;
    let offset = claimed.iter().nth(any).copied();
    let offset = offset.filter(|offset| rig.group.is_claimed(*offset));
    let letter = rig.group.dead.first().copied().filter(|at| *at >= rig.base);
    match (rng.below(200), offset, letter) {
        (0..60, Some(offset), _) => rig.ack([offset]),
        (60..100, Some(offset), _) => rig.nack(offset, 0, rng.below(3) * 10),
        (100..115, Some(offset), _) => _ = rig.ask(GroupOp::DeadLetter { offset }),
        (115..120, Some(offset), _) => rig.group.on_request(rig.now, 1, GroupOp::Skip { offset }),
        (120..125, _, Some(offset)) => _ = rig.ask(GroupOp::Redrive { offset }),
        (125..130, _, Some(offset)) => _ = rig.ask(GroupOp::Discard { offset }),
        (130..133, ..) => rig.base = (rig.base + rng.below(20)).min(rig.tail),
        (133..136, ..) => rig.restart(),
        (136..138, ..) => rig.hand_over(0),
        (138..142, ..) => rig.log.compact(None),
        (142, ..) => {
            let to = SeekTo::Offset(rig.base + rng.below(rig.tail - rig.base + 1));
            rig.ask(GroupOp::Seek { to, if_new: false });
        }
        _ => {
            rig.tail += rng.below(5);
            claimed.retain(|offset| rig.group.is_claimed(*offset));
            claimed.extend(rig.poll(8).iter().map(|record| record.0));
        }
    }
    rig.run();
}

fn check_stored(rig: &Rig, seed: u64) {
    let loaded = CursorLog::of(rig.log.records.clone());
    let stored = Cursor::decode(&rig.cursor().unwrap()).unwrap();
    assert_eq!(
        loaded.index.resident("g"),
        rig.cursor().as_ref(),
        "seed {seed}"
    );
    let (group, progress) = (&rig.group, rig.group.progress());
    assert_eq!(stored.position, group.position, "seed {seed}");
    for offset in group.base..rig.tail {
        let is_finished = |progress: &progress::Progress| {
            progress.finished.contains(offset) || rig.letters.contains_key(&offset)
        };
        let facts = |progress: &progress::Progress| {
            let is_discarded = progress.discards.offsets.contains(offset);
            (
                is_finished(progress),
                is_discarded,
                progress.failures.get(&offset).copied(),
            )
        };
        assert_eq!(
            facts(&stored.progress),
            facts(&progress),
            "seed {seed}, offset {offset}"
        );
    }
    let logs = GroupLogs {
        cursors: Some(&rig.log.index),
        letters: None,
        ends: KnownEnds::default(),
        readable: 0..rig.tail,
    };
    let unfinished = rig.tail - stored.position - stored.progress.finished.count();
    assert_eq!(logs.group("g").lag(), unfinished, "seed {seed}");
}
