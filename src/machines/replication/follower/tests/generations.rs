//! Batches that carry the leader's generation history.

use super::support::*;
use crate::outcome::PeerCode;
use crate::replication::ReplicateBody;

fn batch(first: u64, records: &[&str], generations: &[(u64, u64)]) -> ReplicateBody {
    ReplicateBody::records(first, payloads(records).with_generations(generations))
}

/// A follower of generation 5 with three records of generation 1 and one of generation 2.
fn follower() -> Replica {
    let records = [("start", 1), ("a", 1), ("b", 1), ("c", 2)];
    Replica::new(
        Stored::of(0, &records, &[(1, 0, "x"), (2, 3, "y")]),
        view(5, "z"),
    )
}

#[test]
fn an_equal_record_of_another_generation_proves_no_equal_prefix() {
    let disordered = [(2, 3), (1, 0)];
    let too_new = [(2, 3), (6, 4)];
    for generations in [&[(1, 0), (3, 1), (5, 4)][..], &[], &disordered, &too_new] {
        let answer = follower().ask(5, batch(2, &["b", "c"], generations));
        assert_eq!(refusal(answer), gap(0), "{generations:?}");
    }
}

#[test]
fn a_shared_generation_spares_comparing_all_but_its_last_record() {
    let (mut f, generations) = (follower(), [(1, 0), (2, 3), (5, 4)]);
    assert_eq!(refusal(f.ask(5, batch(0, &[], &generations))), gap(3));
    assert_eq!(f.ask(5, batch(3, &["c"], &generations)), ok(4));
    assert_eq!(f.synced.history_pairs(), generations);
}

#[test]
fn records_are_entered_under_the_generation_that_first_wrote_them() {
    let mut f = Replica::new(Stored::default(), view(5, "z"));
    let generations = [(1, 0), (2, 2), (4, 3), (5, 5)];
    assert_eq!(f.ask(5, batch(0, &["a"], &generations)), ok(1));
    assert_eq!(
        f.ask(5, batch(0, &["a", "b", "c", "d"], &generations)),
        ok(4)
    );
    f.crash();
    assert_eq!(f.ask(5, batch(3, &["d", "e", "f"], &generations)), ok(6));
    assert_eq!(f.synced.history_pairs(), generations);
    assert_eq!(f.synced.bytes(), ["a", "b", "c", "d", "e", "f"]);
}

#[test]
fn a_record_older_than_the_logs_last_generation_is_entered_under_its_sender() {
    let mut f = follower();
    let answer = f.ask(5, batch(2, &["b", "c", "d"], &[(1, 0), (5, 9)]));
    assert_eq!(answer, ok(5));
    assert_eq!(f.synced.history_pairs(), [(1, 0), (2, 3), (5, 4)]);
}

#[test]
fn a_surplus_is_truncated_before_the_inherited_records_are_acknowledged() {
    let (mut f, generations) = (follower(), [(1, 0), (5, 3)]);
    assert_eq!(f.ask(5, batch(2, &["b"], &generations)), ok(3));
    assert_eq!(f.at_answers[0].tail(), 3);
    assert_eq!(f.at_answers[0].history_pairs(), generations);
}

#[test]
fn a_surplus_that_is_committed_or_spans_generations_is_a_conflict() {
    for (commit, first, record) in [(4, 2, "b"), (0, 1, "a")] {
        let mut f = follower();
        f.synced.commit = commit;
        f.crash();
        let answer = f.ask(5, batch(first, &[record], &[(1, 0), (5, first + 1)]));
        assert_eq!(refusal(answer), refused(PeerCode::LogConflict));
        assert_eq!(f.synced.tail(), 4);
    }
}
