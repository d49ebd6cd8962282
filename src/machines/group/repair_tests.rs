//! An operator's repairs: seeks, skips, and settings that change under waiting records.

use std::time::Duration;

use felix_uring_catalog::queue::GroupOrder;

use super::tests::{Rig, limits_without_delays};
use super::*;

const HOUR_S: u64 = 3600;

/// Of ten records, 0 and 5 wait an hour for their retry, 8 and 9 are new, and the others are finished.
fn held_up() -> Rig {
    let mut rig = Rig::new(10);
    rig.poll(8);
    rig.nack(0, 1, HOUR_S);
    rig.nack(5, 1, HOUR_S);
    rig.ack([1, 2, 3, 4, 6, 7]);
    rig
}

fn seek(rig: &mut Rig, offset: u64) {
    let to = SeekTo::Offset(offset);
    rig.ask(GroupOp::Seek { to, if_new: false });
}

fn skip(rig: &mut Rig, offset: u64) {
    rig.group.on_request(rig.now, 1, GroupOp::Skip { offset });
    assert_eq!(rig.run(), Some(GroupReply::Settled));
}

fn refusal_of_skip(rig: &mut Rig, offset: u64) -> GroupRefusal {
    rig.group.on_request(rig.now, 1, GroupOp::Skip { offset });
    match rig.group.poll_action() {
        Some(GroupAction::Answer { result, .. }) => result.unwrap_err(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_seek_forward_repeats_no_finished_record() {
    for (target, left) in [
        (1, &[5, 8, 9][..]),
        (5, &[5, 8, 9]),
        (7, &[8, 9]),
        (9, &[9]),
    ] {
        for restarts in 0..4 {
            let mut rig = held_up();
            if restarts & 1 == 1 {
                rig.pass(1_000);
                rig.restart();
            }
            seek(&mut rig, target);
            if restarts & 2 == 2 {
                rig.restart();
            }
            assert_eq!(rig.offsets(), left, "to {target}, restarts {restarts:b}");
        }
    }
}

#[test]
fn a_seek_to_the_position_or_before_it_replays() {
    let mut rig = held_up();
    seek(&mut rig, 0);
    assert_eq!(rig.offsets(), Vec::from_iter(0..10));
    rig.ack([0, 1, 2, 7]);
    seek(&mut rig, 2);
    assert_eq!(rig.offsets(), Vec::from_iter(2..10));
}

#[test]
fn a_skip_finishes_one_record_durably_whatever_its_state() {
    for offset in [0, 5, 8, 9] {
        let mut rig = held_up();
        assert_eq!(rig.poll(1), [(8, 1, 0)]);
        skip(&mut rig, offset);
        rig.restart();
        let mut left = vec![0, 5, 8, 9];
        left.retain(|other| *other != offset);
        assert_eq!(rig.offsets(), left);
        rig.ack(left);
        assert!(rig.offsets().is_empty());
        assert_eq!(rig.group.describe().committed, Some(10));
    }
}

#[test]
fn a_skip_is_answered_only_after_its_write() {
    let mut rig = held_up();
    rig.group
        .on_request(rig.now, 1, GroupOp::Skip { offset: 5 });
    let write = GroupAction::WriteCursor { position: Some(0) };
    assert_eq!(rig.group.poll_action(), Some(write));
    assert_eq!(rig.group.poll_action(), None);
}

#[test]
fn a_skip_removes_a_dead_letter_and_a_redriven_record() {
    let mut rig = Rig::new(2);
    rig.poll(2);
    rig.ask(GroupOp::DeadLetter { offset: 0 });
    rig.ask(GroupOp::DeadLetter { offset: 1 });
    rig.ask(GroupOp::Redrive { offset: 1 });
    skip(&mut rig, 0);
    skip(&mut rig, 1);
    assert!(rig.offsets().is_empty());
    assert_eq!(rig.group.describe().dead_letters, 0);
}

#[test]
fn a_dead_letter_beyond_the_position_stays_removed_after_a_crash() {
    for is_redriven in [false, true] {
        let mut rig = Rig::new(3);
        rig.poll(3);
        rig.ask(GroupOp::DeadLetter { offset: 1 });
        if is_redriven {
            rig.ask(GroupOp::Redrive { offset: 1 });
            skip(&mut rig, 1);
        } else {
            rig.ask(GroupOp::Discard { offset: 1 });
        }
        rig.restart();
        assert_eq!(rig.offsets(), [0, 2]);
    }
}

#[test]
fn a_skip_lets_an_ordered_group_go_on() {
    let mut rig = Rig::new(3);
    rig.settings.order = GroupOrder::Shard;
    rig.restart();
    rig.poll(3);
    rig.nack(0, 1, HOUR_S);
    assert!(rig.offsets().is_empty());
    skip(&mut rig, 0);
    assert_eq!(rig.offsets(), [1, 2]);
}

#[test]
fn a_skip_needs_an_unfinished_record_and_room() {
    let mut rig = held_up();
    assert_eq!(refusal_of_skip(&mut rig, 3), GroupRefusal::Finished);
    assert_eq!(refusal_of_skip(&mut rig, 10), GroupRefusal::PastTail);

    let mut rig = Rig::new(10);
    rig.group.limits.unsettled = 2;
    skip(&mut rig, 2);
    skip(&mut rig, 4);
    assert_eq!(refusal_of_skip(&mut rig, 4), GroupRefusal::Finished);
    assert_eq!(refusal_of_skip(&mut rig, 6), GroupRefusal::UnsettledFull);
}

/// A search for claims to take back visits every delay, which is quadratic when thousands end together.
#[test]
fn the_end_of_a_delay_takes_no_claim_back() {
    let mut rig = Rig::new(2);
    rig.poll(2);
    rig.nack(0, 1, 1);
    rig.settings.order = GroupOrder::Shard;
    let limits = limits_without_delays();
    rig.group.configure(rig.now, limits, &rig.settings);
    rig.pass(1_000);
    rig.ask(GroupOp::Extend {
        offset: 1,
        attempts: 1,
        by: Duration::from_secs(1),
    });
    rig.ack([1]);
    assert_eq!(rig.offsets(), [0]);
}

#[test]
fn a_seek_forward_ends_the_claim_and_the_attempts_of_a_redriven_record() {
    let mut rig = Rig::new(3);
    rig.poll(1);
    rig.ask(GroupOp::DeadLetter { offset: 0 });
    rig.ask(GroupOp::Redrive { offset: 0 });
    assert_eq!(rig.poll(1), [(0, 1, 0)]);
    seek(&mut rig, 3);
    assert_eq!(rig.poll(1), [(0, 1, 0)]);
}

#[test]
fn an_obsolete_entry_is_deleted_although_the_first_attempt_fails() {
    for op in [GroupOp::Delete, GroupOp::Ack { offset: 1 }] {
        let mut rig = Rig::new(2);
        rig.poll(2);
        rig.ask(GroupOp::DeadLetter { offset: 0 });
        rig.ask(GroupOp::Redrive { offset: 0 });
        rig.base = 1;
        rig.group.on_bounds(rig.now, rig.base, rig.tail);
        while rig.group.poll_action().is_some() {}
        rig.group
            .on_entry_written(rig.now, 0, Err(Failure::DiskFull));
        rig.ask(op);
        assert!(rig.letters.is_empty());
    }
}
