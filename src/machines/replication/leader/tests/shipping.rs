//! Tests of batch sizes, the limits on batches in flight, and the order in which a shard's logs are shipped.

use super::*;

#[test]
fn several_batches_are_in_flight_at_once_within_both_bounds() {
    let mut lead = Lead::caught_up(0);
    lead.append(100_000);
    let limits = ShipLimits::default();
    let mut sent = 0;
    while let Some(asked) = lead.ask_main(B) {
        let from = fetch_from(Some(asked));
        assert_eq!(from, sent * 10, "in order, without a gap");
        let fetched = Fetched::Records {
            end: Offset(from + 10),
            bytes: 100,
        };
        assert!(lead.leader.on_fetched(B, MAIN, asked.id, fetched, lead.now));
        sent += 1;
    }
    assert_eq!(sent, limits.window_batches as u64);

    let mut lead = Lead::caught_up(0);
    lead.append(100_000);
    let mut bytes = 0;
    while let Some(asked) = lead.ask_main(C) {
        let from = fetch_from(Some(asked));
        let fetched = Fetched::Records {
            end: Offset(from + 10),
            bytes: limits.window_bytes / 3,
        };
        assert!(lead.leader.on_fetched(C, MAIN, asked.id, fetched, lead.now));
        bytes += limits.window_bytes / 3;
    }
    assert!(bytes < limits.window_bytes + limits.window_bytes / 3);
    assert!(bytes >= limits.window_bytes);
}

#[test]
fn one_fetch_of_a_cursor_at_a_time() {
    let mut lead = Lead::caught_up(0);
    lead.append(100);
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(lead.ask(B), None);
    let fetched = Fetched::Records {
        end: Offset(50),
        bytes: 1,
    };
    assert!(
        !lead
            .leader
            .on_fetched(B, MAIN, RequestId(99), fetched, lead.now)
    );
    assert!(lead.leader.on_fetched(B, MAIN, asked.id, fetched, lead.now));
    assert!(
        !lead.leader.on_fetched(B, MAIN, asked.id, fetched, lead.now),
        "once"
    );
    assert_eq!(fetch_from(lead.ask_main(B)), 50);
}

#[test]
fn only_what_is_synced_here_is_shipped() {
    let mut lead = Lead::caught_up(10);
    assert_eq!(lead.ask(B), None);
    lead.append(11);
    lead.send(B, 11);
    assert_eq!(lead.ask(B), None);
}

#[test]
fn a_refusal_throws_the_window_away_and_starts_from_its_lowest_place() {
    let mut lead = Lead::caught_up(10);
    lead.append(50);
    let ids: Vec<RequestId> = [20, 30, 40].map(|end| lead.send(B, end)).to_vec();
    lead.answer(B, ids[0], ok(20));
    lead.answer(B, ids[1], gap(20));
    // The refusal made the leader discard every batch in flight, so the third batch's answer is ignored.
    lead.answer(B, ids[2], ok(40));
    assert_eq!(lead.cursor(B).position(), Some(20));
    assert_eq!(fetch_from(lead.ask_main(B)), 20);
}

#[test]
fn a_lost_connection_resends_all_that_was_in_flight() {
    let mut lead = Lead::caught_up(10);
    lead.append(50);
    let ids: Vec<RequestId> = [20, 30, 40].map(|end| lead.send(B, end)).to_vec();
    for id in ids {
        lead.answer(B, id, Answered::Unknown);
    }
    assert_eq!(lead.ask(B), None, "it waits");
    lead.leader.on_peer_up(B);
    assert_eq!(
        fetch_from(lead.ask_main(B)),
        10,
        "the link woke it before its time"
    );
}

#[test]
fn a_fetch_that_comes_after_its_window_was_thrown_away_is_not_sent() {
    let mut lead = Lead::caught_up(10);
    lead.append(50);
    let first = lead.send(B, 20);
    let asked = lead.ask_main(B).unwrap();
    lead.answer(B, first, refused(PeerCode::Unavailable));
    let fetched = Fetched::Records {
        end: Offset(30),
        bytes: 1,
    };
    assert!(!lead.leader.on_fetched(B, MAIN, asked.id, fetched, lead.now));
    lead.pass(Duration::from_secs(5));
    assert_eq!(fetch_from(lead.ask_main(B)), 10);
}

#[test]
fn a_read_that_fails_here_waits_and_is_repeated() {
    let mut lead = Lead::caught_up(10);
    lead.append(50);
    let asked = lead.ask_main(B).unwrap();
    assert!(
        !lead
            .leader
            .on_fetched(B, MAIN, asked.id, Fetched::Failed, lead.now)
    );
    assert_eq!(
        lead.cursor(B).phase(),
        CursorPhase::Paused(PauseCause::OwnRead)
    );
    lead.pass(Duration::from_secs(5));
    assert_eq!(fetch_from(lead.ask_main(B)), 10);
}

#[test]
fn records_trimmed_under_a_cursor_lead_to_a_bootstrap() {
    let mut lead = Lead::with(spec(2, false), &[main_log(0, 0, 100)]);
    lead.answer_probe(C, ok(100));
    lead.answer_probe(B, ok(10));
    let asked = lead.ask_main(B).unwrap();
    lead.leader.on_log(MAIN, 60, 100);
    assert!(
        !lead
            .leader
            .on_fetched(B, MAIN, asked.id, Fetched::Trimmed, lead.now)
    );
    let asked = lead.ask_main(B).unwrap();
    assert_eq!(asked.request, Request::Bootstrap { base: Offset(60) });
}

#[test]
fn companions_are_shipped_and_never_gate_the_commit_offset() {
    let mut lead = Lead::stream(10, 4, 6);
    lead.answer_probe(B, ok(10));
    assert_eq!(
        lead.leader.commit_offset(),
        Some(10),
        "no companion has been asked"
    );
    let (log, asked) = lead.ask(B).unwrap();
    assert_eq!(
        (log, asked.request),
        (ReplicaLog::GroupDeadLetters, probe(0))
    );
    lead.answer_log(B, log, asked.id, refused(PeerCode::StorageFailed));
    lead.append(11);
    let id = lead.send(B, 11);
    lead.answer(B, id, ok(11));
    assert_eq!(lead.leader.commit_offset(), Some(11));
}

#[test]
fn group_cursors_wait_until_the_dead_letters_are_caught_up() {
    let mut lead = Lead::stream(0, 4, 6);
    lead.answer_probe(B, ok(0));
    let (_, letters) = lead.ask(B).unwrap();
    lead.answer_log(B, ReplicaLog::GroupDeadLetters, letters.id, ok(0));
    let (log, asked) = lead.ask(B).unwrap();
    assert_eq!(log, ReplicaLog::GroupDeadLetters);
    let fetched = Fetched::Records {
        end: Offset(4),
        bytes: 4,
    };
    assert!(lead.leader.on_fetched(B, log, asked.id, fetched, lead.now));
    // A probe carries no group position, so it may be sent. Group positions wait until the follower has acknowledged
    // the dead letters.
    let (log, cursors) = lead.ask(B).unwrap();
    assert_eq!((log, cursors.request), (ReplicaLog::GroupCursors, probe(0)));
    lead.answer_log(B, log, cursors.id, ok(0));
    assert_eq!(lead.ask(B), None, "the dead letters are not answered yet");
    lead.answer_log(B, ReplicaLog::GroupDeadLetters, asked.id, ok(4));
    let (log, asked) = lead.ask(B).unwrap();
    assert_eq!(log, ReplicaLog::GroupCursors);
    assert_eq!(fetch_from(Some(asked)), 0);
    // Shipping to follower C does not depend on B's progress.
    assert_eq!(lead.ask(C).unwrap().0, MAIN);
}

#[test]
fn a_slow_follower_delays_neither_the_commit_offset_nor_the_other() {
    let mut lead = Lead::caught_up(10);
    for tail in 11..200 {
        lead.append(tail);
        if tail < 15 {
            lead.send(C, tail);
        }
        let id = lead.send(B, tail);
        lead.answer(B, id, ok(tail));
        assert_eq!(lead.leader.commit_offset(), Some(tail));
    }
    assert_eq!(lead.leader.lag(), 189);
}

#[test]
fn a_fenced_leader_sends_a_matched_follower_nothing() {
    let mut lead = Lead::caught_up(10);
    lead.append(20);
    assert!(lead.leader.wants(B, lead.now));
    lead.leader.on_superseded(&lead.slots);
    assert_eq!(lead.ask(B), None);
}

#[test]
fn a_lagging_companion_is_shipped_while_the_main_log_grows() {
    let mut lead = Lead::stream(10, 0, 5);
    lead.answer_probe(B, ok(10));
    lead.answer_probe(C, ok(10));
    for (follower, positions) in [(B, 2), (C, 5)] {
        lead.answer_probe_of(follower, ReplicaLog::GroupDeadLetters, ok(0));
        lead.answer_probe_of(follower, ReplicaLog::GroupCursors, ok(positions));
    }
    lead.append(11);
    lead.send(B, 11);
    let (log, asked) = lead.ask(B).expect("the missing positions");
    assert_eq!(
        (log, fetch_from(Some(asked))),
        (ReplicaLog::GroupCursors, 2)
    );
}
