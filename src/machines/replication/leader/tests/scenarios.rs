//! Replication failure scenarios as the leader sees them.

use super::*;

#[test]
fn an_inherited_record_is_not_counted_until_one_of_our_own_is_on_a_majority() {
    // The leader of generation 3 has inherited a record that generation 1 wrote at offset 10.
    let mut lead = Lead::main(0, 11, 11);
    lead.answer_probe(B, ok(11));
    assert!(lead.leader.is_open());
    assert_eq!(
        lead.leader.commit_offset(),
        None,
        "x is on a majority and may still lose"
    );
    lead.append(12);
    assert_eq!(lead.leader.commit_offset(), None);
    let id = lead.send(B, 12);
    lead.answer(B, id, ok(12));
    assert_eq!(lead.leader.commit_offset(), Some(12));
}

#[test]
fn a_lost_answer_is_resent_with_more_and_counts_once() {
    let mut lead = Lead::caught_up(10);
    lead.append(20);
    let id = lead.send(B, 20);
    lead.append(25);
    lead.answer(B, id, Answered::Unknown);
    assert_eq!(lead.cursor(B).position(), Some(10), "nothing was answered");
    lead.leader.on_peer_up(B);
    let id = lead.send(B, 25);
    lead.answer(B, id, ok(25));
    assert_eq!(lead.leader.commit_offset(), Some(25));
}

#[test]
fn a_deposed_leader_stops_and_the_new_one_waits_for_the_view() {
    let mut deposed = Lead::caught_up(10);
    deposed.append(20);
    let id = deposed.send(C, 20);
    deposed.answer(C, id, refused(PeerCode::FencedEpoch));
    assert_eq!(deposed.leader.opening(), OpeningPhase::Fenced);

    let mut new = Lead::main(0, 10, 10);
    new.answer_probe(B, ok(10));
    let at = new.answer_probe(C, refused(PeerCode::StaleRoute));
    new.pass(Duration::from_secs(2));
    assert_eq!(new.answer_probe(C, ok(10)), at);
}

#[test]
fn a_superseded_leader_halts_fenced_and_never_rebuilds() {
    let mut lead = Lead::caught_up(10);
    lead.append(20);
    let id = lead.send(C, 20);
    lead.answer(C, id, refused(PeerCode::LogConflict));
    let asked = lead.ask_main(C).unwrap();
    assert!(matches!(asked.request, Request::Rebuild { .. }));
    lead.answer(C, asked.id, refused(PeerCode::FencedEpoch));
    assert_eq!(lead.cursor(C).halted(), Some(HaltReason::Fenced));
    assert_eq!(lead.slots.free.get(), 1);
    lead.pass(Duration::from_secs(86_400));
    assert_eq!((lead.ask(B), lead.ask(C)), (None, None));
}

#[test]
fn a_follower_below_the_base_that_holds_records_is_halted_and_rebuilt() {
    let mut lead = Lead::with(spec(2, false), &[main_log(100, 100, 120)]);
    lead.answer_probe(C, ok(120));
    lead.answer_probe(B, gap(49));
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(asked.request, Request::Bootstrap { base: Offset(100) });
    lead.answer(B, asked.id, refused(PeerCode::LogConflict));
    assert_eq!(lead.cursor(B).halted(), Some(HaltReason::NeedsBootstrap));
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(asked.request, Request::Rebuild { base: Offset(100) });
    lead.answer(B, asked.id, ok(100));
    assert_eq!(fetch_from(lead.ask_main(B)), 100);
}

#[test]
fn a_rebuild_that_retention_overtakes_is_repeated_without_a_growing_wait() {
    let mut lead = Lead::with(spec(2, false), &[main_log(100, 100, 120)]);
    lead.answer_probe(C, ok(120));
    lead.answer_probe(B, gap(49));
    for wait_s in [0, 5, 5, 5] {
        let asked = lead.ask_main(B).unwrap();
        assert_eq!(asked.request, Request::Bootstrap { base: Offset(100) });
        lead.answer(B, asked.id, refused(PeerCode::LogConflict));
        lead.pass(Duration::from_secs(wait_s));
        let asked = lead.ask_main(B).expect("a rebuild");
        lead.answer(B, asked.id, ok(100));
        let id = lead.send(B, 110);
        lead.answer(B, id, gap(49));
    }
}

#[test]
fn a_bootstrap_whose_answer_was_lost_is_offered_again() {
    let mut lead = Lead::with(spec(2, false), &[main_log(100, 100, 120)]);
    lead.answer_probe(C, ok(120));
    lead.answer_probe(B, gap(0));
    for _ in 0..2 {
        let asked = lead.ask_main(B).unwrap();
        assert_eq!(asked.request, Request::Bootstrap { base: Offset(100) });
        lead.answer(B, asked.id, Answered::Unknown);
        lead.pass(Duration::from_secs(5));
    }
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(100));
    assert_eq!(fetch_from(lead.ask_main(B)), 100);
}

#[test]
fn gap_repair_goes_where_the_follower_says_not_to_its_tail() {
    // The leader's own records begin at 100. The follower's log ends in records of a former leader, so it asks for a
    // resend from offset 84, below its tail.
    let mut lead = Lead::main(0, 100, 110);
    lead.answer_probe(B, gap(84));
    let id = lead.send(B, 110);
    assert_eq!(lead.cursor(B).position(), None);
    lead.answer(B, id, ok(110));
    assert_eq!(lead.leader.commit_offset(), Some(110));
}

#[test]
fn a_follower_with_more_of_the_leaders_own_generation_keeps_it_closed() {
    let mut lead = Lead::main(0, 0, 11);
    lead.answer_probe(B, ok(14));
    assert_eq!(
        (lead.leader.is_open(), lead.leader.commit_offset()),
        (false, None)
    );
    let halted = lead.leader.halted().next().unwrap();
    assert_eq!(
        (halted.reason, halted.position),
        (HaltReason::LeaderBehind, Some(14))
    );
}

#[test]
fn a_follower_with_a_bad_disk_counts_nothing_new_and_quorum_goes_on() {
    let mut lead = Lead::caught_up(10);
    lead.append(20);
    let id = lead.send(B, 20);
    lead.answer(B, id, refused(PeerCode::StorageFailed));
    assert_eq!(lead.leader.commit_offset(), Some(10));
    let id = lead.send(C, 20);
    lead.answer(C, id, ok(20));
    assert_eq!(lead.leader.commit_offset(), Some(20), "the other two");
    lead.pass(Duration::from_secs(5));
    let id = lead.send(B, 20);
    lead.answer(B, id, ok(20));
    assert_eq!(lead.cursor(B).position(), Some(20), "space returned");
}

#[test]
fn what_the_leader_has_not_synced_is_neither_shipped_nor_counted() {
    let mut lead = Lead::caught_up(10);
    // Suppose that a flush failed. Storage then reports no tail above 10, so nothing more is shipped or committed.
    assert_eq!(lead.ask(B), None);
    lead.append(10);
    assert_eq!(lead.leader.commit_offset(), Some(10));
    assert_eq!(lead.events, []);
}

#[test]
fn a_halted_follower_counts_for_nothing_until_it_is_caught_up_again() {
    let mut lead = Lead::caught_up(10);
    lead.append(20);
    let id = lead.send(B, 20);
    lead.answer(B, id, refused(PeerCode::LogConflict));
    assert_eq!(lead.cursor(B).counted(), None);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    // The rebuild has emptied b's log, which counts towards the commit offset only as far as it has been refilled.
    lead.append(30);
    let id = lead.send(B, 15);
    lead.answer(B, id, ok(15));
    assert_eq!(lead.leader.commit_offset(), Some(15));
    let id = lead.send(B, 30);
    lead.answer(B, id, ok(30));
    assert_eq!(lead.leader.commit_offset(), Some(30));
}

#[test]
fn a_fresh_shard_at_generation_0_opens_and_ships() {
    let mut fresh = spec(2, true);
    fresh.generation = Generation(0);
    let start = LogStart {
        log: MAIN,
        state: LogState::default(),
    };
    let mut lead = Lead::with(fresh, &[start]);
    assert_eq!(lead.answer_probe(B, ok(0)), Offset(0));
    lead.append(5);
    let id = lead.send(B, 5);
    lead.answer(B, id, ok(5));
    assert_eq!(lead.leader.commit_offset(), Some(5));
}

#[test]
fn a_generation_bump_under_the_same_leader_carries_its_records() {
    // This broker wrote from offset 10 on at generation 3, and now leads generation 4.
    let mut next = spec(2, true);
    next.generation = Generation(4);
    let start = main_log(0, 10, 30);
    let mut lead = Lead::with(next, &[start]);
    lead.answer_probe(B, ok(20));
    assert_eq!(
        lead.leader.commit_offset(),
        Some(20),
        "its own, of the generation before"
    );
    assert_eq!(lead.leader.floor(), 30);
}

#[test]
fn what_the_leaders_disk_undid_is_shipped_to_nobody_and_its_offsets_are_used_again() {
    let mut lead = Lead::caught_up(10);
    // Suppose that an append failed on a full disk. The leader is told no new tail, so it has nothing to ship.
    assert_eq!((lead.ask(B), lead.ask(C)), (None, None));
    assert_eq!(lead.leader.commit_offset(), Some(10));
    // The next append reuses the offsets of the failed append.
    lead.append(12);
    for follower in [B, C] {
        let asked = lead.ask_main(follower).expect("records");
        assert_eq!(fetch_from(Some(asked)), 10);
        let fetched = Fetched::Records {
            end: Offset(12),
            bytes: 200,
        };
        let leader = &mut lead.leader;
        assert!(leader.on_fetched(follower, MAIN, asked.id, fetched, lead.now));
        lead.answer(follower, asked.id, ok(12));
    }
    assert_eq!(lead.leader.commit_offset(), Some(12));
}

#[test]
fn a_leader_that_slept_through_its_successor_acknowledges_nothing() {
    // The leader is paused between an append and its commit, while another broker starts generation 4.
    let mut lead = Lead::caught_up(10);
    let mut waits = QuorumWaits::default();
    lead.pass(Duration::from_secs(60));
    // The old leader's record becomes durable on its own disk, and waits for a majority.
    lead.append(11);
    waits.push(11, lead.now + Duration::from_secs(5), "the write");
    let id = lead.send(B, 11);
    lead.answer(B, id, refused(PeerCode::FencedEpoch));
    assert_eq!(lead.leader.opening(), OpeningPhase::Fenced);
    assert!(!lead.leader.is_open(), "nothing more is taken");
    assert_eq!(lead.count(|event| *event == ShardEvent::Superseded), 1);
    // The fenced leader sends nothing to the other follower, so the record is never committed.
    assert_eq!(lead.ask(C), None);
    assert_eq!(lead.leader.commit_offset(), Some(10));
    assert_eq!(waits.pop_released(10), None, "it is never acknowledged");
}

#[test]
fn a_follower_below_the_base_is_bootstrapped_at_or_below_the_commit_offset() {
    let mut lead = Lead::caught_up(10);
    lead.append(500);
    let id = lead.send(B, 500);
    lead.answer(B, id, ok(500));
    // Retention trims committed records. Follower c ends below the new base, and may be bootstrapped there.
    lead.leader.on_log(MAIN, 400, 500);
    let asked = lead.ask_main(C).expect("c is told where the log begins");
    assert_eq!(asked.request, Request::Bootstrap { base: Offset(400) });
    assert!(
        lead.leader.commit_offset() >= Some(400),
        "never above the mark"
    );
}

#[test]
fn a_resumed_follower_can_complete_the_majority() {
    let mut shard = Lead::with(spec(3, true), &[main_log(0, 0, 10)]);
    shard.answer_probe(B, ok(10));
    shard.answer_probe(C, ok(10));
    let d = FollowerIdx(2);
    shard.answer_probe(d, ok(10));
    shard.append(11);
    let id = shard.send(C, 11);
    shard.answer(C, id, ok(11));
    assert_eq!(shard.leader.commit_offset(), Some(10), "two of four");
    shard.append(12);
    let id = shard.send(C, 12);
    shard.answer(C, id, refused(PeerCode::Unauthorized));
    let id = shard.send(B, 12);
    shard.answer(B, id, ok(12));
    assert_eq!(
        shard.leader.commit_offset(),
        Some(10),
        "c, halted, is not counted"
    );
    shard.leader.on_view();
    assert_eq!(shard.leader.commit_offset(), Some(11));
}
