//! What a seek back does with dead letters and discarded records.

use felix_uring_catalog::queue::GroupOrder;

use super::notices::Notice;
use super::tests::Rig;
use super::*;

const ORDERS: [GroupOrder; 2] = [GroupOrder::None, GroupOrder::Shard];

/// Of ten records, 0, 3, 4 and 8 are dead letters, 6 was one and is discarded, and the others are finished.
fn after_bad_deploy(order: GroupOrder) -> Rig {
    let mut rig = Rig::new(10);
    rig.settings.order = order;
    rig.settings.max_attempts = Some(2);
    rig.restart();
    while let [(offset, attempts, _)] = rig.poll(1)[..] {
        if [0, 3, 4, 6, 8].contains(&offset) {
            rig.nack(offset, attempts, 0);
        } else {
            rig.ack([offset]);
        }
    }
    rig.ask(GroupOp::Discard { offset: 6 });
    rig
}

fn seek_to(offset: u64) -> GroupOp {
    let to = SeekTo::Offset(offset);
    GroupOp::Seek { to, if_new: false }
}

/// Polls and acks until nothing is left, and returns the offsets. Each must be at its first attempt.
fn replayed(rig: &mut Rig, batch: usize) -> Vec<u64> {
    let mut offsets = Vec::new();
    while let records @ [_, ..] = &rig.poll(batch)[..] {
        for &(offset, attempts, _) in records {
            assert_eq!(attempts, 1, "{offset}");
            rig.ack([offset]);
            offsets.push(offset);
        }
    }
    offsets
}

fn actions(rig: &mut Rig) -> Vec<GroupAction> {
    Vec::from_iter(std::iter::from_fn(|| rig.group.poll_action()))
}

#[test]
fn a_seek_back_delivers_dead_letters_in_their_place_and_leaves_out_discarded_ones() {
    for order in ORDERS {
        for batch in [1, 2, 100] {
            let mut rig = after_bad_deploy(order);
            rig.ask(seek_to(1));
            assert_eq!(rig.ask(GroupOp::ListDead), GroupReply::DeadLetters(vec![0]));
            assert_eq!(replayed(&mut rig, batch), [1, 2, 3, 4, 5, 7, 8, 9]);
            assert_eq!(Vec::from_iter(rig.letters.keys()), [&0]);
        }
    }
}

#[test]
fn a_crash_at_any_write_of_a_seek_back_leaves_all_of_it_or_none() {
    for order in ORDERS {
        for writes in 0..=5 {
            let mut rig = after_bad_deploy(order);
            rig.writes_left = writes;
            rig.group.on_request(rig.now, 1, seek_to(1));
            assert_eq!(rig.run().is_some(), writes == 5);
            rig.restart();
            let expected = [1, 2, 3, 4, 5, 7, 8, 9];
            let expected = if writes == 0 { &[][..] } else { &expected };
            assert_eq!(replayed(&mut rig, 3), expected, "after {writes} writes");
            assert_eq!(rig.letters.len(), if writes == 0 { 4 } else { 1 });
        }
    }
}

#[test]
fn a_replay_keeps_its_order_through_a_crash_at_any_record() {
    for order in ORDERS {
        let mut rig = after_bad_deploy(order);
        rig.ask(seek_to(0));
        for offset in [0, 1, 2, 3, 4, 5, 7, 8, 9] {
            rig.poll(2);
            rig.restart();
            assert_eq!(rig.poll(1), [(offset, 1, 0)]);
            rig.ack([offset]);
            rig.pass(500);
        }
        assert!(rig.offsets().is_empty());
    }
}

#[test]
fn a_record_that_fails_again_in_the_replay_stays_a_dead_letter() {
    let mut rig = after_bad_deploy(GroupOrder::None);
    rig.ask(seek_to(2));
    rig.poll(2);
    rig.ask(GroupOp::DeadLetter { offset: 3 });
    rig.restart();
    assert_eq!(
        rig.ask(GroupOp::ListDead),
        GroupReply::DeadLetters(vec![0, 3])
    );
}

#[test]
fn a_seek_back_replays_records_whose_entries_are_being_written() {
    let mut rig = Rig::new(4);
    rig.poll(4);
    for offset in [1, 2] {
        rig.ask(GroupOp::DeadLetter { offset });
        rig.ask(GroupOp::Redrive { offset });
    }
    assert_eq!(rig.offsets(), [1, 2]);
    rig.group.on_request(rig.now, 1, GroupOp::Ack { offset: 1 });
    rig.group
        .on_request(rig.now, 2, GroupOp::DeadLetter { offset: 3 });
    rig.ask(seek_to(0));
    assert_eq!(replayed(&mut rig, 1), [0, 1, 2, 3]);
}

#[test]
fn a_seek_back_goes_on_after_a_failed_write() {
    let mut rig = after_bad_deploy(GroupOrder::Shard);
    rig.group.on_request(rig.now, 1, seek_to(7));
    actions(&mut rig);
    rig.group.on_cursor_written(rig.now, Ok(()));
    actions(&mut rig);
    let failure = Failure::DiskFull;
    rig.group.on_entry_written(rig.now, 8, Err(failure.clone()));
    let result = Err(GroupRefusal::Log(failure));
    assert_eq!(
        actions(&mut rig),
        [GroupAction::Answer { ticket: 1, result }]
    );
    assert!(rig.offsets().is_empty());
    rig.pass(1_000);
    assert_eq!(replayed(&mut rig, 9), [7, 8, 9]);
}

#[test]
fn every_replay_leaves_out_skipped_records_until_they_are_trimmed() {
    let mut rig = Rig::new(5);
    rig.poll(3);
    rig.ask(GroupOp::DeadLetter { offset: 2 });
    rig.ask(GroupOp::Redrive { offset: 2 });
    for offset in [0, 2, 4] {
        rig.group.on_request(rig.now, 1, GroupOp::Skip { offset });
        rig.run();
    }
    for _ in 0..2 {
        rig.restart();
        rig.ask(seek_to(0));
        assert_eq!(replayed(&mut rig, 9), [1, 3]);
    }
    rig.base = 5;
    rig.offsets();
    rig.pass(500);
    assert_eq!(rig.cursor().unwrap().len(), entry::POSITION_BYTES);
}

#[test]
fn discards_that_find_no_room_are_reported() {
    let mut rig = Rig::new(6);
    rig.poll(6);
    rig.group.limits.unsettled = 2;
    for offset in [0, 2, 4] {
        rig.group.on_request(rig.now, 1, GroupOp::Skip { offset });
        rig.run();
    }
    assert_eq!(rig.group.poll_notice(), Some(Notice::DiscardsForgotten(1)));
    rig.restart();
    rig.ask(seek_to(1));
    assert_eq!(rig.group.poll_notice(), None);
    rig.ask(seek_to(0));
    assert_eq!(rig.group.poll_notice(), Some(Notice::DiscardsReplayed(1)));
    assert_eq!(replayed(&mut rig, 9), [0, 1, 3, 5]);
}

#[test]
fn dead_letters_do_not_shorten_the_batches_of_a_replay() {
    let mut rig = Rig::new(1000);
    for offset in rig.offsets().into_iter().step_by(2) {
        rig.ask(GroupOp::DeadLetter { offset });
    }
    rig.ask(seek_to(0));
    assert_eq!(rig.offsets(), Vec::from_iter(0..1000));
}
