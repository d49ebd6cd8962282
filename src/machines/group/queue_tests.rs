//! Ordered groups, retry delays, the first stored position and the count of lost records.

use std::time::Duration;

use felix_uring_catalog::queue::{GroupOrder, QueueSettings};

use super::tests::Rig;
use super::*;

fn rig_with(tail: u64, settings: QueueSettings) -> Rig {
    let mut rig = Rig::new(tail);
    rig.settings = settings;
    rig.restart();
    rig
}

fn ordered(tail: u64) -> Rig {
    let settings = QueueSettings {
        order: GroupOrder::Shard,
        ..QueueSettings::default()
    };
    rig_with(tail, settings)
}

fn refusal(rig: &mut Rig, op: GroupOp) -> GroupRefusal {
    rig.group.on_request(rig.now, 1, op);
    match rig.group.poll_action() {
        Some(GroupAction::Answer { result, .. }) => result.unwrap_err(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_ordered_group_has_one_batch_in_flight() {
    let mut rig = ordered(5);
    assert_eq!(rig.poll(3).len(), 3);
    rig.ack([2, 0]);
    assert!(rig.offsets().is_empty());
    assert_eq!(rig.probe(Probe::LeastFailed), None);
    rig.ack([1]);
    assert_eq!(rig.offsets(), [3, 4]);
}

#[test]
fn a_failure_takes_back_the_rest_of_the_batch_without_counting_it() {
    let mut rig = ordered(5);
    rig.poll(4);
    rig.nack(1, 1, 2);
    assert_eq!(
        refusal(&mut rig, GroupOp::Ack { offset: 2 }),
        GroupRefusal::ClaimGone
    );
    rig.nack(3, 1, 0);
    rig.pass(2000);
    assert!(
        rig.offsets().is_empty(),
        "the first record is still claimed"
    );
    rig.ack([0]);
    assert_eq!(rig.probe(Probe::Untried), None);
    assert_eq!(rig.poll(10), [(1, 2, 0)]);
    rig.ack([1]);
    assert_eq!(rig.poll(10), [(2, 1, 0), (3, 1, 0), (4, 1, 0)]);
}

#[test]
fn only_the_first_record_of_an_expired_batch_loses_an_attempt() {
    let mut rig = ordered(3);
    rig.poll(3);
    rig.pass(30_000);
    assert_eq!(rig.poll(3), [(0, 2, 0)]);
    rig.ack([0]);
    assert_eq!(rig.poll(3), [(1, 1, 0), (2, 1, 0)]);

    let by = Duration::from_secs(100);
    rig.ask(GroupOp::Extend {
        offset: 1,
        attempts: 1,
        by,
    });
    rig.pass(30_000);
    assert!(rig.offsets().is_empty());
    rig.ack([1]);
    assert_eq!(rig.poll(3), [(2, 1, 0)], "its member had not come to it");
}

#[test]
fn late_acks_count_only_in_order() {
    let mut rig = ordered(3);
    rig.poll(3);
    rig.pass(30_000);
    assert_eq!(
        refusal(&mut rig, GroupOp::Ack { offset: 1 }),
        GroupRefusal::ClaimGone
    );
    rig.ack([0, 1]);
    assert_eq!(rig.offsets(), [2]);
}

/// Such an ack may be meant for another record that had this offset before a failover.
#[test]
fn an_ack_does_not_finish_a_record_that_no_member_was_given() {
    let mut rig = ordered(1);
    rig.group.take(0, "job".into());
    assert_eq!(
        refusal(&mut rig, GroupOp::Ack { offset: 0 }),
        GroupRefusal::NotHandedOut
    );
}

#[test]
fn a_dead_letter_lets_the_shard_go_on_and_a_redriven_record_waits_for_the_batch() {
    let mut rig = ordered(4);
    rig.settings.max_attempts = Some(2);
    rig.restart();
    for attempt in 1..=2 {
        assert_eq!(rig.poll(2)[0], (0, attempt, 0));
        rig.nack(0, attempt, 0);
    }
    assert_eq!(rig.poll(2), [(1, 1, 0), (2, 1, 0)]);
    rig.ask(GroupOp::Redrive { offset: 0 });
    assert!(rig.offsets().is_empty());
    rig.ack([1, 2]);
    assert_eq!(rig.offsets(), [0, 3]);
}

#[test]
fn a_redriven_record_keeps_its_place_after_a_restart() {
    let mut rig = ordered(3);
    let restored = Restored {
        entries: [(1, DeadEntry::Redriven)].into(),
        ..Restored::default()
    };
    let limits = super::tests::limits_without_delays();
    rig.group = Group::new(limits, rig.now, restored, 0, 3);
    rig.group.configure(rig.now, limits, &rig.settings);
    assert_eq!(rig.poll(1), [(0, 1, 0)]);
}

#[test]
fn a_release_takes_back_the_later_records_too() {
    let mut rig = ordered(3);
    rig.poll(3);
    rig.group.on_request(
        rig.now,
        1,
        GroupOp::Release {
            offset: 1,
            attempts: 1,
        },
    );
    rig.run();
    rig.ack([0]);
    assert_eq!(rig.poll(3), [(1, 1, 0), (2, 1, 0)]);
}

#[test]
fn a_hand_over_keeps_the_batch_at_its_member() {
    let mut rig = ordered(6);
    rig.poll(3);
    rig.ack([0]);
    rig.hand_over(500);
    assert!(rig.offsets().is_empty());
    rig.nack(1, 1, 5);
    rig.hand_over(500);
    assert!(rig.offsets().is_empty());
    rig.pass(4500);
    assert_eq!(rig.poll(10), [(1, 2, 0)]);
}

#[test]
fn the_streams_delays_apply_to_a_nack_without_one_and_the_last_repeats() {
    let settings = QueueSettings {
        retry_delays: [2, 30].map(Duration::from_secs).into(),
        max_attempts: Some(9),
        visibility_timeout: Some(Duration::from_secs(3)),
        ..QueueSettings::default()
    };
    let mut rig = rig_with(1, settings);
    rig.poll(1);
    for (attempt, asked_s, delay_ms) in [(1, 0, 2000), (2, 0, 30_000), (3, 0, 30_000), (4, 1, 1000)]
    {
        rig.nack(0, attempt, asked_s);
        rig.pass(delay_ms - 1);
        assert!(rig.offsets().is_empty());
        rig.pass(1);
        assert_eq!(rig.poll(1), [(0, attempt + 1, 0)]);
    }
    rig.pass(3000);
    assert_eq!(
        rig.poll(1),
        [(0, 6, 0)],
        "an expired claim has waited already"
    );
}

#[test]
fn a_stream_without_delays_has_the_default_ones() {
    let mut rig = Rig::new(1);
    rig.group
        .configure(rig.now, GroupLimits::default(), &rig.settings);
    rig.poll(1);
    rig.nack(0, 1, 0);
    assert_eq!(rig.poll(1), [(0, 2, 0)]);
    for (attempt, delay_ms) in [(2, 1000), (3, 10_000), (4, 60_000)] {
        rig.nack(0, attempt, 0);
        rig.pass(delay_ms - 1);
        assert!(rig.offsets().is_empty());
        rig.pass(1);
        assert_eq!(rig.poll(1), [(0, attempt + 1, 0)]);
    }
}

#[test]
fn lower_retry_delays_shorten_those_that_are_running_but_not_a_members_own() {
    let with_delay = |seconds| QueueSettings {
        retry_delays: vec![Duration::from_secs(seconds)],
        ..QueueSettings::default()
    };
    let mut rig = rig_with(2, with_delay(3600));
    rig.poll(2);
    rig.nack(0, 1, 0);
    rig.nack(1, 1, 60);
    for seconds in [7200, 5] {
        let settings = with_delay(seconds);
        rig.group
            .configure(rig.now, GroupLimits::default(), &settings);
    }
    rig.pass(4999);
    assert!(rig.offsets().is_empty());
    rig.pass(1);
    assert_eq!(rig.offsets(), [0]);
    rig.ack([0]);
    rig.pass(54_999);
    assert!(rig.offsets().is_empty());
    rig.pass(1);
    assert_eq!(rig.offsets(), [1]);
}

#[test]
fn a_delay_that_is_lowered_while_no_leader_has_the_group_in_memory_is_shortened_too() {
    let settings = QueueSettings {
        retry_delays: vec![Duration::from_secs(3600)],
        ..QueueSettings::default()
    };
    let mut rig = rig_with(2, settings);
    rig.poll(2);
    rig.nack(0, 1, 0);
    rig.nack(1, 1, 60);
    rig.settings = QueueSettings::default();
    rig.hand_over(500);
    assert_eq!(rig.offsets(), [0]);
}

#[test]
fn a_failed_first_write_leaves_the_group_free_to_be_evicted() {
    let mut rig = Rig::new(0);
    rig.poll(1);
    rig.group.store_first_position();
    assert_eq!(
        rig.group.poll_action(),
        Some(GroupAction::WriteCursor { position: Some(0) })
    );
    rig.group.on_cursor_written(rig.now, Err(Failure::DiskFull));
    assert!(rig.group.unused_since().is_some());
    assert_eq!(rig.group.next_deadline(), None);

    rig.group.store_first_position();
    rig.run();
    rig.restart();
    assert!(rig.group.exists());
}

#[test]
fn a_deletion_follows_the_write_of_the_first_poll() {
    let mut rig = Rig::new(0);
    rig.poll(1);
    rig.group.store_first_position();
    assert_eq!(
        rig.ask(GroupOp::Delete),
        GroupReply::Deleted { existed: true }
    );
    assert_eq!(rig.cursor(), None);
}

#[test]
fn lost_records_are_counted_once_over_restarts_and_until_the_group_is_deleted() {
    let mut rig = Rig::new(100);
    rig.poll(10);
    rig.ack([0, 1, 5]);
    rig.pass(1000);
    assert_eq!(rig.group.lost_below(20), 17);

    rig.base = 20;
    rig.restart();
    rig.restart();
    assert_eq!(rig.group.lost_below(20), 17);
    rig.base = 30;
    rig.restart();
    rig.restart();
    assert_eq!(rig.group.lost_below(30), 27);
    assert_eq!(rig.poll(1), [(30, 1, 27)]);

    rig.ask(GroupOp::Delete);
    assert_eq!(rig.group.lost_below(40), 0);
}

#[test]
fn a_trim_makes_no_group_of_a_name_that_was_only_described_or_is_deleted() {
    let mut rig = Rig::new(100);
    for base in [20, 40] {
        rig.ask(GroupOp::Describe);
        rig.base = base;
        rig.ask(GroupOp::Describe);
        rig.pass(2000);
        assert!(!rig.group.exists() && rig.cursor().is_none());
        assert_eq!(rig.poll(1)[0].0, base);
        rig.ask(GroupOp::Delete);
    }
}
