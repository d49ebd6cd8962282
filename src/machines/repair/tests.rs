use std::ops::Range;

use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::FetchAnswer;
use storage_uring::offsets::Offsets;

use super::*;

const EXTENT_RECORDS: u64 = 500;

#[derive(Default)]
struct Outcome {
    damaged: Offsets,
    lost: Offsets,
    reads: u64,
    fetches: u64,
}

/// Runs a pass over a log in which the records in `listed` have failed a read. Each other replica lacks some records, or
/// does not answer.
fn run(
    mut pass: Pass,
    mut damaged: Offsets,
    mut listed: Offsets,
    others: &[Option<Offsets>],
) -> Outcome {
    let mut outcome = Outcome::default();
    let good_until = |bad: &Offsets, range: Range<u64>| {
        bad.within(range.clone())
            .next()
            .map_or(range.end, |first| first.start)
    };
    loop {
        match pass.next(listed.clone()) {
            Step::Read(from) => {
                outcome.reads += 1;
                let extent = from..(from + 1).next_multiple_of(EXTENT_RECORDS);
                let failed = Offsets::from_iter(damaged.within(extent.clone()));
                let end = good_until(&damaged, extent);
                listed.remove(&(from..end));
                listed.extend(failed.iter());
                pass.on_read(&failed);
            }
            Step::Fetch(source, wanted) => {
                outcome.fetches += 1;
                assert!(damaged.contains(wanted.start), "a good record is requested");
                let Some(lacks) = &others[source] else {
                    pass.on_supply(Supply::Unknown);
                    continue;
                };
                let stored = wanted.start..good_until(lacks, wanted);
                damaged.remove(&stored);
                listed.remove(&stored);
                pass.on_supply(
                    lacks
                        .end_of(stored.start)
                        .map_or(Supply::Stored(stored.end), Supply::Lacks),
                );
            }
            Step::Done => {
                return Outcome {
                    damaged,
                    lost: pass.into_lost(),
                    ..outcome
                };
            }
        }
    }
}

fn each(offsets: impl IntoIterator<Item = u64>) -> Offsets {
    offsets
        .into_iter()
        .map(|offset| offset..offset + 1)
        .collect()
}

#[test]
fn a_record_is_lost_only_if_it_fails_again_and_every_replica_says_so() {
    let left = |others: &[Option<Offsets>]| {
        let pass = Pass::new(others.len(), Offsets::default());
        let outcome = run(pass, (10..14).into(), (8..20).into(), others);
        (outcome.damaged, outcome.lost)
    };
    assert_eq!(
        left(&[Some(each([10, 12])), Some(each([11, 13]))]),
        (each([]), each([]))
    );
    assert_eq!(
        left(&[Some(each(10..13)), Some(each(11..13))]),
        (each(11..13), each(11..13))
    );
    assert_eq!(left(&[None, Some(each([11]))]), (each([11]), each([])));
    assert_eq!(left(&[]).1, each(10..14));
}

#[test]
fn the_work_grows_with_extents_and_not_with_records() {
    let all = 0..100 * EXTENT_RECORDS;
    let scattered = each(all.clone().step_by(35));
    // A reader has met the first record of one, and the storage has found all of the other.
    for (damaged, listed, reads) in [
        (all.clone().into(), each([0]), 101),
        (scattered.clone(), scattered, 2),
    ] {
        let others = [Some(all.clone().into()), Some(each([]))];
        let outcome = run(Pass::new(2, Offsets::default()), damaged, listed, &others);
        assert!(outcome.damaged.is_empty());
        assert_eq!(outcome.reads, reads);
        assert!(outcome.fetches <= 5);
    }
}

#[test]
fn confirmed_damage_is_not_read_again() {
    let outcome = run(Pass::new(1, each(5..9)), each(5..9), each(5..9), &[None]);
    assert_eq!((outcome.reads, outcome.fetches), (0, 1));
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
