//! The generation history of a log: which generation wrote which of its records.
//!
//! An entry states that the log, up to the next entry's start, is a prefix of the log of that generation's leader. It
//! names the generation that first wrote the records. Where a follower was not told that, it names the generation that
//! sent them, for which the statement holds too. So two logs are equal as far as both have an entry of one generation.
//!
//! Storage keeps the same list on disk and updates it by the same rules. If a history is lost or shortened, a
//! follower's log that differs from the leader's might not be repaired automatically, but correctness is unaffected.
//!
//! Invariant HIST-1: from one entry to the next, `generation` rises and `start` does not fall; no `start` exceeds the
//! log's tail.

use felix_uring_protocol::ids::{Generation, NodeId};

/// The most entries kept; the oldest are dropped first.
pub(crate) const MAX_HISTORY_ENTRIES: usize = 1024;

/// Records from `start` up to the next entry's start were appended under `generation`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HistoryEntry {
    /// The generation under which this entry's records were appended.
    pub generation: Generation,
    /// The offset of the generation's first record.
    pub start: u64,
    /// Who led at that generation.
    pub leader: NodeId,
}

/// The newest generation with records in a log. Only these records may be truncated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Newest {
    /// The newest generation with records.
    pub generation: Generation,
    /// Where its records start.
    pub start: u64,
    /// The first offset of the newest run of consecutive entries with the same leader; never above `start`. Logs are
    /// not matched by it.
    pub run_start: u64,
}

/// A generation history, oldest entry first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash)]
pub struct History {
    entries: Vec<HistoryEntry>,
}

impl History {
    /// The history of these entries; `None` when they break HIST-1.
    pub fn from_entries(entries: Vec<HistoryEntry>) -> Option<Self> {
        let ascends = entries
            .windows(2)
            .all(|pair| pair[0].generation < pair[1].generation && pair[0].start <= pair[1].start);
        let mut history = Self { entries };
        history.forget_oldest();
        ascends.then_some(history)
    }

    /// The entries, oldest first.
    pub fn entries(&self) -> &[HistoryEntry] {
        &self.entries
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The newest entry, with or without records.
    pub fn last(&self) -> Option<&HistoryEntry> {
        self.entries.last()
    }

    /// Records that `generation` begins at `tail`. Entries that start at or past `tail` have no records
    /// and are dropped.
    ///
    /// No entry is added unless `generation` exceeds that of the newest remaining entry.
    pub fn begin(&mut self, generation: Generation, tail: u64, leader: NodeId) {
        self.truncate(tail);
        if self
            .last()
            .is_some_and(|last| last.generation >= generation)
        {
            return;
        }
        self.entries.push(HistoryEntry {
            generation,
            start: tail,
            leader,
        });
        self.forget_oldest();
    }

    /// Drops the entries that have no records once the log is truncated to `tail`.
    pub fn truncate(&mut self, tail: u64) {
        let kept = self.entries.partition_point(|entry| entry.start < tail);
        self.entries.truncate(kept);
    }

    /// Drops all entries, for a log that was bootstrapped or rebuilt.
    pub fn clear(&mut self) {
        self.entries.clear();
    }

    /// The log's base rose to `base`: drops the entries that have no records left, except the newest.
    pub(crate) fn raise_base(&mut self, base: u64) {
        let gone = self
            .entries
            .windows(2)
            .take_while(|pair| pair[1].start <= base)
            .count();
        self.entries.drain(..gone);
    }

    /// The newest entry that has records below `tail`; `None` when no entry has.
    pub fn newest(&self, tail: u64) -> Option<Newest> {
        let with_records = self.entries.partition_point(|entry| entry.start < tail);
        let newest = self.entries[..with_records].last()?;
        let run_start = self.entries[..with_records]
            .iter()
            .rev()
            .take_while(|entry| entry.leader == newest.leader)
            .last()
            .map_or(newest.start, |entry| entry.start);
        Some(Newest {
            generation: newest.generation,
            start: newest.start,
            run_start,
        })
    }

    /// The generation under which the record at `offset` was appended; `None` if no entry starts at or before `offset`.
    pub(crate) fn generation_of(&self, offset: u64) -> Option<Generation> {
        let covered = self.entries.partition_point(|entry| entry.start <= offset);
        self.entries[..covered].last().map(|entry| entry.generation)
    }

    /// The offset below which this log, which ends at `tail`, is known to equal a leader's log with these `generations`
    /// and first offsets. The leader's last generation is known to reach `reached`.
    pub(super) fn common_end(&self, tail: u64, generations: &[(u64, u64)], reached: u64) -> u64 {
        let mut end = tail;
        for entry in self.entries.iter().rev() {
            if let Some(theirs) = end_of(generations, entry.generation, reached) {
                return end.min(theirs);
            }
            end = entry.start;
        }
        0
    }

    fn forget_oldest(&mut self) {
        let over = self.entries.len().saturating_sub(MAX_HISTORY_ENTRIES);
        self.entries.drain(..over);
    }
}

/// A replica's commit offset, as far as it proves that the records below it are the current leader's. `newest` is the last
/// generation in the replica's history.
///
/// An accepted loss gives committed offsets out again. A history reaches the generation of that loss only once the whole
/// log has been matched with a leader since, so until then the commit offset proves nothing.
pub fn trusted_commit(
    commit: u64,
    newest: Option<Generation>,
    accepted_loss: Option<Generation>,
) -> u64 {
    if newest < accepted_loss { 0 } else { commit }
}

/// Where `generation` ends among `generations` and their first offsets, the last of which is known to reach `reached`.
pub(super) fn end_of(
    generations: &[(u64, u64)],
    generation: Generation,
    reached: u64,
) -> Option<u64> {
    let at = generations
        .binary_search_by_key(&generation.0, |it| it.0)
        .ok()?;
    let next = generations.get(at + 1);
    Some(next.map_or(reached.max(generations[at].1), |it| it.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(entries: &[(u64, u64, &str)]) -> History {
        let entry = |&(generation, start, leader): &(u64, u64, &str)| HistoryEntry {
            generation: Generation(generation),
            start,
            leader: NodeId::new(leader).unwrap(),
        };
        History::from_entries(entries.iter().map(entry).collect()).unwrap()
    }

    fn newest(h: &History, tail: u64) -> Option<(u64, u64, u64)> {
        h.newest(tail)
            .map(|n| (n.generation.0, n.start, n.run_start))
    }

    fn begin(h: &mut History, generation: u64, tail: u64, leader: &str) {
        h.begin(Generation(generation), tail, NodeId::new(leader).unwrap());
    }

    #[test]
    fn upkeep_follows_the_table_of_events() {
        let mut h = History::default();
        begin(&mut h, 1, 0, "a");
        begin(&mut h, 2, 10, "b");
        assert_eq!(h, history(&[(1, 0, "a"), (2, 10, "b")]));
        // Generation 4 begins at 10, which drops the entry that starts there.
        begin(&mut h, 4, 10, "c");
        assert_eq!(h, history(&[(1, 0, "a"), (4, 10, "c")]));
        begin(&mut h, 4, 12, "c");
        assert_eq!(h.entries().len(), 2, "a generation begins once");
        h.truncate(10);
        assert_eq!(h, history(&[(1, 0, "a")]));
        h.truncate(0);
        assert!(h.is_empty());
    }

    #[test]
    fn a_raised_base_drops_entries_without_records() {
        let mut h = history(&[(1, 0, "a"), (2, 10, "b"), (3, 20, "a")]);
        h.raise_base(9);
        assert_eq!(h.entries().len(), 3);
        h.raise_base(10);
        assert_eq!(h, history(&[(2, 10, "b"), (3, 20, "a")]));
        h.raise_base(100);
        assert_eq!(h, history(&[(3, 20, "a")]), "the last entry stays");
    }

    #[test]
    fn an_idle_generation_is_not_the_newest_with_records() {
        // Node a led generations 2 and 3, and wrote nothing in 3.
        let h = history(&[(1, 0, "x"), (2, 10, "a"), (3, 15, "a")]);
        assert_eq!(newest(&h, 15), Some((2, 10, 10)));
        assert_eq!(newest(&h, 16), Some((3, 15, 10)), "one run of one leader");
        assert_eq!(newest(&h, 10), Some((1, 0, 0)));
        assert_eq!(newest(&h, 0), None);
        assert_eq!(newest(&History::default(), 5), None);
    }

    #[test]
    fn another_leader_ends_a_run() {
        let h = history(&[(1, 0, "a"), (2, 10, "b"), (3, 20, "a"), (5, 30, "a")]);
        assert_eq!(newest(&h, 40), Some((5, 30, 20)));
        assert_eq!(newest(&h, 20), Some((2, 10, 10)));
    }

    #[test]
    fn records_are_labelled_by_the_entry_below_them() {
        let h = history(&[(1, 5, "a"), (2, 10, "b")]);
        let label = |offset| h.generation_of(offset).map(|g| g.0);
        assert_eq!((label(4), label(5), label(9)), (None, Some(1), Some(1)));
        assert_eq!((label(10), label(99)), (Some(2), Some(2)));
    }

    #[test]
    fn disordered_entries_are_no_history_and_long_ones_lose_their_oldest() {
        let entry = |generation, start| HistoryEntry {
            generation: Generation(generation),
            start,
            leader: NodeId::new("a").unwrap(),
        };
        assert!(History::from_entries(vec![entry(2, 0), entry(2, 1)]).is_none());
        assert!(History::from_entries(vec![entry(1, 5), entry(2, 4)]).is_none());
        let mut h = History::default();
        for generation in 0..MAX_HISTORY_ENTRIES as u64 + 3 {
            begin(&mut h, generation + 1, generation, "a");
        }
        assert_eq!(h.entries().len(), MAX_HISTORY_ENTRIES);
        assert_eq!(h.entries()[0].generation, Generation(4));
    }
}
