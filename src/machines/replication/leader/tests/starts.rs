//! Followers of a work queue whose logs begin later than the leader's.

use super::in_sync::Rig;
use super::*;

/// The only follower lacks the first 40 records, and is to take over.
fn with_late_successor(is_quorum: bool) -> Rig {
    let mut rig = Rig::with(&[100], is_quorum, |_| ());
    rig.replicas[0][0].base = 40;
    rig.lead.leader.set_queue_start(Some(0));
    let mut rig = rig.open();
    rig.learn(B, |follower| follower.is_successor = true);
    assert_eq!(rig.lead.leader.start_to_judge(), Some(40));
    assert!(rig.lead.leader.has_unjudged_start(0));
    rig
}

#[test]
fn a_follower_that_cannot_be_refilled_is_handed_the_shard_only_once_those_jobs_are_finished() {
    let mut rig = with_late_successor(true);
    rig.lead.leader.on_start_judged(40, false, rig.lead.now);
    rig.pass(1000);
    let leader = &mut rig.lead.leader;
    assert!(leader.takes_requests() && leader.halted().count() == 0);
    assert!(!leader.has_unjudged_start(0));
    let lacked = [39, 40].map(|offset| leader.latest_start_above(offset));
    assert_eq!(lacked, [Some(40), None]);
    assert_eq!(leader.start_to_judge(), Some(40));

    leader.set_queue_start(Some(40));
    rig.review();
    assert!(rig.lead.leader.is_draining());
}

#[test]
fn without_quorum_the_only_follower_is_refilled() {
    let mut rig = with_late_successor(false);
    rig.lead.leader.on_start_judged(40, false, rig.lead.now);
    assert_eq!(rig.lead.leader.halted().count(), 1);
}
