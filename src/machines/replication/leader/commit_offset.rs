//! The commit offset: the offset below which a majority of a shard's replicas holds every record.

/// The commit offset of one shard at one generation.
///
/// Invariants: never above the leader's synced tail (I23), never falls, and counts only what followers have
/// acknowledged in this generation (I24, I31).
#[derive(Debug, Clone)]
pub struct CommitOffset {
    /// How many replicas must hold a record, including the leader.
    majority: usize,
    /// Offsets at or below this cannot become the commit offset; see [`CommitOffset::new`].
    floor: Option<u64>,
    released: Option<u64>,
    /// Reused buffer for sorting the replicas' offsets.
    scratch: Vec<u64>,
}

impl CommitOffset {
    /// The commit offset of `members` replicas, including the leader.
    ///
    /// `own_run_start` is the first offset of this leader's *run*: the log's newest generations, which this broker has
    /// led with no other leader in between. Nothing is committed until a majority holds a record of that
    /// run, as in Raft: an inherited record may be on a majority and still be overwritten by a former leader's
    /// uncommitted records of a higher generation. 0 means that nothing is inherited.
    pub fn new(members: usize, own_run_start: u64) -> Self {
        Self {
            majority: members / 2 + 1,
            floor: (own_run_start > 0).then_some(own_run_start),
            released: None,
            scratch: Vec::with_capacity(members),
        }
    }

    /// How many replicas must hold a record, including the leader.
    pub fn majority(&self) -> usize {
        self.majority
    }

    /// The commit offset; `None` until the first call of `release`.
    pub fn get(&self) -> Option<u64> {
        self.released
    }

    /// The highest offset that a majority has reached, if it would advance the commit offset. `answered` holds the
    /// acknowledged offsets of the followers that are not halted.
    pub fn candidate(
        &mut self,
        leader_synced: u64,
        answered: impl Iterator<Item = u64>,
    ) -> Option<u64> {
        self.scratch.clear();
        self.scratch.push(leader_synced);
        self.scratch.extend(answered);
        let reached = self.scratch.len();
        if reached < self.majority {
            return None;
        }
        self.scratch.sort_unstable_by(|a, b| b.cmp(a));
        let candidate = self.scratch[self.majority - 1].min(leader_synced);
        if self.floor.is_some_and(|floor| candidate <= floor) {
            return None;
        }
        (self.released.is_none_or(|released| candidate > released)).then_some(candidate)
    }

    /// Allows inherited records to be committed without waiting for a record of this leader. The caller must have
    /// checked that every later leader will hold them.
    pub(super) fn admit_inherited(&mut self) {
        self.floor = None;
    }

    pub(super) fn awaits_own_record(&self) -> bool {
        self.floor.is_some() && self.released.is_none()
    }

    /// Raises the commit offset to `commit_offset`, a result of [`Self::candidate`].
    pub fn release(&mut self, commit_offset: u64) {
        if self
            .released
            .is_none_or(|released| commit_offset > released)
        {
            self.released = Some(commit_offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(commit_offset: &mut CommitOffset, leader: u64, answered: &[u64]) -> Option<u64> {
        commit_offset.candidate(leader, answered.iter().copied())
    }

    /// Checks `candidate` against the definition of the commit offset, for up to five replicas at all offsets 0 to 4.
    #[test]
    fn a_majority_holds_what_is_below_the_commit_offset() {
        for members in 1..=5usize {
            let followers = members - 1;
            for code in 0..6u64.pow(followers as u32) {
                // Each base-6 digit of `code` is one follower's offset; 5 means that it has not answered.
                let positions: Vec<u64> = (0..followers)
                    .map(|i| code / 6u64.pow(i as u32) % 6)
                    .filter(|digit| *digit < 5)
                    .collect();
                for leader in 0..=4 {
                    let mut commit_offset = CommitOffset::new(members, 0);
                    let got = candidate(&mut commit_offset, leader, &positions);
                    let holds = |m: u64| {
                        leader >= m
                            && 1 + positions.iter().filter(|p| **p >= m).count() > members / 2
                    };
                    let expected = (0..=4).rev().find(|m| holds(*m));
                    assert_eq!(got, expected, "{members} members, {leader}, {positions:?}");
                }
            }
        }
    }

    #[test]
    fn the_commit_offset_never_moves_back_and_stays_below_the_leaders_tail() {
        let mut commit_offset = CommitOffset::new(3, 0);
        assert_eq!(commit_offset.get(), None);
        assert_eq!(candidate(&mut commit_offset, 10, &[]), None, "one of three");
        assert_eq!(candidate(&mut commit_offset, 10, &[7]), Some(7));
        commit_offset.release(7);
        assert_eq!(candidate(&mut commit_offset, 10, &[5]), None);
        commit_offset.release(5);
        assert_eq!(commit_offset.get(), Some(7));
        assert_eq!(candidate(&mut commit_offset, 10, &[40, 40]), Some(10));
    }

    #[test]
    fn a_slow_or_dead_member_delays_nothing() {
        let mut commit_offset = CommitOffset::new(3, 0);
        assert_eq!(candidate(&mut commit_offset, 100, &[100]), Some(100));
        assert_eq!(candidate(&mut commit_offset, 100, &[3, 100]), Some(100));
    }

    #[test]
    fn inherited_records_are_committed_only_with_one_of_this_leader() {
        let mut commit_offset = CommitOffset::new(3, 10);
        assert_eq!(candidate(&mut commit_offset, 10, &[10, 10]), None);
        assert_eq!(candidate(&mut commit_offset, 12, &[10, 10]), None);
        assert_eq!(candidate(&mut commit_offset, 12, &[11]), Some(11));
        let mut fresh = CommitOffset::new(3, 0);
        assert_eq!(candidate(&mut fresh, 0, &[0]), Some(0));
    }

    #[test]
    fn one_replica_alone_is_its_own_majority() {
        let mut commit_offset = CommitOffset::new(1, 0);
        assert_eq!(candidate(&mut commit_offset, 4, &[]), Some(4));
    }
}
