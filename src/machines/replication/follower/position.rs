//! Pure functions over the offsets of a follower's log: where a leader's batch may start, which part of it is compared
//! with stored records, and when a suffix that differs from the leader's log may be truncated.

use std::ops::Range;

use felix_uring_protocol::ids::Generation;

use crate::replication::history::Newest;

/// The offsets of a follower's log that decide how a batch is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Positions {
    /// First offset held.
    pub base: u64,
    /// One past the last record.
    pub tail: u64,
    /// The matched offset: below it the log is known to equal the current leader's; `None` if nothing is known.
    pub match_offset: Option<u64>,
    /// The newest generation that has written records to this log.
    pub newest: Option<Newest>,
    /// One past the last record known to be held by a majority; 0 when unknown.
    pub commit: u64,
    /// Makes `droppable` ignore the generation of the stored records. Only tests set it.
    pub is_given_up: bool,
}

/// The matched offset at the first request from the leader of `generation`, derived from the log alone.
///
/// If the newest records arrived under that generation, the older records were checked against this leader's first, so
/// the whole log matches. An empty log at offset 0 matches trivially. An empty log with a higher base does not: it may
/// never have held the leader's records below that base.
pub(crate) fn match_at_first_contact(
    base: u64,
    tail: u64,
    newest: Option<Newest>,
    generation: Generation,
) -> Option<u64> {
    if base == tail && base == 0 {
        return Some(0);
    }
    (newest?.generation == generation).then_some(tail)
}

/// The highest first offset of a batch that this follower accepts. A batch that starts higher is answered with `LogGap`
/// even if it starts at or below the tail, because it would skip stored records of an older generation that have not
/// been compared with the leader's.
///
/// The generation histories show that the logs are equal below `common_end`.
/// Only that and the commit offset prove a prefix equal; an equal record does not, because clients resend. The last
/// proven record is compared all the same, which exposes a leader whose disk was restored from a backup.
pub(super) fn highest_start(at: &Positions, common_end: u64) -> u64 {
    if let Some(match_offset) = at.match_offset {
        return match_offset.max(at.base);
    }
    let known = common_end.max(at.commit).min(at.tail);
    at.base.max(known.saturating_sub(1))
}

/// The part of the batch `[first, end)` that the log already holds and must compare; may be empty.
pub fn overlap(at: &Positions, first: u64, end: u64) -> Range<u64> {
    let from = first.max(at.base);
    from..end.min(at.tail).max(from)
}

/// Whether the batch `[first, end)` starts below the log's base and overlaps no stored record, while the log is not
/// matched up to its base. Such a batch must not be acknowledged: the records that this replica trimmed at those
/// offsets may have differed from the batch's.
pub(crate) fn is_below_the_unknown(at: &Positions, first: u64, end: u64) -> bool {
    first < at.base && at.match_offset < Some(at.base) && overlap(at, first, end).is_empty()
}

/// Why a differing suffix may not be truncated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Undroppable {
    /// The log's newest records are of the leader's generation, a later one, or an unknown one.
    NotOlder,
    /// The difference lies before the start of the log's newest generation.
    BeforeItsStart,
    /// The differing record is below the matched offset: the current leader has already matched or written it.
    Agreed,
    /// The differing record is below the commit offset, so a majority holds it.
    BelowCommit,
    /// The record at the log's base differs, so the records that this follower trimmed below it may have differed too.
    NothingAgreed,
}

/// Whether the log may be truncated to offset `difference`, where it differs from the leader of `generation`.
/// If `is_given_up` is set, the generation of the stored records is not checked.
pub(crate) fn droppable(
    at: &Positions,
    generation: Generation,
    difference: u64,
) -> Result<(), Undroppable> {
    if !at.is_given_up {
        let Some(newest) = at.newest.filter(|newest| newest.generation < generation) else {
            return Err(Undroppable::NotOlder);
        };
        if difference < newest.start {
            return Err(Undroppable::BeforeItsStart);
        }
    }
    if at
        .match_offset
        .is_some_and(|match_offset| difference < match_offset)
    {
        return Err(Undroppable::Agreed);
    }
    if difference < at.commit {
        return Err(Undroppable::BelowCommit);
    }
    if difference == at.base && at.base > 0 && at.match_offset < Some(at.base) {
        return Err(Undroppable::NothingAgreed);
    }
    Ok(())
}

/// Whether all of the log's records have been trimmed without having been matched with the current leader.
/// Nothing is left to compare, so only a rebuild can establish a match.
pub(crate) fn has_nothing_to_show(at: &Positions) -> bool {
    let is_empty = at.base == at.tail && at.base > 0;
    is_empty && at.newest.is_some() && at.match_offset < Some(at.base)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn newest(generation: u64, start: u64, run_start: u64) -> Option<Newest> {
        Some(Newest {
            generation: Generation(generation),
            start,
            run_start,
        })
    }

    fn at(base: u64, tail: u64, match_offset: Option<u64>, newest: Option<Newest>) -> Positions {
        Positions {
            base,
            tail,
            match_offset,
            newest,
            commit: 0,
            is_given_up: false,
        }
    }

    #[test]
    fn a_batch_starts_at_the_match_offset_or_at_the_base() {
        let cases = [
            (at(0, 0, Some(0), None), 0),
            (at(7, 7, Some(7), None), 7),
            (at(7, 7, None, None), 7),
            (at(7, 7, None, newest(2, 5, 3)), 7),
            (at(0, 13, None, newest(2, 10, 10)), 0),
            (at(0, 13, Some(11), newest(2, 10, 10)), 11),
            (at(0, 13, None, newest(1, 0, 0)), 0),
            (at(5, 13, None, newest(1, 2, 2)), 5),
            (at(5, 13, None, None), 5),
            (at(0, 15, None, newest(3, 12, 10)), 0),
        ];
        for (positions, start) in cases {
            assert_eq!(highest_start(&positions, 0), start, "{positions:?}");
        }
    }

    #[test]
    fn a_known_commit_raises_the_start() {
        let with_commit = |commit, newest| Positions {
            commit,
            ..at(0, 20, None, newest)
        };
        assert_eq!(highest_start(&with_commit(15, newest(2, 10, 10)), 0), 14);
        assert_eq!(highest_start(&with_commit(5, newest(2, 10, 10)), 0), 4);
        assert_eq!(highest_start(&with_commit(15, None), 0), 14);
        assert_eq!(
            highest_start(&with_commit(50, None), 0),
            19,
            "something is always compared"
        );
    }

    #[test]
    fn only_what_is_held_is_compared() {
        let positions = at(10, 20, Some(20), None);
        assert_eq!(overlap(&positions, 5, 15), 10..15);
        assert_eq!(overlap(&positions, 15, 25), 15..20);
        assert!(overlap(&positions, 20, 25).is_empty());
        assert!(overlap(&positions, 2, 8).is_empty());
    }

    #[test]
    fn a_difference_is_droppable_only_inside_the_newest_older_generation() {
        let positions = at(0, 30, Some(20), newest(2, 10, 8));
        let drop = |p: &Positions, g, d| droppable(p, Generation(g), d);
        assert_eq!(drop(&positions, 3, 22), Ok(()));
        assert_eq!(drop(&positions, 3, 19), Err(Undroppable::Agreed));
        assert_eq!(drop(&positions, 2, 22), Err(Undroppable::NotOlder));
        assert_eq!(drop(&positions, 1, 22), Err(Undroppable::NotOlder));
        let unset = at(0, 30, None, newest(2, 10, 8));
        assert_eq!(drop(&unset, 3, 10), Ok(()));
        assert_eq!(
            drop(&unset, 3, 9),
            Err(Undroppable::BeforeItsStart),
            "inside the run, before the generation"
        );
        let committed = Positions {
            commit: 12,
            ..unset
        };
        assert_eq!(drop(&committed, 3, 11), Err(Undroppable::BelowCommit));
        assert_eq!(drop(&committed, 3, 12), Ok(()));
        assert_eq!(
            drop(&at(0, 30, None, None), 3, 10),
            Err(Undroppable::NotOlder),
            "no history"
        );
    }

    #[test]
    fn a_conflict_at_the_first_record_of_a_trimmed_replica_is_not_repaired() {
        let inside = at(10, 20, None, newest(2, 5, 5));
        let drop = |p: &Positions, d| droppable(p, Generation(3), d);
        assert_eq!(drop(&inside, 10), Err(Undroppable::NothingAgreed));
        assert_eq!(drop(&inside, 11), Ok(()), "one record was equal");
        let vouched = at(10, 20, Some(10), newest(2, 5, 5));
        assert_eq!(
            drop(&vouched, 10),
            Ok(()),
            "the leader said that it begins here"
        );
        let whole = at(0, 20, None, newest(2, 0, 0));
        assert_eq!(drop(&whole, 0), Ok(()), "nothing was trimmed");
        let trimmed = |match_offset| Positions {
            is_given_up: true,
            ..at(10, 20, Some(match_offset), newest(3, 5, 5))
        };
        assert_eq!(drop(&trimmed(10), 10), Ok(()));
        assert_eq!(drop(&trimmed(4), 10), Err(Undroppable::NothingAgreed));
    }

    #[test]
    fn a_batch_below_a_replica_is_no_evidence_about_it() {
        let unknown = at(10, 20, None, newest(2, 5, 5));
        for (first, end, is_below) in [(5, 8, true), (5, 10, true), (9, 11, false), (10, 12, false)]
        {
            assert_eq!(
                is_below_the_unknown(&unknown, first, end),
                is_below,
                "{first}..{end}"
            );
        }
        let empty = at(10, 10, None, None);
        assert!(is_below_the_unknown(&empty, 9, 12));
        assert!(!is_below_the_unknown(&empty, 10, 12));
        let vouched = at(10, 20, Some(10), newest(2, 5, 5));
        assert!(!is_below_the_unknown(&vouched, 5, 8));
        assert!(!is_below_the_unknown(&at(0, 0, Some(0), None), 0, 0));
        assert!(has_nothing_to_show(&at(10, 10, None, newest(2, 5, 5))));
        assert!(!has_nothing_to_show(&empty), "placed, and never held any");
        assert!(!has_nothing_to_show(&unknown));
        assert!(!has_nothing_to_show(&at(10, 10, Some(10), newest(2, 5, 5))));
    }

    #[test]
    fn first_contact_knows_its_own_generation_and_an_empty_log() {
        let match_offset = match_at_first_contact;
        assert_eq!(match_offset(0, 0, None, Generation(3)), Some(0));
        assert_eq!(match_offset(4, 4, newest(3, 2, 2), Generation(3)), Some(4));
        assert_eq!(match_offset(4, 4, newest(2, 2, 2), Generation(3)), None);
        assert_eq!(
            match_offset(4, 4, None, Generation(3)),
            None,
            "its head was never here"
        );
        assert_eq!(match_offset(0, 9, newest(3, 5, 5), Generation(3)), Some(9));
        assert_eq!(match_offset(0, 9, newest(2, 5, 5), Generation(3)), None);
        assert_eq!(match_offset(0, 9, None, Generation(3)), None);
    }
}
