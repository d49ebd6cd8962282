//! I97: which records linger for the followers outside the in-sync set, and that nobody is blamed for it.

use felix_uring_catalog::etcd::planned::PlannedChange;

use super::in_sync::{LETTERS, Rig};
use super::*;

/// b is in sync and has committed ten records, which linger for c.
fn lingering() -> Rig {
    let mut rig = Rig::three();
    rig.lead.leader.allow_linger();
    // The first batch ends the opening.
    rig.append(MAIN, 101);
    end_linger(&mut rig);
    rig.serve_all();
    rig.append(MAIN, 111);
    assert_eq!(rig.lead.leader.lingering(B), 0);
    rig.serve(B);
    assert_eq!(rig.commit(), Some(111));
    assert_eq!(rig.lead.leader.lingering(C), 10);
    rig
}

fn end_linger(rig: &mut Rig) {
    rig.lead.leader.end_linger(rig.lead.now);
    rig.review();
}

#[test]
fn nothing_lingers_unless_that_is_allowed() {
    let mut rig = Rig::three();
    for tail in [101, 111] {
        rig.append(MAIN, tail);
        assert_eq!(rig.lead.leader.lingers_from(), None);
        rig.serve_all();
    }
}

#[test]
fn records_that_are_due_take_later_ones_along() {
    let mut rig = lingering();
    end_linger(&mut rig);
    rig.append(MAIN, 120);
    assert_eq!(rig.lead.leader.lingers_from(), Some(111));
    assert_eq!(rig.lead.leader.lingering(C), 0);
    rig.serve_all();
    rig.append(MAIN, 125);
    assert_eq!(rig.lead.leader.lingering(C), 5);
}

#[test]
fn whatever_may_need_the_follower_ends_the_linger() {
    type Cause = fn(&mut Rig);
    let causes: [(&str, Cause); 8] = [
        ("b is gone", |rig| rig.learn(B, |b| b.is_unreachable = true)),
        ("b hands over", |rig| {
            rig.learn(B, |b| b.is_successor = true)
        }),
        ("c takes over", |rig| {
            rig.learn(C, |c| c.is_successor = true)
        }),
        ("c is joining", |rig| rig.learn(C, |c| c.is_joining = true)),
        ("c is faster", |rig| {
            rig.lead
                .leader
                .on_speeds(|one, other| (one, other) == (C, B))
        }),
        ("the leader stops", |rig| {
            rig.lead.leader.on_planned_change(PlannedChange {
                is_stop: true,
                leader_leaves: true,
                ..PlannedChange::default()
            })
        }),
        ("b is drained", |rig| {
            rig.lead.leader.on_planned_change(PlannedChange {
                departing: vec![node("b")],
                ..PlannedChange::default()
            })
        }),
        ("a companion log grows", |rig| rig.append(LETTERS, 1)),
    ];
    for (name, cause) in causes {
        let mut rig = lingering();
        cause(&mut rig);
        rig.review();
        assert_eq!(rig.lead.leader.lingers_from(), None, "{name}");
    }
}

#[test]
fn nothing_lingers_for_a_follower_that_is_to_come_into_sync() {
    type Change = fn(&mut FollowerFacts);
    // Neither is chosen now, so the shard stays steady.
    let changes: [Change; 2] = [
        |c| c.is_joining = true,
        |c| {
            c.is_always_wanted = true;
            c.is_inactive = true;
        },
    ];
    for change in changes {
        let mut rig = lingering();
        rig.learn(C, change);
        rig.serve_all();
        if !rig.proposals.is_empty() {
            rig.store();
        }
        rig.append(MAIN, 120);
        assert_eq!(rig.named(), "b");
        assert_eq!(rig.lead.leader.lingering(C), 0);
    }
}

#[test]
fn a_linger_puts_off_no_replacement_of_a_stalled_follower() {
    let mut rig = lingering();
    end_linger(&mut rig);
    rig.serve(C);
    rig.pass(1000);
    rig.append(MAIN, 120);
    rig.pass(20);
    end_linger(&mut rig);
    rig.serve(C);

    rig.append(MAIN, 130);
    rig.pass(29);
    assert_eq!(rig.lead.leader.lingering(C), 10, "b may only be busy");
    rig.pass(1);
    assert_eq!(rig.lead.leader.lingering(C), 0, "half of the patience");

    rig.pass(49);
    assert!(rig.proposals.is_empty());
    rig.pass(1);
    assert_eq!(rig.named(), "bc");
}

#[test]
fn a_head_start_ends_with_its_round() {
    let mut rig = lingering();
    rig.append(MAIN, 120);
    rig.pass(40);
    end_linger(&mut rig);
    rig.serve_all();

    rig.append(MAIN, 130);
    rig.serve(C);
    let stalls_at = rig.lead.now + Duration::from_millis(100);
    assert_eq!(rig.lead.leader.review_deadline(), Some(stalls_at));
}

#[test]
fn lingering_records_are_no_lag() {
    let mut rig = lingering();
    rig.pass(100);
    assert_eq!(rig.lead.leader.lag(), 0);
    end_linger(&mut rig);
    assert_eq!(rig.lead.leader.lag(), 10);
    rig.pass(499);
    assert_eq!(rig.lead.leader.behind(rig.lead.now).count(), 0);
    rig.pass(1);
    assert_eq!(rig.lead.leader.behind(rig.lead.now).count(), 1);
}
