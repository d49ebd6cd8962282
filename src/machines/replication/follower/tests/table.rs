//! A follower's answers to batches, bootstraps and rebuilds in each state of its log, and which refusal takes
//! precedence.

use super::super::*;
use super::support::*;
use crate::replication::types::ReplicateBody;

/// Base 10, records 10 to 14 of generation 2, synced.
fn ten_to_fifteen() -> Stored {
    let records = [("r10", 2), ("r11", 2), ("r12", 2), ("r13", 2), ("r14", 2)];
    Stored::of(10, &records, &[(2, 10, "old")])
}

/// The log of [`ten_to_fifteen`], still under the leader of generation 2.
fn matched() -> Replica {
    Replica::new(ten_to_fifteen(), view(2, "lead"))
}

/// Generation 3 has a new leader. Records below offset 13 are committed and of generation 1, the rest of generation 2.
fn behind() -> Replica {
    let records = [("r10", 1), ("r11", 1), ("r12", 1), ("r13", 2), ("r14", 2)];
    let mut stored = Stored::of(10, &records, &[(1, 10, "a"), (2, 13, "b")]);
    stored.commit = 13;
    Replica::new(stored, view(3, "lead"))
}

fn without_history() -> Replica {
    let mut stored = ten_to_fifteen();
    stored.history.clear();
    Replica::new(stored, view(3, "lead"))
}

fn empty(base: u64) -> Replica {
    let stored = Stored {
        base,
        ..Stored::default()
    };
    Replica::new(stored, view(2, "lead"))
}

#[test]
fn records_into_no_log_and_an_empty_one() {
    assert_eq!(empty(0).records(2, 0, &["x", "y"]), ok(2));
    assert_eq!(refusal(empty(0).records(2, 1, &["x"])), gap(0));
    assert_eq!(empty(7).records(2, 7, &["x"]), ok(8));
    assert_eq!(refusal(empty(7).records(2, 8, &["x"])), gap(7));
    // A batch that starts below the base is refused: the follower never held those records, so cannot acknowledge them.
    for (first, records) in [
        (3, &["x", "y"][..]),
        (3, &[]),
        (5, &["x", "y"]),
        (5, &["x", "y", "z"]),
    ] {
        let mut f = empty(7);
        assert_eq!(refusal(f.records(2, first, records)), gap(7), "{first}");
        assert_eq!(f.synced.bytes(), [] as [bytes::Bytes; 0]);
    }
    // After a bootstrap at the same base, which shows that the leader has no earlier records, such a batch is accepted.
    let mut f = empty(7);
    assert_eq!(f.bootstrap(2, 7), ok(7));
    assert_eq!(f.records(2, 5, &["x", "y", "z"]), ok(8));
    assert_eq!(f.synced.bytes(), ["z"]);
    // The follower acknowledges resent records that it has trimmed, because it got them from this leader in this
    // generation.
    let mut trimmed = Stored::of(7, &[], &[(2, 3, "lead")]);
    trimmed.accepted = 2;
    let mut f = Replica::new(trimmed.clone(), view(2, "lead"));
    assert_eq!(f.records(2, 5, &["x", "y"]), ok(7));
    // The follower cannot compare its trimmed records with those of a new leader, so it refuses batches until a
    // bootstrap or rebuild.
    let bootstrapped = |f: &mut Replica| {
        assert_eq!(f.synced.accepted, 3);
        assert_eq!((f.synced.base, f.synced.tail()), (2, 2));
    };
    let mut f = Replica::new(trimmed.clone(), view(3, "next"));
    assert_eq!(refusal(f.records(3, 6, &["w"])), gap(7));
    assert_eq!(
        refusal(f.records(3, 7, &[])),
        gap(7),
        "a leader may open on that"
    );
    assert_eq!(f.bootstrap(3, 2), ok(2));
    bootstrapped(&mut f);
    let mut f = Replica::new(trimmed, view(3, "next"));
    let answer = f.records(3, 7, &["x"]);
    assert_eq!(refusal(answer), refused(PeerCode::LogConflict));
    assert_eq!(f.rebuild(3, 2), ok(2));
    bootstrapped(&mut f);
}

#[test]
fn a_match_with_a_former_leader_does_not_count_for_the_current_one() {
    let mut f = matched();
    assert_eq!(f.machine.matched_with_leader(), None, "nobody spoke yet");
    assert_eq!(f.records(2, 15, &["r15"]), ok(16));
    assert_eq!(f.machine.matched_with_leader(), Some(16));
    f.set_view(view(3, "next"));
    assert_eq!(f.machine.matched_with_leader(), None);
    // `matched_with_leader` stays `None` until the log has a record of the new leader's generation, because until then
    // a later failover could still replace the matched records.
    f.reconnect();
    let held = ["r10", "r11", "r12", "r13", "r14", "r15"];
    assert_eq!(f.records(3, 10, &held), ok(16));
    assert_eq!(f.machine.matched_with_leader(), None);
    assert_eq!(f.records(3, 16, &["r16"]), ok(17));
    assert_eq!(f.machine.matched_with_leader(), Some(17));
    f.set_view(view(4, "next"));
    assert_eq!(f.records(4, 17, &[]), ok(17));
    assert_eq!(
        f.machine.matched_with_leader(),
        Some(17),
        "the same leader in one run"
    );
    f.set_view(None);
    assert_eq!(f.machine.matched_with_leader(), None);
}

#[test]
fn records_when_matched() {
    assert_eq!(matched().records(2, 15, &["x"]), ok(16));
    assert_eq!(refusal(matched().records(2, 16, &["x"])), gap(15));
    assert_eq!(matched().records(2, 11, &["r11", "r12"]), ok(15));
    let mut f = matched();
    assert_eq!(f.records(2, 13, &["r13", "r14", "x"]), ok(16));
    assert_eq!(f.synced.history_pairs(), [(2, 10)], "begun already");
    let mut f = matched();
    let answer = f.records(2, 13, &["r13", "other", "x"]);
    assert_eq!(refusal(answer), refused(PeerCode::LogConflict));
    assert_eq!(f.synced.records, ten_to_fifteen().records);
    assert_eq!(
        matched().records(2, 8, &["gone", "gone", "r10"]),
        ok(15),
        "what was trimmed is not compared"
    );
}

#[test]
fn records_when_behind() {
    assert_eq!(behind().records(3, 12, &["r12"]), ok(13), "not the tail");
    let mut f = behind();
    assert_eq!(f.records(3, 12, &["r12", "r13", "r14", "x"]), ok(16));
    assert_eq!(f.synced.history_pairs(), [(1, 10), (2, 13), (3, 15)]);
    let mut f = behind();
    assert_eq!(f.records(3, 12, &["r12", "r13", "x"]), ok(15));
    assert_eq!(f.synced.history_pairs(), [(1, 10), (2, 13), (3, 14)]);
    assert_eq!(&f.synced.bytes()[4][..], b"x");
    let answer = behind().records(3, 12, &["other", "r13"]);
    assert_eq!(refusal(answer), refused(PeerCode::LogConflict));
    for first in [13, 14, 15, 16] {
        let mut f = behind();
        let before = f.synced.records.clone();
        assert_eq!(refusal(f.records(3, first, &["q", "q", "q", "q"])), gap(12));
        assert_eq!(f.synced.records, before, "not looked at");
    }
}

#[test]
fn records_without_a_history() {
    assert_eq!(without_history().records(3, 10, &["r10", "r11"]), ok(12));
    let mut f = without_history();
    assert_eq!(
        f.records(3, 10, &["r10", "r11", "r12", "r13", "r14", "x"]),
        ok(16)
    );
    assert_eq!(f.synced.history_pairs(), [(3, 15)]);
    let answer = without_history().records(3, 10, &["r10", "other"]);
    assert_eq!(refusal(answer), refused(PeerCode::LogConflict));
    for first in [11, 14, 15, 16] {
        assert_eq!(
            refusal(without_history().records(3, first, &["q"])),
            gap(10)
        );
    }
}

#[test]
fn a_comparison_may_span_many_reads() {
    for read_at_most in 1..=4 {
        let mut f = behind();
        f.read_at_most = read_at_most;
        assert_eq!(f.records(3, 10, &["r10", "r11", "r12", "r13", "x"]), ok(15));
        assert_eq!(&f.synced.bytes()[4][..], b"x");
    }
}

#[test]
fn unusable_logs_change_nothing() {
    let bodies = || {
        [
            ReplicateBody::records(15, payloads(&["x"])),
            ReplicateBody::records(99, payloads(&["x"])),
            ReplicateBody::records(11, payloads(&["r11"])),
            ReplicateBody::records(14, payloads(&["other"])),
            ReplicateBody::Bootstrap { base_offset: 10 },
            ReplicateBody::Rebuild { base_offset: 10 },
        ]
    };
    for body in bodies() {
        let mut f = matched();
        f.machine.health = LogHealth::Opening;
        assert_eq!(refusal(f.ask(2, body)), refused(PeerCode::Unavailable));
    }
    for body in bodies() {
        let mut f = matched();
        f.refuse_append = Some(DiskError::Failed);
        let poisoning = f.records(2, 15, &["x"]);
        assert_eq!(refusal(poisoning), refused(PeerCode::StorageFailed));
        let before = f.applied.clone();
        assert_eq!(refusal(f.ask(2, body)), refused(PeerCode::StorageFailed));
        assert_eq!(f.applied, before);
    }
    for (at, body) in bodies().into_iter().enumerate() {
        let mut f = matched();
        f.machine.on_broken(Generation(2));
        f.applied = Stored {
            accepted: 2,
            ..Stored::default()
        };
        let answer = f.ask(2, body);
        match at {
            5 => assert_eq!(answer, ok(10), "a damaged log may be rebuilt"),
            _ => assert_eq!(refusal(answer), refused(PeerCode::LogConflict)),
        }
    }
    for body in bodies() {
        let mut f = matched();
        let before = f.applied.clone();
        f.machine.on_unusable();
        assert_eq!(refusal(f.ask(2, body)), refused(PeerCode::StorageFailed));
        assert_eq!(f.applied, before);
    }
}

#[test]
fn bootstrap_by_state() {
    for base in [0, 7] {
        let mut f = empty(base);
        assert_eq!(f.bootstrap(2, 40), ok(40));
        assert_eq!((f.synced.base, f.synced.tail()), (40, 40));
        assert_eq!(f.bootstrap(2, 40), ok(40), "idempotent");
    }
    assert_eq!(
        matched().bootstrap(2, 10),
        ok(15),
        "as far as it is matched"
    );
    assert_eq!(behind().bootstrap(3, 10), ok(10), "nothing is known yet");
    for mut f in [matched(), behind(), without_history()] {
        let generation = f.synced.accepted.max(3);
        f.set_view(view(generation, "lead"));
        let before = f.synced.records.clone();
        let answer = f.bootstrap(generation, 11);
        assert_eq!(refusal(answer), refused(PeerCode::LogConflict));
        assert_eq!(f.synced.records, before);
    }
}

#[test]
fn rebuild_by_state() {
    for mut f in [matched(), behind(), without_history(), empty(0), empty(7)] {
        f.set_view(view(3, "lead"));
        // A rebuild with a base beyond the follower's tail discards all records, since keeping any would leave a gap.
        assert_eq!(f.rebuild(3, 40), ok(40));
        let placed = Stored {
            base: 40,
            accepted: 3,
            ..Stored::default()
        };
        assert_eq!(f.synced, placed, "the accepted generation stays");
        assert_eq!(f.records(3, 40, &["x"]), ok(41));
    }
}

#[test]
fn nothing_of_a_rebuilt_log_counts_even_after_a_crash() {
    for base in [0, 10, 12] {
        for mut f in [matched(), behind(), without_history()] {
            f.set_view(view(3, "lead"));
            assert_eq!(f.rebuild(3, base), ok(base));
            f.crash();
            assert_eq!((f.synced.base, f.synced.tail()), (base, base));
            assert_eq!(f.records(3, base, &["other"]), ok(base + 1));
        }
    }
}

#[test]
fn a_leader_that_contradicts_a_committed_record_may_not_rebuild() {
    let mut stored = behind().synced;
    stored.commit = 12;
    let held = stored.bytes();
    let mut f = Replica::new(stored, view(3, "lead"));
    let below = f.records(3, 11, &["other"]);
    assert_eq!(refusal(below), refused(PeerCode::LogConflict));
    assert_eq!(refusal(f.rebuild(3, 0)), refused(PeerCode::LogConflict));
    assert_eq!(f.synced.bytes(), held);
}

#[test]
fn checks_come_in_their_order() {
    let sound = || ReplicateBody::records(15, payloads(&["x"]));
    let bad_sum = || ReplicateBody::Records {
        first_offset: 15,
        checksum: 1,
        payloads: payloads(&["x"]),
    };
    let overflowing = || ReplicateBody::records(u64::MAX, payloads(&["x"]));
    let others = ReplicaView {
        replicas: [node("lead"), node("third")].into(),
        ..view(2, "lead").unwrap()
    };
    let cases: [(&str, Option<ReplicaView>, u64, ReplicateBody, PeerCode); 11] = [
        (
            "lead",
            view(2, "lead"),
            2,
            overflowing(),
            PeerCode::Malformed,
        ),
        (
            "lead",
            view(2, "lead"),
            1,
            overflowing(),
            PeerCode::Malformed,
        ),
        ("lead", view(2, "lead"), 1, bad_sum(), PeerCode::FencedEpoch),
        ("third", view(2, "lead"), 1, sound(), PeerCode::FencedEpoch),
        (
            "lead",
            Some(others.clone()),
            1,
            sound(),
            PeerCode::FencedEpoch,
        ),
        ("lead", view(2, "lead"), 3, bad_sum(), PeerCode::StaleRoute),
        ("lead", None, 2, sound(), PeerCode::StaleRoute),
        ("lead", None, 1, sound(), PeerCode::FencedEpoch),
        ("lead", Some(others), 2, bad_sum(), PeerCode::Unauthorized),
        (
            "third",
            view(2, "lead"),
            2,
            bad_sum(),
            PeerCode::Unauthorized,
        ),
        ("lead", view(2, "lead"), 2, bad_sum(), PeerCode::Malformed),
    ];
    for (sender, view, generation, body, code) in cases {
        let what = format!("{sender} at {generation}: {code:?}");
        let mut f = Replica::new(ten_to_fifteen(), view);
        let before = f.machine.state();
        let request = f.send_from(sender, generation, body);
        let answer = f.answer(request).expect("an answer");
        assert_eq!(refusal(answer), refused(code), "{what}");
        assert_eq!(f.applied, ten_to_fifteen(), "I15: {what}");
        assert_eq!(f.machine.state(), before, "I15: {what}");
    }
}

#[test]
fn a_newer_generation_is_on_disk_before_any_answer_at_it() {
    let bodies = [
        ReplicateBody::records(99, payloads(&["x"])),
        ReplicateBody::records(12, payloads(&["r12"])),
        ReplicateBody::records(12, payloads(&["other"])),
        ReplicateBody::records(12, payloads(&[])),
        ReplicateBody::Bootstrap { base_offset: 10 },
        ReplicateBody::Bootstrap { base_offset: 11 },
        ReplicateBody::Rebuild { base_offset: 11 },
    ];
    for body in bodies {
        let mut f = behind();
        f.syncs_at_once = false;
        let request = f.send_from("lead", 3, body.clone());
        assert_eq!(f.answer(request), None, "{body:?}");
        assert_eq!(f.synced.accepted, 2);
        f.sync_all();
        assert!(f.answer(request).is_some(), "{body:?}");
        assert_eq!(f.synced.accepted, 3);
    }
}

#[test]
fn a_probe_acknowledges_no_uncompared_record() {
    assert_eq!(matched().records(2, 15, &[]), ok(15));
    assert_eq!(matched().records(2, 12, &[]), ok(15));
    assert_eq!(refusal(matched().records(2, 16, &[])), gap(15));
    assert_eq!(empty(0).records(2, 0, &[]), ok(0));
    assert_eq!(refusal(empty(0).records(2, 5, &[])), gap(0));
    assert_eq!(refusal(behind().records(3, 15, &[])), gap(12));
    assert_eq!(
        refusal(behind().records(3, 10, &[])),
        gap(10),
        "what was held below is asked about by what comes first"
    );
    assert_eq!(refusal(behind().records(3, 9, &[])), gap(10));
    // The follower has compared no record with the new leader's yet, so it answers an empty batch at offset 12 by
    // requesting the preceding record.
    let mut f = behind();
    assert_eq!(refusal(f.records(3, 12, &[])), gap(11));
    assert_eq!(f.synced.accepted, 3, "a probe persists the generation");
    assert_eq!(f.records(3, 11, &["r11"]), ok(12));
    assert_eq!(f.records(3, 12, &[]), ok(12));
}

#[test]
fn batches_are_pipelined_and_acknowledged_together() {
    let mut f = matched();
    f.syncs_at_once = false;
    let requests: Vec<u64> = (0..3)
        .map(|n| {
            let body = ReplicateBody::records(15 + n, payloads(&["x"]));
            f.send_from("lead", 2, body)
        })
        .collect();
    assert_eq!(f.applied.tail(), 18, "none waits for the one before");
    assert!(f.answers.is_empty());
    f.sync_one();
    assert_eq!(f.answers, [(requests[0], ok(16))]);
    f.sync_all();
    assert_eq!(
        f.answers[1..],
        [(requests[1], ok(17)), (requests[2], ok(18))]
    );
}

#[test]
fn a_resend_of_what_is_not_durable_waits_for_it() {
    let mut f = matched();
    f.syncs_at_once = false;
    let body = || ReplicateBody::records(15, payloads(&["x", "y"]));
    let (first, second) = (
        f.send_from("lead", 2, body()),
        f.send_from("lead", 2, body()),
    );
    assert_eq!(f.answers, []);
    f.sync_all();
    assert_eq!(f.answers, [(first, ok(17)), (second, ok(17))]);
    assert_eq!(f.synced.tail(), 17);
}

#[test]
fn a_full_queue_refuses_with_overload() {
    let mut f = matched();
    f.syncs_at_once = false;
    let first = f.send_from("lead", 2, ReplicateBody::records(15, payloads(&["x"])));
    // A resent record is compared with the stored one only once that is synced, so later requests queue up.
    let resend = || ReplicateBody::records(15, payloads(&["x"]));
    let waiting: Vec<u64> = (0..=FOLLOWER_WAITING_REQUESTS)
        .map(|_| f.send_from("lead", 2, resend()))
        .collect();
    assert_eq!(f.answers, []);
    let refused_one = f.send_from("lead", 2, resend());
    let answer = f.answer(refused_one).expect("refused at once");
    assert_eq!(refusal(answer), refused(PeerCode::Overload));
    f.sync_all();
    for request in std::iter::once(first).chain(waiting) {
        assert_eq!(f.answer(request), Some(ok(16)));
    }
}
