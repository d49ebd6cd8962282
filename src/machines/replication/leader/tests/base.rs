//! Tests of when the leader of a compacted log sends its base to the followers, so that they trim too.

use super::*;

const VALUES: ReplicaLog = ReplicaLog::Cache;
const SUMS: ReplicaLog = ReplicaLog::Counters;

/// A cache shard whose logs reach from `base` to `tail`.
fn cache(base: u64, tail: u64) -> Lead {
    let logs = [VALUES, SUMS].map(|log| LogStart {
        log,
        ..main_log(base, base, tail)
    });
    Lead::with(spec(2, true), &logs)
}

/// An open cache shard with both followers caught up in both logs.
fn caught_up_cache(tail: u64) -> Lead {
    let mut lead = cache(0, tail);
    for log in [VALUES, SUMS] {
        for follower in [B, C] {
            let (of, asked) = lead.ask(follower).expect("a probe");
            assert_eq!(of, log);
            lead.answer_log(follower, of, asked.id, ok(tail));
        }
    }
    assert!(lead.leader.is_open());
    lead
}

/// Has the leader ship records up to `end` to `follower`, and feeds it the follower's acknowledgement.
fn ship(lead: &mut Lead, follower: FollowerIdx, end: u64) {
    let (log, asked) = lead.ask(follower).expect("records to ship");
    assert!(matches!(asked.request, Request::Fetch { .. }), "{asked:?}");
    let fetched = Fetched::Records {
        end: Offset(end),
        bytes: 1,
    };
    let now = lead.now;
    assert!(
        lead.leader
            .on_fetched(follower, log, asked.id, fetched, now)
    );
    lead.answer_log(follower, log, asked.id, ok(end));
}

fn told(lead: &mut Lead, follower: FollowerIdx) -> (ReplicaLog, RequestId, u64) {
    let (log, asked) = lead.ask(follower).expect("something to tell");
    let Request::Bootstrap { base } = asked.request else {
        panic!("not where the log begins: {asked:?}");
    };
    (log, asked.id, base.0)
}

#[test]
fn a_follower_is_trimmed_once_it_holds_the_compacted_records() {
    for log in [VALUES, SUMS] {
        let mut lead = caught_up_cache(10);
        lead.leader.on_log(log, 0, 25);
        ship(&mut lead, B, 24);
        // Records 20 to 24 are compaction's copies of the live records below 20.
        lead.leader.on_log(log, 20, 25);
        ship(&mut lead, B, 25);
        let (of, id, base) = told(&mut lead, B);
        assert_eq!((of, base), (log, 20));
        assert_eq!(lead.ask(B), None, "once");
        lead.answer_log(B, log, id, refused(PeerCode::LogConflict));
        assert_eq!(lead.ask(B), None);
        assert_eq!(lead.leader.halted().count(), 0);
        let position = lead.leader.cursor(B, log).unwrap().position();
        assert_eq!(position, Some(25));
        // Follower C has none of records 20 to 24, as its answer to the probe shows.
        let (_, asked) = lead.ask(C).unwrap();
        assert_eq!(asked.request, probe(20));
        lead.answer_log(C, log, asked.id, gap(10));
        told(&mut lead, C);
        assert_eq!(lead.leader.cursor(C, log).unwrap().position(), Some(10));
    }
}

#[test]
fn batches_are_shipped_while_a_trim_is_in_flight() {
    let mut lead = caught_up_cache(30);
    lead.leader.on_log(VALUES, 20, 30);
    let (_, id, _) = told(&mut lead, B);
    lead.leader.on_log(VALUES, 20, 40);
    ship(&mut lead, B, 35);
    lead.answer_log(B, VALUES, id, refused(PeerCode::LogConflict));
    ship(&mut lead, B, 40);
    assert_eq!(lead.leader.cursor(B, VALUES).unwrap().position(), Some(40));
}

#[test]
fn an_unconfirmed_trim_is_sent_again() {
    for lost in [
        Answered::NotSent,
        Answered::Unknown,
        refused(PeerCode::StaleRoute),
        refused(PeerCode::Unavailable),
    ] {
        let mut lead = caught_up_cache(30);
        lead.leader.on_log(SUMS, 20, 30);
        let (log, id, _) = told(&mut lead, B);
        lead.answer_log(B, log, id, lost);
        assert_eq!(lead.ask(B), None, "{lost:?}: it waits");
        lead.pass(Duration::from_secs(60));
        let (_, id, base) = told(&mut lead, B);
        assert_eq!(base, 20);
        lead.answer_log(B, log, id, ok(30));
        assert_eq!(lead.ask(B), None);
    }
}

#[test]
fn a_follower_that_does_not_support_trims_is_not_halted() {
    for code in [PeerCode::UnsupportedKind, PeerCode::Malformed] {
        let mut lead = caught_up_cache(30);
        lead.leader.on_log(SUMS, 20, 30);
        let (log, id, _) = told(&mut lead, B);
        lead.answer_log(B, log, id, refused(code));
        assert_eq!(lead.leader.halted().count(), 0);
        lead.leader.on_log(SUMS, 20, 31);
        ship(&mut lead, B, 31);
    }
}

#[test]
fn a_new_leader_sends_its_log_start_offset() {
    let mut lead = cache(20, 30);
    let mut told = Vec::new();
    for follower in [B, C] {
        while let Some((log, asked)) = lead.ask(follower) {
            if let Request::Bootstrap { base } = asked.request {
                assert!(lead.leader.is_open(), "nothing but probes before");
                told.push((follower, log, base.0));
            }
            lead.answer_log(follower, log, asked.id, ok(30));
        }
    }
    let both = |follower| [VALUES, SUMS].map(|log| (follower, log, 20));
    assert_eq!(told, [both(B), both(C)].concat());
}

#[test]
fn a_streams_base_is_not_announced_like_a_compaction() {
    let mut lead = Lead::caught_up(30);
    lead.leader.on_log(MAIN, 20, 30);
    assert_eq!(lead.ask(B), None);
}

#[test]
fn the_slowest_replica_of_any_log_is_the_lag() {
    let mut lead = caught_up_cache(10);
    assert_eq!(lead.leader.lag(), 0);
    lead.leader.on_log(SUMS, 0, 17);
    assert_eq!(lead.leader.lag(), 7);
    ship(&mut lead, B, 17);
    assert_eq!(lead.leader.lag(), 7);
    ship(&mut lead, C, 17);
    assert_eq!(lead.leader.lag(), 0);
}

/// The leader probes how far a follower's log reaches before telling it to trim. A follower that trimmed with only some
/// of compaction's copies of the live records would lose values.
#[test]
fn what_a_follower_holds_is_asked_before_it_is_offered_the_base() {
    let asked_after = |answer: Answered| {
        let mut lead = caught_up_cache(10);
        lead.leader.on_log(VALUES, 0, 25);
        ship(&mut lead, C, 25);
        lead.leader.on_log(VALUES, 20, 25);
        let (log, asked) = lead.ask(B).expect("a question");
        assert_eq!((log, asked.request), (VALUES, probe(20)), "no offer");
        lead.answer_log(B, log, asked.id, answer);
        lead.ask(B).map(|(_, asked)| asked.request)
    };
    let from = |request: Option<Request>| match request {
        Some(Request::Fetch { from, .. }) => from.0,
        other => panic!("not records: {other:?}"),
    };
    assert_eq!(from(asked_after(ok(20))), 20);
    let base = Offset(20);
    assert_eq!(asked_after(gap(10)), Some(Request::Bootstrap { base }));
    assert_eq!(asked_after(ok(10)), Some(Request::Bootstrap { base }));
}

#[test]
fn a_replica_that_asks_for_a_record_to_compare_is_told_where_the_log_begins_if_there_is_none() {
    let mut lead = Lead::main(0, 40, 40);
    lead.answer_probe(C, ok(39));
    lead.answer_probe(B, gap(40));
    assert_eq!(lead.answer_probe(B, gap(40)), Offset(40));
    let asked = lead.ask_main(B).expect("an offer");
    assert_eq!(asked.request, Request::Bootstrap { base: Offset(0) });
    lead.answer(B, asked.id, ok(0));
    assert_eq!(fetch_from(lead.ask_main(B)), 0);
}

/// Only main logs are compared to choose a leader, so its companion log may lack records that a compaction copied. A
/// follower that has trimmed the originals must be rebuilt: truncating it to the leader's tail would lose those values.
#[test]
fn a_replica_of_a_companion_that_begins_higher_than_its_leaders_is_rebuilt() {
    // The other two replicas hold offsets 20..25 after a compaction. The leader missed the trim, and ends at 22.
    let inherited = |log, base| LogStart {
        log,
        ..main_log(base, 22, 22)
    };
    let asked_after = |log: ReplicaLog, base: u64, answer: Answered| {
        let logs = [inherited(VALUES, 0), inherited(SUMS, base)];
        let mut lead = Lead::with(spec(2, true), &logs);
        lead.answer_probe_of(C, VALUES, ok(22));
        if log == SUMS {
            lead.answer_probe_of(B, VALUES, ok(22));
        }
        lead.answer_probe_of(B, log, answer);
        lead
    };
    let base = Offset(0);
    let mut lead = asked_after(SUMS, 0, gap(20));
    let (log, asked) = lead.ask(B).expect("an offer");
    assert_eq!((log, asked.request), (SUMS, Request::Bootstrap { base }));
    lead.answer_log(B, log, asked.id, refused(PeerCode::LogConflict));
    let (log, asked) = lead.ask(B).expect("a new copy");
    assert_eq!((log, asked.request), (SUMS, Request::Rebuild { base }));
    lead.answer_log(B, log, asked.id, ok(0));
    let (log, asked) = lead.ask(B).expect("records");
    assert_eq!((log, fetch_from(Some(asked))), (SUMS, 0));

    // A replica with the same base as its leader is shipped to without a rebuild.
    let mut lead = asked_after(SUMS, 20, gap(20));
    let (log, asked) = lead.ask(B).expect("records");
    assert_eq!((log, fetch_from(Some(asked))), (SUMS, 20));

    // The main log needs no rebuild: it is trimmed only once every possible leader holds compaction's copies.
    let mut lead = asked_after(VALUES, 0, gap(20));
    lead.answer_probe_of(B, SUMS, ok(22));
    let (log, asked) = lead.ask(B).expect("records");
    assert_eq!((log, fetch_from(Some(asked))), (VALUES, 20));
}

#[test]
fn the_replicated_offset_covers_every_follower_that_may_lead() {
    let mut lead = caught_up_cache(20);
    assert_eq!(lead.leader.replicated_offset(SUMS), 20);
    lead.leader.on_log(SUMS, 0, 25);
    ship(&mut lead, B, 25);
    assert_eq!(
        lead.leader.replicated_offset(SUMS),
        20,
        "one has not answered"
    );
    ship(&mut lead, C, 22);
    assert_eq!(lead.leader.replicated_offset(SUMS), 22);
    // C's disk is briefly full. C may yet recover and be promoted, so it still holds back `replicated_offset`.
    let (_, asked) = lead.ask(C).expect("the rest");
    let fetched = Fetched::Records {
        end: Offset(25),
        bytes: 1,
    };
    let now = lead.now;
    assert!(lead.leader.on_fetched(C, SUMS, asked.id, fetched, now));
    lead.answer_log(C, SUMS, asked.id, refused(PeerCode::StorageFailed));
    let cursor = lead.leader.cursor(C, SUMS).unwrap();
    assert_eq!(cursor.halted(), Some(HaltReason::Storage));
    assert_eq!(lead.leader.replicated_offset(SUMS), 22);
    // A diverged replica no longer limits `replicated_offset`.
    lead.pass(Duration::from_secs(60));
    let (_, asked) = lead.ask(C).expect("the rest again");
    assert!(lead.leader.on_fetched(C, SUMS, asked.id, fetched, lead.now));
    lead.answer_log(C, SUMS, asked.id, refused(PeerCode::LogConflict));
    assert_eq!(lead.leader.replicated_offset(SUMS), 25);

    // For the main log, `replicated_offset` is the commit offset, because any future leader holds all committed
    // records.
    lead.leader.on_log(VALUES, 0, 30);
    ship(&mut lead, B, 30);
    lead.collect();
    assert_eq!(lead.leader.replicated_offset(VALUES), 30);
    assert_eq!(
        lead.leader.replicated_offset(MAIN),
        0,
        "no log of this shard"
    );

    let mut lead = cache(0, 20);
    assert_eq!(lead.leader.replicated_offset(VALUES), 0, "no mark yet");
    lead.answer_probe_of(B, VALUES, ok(20));
    lead.answer_probe_of(B, SUMS, ok(20));
    assert_eq!(
        lead.leader.replicated_offset(SUMS),
        0,
        "one has said nothing"
    );
}

/// The leader trims the records that it was about to read for a follower.
fn trimmed(lead: &mut Lead, follower: FollowerIdx, log: ReplicaLog, base: u64) -> RequestId {
    let (of, asked) = lead.ask(follower).expect("records to read");
    assert_eq!(of, log);
    assert!(matches!(asked.request, Request::Fetch { .. }), "{asked:?}");
    lead.leader.on_log(log, base, base + 5);
    let (fetched, now) = (Fetched::Trimmed, lead.now);
    assert!(
        !lead
            .leader
            .on_fetched(follower, log, asked.id, fetched, now)
    );
    asked.id
}

#[test]
fn a_follower_is_probed_when_its_next_records_are_trimmed_during_the_read() {
    for log in [VALUES, SUMS] {
        let mut lead = caught_up_cache(10);
        lead.leader.on_log(log, 0, 25);
        let id = trimmed(&mut lead, B, log, 20);
        let (of, asked) = lead.ask(B).expect("a question");
        assert_eq!((of, asked.request), (log, probe(10)), "no offer");
        lead.answer_log(B, log, asked.id, ok(20));
        // A late, repeated result of the same fetch is ignored.
        let (fetched, now) = (Fetched::Trimmed, lead.now);
        assert!(!lead.leader.on_fetched(B, log, id, fetched, now));
        let (of, asked) = lead.ask(B).expect("records");
        assert_eq!((of, fetch_from(Some(asked))), (log, 20), "it holds more");
    }
}

#[test]
fn a_follower_that_refuses_empty_batches_is_bootstrapped_after_a_trim() {
    let mut lead = cache(0, 10);
    for follower in [B, C] {
        lead.answer_probe_of(follower, VALUES, ok(10));
    }
    lead.answer_probe_of(B, SUMS, refused(PeerCode::Malformed));
    ship(&mut lead, B, 10);
    lead.leader.on_log(SUMS, 0, 25);
    trimmed(&mut lead, B, SUMS, 20);
    let (log, _, base) = told(&mut lead, B);
    assert_eq!((log, base), (SUMS, 20));
}

#[test]
fn a_new_leader_announces_its_base_only_to_caught_up_followers() {
    // A new leader does not know where compaction's copies end, so only followers at the leader's tail may trim.
    let mut lead = cache(20, 30);
    lead.answer_probe_of(B, VALUES, ok(25));
    lead.answer_probe_of(C, VALUES, ok(25));
    lead.answer_probe_of(B, SUMS, ok(30));
    let (log, asked) = lead.ask(B).expect("the rest");
    assert_eq!((log, fetch_from(Some(asked))), (VALUES, 25), "not the base");
    let fetched = Fetched::Records {
        end: Offset(30),
        bytes: 1,
    };
    let now = lead.now;
    assert!(lead.leader.on_fetched(B, log, asked.id, fetched, now));
    lead.answer_log(B, log, asked.id, ok(30));
    assert_eq!(told(&mut lead, B).2, 20);
}

#[test]
fn followers_trim_the_logs_of_consumer_groups_too() {
    let [letters, cursors] = [ReplicaLog::GroupDeadLetters, ReplicaLog::GroupCursors];
    let mut lead = Lead::stream(5, 10, 10);
    for log in [MAIN, letters, cursors] {
        lead.answer_probe_of(B, log, ok(if log == MAIN { 5 } else { 10 }));
    }
    for log in [letters, cursors] {
        lead.leader.on_log(log, 6, 10);
        let (of, id, base) = told(&mut lead, B);
        assert_eq!((of, base), (log, 6));
        lead.answer_log(B, log, id, refused(PeerCode::LogConflict));
        assert_eq!(lead.ask(B), None);
    }
}

#[test]
fn nobody_is_told_of_a_base_above_what_is_known_committed() {
    let logs = [main_log(0, 0, 30)].map(|start| LogStart {
        log: VALUES,
        ..start
    });
    let mut lead = Lead::with(spec(4, true), &logs);
    lead.answer_probe_of(B, VALUES, ok(30));
    lead.answer_probe_of(C, VALUES, ok(10));
    assert_eq!(lead.leader.commit_offset(), Some(10));
    // Force a base above the commit offset. The leader must not send that base: a follower could lose records.
    lead.leader.on_log(VALUES, 20, 30);
    assert_eq!(lead.ask(B), None);
    let third = FollowerIdx(2);
    lead.answer_probe_of(third, VALUES, ok(30));
    assert_eq!(lead.leader.commit_offset(), Some(30));
    assert_eq!(told(&mut lead, B).2, 20);
}

#[test]
fn the_answer_to_a_trim_does_not_move_the_followers_position() {
    let mut lead = caught_up_cache(30);
    lead.leader.on_log(SUMS, 20, 40);
    ship(&mut lead, B, 40);
    let (log, id, _) = told(&mut lead, B);
    lead.answer_log(B, log, id, ok(35));
    assert_eq!(lead.leader.cursor(B, SUMS).unwrap().position(), Some(40));
    assert_eq!(lead.ask(B), None);
}
