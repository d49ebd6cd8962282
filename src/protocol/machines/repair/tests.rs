use std::collections::BTreeSet;

use super::*;
use crate::ids::Generation;
use crate::wire::internal::FetchAnswer;

/// Runs a pass over a log in which 10..14 are damaged and a reader has met 10. Each other replica lacks the listed
/// records, or does not answer. Returns the records that stay damaged, and those that are reported lost.
fn pass(others: &[Option<&[u64]>]) -> (Vec<u64>, Vec<u64>) {
    let (mut pass, mut damaged) = (Pass::new(others.len()), BTreeSet::from_iter(10..14));
    loop {
        match pass.next(std::slice::from_ref(&(10..11))) {
            Step::Read(offset) => pass.on_read(damaged.contains(&offset)),
            Step::Fetch(source, wanted) => pass.on_supply(match others[source] {
                None => Supply::Unknown,
                Some(lacks) if lacks.contains(&wanted.start) => Supply::Lacks(wanted.start + 1),
                Some(_) => {
                    assert!(damaged.remove(&wanted.start), "a good record is replaced");
                    Supply::Stored(wanted.start + 1)
                }
            }),
            Step::Done => {
                return (
                    Vec::from_iter(damaged),
                    pass.into_lost().into_iter().flatten().collect(),
                )
            }
        }
    }
}

#[test]
fn a_record_is_lost_only_if_every_replica_says_so() {
    assert_eq!(pass(&[Some(&[10, 12]), Some(&[11, 13])]), (vec![], vec![]));
    assert_eq!(
        pass(&[Some(&[10, 11, 12]), Some(&[11, 12])]),
        (vec![11, 12], vec![11, 12])
    );
    assert_eq!(pass(&[None, Some(&[11])]), (vec![11], vec![]));
    assert_eq!(pass(&[]).1, [10, 11, 12, 13]);
}

fn replica(writer: u64, tail: u64) -> FetchAnswer {
    FetchAnswer {
        writer: Some(Generation(writer)),
        tail,
        ..FetchAnswer::default()
    }
}

#[test]
fn only_committed_or_matched_records_are_taken() {
    let known = |writer, commit, matched| FetchAnswer {
        commit,
        matched,
        ..replica(writer, 20)
    };
    let leader = known(2, 0, Some(20));
    assert_eq!(same_below(&leader, &known(1, 0, Some(9)), 5, true), 9);
    assert_eq!(same_below(&leader, &known(1, 8, None), 5, true), 8);
    assert_eq!(same_below(&leader, &known(1, 8, None), 5, false), 5);
    assert_eq!(same_below(&known(1, 0, None), &leader, 5, true), 5);
    assert_eq!(same_below(&known(2, 0, None), &leader, 5, true), 6);
    assert_eq!(
        same_below(&known(2, 0, None), &known(2, 0, None), 5, true),
        5
    );
}

#[test]
fn a_log_whose_end_is_in_doubt_stays_closed_while_another_may_hold_more() {
    let judge = |role, other| judge_end(role, &replica(2, 10), &[other, Some(replica(1, 4))]);
    let (reopen, closed) = (|tail| EndVerdict::Reopen { tail }, EndVerdict::StayClosed);
    assert_eq!(judge(Role::Promotable, Some(replica(2, 10))), reopen(10));
    for other in [None, Some(replica(2, 11)), Some(replica(3, 9))] {
        assert_eq!(judge(Role::Promotable, other.clone()), closed);
        assert_eq!(judge(Role::Leader { wrote: None }, other.clone()), closed);
        assert_eq!(judge(Role::FollowerOf { leader: 1 }, other), closed);
    }
    let writer = Role::Leader {
        wrote: Some(Generation(2)),
    };
    assert_eq!(judge(writer, Some(replica(2, 12))), reopen(12));
    assert_eq!(judge(writer, Some(replica(3, 12))), closed);
    assert_eq!(
        judge(Role::FollowerOf { leader: 0 }, Some(replica(3, 12))),
        reopen(10)
    );
}
