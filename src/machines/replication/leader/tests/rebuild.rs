//! Tests of when a leader rebuilds a follower's replica, and of how it takes and frees rebuild slots.

use super::*;

/// A shard whose log runs from `base` to 100 and whose follower `b` has diverged. `slots` rebuilds may run at once.
fn diverged(base: u64, slots: usize) -> Lead {
    let mut lead = Lead::with(spec(2, false), &[main_log(base, base, 100)]);
    lead.slots.free.set(slots);
    lead.answer_probe(C, ok(100));
    lead.answer_probe(B, ok(base));
    let id = lead.send(B, 100);
    lead.answer(B, id, refused(PeerCode::LogConflict));
    lead.events.clear();
    lead
}

#[test]
fn a_diverged_follower_is_rebuilt_and_holds_its_slot_until_it_is_caught_up() {
    let mut lead = diverged(20, 1);
    assert_eq!(lead.leader.halted().count(), 1);
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(asked.request, Request::Rebuild { base: Offset(20) });
    assert_eq!(lead.slots.free.get(), 0);
    assert_eq!(lead.leader.halted().count(), 1, "until it is accepted");
    lead.answer(B, asked.id, ok(20));
    assert_eq!(lead.leader.halted().count(), 0);
    assert_eq!(lead.cursor(B).phase(), CursorPhase::Rebuilding);
    assert_eq!(lead.leader.rebuilding(), 1);
    let id = lead.send(B, 60);
    lead.answer(B, id, ok(60));
    assert_eq!(lead.slots.free.get(), 0);
    let id = lead.send(B, 100);
    lead.answer(B, id, ok(100));
    assert_eq!(lead.slots.free.get(), 1);
    assert_eq!(lead.cursor(B).phase(), CursorPhase::Shipping);
    let started = |e: &ShardEvent| matches!(e, ShardEvent::RebuildStarted { .. });
    let completed = |e: &ShardEvent| matches!(e, ShardEvent::RebuildCompleted { .. });
    assert_eq!((lead.count(started), lead.count(completed)), (1, 1));
}

/// A rebuild of `b` that has been sent all 100 records, by a leader that has synced ten more since.
fn rebuilding_under_load() -> (Lead, RequestId) {
    let mut lead = diverged(0, 1);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    let id = lead.send(B, 100);
    lead.append(110);
    (lead, id)
}

#[test]
fn a_rebuild_ends_although_the_log_keeps_growing() {
    let (mut lead, id) = rebuilding_under_load();
    lead.send(B, 110);
    lead.answer(B, id, ok(100));
    assert_eq!(lead.cursor(B).phase(), CursorPhase::Shipping);
    assert_eq!(lead.slots.free.get(), 1);
}

#[test]
fn a_rebuild_that_ends_before_its_last_answer_leaves_no_trace() {
    let mut lead = diverged(0, 1);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    let first = lead.send(B, 60);
    lead.send(B, 100);
    lead.answer(B, first, ok(100));
    assert_eq!(lead.slots.free.get(), 1);
    assert!(lead.leader.short_paths_agree(lead.now));
}

#[test]
fn a_rebuild_on_a_full_disk_holds_up_no_other() {
    let (mut lead, id) = rebuilding_under_load();
    lead.answer(B, id, refused(PeerCode::StorageFailed));
    assert_eq!(lead.slots.free.get(), 1);
}

#[test]
fn acknowledgements_from_before_a_rebuild_do_not_count() {
    let mut lead = Lead::caught_up(100);
    lead.append(120);
    let id = lead.send(B, 120);
    lead.answer(B, id, refused(PeerCode::LogConflict));
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    assert_eq!(lead.cursor(B).position(), Some(0));
    assert_eq!(lead.cursor(B).counted(), Some(0));
}

#[test]
fn no_slot_no_rebuild_and_zero_slots_mean_never() {
    let mut lead = diverged(0, 0);
    for _ in 0..50 {
        assert!(lead.ask(B).is_none());
        lead.pass(Duration::from_secs(1));
    }
    lead.slots.free.set(1);
    assert!(matches!(
        lead.ask_main(B).unwrap().request,
        Request::Rebuild { .. }
    ));
}

#[test]
fn a_refused_rebuild_is_asked_again_after_5_s_doubling_to_5_min() {
    for refusal in [
        refused(PeerCode::Unavailable),
        refused(PeerCode::LogConflict),
        Answered::Unknown,
        Answered::NotSent,
    ] {
        let mut lead = diverged(0, 1);
        for wait in [5, 10, 20, 40, 80, 160, 300, 300] {
            let asked = lead.ask_main(B).unwrap();
            lead.answer(B, asked.id, refusal);
            assert_eq!(lead.slots.free.get(), 1, "given back on refusal");
            assert_eq!(lead.ask(B), None);
            assert_eq!(lead.wait(B), Duration::from_secs(wait));
            lead.pass(Duration::from_secs(wait));
        }
    }
}

#[test]
fn a_peer_that_does_not_know_the_kind_stays_halted() {
    let mut lead = diverged(0, 1);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, refused(PeerCode::UnsupportedKind));
    lead.pass(Duration::from_secs(86_400));
    assert_eq!(lead.ask(B), None);
    assert_eq!(lead.slots.free.get(), 1);
    assert_eq!(lead.cursor(B).halted(), Some(HaltReason::Diverged));
}

#[test]
fn neither_fenced_nor_unsupported_is_ever_rebuilt() {
    for reason in HaltReason::ALL {
        let expected = matches!(reason, HaltReason::Diverged | HaltReason::NeedsBootstrap);
        assert_eq!(reason.is_rebuildable(), expected, "{reason:?}");
    }
    let mut lead = Lead::caught_up(10);
    lead.append(11);
    let id = lead.send(B, 11);
    lead.answer(B, id, refused(PeerCode::UnsupportedKind));
    lead.pass(Duration::from_secs(86_400));
    assert_eq!(lead.ask(B), None);
}

#[test]
fn a_follower_that_goes_away_while_it_is_rebuilt_gives_its_slot_to_another() {
    let mut lead = diverged(0, 1);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    let id = lead.send(B, 50);
    lead.answer(B, id, Answered::Unknown);
    assert_eq!(lead.slots.free.get(), 1);
    lead.leader.on_peer_up(B);
    assert_eq!(fetch_from(lead.ask_main(B)), 0, "it goes on without one");
}

#[test]
fn rebuild_slots_are_freed_when_the_generation_ends() {
    let mut lead = diverged(0, 1);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    assert_eq!(lead.slots.free.get(), 0);
    lead.leader.retire(&lead.slots);
    assert_eq!(lead.slots.free.get(), 1);

    let mut lead = diverged(0, 1);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, refused(PeerCode::FencedEpoch));
    assert_eq!(lead.slots.free.get(), 1);
}

#[test]
fn a_replica_that_diverges_again_waits_before_the_next() {
    let mut lead = diverged(0, 1);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    let id = lead.send(B, 50);
    lead.answer(B, id, refused(PeerCode::LogConflict));
    assert_eq!(lead.slots.free.get(), 1);
    assert_eq!(lead.ask(B), None);
    lead.pass(Duration::from_secs(5));
    assert!(matches!(
        lead.ask_main(B).unwrap().request,
        Request::Rebuild { .. }
    ));
}

#[test]
fn the_rebuild_of_an_empty_log_completes_at_once() {
    let mut lead = Lead::with(spec(2, false), &[main_log(0, 0, 0)]);
    lead.answer_probe(C, ok(0));
    lead.answer_probe(B, refused(PeerCode::LogConflict));
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    assert_eq!(lead.slots.free.get(), 1);
    assert_eq!(lead.cursor(B).phase(), CursorPhase::Shipping);
}

#[test]
fn a_quorum_shard_offers_no_base_above_what_is_committed() {
    let mut lead = Lead::with(spec(2, true), &[main_log(0, 50, 100)]);
    lead.leader.on_log(MAIN, 50, 100);
    lead.answer_probe(B, gap(0));
    assert!(lead.leader.is_open());
    assert_eq!(lead.leader.commit_offset(), None);
    assert_eq!(
        lead.ask(B),
        None,
        "its answer would move the mark over a hole"
    );
    assert_eq!(
        lead.leader.next_deadline(),
        None,
        "and nothing to wait for but the mark"
    );
    lead.answer_probe(C, ok(60));
    assert_eq!(lead.leader.commit_offset(), Some(60));
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(asked.request, Request::Bootstrap { base: Offset(50) });

    // A rebuild, like a bootstrap, waits until the commit offset has reached the leader's base.
    let mut lead = Lead::with(spec(2, true), &[main_log(0, 50, 100)]);
    lead.leader.on_log(MAIN, 50, 100);
    lead.answer_probe(B, refused(PeerCode::LogConflict));
    lead.answer_probe(C, gap(50));
    assert!(lead.leader.is_open());
    assert_eq!(lead.ask(B), None);
    let id = lead.send(C, 100);
    lead.answer(C, id, ok(100));
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(asked.request, Request::Rebuild { base: Offset(50) });
}

#[test]
fn after_a_failover_a_trimmed_log_is_offered_before_the_first_commit_offset() {
    let mut lead = Lead::with(spec(2, true), &[main_log(50, 90, 100)]);
    lead.answer_probe(B, gap(0));
    assert_eq!(lead.leader.commit_offset(), None);
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(
        asked.request,
        Request::Bootstrap { base: Offset(50) },
        "no mark can come before somebody has been given a copy"
    );
}

#[test]
fn a_replica_that_starts_past_the_inherited_records_is_bootstrapped() {
    // The leader inherited offsets 0..40. B's log starts at 50, so none of them can be compared with B's records.
    let mut lead = Lead::with(spec(2, true), &[main_log(0, 40, 60)]);
    lead.answer_probe(C, ok(39));
    lead.answer_probe(B, gap(50));
    let asked = lead.ask_main(B).unwrap();
    let base = Offset(0);
    assert_eq!(
        asked.request,
        Request::Bootstrap { base },
        "nothing is shipped from 50 on"
    );
    lead.answer(B, asked.id, refused(PeerCode::LogConflict));
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(asked.request, Request::Rebuild { base });
    lead.answer(B, asked.id, ok(0));
    assert_eq!(lead.send(B, 60), RequestId(4));
    assert_eq!(lead.leader.commit_offset(), None);

    // An empty replica accepts the bootstrap at the leader's base.
    let mut lead = Lead::with(spec(2, true), &[main_log(0, 40, 60)]);
    lead.answer_probe(C, ok(39));
    lead.answer_probe(B, gap(50));
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, asked.id, ok(0));
    assert_eq!(fetch_from(lead.ask_main(B)), 0);

    // B asks for offset 40, which is not past the end of the inherited records, so it needs no bootstrap.
    let mut lead = Lead::with(spec(2, true), &[main_log(0, 40, 60)]);
    lead.answer_probe(C, ok(39));
    lead.answer_probe(B, gap(40));
    assert_eq!(fetch_from(lead.ask_main(B)), 40);
}

#[test]
fn a_new_replica_of_cursors_lets_its_dead_letters_have_the_slot() {
    let mut lead = Lead::stream(0, 3, 3);
    lead.answer_probe(B, ok(0));
    lead.answer_probe(C, ok(0));
    let [letters, cursors] = [ReplicaLog::GroupDeadLetters, ReplicaLog::GroupCursors];
    for log in [letters, cursors] {
        lead.answer_probe_of(C, log, ok(3));
    }
    let answer_next = |lead: &mut Lead, expected: ReplicaLog, answer: Answered| {
        let (log, asked) = lead.ask(B).expect("something to send");
        assert_eq!(log, expected, "{asked:?}");
        lead.answer_log(B, log, asked.id, answer);
        asked.request
    };
    answer_next(&mut lead, letters, ok(3));
    answer_next(&mut lead, cursors, refused(PeerCode::LogConflict));
    let rebuild = Request::Rebuild { base: Offset(0) };
    assert_eq!(answer_next(&mut lead, cursors, ok(0)), rebuild);
    assert_eq!(lead.slots.free.get(), 0, "held until it is caught up");
    // B's dead-letter log conflicts. It must be rebuilt before group positions can be shipped, so the leader frees the
    // slot held by the rebuild of the group-position log.
    lead.leader.on_log(letters, 0, 4);
    let (log, asked) = lead.ask(B).expect("the new letter");
    assert_eq!((log, asked.request), (letters, fetch(3)));
    let fetched = Fetched::Records {
        end: Offset(4),
        bytes: 10,
    };
    assert!(lead.leader.on_fetched(B, log, asked.id, fetched, lead.now));
    lead.answer_log(B, log, asked.id, refused(PeerCode::LogConflict));
    assert_eq!(lead.slots.free.get(), 1);
    assert_eq!(answer_next(&mut lead, letters, ok(0)), rebuild);
}

#[test]
fn a_new_replica_of_cursors_waits_while_their_dead_letters_are_halted_though_there_are_none() {
    let [letters, cursors] = [ReplicaLog::GroupDeadLetters, ReplicaLog::GroupCursors];
    let base = Offset(0);
    for code in [PeerCode::Unauthorized, PeerCode::LogConflict] {
        let mut lead = Lead::stream(0, 0, 3);
        lead.answer_probe(B, ok(0));
        lead.answer_probe(C, ok(0));
        lead.answer_probe_of(C, letters, ok(0));
        lead.answer_probe_of(C, cursors, ok(3));
        lead.answer_probe_of(B, letters, refused(code));
        if code == PeerCode::LogConflict {
            // The dead-letter log's rebuild waits, because the limit on concurrent rebuilds is reached.
            lead.slots.free.set(0);
            assert_eq!(lead.ask(B), None);
        }
        let poll = ShipLimits::default().slot_poll;
        lead.pass(poll / 2);
        lead.slots.free.set(1);
        lead.answer_probe_of(B, cursors, refused(PeerCode::LogConflict));
        assert_eq!(lead.ask(B), None, "{code:?}: letters may come any time");
        assert_eq!(lead.slots.free.get(), 1);
        // Once the dead-letter log has caught up, the group-position log is rebuilt.
        match code {
            PeerCode::Unauthorized => {
                lead.leader.on_view();
                lead.answer_probe_of(B, letters, ok(0));
                // A reloaded catalog file makes the leader probe every halted replica again.
                lead.answer_probe_of(B, cursors, refused(PeerCode::LogConflict));
            }
            _ => {
                lead.pass(poll / 2);
                let (log, asked) = lead.ask(B).expect("a new copy");
                assert_eq!((log, asked.request), (letters, Request::Rebuild { base }));
                lead.answer_log(B, log, asked.id, ok(0));
            }
        }
        lead.pass(poll);
        let (log, asked) = lead.ask(B).expect("a new copy");
        assert_eq!((log, asked.request), (cursors, Request::Rebuild { base }));
    }
}

fn fetch(from: u64) -> Request {
    let limits = ShipLimits::default();
    Request::Fetch {
        from: Offset(from),
        max_bytes: limits.batch_bytes,
        max_records: limits.batch_records,
    }
}

/// A batch leaves out group positions that are appended after the leader requests its read (`Request::Fetch`): they may lie
/// past dead letters that the follower does not have yet.
#[test]
fn cursors_are_read_only_as_far_as_they_reached_when_the_dead_letters_were_caught_up() {
    let [letters, cursors] = [ReplicaLog::GroupDeadLetters, ReplicaLog::GroupCursors];
    let mut lead = Lead::stream(0, 3, 5);
    lead.answer_probe(B, ok(0));
    lead.answer_probe_of(B, letters, ok(3));
    lead.answer_probe_of(B, cursors, ok(1));
    let (log, asked) = lead.ask(B).expect("cursors");
    let Request::Fetch {
        from, max_records, ..
    } = asked.request
    else {
        panic!("not a fetch: {asked:?}");
    };
    assert_eq!((log, from, max_records), (cursors, Offset(1), 4));
}

#[test]
fn a_diverged_follower_is_rebuilt_only_once_a_majority_agrees_without_it() {
    let mut lead = Lead::caught_up(10);
    lead.append(12);
    let id = lead.send(B, 12);
    let (code, expected) = (PeerCode::LogConflict, 11);
    lead.answer(B, id, Answered::Refused { code, expected });
    for end in [11, 12] {
        assert_eq!(lead.ask(B), None, "the leader may be the one that is wrong");
        let id = lead.send(C, end);
        lead.answer(C, id, ok(end));
        lead.pass(Duration::from_secs(60));
    }
    assert!(matches!(
        lead.ask_main(B).unwrap().request,
        Request::Rebuild { .. }
    ));
}
