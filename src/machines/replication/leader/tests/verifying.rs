//! Tests of how a new leader checks its logs against its followers' statuses before it opens the shard.

use felix_uring_protocol::wire::internal::Payloads;

use super::*;
use crate::replication::types::ReplicateBody;

fn unverified(start: u64, tail: u64) -> Lead {
    Lead::unverified(spec(2, true), &[main_log(0, start, tail)])
}

fn answer_status(lead: &mut Lead, follower: FollowerIdx, confirm: bool, answer: Answered) {
    let asked = lead.ask_main(follower).unwrap();
    assert_eq!(asked.request, Request::Status { confirm });
    lead.answer(follower, asked.id, answer);
}

/// A new leader with ten inherited records. B has caught up and recorded the new generation; C has not answered.
fn promoted() -> Lead {
    let mut lead = unverified(10, 10);
    answer_status(&mut lead, B, false, holds(1, 10));
    assert_eq!(
        (lead.ask(B), lead.events.len()),
        (None, 0),
        "C may hold more"
    );
    lead.pass(Duration::from_secs(1));
    lead.leader.on_recorded(true);
    lead.answer_probe(B, ok(10));
    assert_eq!(
        (lead.leader.is_open(), lead.leader.commit_offset()),
        (true, None)
    );
    answer_status(&mut lead, B, true, holds(3, 10));
    lead
}

#[test]
fn inherited_records_commit_once_a_majority_holds_them_under_the_new_generation() {
    assert_eq!(promoted().leader.commit_offset(), Some(10));
}

#[test]
fn a_late_follower_closes_the_shard_only_with_more_of_this_generation() {
    for (generation, stays_open) in [(1, true), (3, false)] {
        let mut lead = promoted();
        lead.append(20);
        answer_status(&mut lead, C, false, holds(generation, 15));
        assert_eq!(lead.leader.is_open(), stays_open);
    }
}

#[test]
fn an_idle_follower_is_told_the_commit_offset_once_and_an_older_one_goes_without() {
    for answer in [ok(10), refused(PeerCode::UnsupportedKind)] {
        let mut lead = promoted();
        let commit = |lead: &mut Lead| {
            let batch = ReplicateBody::records(10, Payloads::empty());
            lead.leader.with_commit(B, MAIN, batch).commit()
        };
        assert_eq!(lead.ask(B), None, "a batch may come yet");
        lead.pass(lead.wait(B));
        let asked = lead.ask_main(B).unwrap();
        assert_eq!((asked.request, commit(&mut lead)), (probe(10), Some(10)));
        lead.answer(B, asked.id, answer);
        assert_eq!((lead.ask(B), lead.leader.next_deadline()), (None, None));
        assert_eq!(lead.cursor(B).halted(), None);
        assert_eq!(commit(&mut lead).is_some(), answer == ok(10));
    }
}

#[test]
fn a_longer_log_with_other_bytes_does_not_open_at_its_own_generation() {
    let mut lead = unverified(0, 30);
    for (follower, confirm) in [(B, false), (C, false), (B, true), (C, true)] {
        answer_status(&mut lead, follower, confirm, holds(3, 20));
    }
    for follower in [B, C] {
        let id = lead.send(follower, 20);
        lead.answer(follower, id, refused(PeerCode::LogConflict));
    }
    lead.pass(Duration::from_secs(60));
    assert_eq!(
        (lead.leader.is_open(), lead.ask(B), lead.ask(C)),
        (false, None, None)
    );
}

/// Retention may have emptied the follower's log, so the leader requests its status again. Rebuilding a non-empty log
/// needs a majority that agrees with the leader, which a shard of two replicas cannot form without that follower.
#[test]
fn a_follower_is_asked_again_before_a_conflict_past_its_records_halts_it() {
    let mut lead = unverified(20, 20);
    for follower in [B, C] {
        answer_status(&mut lead, follower, false, holds(1, 10));
    }
    lead.leader.on_recorded(true);
    lead.answer_probe(B, gap(10));
    for is_first in [true, false] {
        let id = lead.send(B, 20);
        lead.answer(B, id, refused(PeerCode::LogConflict));
        assert_eq!(lead.cursor(B).halted().is_none(), is_first);
        if is_first {
            answer_status(&mut lead, B, false, holds(1, 10));
        }
    }
}

/// A follower's newer group positions may have moved past records whose dead letters only that follower holds. If
/// replication replaces those dead letters with the leader's, the follower's positions must be discarded too.
#[test]
fn positions_that_only_a_follower_holds_are_rebuilt_unless_its_dead_letters_stay() {
    let companions = [ReplicaLog::GroupDeadLetters, ReplicaLog::GroupCursors];
    // The leader has 2 dead letters and 8 positions of generation 1. The two pairs are the (generation, tail) of the
    // follower's dead-letter log and position log.
    for (letters, positions, is_rebuilt) in [
        ((1, 7), (1, 20), true),
        ((2, 2), (2, 20), true),
        ((3, 2), (1, 20), true),
        ((1, 2), (1, 20), false),
        ((1, 0), (1, 20), false),
        ((1, 7), (1, 8), false),
    ] {
        let log = |log, tail| LogStart {
            log,
            ..main_log(0, tail, tail)
        };
        let logs = [log(MAIN, 10), log(companions[0], 2), log(companions[1], 8)];
        let mut lead = Lead::unverified(spec(2, true), &logs);
        for (generation, tail) in [(1, 10), letters, positions] {
            let (log, asked) = lead.ask(B).expect("a status request");
            lead.answer_log(B, log, asked.id, holds(generation, tail));
        }
        let halted = lead.leader.cursor(B, companions[1]).unwrap().halted();
        let expected = is_rebuilt.then_some(HaltReason::NeedsBootstrap);
        assert_eq!(halted, expected, "{letters:?} {positions:?}");
    }
}

/// Answers as a follower that holds all of `logs`, until nothing more is asked. Returns the logs that were probed.
fn answer_all(lead: &mut Lead, follower: FollowerIdx, logs: &[LogStart]) -> Vec<ReplicaLog> {
    let mut probed = Vec::new();
    for _ in 0..20 {
        let Some((log, asked)) = lead.ask(follower) else {
            return probed;
        };
        let state = &logs.iter().find(|it| it.log == log).unwrap().state;
        let answer = match asked.request {
            Request::Status { .. } => Answered::Status(ReplicaStatus {
                base: state.base,
                tail: state.tail,
                generation: Some(Generation(1)),
                ..ReplicaStatus::default()
            }),
            Request::Probe { .. } => {
                probed.push(log);
                ok(state.tail)
            }
            _ => ok(state.tail),
        };
        lead.answer_log(follower, log, asked.id, answer);
    }
    panic!("the leader does not come to rest");
}

/// The follower may have restarted, and then no longer knows that its records match.
#[test]
fn an_idle_companion_log_is_matched_again_after_a_reconnection_even_if_emptied() {
    let log = ReplicaLog::GroupDeadLetters;
    for base in [0, 2] {
        let logs = [
            main_log(0, 10, 10),
            LogStart {
                log,
                ..main_log(base, 2, 2)
            },
        ];
        let mut lead = Lead::unverified(spec(2, true), &logs);
        for follower in [B, C] {
            answer_all(&mut lead, follower, &logs);
        }
        lead.pass(Duration::from_secs(1));
        for _ in 0..lead.count(|event| matches!(event, ShardEvent::Record { .. })) {
            lead.leader.on_recorded(true);
        }
        for follower in [B, C, B, C] {
            answer_all(&mut lead, follower, &logs);
        }
        assert!(lead.leader.is_open());
        // A change of the main log makes the leader notice that its companions are idle.
        lead.append(10);
        lead.leader.on_peer_up(B);
        assert!(lead.leader.short_paths_agree(lead.now));
        assert!(answer_all(&mut lead, B, &logs).contains(&log), "{base}");
    }
}
