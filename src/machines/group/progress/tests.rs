use std::collections::BTreeSet;
use std::time::Duration;

use super::super::cursor::CELL_BYTES;
use super::super::entry::{POSITION_BYTES, dead_key, of_position_value, restore};
use super::super::tests::Rig;
use super::super::{DeadEntry, GroupAction, GroupOp, GroupReply, Poll, SeekTo};
use super::*;
use crate::Failure;

#[test]
fn a_record_that_fails_once_in_each_hourly_run_becomes_a_dead_letter() {
    let mut rig = Rig::new(1);
    for run in 1..=5 {
        assert_eq!(rig.poll(1), [(0, run, 0)]);
        rig.pass(3_600_000);
        assert!(rig.group.is_idle(rig.now));
        assert_eq!(rig.group.dead.contains(&0), run == 5);
        rig.restart();
    }
    assert_eq!(rig.cursor(), Some(position_value(1, Generation(1))));
}

#[test]
fn a_group_stays_in_memory_while_a_claim_stands() {
    let mut rig = Rig::new(1);
    rig.ask(GroupOp::Poll(Poll {
        max_records: 1,
        visibility: Some(Duration::from_secs(1800)),
        ..Poll::default()
    }));
    rig.pass(1_700_000);
    assert!(!rig.group.is_idle(rig.now));
}

#[test]
fn a_group_stays_in_memory_while_a_record_waits_for_its_retry() {
    let mut rig = Rig::new(1);
    rig.poll(1);
    rig.nack(0, 1, 3600);
    rig.pass(3_500_000);
    assert!(!rig.group.is_idle(rig.now));
    rig.pass(100_000);
    assert!(rig.group.is_idle(rig.now));
}

#[test]
fn claims_do_not_expire_while_the_position_cannot_be_stored() {
    let mut rig = Rig::new(2);
    rig.poll(2);
    rig.group.on_request(rig.now, 1, GroupOp::Ack { offset: 0 });
    for _ in 0..100 {
        let write = GroupAction::WriteCursor { position: Some(1) };
        assert_eq!(rig.group.poll_action(), Some(write));
        let failure = Err(Failure::QuorumTimeout);
        rig.group.on_cursor_written(rig.now, failure);
        while rig.group.poll_action().is_some() {}
        rig.now = rig.now + Duration::from_secs(1);
        rig.group.on_time(rig.now);
    }
    rig.run();
    rig.pass(8000);
    assert_eq!(rig.poll(1), []);
    rig.pass(12_000);
    assert_eq!(rig.poll(1), [(1, 2, 0)]);
}

/// Members repeat a failed ack at once, so the work for each failure must not grow with the claims.
#[test]
fn failures_in_quick_succession_prolong_each_claim_once() {
    let mut rig = Rig::new(100);
    rig.poll(100);
    rig.pass(25_000);
    let mut deadlines = BTreeSet::new();
    for ticket in 0..50 {
        let ack = GroupOp::Ack { offset: 0 };
        rig.group.on_request(rig.now, ticket, ack);
        let write = GroupAction::WriteCursor { position: Some(1) };
        assert_eq!(rig.group.poll_action(), Some(write));
        let failure = Err(Failure::QuorumTimeout);
        rig.group.on_cursor_written(rig.now, failure);
        while rig.group.poll_action().is_some() {}
        deadlines.extend(rig.group.due.claims.iter().map(|(at, _)| *at));
        rig.now = rig.now + Duration::from_millis(10);
    }
    assert_eq!(deadlines.len(), 1);
}

#[test]
fn acks_past_an_unfinished_record_are_stored_within_a_second() {
    let mut rig = Rig::new(300);
    rig.poll(200);
    rig.ack((1..200).filter(|at| ![7, 150].contains(at)));
    rig.pass(500);
    rig.restart();
    rig.ack([199]);
    // The next write of the position must keep the restored acks, although polls have not reached those offsets again.
    assert_eq!(rig.poll(2), [(0, 1, 0), (7, 1, 0)]);
    rig.ack([7]);
    rig.group.save();
    rig.run();
    rig.restart();
    assert_eq!(rig.offsets()[..3], [0, 150, 200]);
    rig.ack([150, 0]);
    assert_eq!(rig.cursor(), Some(position_value(200, Generation(1))));
}

#[test]
fn as_many_gaps_as_a_group_may_have_are_stored() {
    let mut rig = Rig::new(19_998);
    while let batch @ [_, ..] = &rig.offsets()[..] {
        rig.ack(batch.iter().copied().filter(|at| at % 2 == 1));
    }
    rig.pass(500);
    assert!(rig.cursor().as_ref().unwrap().len() < 64 << 10);
    rig.restart();
    let again = Vec::from_iter((0..11).flat_map(|_| rig.offsets()));
    assert_eq!(again, Vec::from_iter((0..19_998).step_by(2)));
}

#[test]
fn a_seek_and_a_delete_forget_the_acks() {
    let to = SeekTo::Offset(0);
    for op in [GroupOp::Seek { to, if_new: false }, GroupOp::Delete] {
        let mut rig = Rig::new(3);
        rig.poll(3);
        rig.ack([1]);
        rig.pass(500);
        rig.ack([2]);
        rig.ask(op);
        rig.pass(500);
        rig.restart();
        assert_eq!(rig.offsets(), [0, 1, 2]);
    }
}

#[test]
fn trimmed_records_are_reported_until_the_next_one_is_finished() {
    let mut rig = Rig::new(11);
    rig.poll(4);
    rig.ack([0, 2, 3]);
    rig.pass(500);
    rig.base = 8;
    rig.restart();
    rig.base = 11;
    assert_eq!(rig.poll(9), []);
    rig.tail = 13;
    for _ in 0..2 {
        rig.restart();
        assert_eq!(rig.poll(9), [(11, 1, 8), (12, 1, 0)]);
        rig.ack([12, 12]);
    }
    rig.ack([11]);
    rig.tail = 14;
    rig.restart();
    assert_eq!(rig.poll(9), [(13, 1, 0)]);
}

#[test]
fn a_cancelled_poll_does_not_swallow_the_report_of_trimmed_records() {
    let mut rig = Rig::new(6);
    rig.base = 5;
    rig.group.on_bounds(rig.now, 5, 6);
    let poll = Poll {
        max_records: 1,
        ..Poll::default()
    };
    rig.group.on_request(rig.now, 9, GroupOp::Poll(poll));
    rig.group.cancel(9);
    rig.run();
    assert_eq!(rig.poll(1), [(5, 1, 5)]);
    rig.pass(31_000);
    assert_eq!(rig.poll(1), [(5, 2, 0)]);
}

fn sample() -> Progress {
    let mut finished = Offsets::default();
    finished.insert(6..8);
    finished.insert(9..209);
    Progress {
        failures: Failures::from([(5, 2), (8, 1)]),
        finished,
        skipped: 3,
        ..Progress::default()
    }
}

/// The encoded progress is a stored format: later releases must read it, and earlier ones must not reject it.
#[test]
fn the_value_is_as_documented() {
    let value = sample().encode(5, Generation(1));
    let cell = |offset: u64, rest: [u8; 4]| [&offset.to_le_bytes()[..], &rest].concat();
    let cells = [
        cell(5, [2, 0, 0, 0]),
        cell(8, [1, 0, 0, 0]),
        cell(u64::MAX, [1, 3, 1, 2]),
        cell(u64::MAX, [1, 0xC8, 1, 0]),
    ];
    assert_eq!(value[POSITION_BYTES..], cells.concat());
    assert_eq!(of_position_value(&value), Ok((5, Generation(1))));
    let decode = |value: &[u8]| Progress::decode(Some(value), &KnownEnds::default());
    assert_eq!(decode(&value), sample());
    let mut later = value.to_vec();
    later[POSITION_BYTES + 2 * CELL_BYTES + 8] = 2;
    assert_eq!(decode(&later).finished, Offsets::default());
}

#[test]
fn the_second_part_of_the_list_is_as_documented() {
    let mut cursor = Cursor::at(5, Generation(1));
    cursor.is_update = true;
    cursor.progress = sample();
    cursor.progress.discards.offsets.insert(2..4);
    cursor.progress.discards.forgotten_below = 1;
    let value = cursor.encode();
    let cells = value[POSITION_BYTES..].chunks(CELL_BYTES);
    let list = Vec::from_iter(cells.flat_map(|cell| &cell[8..]).copied());
    let first_part = [1, 3, 1, 2, 1, 0xC8, 1];
    let second_part = [1, 1, 1, 2, 2, 6, 2, 4, 1];
    assert_eq!(
        list,
        [&first_part[..], &[0x80; 10], &second_part, &[0; 2]].concat()
    );
    assert_eq!(Cursor::decode(&value), Some(cursor));
}

#[test]
fn a_progress_too_large_for_a_record_loses_counts_and_ranges_but_no_discards() {
    let mut cursor = Cursor::at(0, Generation(1));
    let far_apart = (1..500_000).map(|n| n << 40..(n << 40) + (1 << 30));
    cursor.progress = sample();
    cursor.progress.finished.extend(far_apart);
    cursor.progress.discards.offsets.insert(6..7);
    let value = cursor.encode();
    assert!(value.len() + 1024 < felix_uring_protocol::limits::MAX_RECORD_BYTES as usize);
    let read = Cursor::decode(&value).unwrap().progress;
    assert_eq!(read.discards, cursor.progress.discards);
    let mut ranges = read.finished.iter().zip(cursor.progress.finished.iter());
    assert!(ranges.len() > 300_000 && ranges.all(|(read, stored)| read == stored));
}

#[test]
fn records_that_replace_lost_ones_inherit_no_progress() {
    let value = sample().encode(5, Generation(1));
    let kept = |start| {
        let ends = KnownEnds::of([(Generation(2), start)]);
        let it = Progress::decode(Some(&value), &ends);
        let last = it.finished.iter().last();
        (it.failures.len(), last, it.skipped)
    };
    assert_eq!(kept(4), (0, None, 0));
    assert_eq!(kept(7), (1, Some(6..7), 3));
    assert_eq!(kept(100), (2, Some(9..100), 3));
}

/// Both dead letters are from generation 0 and the log's records from generation 1, so both look *stale*: meant for
/// records lost in a failover. Offset 7 is stored as finished and is never redelivered, so its dead letter must stay.
#[test]
fn a_dead_letter_that_counts_as_finished_is_never_taken_for_stale() {
    let (value, letter) = (
        sample().encode(5, Generation(1)),
        DeadEntry::Dead.value(Generation(0)),
    );
    let keys = [7, 8].map(|offset| dead_key("g", offset));
    let letters = keys.iter().map(|key| (&**key, Some(&letter)));
    let ends = KnownEnds::of([(Generation(1), 0)]);
    let restored = restore("g", &ends, Some(&value), letters).unwrap();
    assert_eq!(restored.entries, [(7, DeadEntry::Dead)]);
    assert_eq!(restored.stale, [8]);
}

#[test]
fn records_that_are_trimmed_while_their_poll_reads_on_are_counted_as_skipped() {
    for is_cancelled in [false, true] {
        let mut rig = Rig::new(10);
        let poll = Poll {
            max_records: 5,
            ..Poll::default()
        };
        rig.group.on_request(rig.now, 1, GroupOp::Poll(poll));
        assert!(rig.group.poll_action().is_some(), "the first read");
        rig.group.on_records(rig.now, 0, vec![Bytes::new(); 3]);
        if is_cancelled {
            rig.group.cancel(1);
            rig.run();
        }
        rig.base = 2;
        rig.group.on_bounds(rig.now, rig.base, rig.tail);
        let first = match rig.run() {
            Some(GroupReply::Records(records)) => (records[0].offset, 1, records[0].skipped_before),
            _ => rig.poll(1)[0],
        };
        assert_eq!(first, (2, 1, 2), "cancelled: {is_cancelled}");
        rig.restart();
        assert_eq!(rig.poll(2), [(2, 1, 2), (3, 1, 0)]);
    }
}

#[test]
fn a_dead_letter_is_stored_before_the_position_and_discarded_after_it() {
    let mut rig = Rig::new(1);
    assert_eq!(rig.offsets(), [0]);
    let (group, now) = (&mut rig.group, rig.now);
    let actions = |group: &mut Group| Vec::from_iter(std::iter::from_fn(|| group.poll_action()));
    group.on_request(now, 1, GroupOp::DeadLetter { offset: 0 });
    assert!(matches!(
        actions(group)[..],
        [GroupAction::WriteEntry { .. }]
    ));
    group.on_entry_written(now, 0, Ok(()));
    assert!(matches!(
        actions(group)[0],
        GroupAction::WriteCursor { position: Some(1) }
    ));

    group.on_request(now, 2, GroupOp::Discard { offset: 0 });
    group.on_entry_written(now, 0, Ok(()));
    assert!(matches!(
        actions(group)[..],
        [GroupAction::WriteEntry { .. }]
    ));
    group.on_cursor_written(now, Ok(()));
    // The write that was in flight has stored the position, but not the discard.
    let write = GroupAction::WriteCursor { position: Some(1) };
    assert_eq!(actions(group), [write]);
    group.on_cursor_written(now, Ok(()));
    assert!(matches!(
        actions(group)[..],
        [GroupAction::Answer {
            ticket: 2,
            result: Ok(_)
        }]
    ));

    // A value that is durable already is not written again.
    group.answer_after_write(3);
    assert!(matches!(actions(group)[..], [GroupAction::Answer { .. }]));
}
