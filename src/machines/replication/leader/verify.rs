//! Checks, from the followers' statuses, that a new leader's logs hold every committed record.
//!
//! This is Raft's election restriction, for a leader that a catalog names. A follower that is not told which generation
//! wrote a record stores it under its current leader's. So, unlike in Raft, a newer last generation does not by
//! itself make this broker's log more up to date than a longer log. This broker must also have led that generation.
//! Reasons: `docs/internals/decisions/0006-trust-nothing-at-start.md`.

use std::fmt;

use felix_uring_protocol::ids::{Generation, NodeId};

use super::halt::HaltReason;
use crate::replication::history::trusted_commit;
use crate::replication::types::{LogState, ReplicaLog, ReplicaStatus, log_word};

/// One of the leader's logs, as it was when this broker started leading.
#[derive(Debug, Clone, Copy)]
pub(super) struct OwnLog {
    pub tail: u64,
    pub generation: Option<Generation>,
    /// This broker led `generation`, so no replica has more records of that generation unless this broker lost some.
    led_it: bool,
    /// The generation at which an operator accepted the loss of committed records, and where the log ended then.
    loss: Option<(Generation, u64)>,
}

/// How a follower's log compares with the leader's, in rising order of evidence that the leader lacks records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// The follower holds nothing, and may have lost its disk.
    Blank,
    /// The follower cannot hold a committed record that the leader lacks.
    NotAhead,
    /// The follower's log is longer and ends in the same generation as the leader's. On the follower, that generation
    /// starts at or below the leader's tail.
    Longer,
    /// The follower may hold committed records that the leader lacks.
    Ahead,
    /// The leader certainly lacks records: the follower's commit offset is past the leader's tail, or the follower
    /// holds records past that tail that this broker wrote as leader.
    Proof,
}

impl OwnLog {
    pub(super) fn of(state: &LogState, me: &NodeId) -> Self {
        let newest = state.history.last();
        Self {
            tail: state.durable_tail,
            generation: newest.map(|entry| entry.generation),
            led_it: newest.is_some_and(|entry| entry.leader == *me),
            loss: None,
        }
    }

    pub(super) fn accept_loss(&mut self, generation: Option<Generation>, state: &LogState) {
        self.loss = generation.map(|generation| {
            let mut entries = state.history.entries().iter();
            let first = entries.find(|entry| entry.generation >= generation);
            (generation, first.map_or(self.tail, |entry| entry.start))
        });
    }

    /// The commit offset of `other`, or 0 if an operator has accepted a loss since it was reached.
    pub(super) fn trusted_commit(&self, other: &ReplicaStatus) -> u64 {
        let accepted_loss = self.loss.map(|(generation, _)| generation);
        trusted_commit(other.commit, other.generation, accepted_loss)
    }

    /// Whether `other` holds records whose loss an operator has accepted. A log that was emptied for a refill has no
    /// history; it counts if it begins beyond `own_tail`, where this log ends by now.
    pub(super) fn is_accepted_loss(&self, other: &ReplicaStatus, own_tail: u64) -> bool {
        self.loss.is_some_and(|(generation, end)| {
            let is_emptied = other.generation.is_none() && other.base == other.tail;
            let predates_loss = other.generation.is_some_and(|newest| newest < generation);
            (predates_loss && other.tail > end) || (is_emptied && other.tail > own_tail)
        })
    }

    /// Whether this broker, as leader, wrote the newest records of `other`, and no operator has accepted their loss.
    pub(super) fn wrote(&self, other: &ReplicaStatus, leading: Generation) -> bool {
        let is_forgiven = other.generation < self.loss.map(|(generation, _)| generation);
        let is_same = other.generation == self.generation;
        other.generation == Some(leading) || (is_same && self.led_it && !is_forgiven)
    }

    /// Whether every record of `other` is known to be in this log.
    pub(super) fn contains(&self, other: &ReplicaStatus) -> bool {
        other.tail == 0 || (other.generation == self.generation && other.tail <= self.tail)
    }

    /// Whether this broker had begun to lead `generation` before its restart.
    pub(super) fn has_led(&self, generation: Generation) -> bool {
        self.led_it && self.generation == Some(generation)
    }

    /// Whether this broker never held or led the log.
    pub(super) fn is_blank(&self) -> bool {
        self.tail == 0 && self.generation.is_none()
    }

    /// Compares a follower's status with this log, which is to be led at generation `leading`.
    pub(super) fn judge(&self, other: &ReplicaStatus, leading: Generation) -> Standing {
        let is_longer = other.tail > self.tail;
        let is_same = other.generation == self.generation;
        let is_ours = self.wrote(other, leading);
        if other.tail == 0 || self.is_accepted_loss(other, self.tail) {
            Standing::Blank
        } else if other.commit > self.tail || (is_ours && is_longer) {
            Standing::Proof
        } else if other.generation > self.generation {
            Standing::Ahead
        } else if !is_longer || self.led_it {
            Standing::NotAhead
        } else if is_same && other.generation_start <= self.tail {
            Standing::Longer
        } else {
            Standing::Ahead
        }
    }
}

/// Whether the statuses received so far show that the leader, one of `members` replicas, holds every
/// committed record.
pub(super) fn is_elected(members: usize, heard: &[Standing]) -> bool {
    let count = |standing| heard.iter().filter(|is| **is == standing).count();
    let mut votes = 1 + count(Standing::NotAhead);
    if heard.iter().all(|standing| *standing <= Standing::NotAhead) {
        votes += count(Standing::Blank);
    }
    if members.is_multiple_of(2) {
        // `votes` counts the replicas that are not ahead of the leader. Half of an even number of replicas already
        // overlap every majority, so one `Longer` follower may count as the last vote.
        votes += count(Standing::Longer).min(1);
    }
    count(Standing::Proof) == 0 && votes > members / 2
}

/// Why a broker keeps a shard closed although its catalog names it as the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dispute {
    pub reason: HaltReason,
    /// The follower whose answer keeps the shard closed; if several do, the one whose log is furthest ahead.
    pub follower: NodeId,
    pub log: ReplicaLog,
    /// Where that follower's log ends.
    pub theirs: Option<u64>,
    /// Where the leader's log ended when it started leading.
    pub ours: u64,
}

impl fmt::Display for Dispute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (follower, log, ours) = (&self.follower, log_word(self.log), self.ours);
        match self.theirs {
            Some(theirs) => write!(
                f,
                "the shard is closed: {follower} has a longer or newer {log} log (it ends at offset \
                 {theirs}, this broker's at {ours}). This broker's data was lost, restored or cloned, \
                 or it was named leader before it had caught up"
            ),
            None => write!(
                f,
                "the shard is closed: {follower} follows another process with this broker's node id"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Standing::*;
    use super::*;

    #[test]
    fn a_follower_is_judged_by_generation_tail_and_commit_offset() {
        // The leader of generation 5 has ten records, the newest of generation 3.
        for (led_it, (generation, generation_start, tail, commit), standing) in [
            (false, (4, 0, 0, 0), Blank),
            (false, (3, 0, 10, 10), NotAhead),
            (false, (3, 0, 11, 10), Longer),
            (false, (3, 11, 11, 0), Ahead),
            (false, (3, 0, 11, 11), Proof),
            (false, (2, 0, 11, 0), Ahead),
            (false, (4, 0, 9, 0), Ahead),
            (false, (5, 0, 11, 0), Proof),
            (true, (2, 0, 11, 0), NotAhead),
            (true, (3, 0, 11, 0), Proof),
        ] {
            let own = OwnLog {
                loss: None,
                tail: 10,
                generation: Some(Generation(3)),
                led_it,
            };
            let other = ReplicaStatus {
                base: 0,
                tail,
                commit,
                generation: Some(Generation(generation)),
                generation_start,
            };
            assert_eq!(own.judge(&other, Generation(5)), standing, "{other:?}");
        }
    }

    #[test]
    fn a_follower_that_was_emptied_before_an_accepted_loss_proves_nothing() {
        let mut own = OwnLog {
            loss: None,
            tail: 10,
            generation: Some(Generation(3)),
            led_it: false,
        };
        let emptied = ReplicaStatus {
            base: 33,
            tail: 33,
            commit: 33,
            ..ReplicaStatus::default()
        };
        assert_eq!(own.judge(&emptied, Generation(5)), Proof);
        own.loss = Some((Generation(4), 10));
        assert_eq!(own.judge(&emptied, Generation(5)), Blank);
        assert!(!own.is_accepted_loss(&emptied, 33), "emptied since");
    }

    #[test]
    fn a_majority_that_is_not_ahead_elects_and_one_proof_forbids() {
        for (members, heard, elects) in [
            (3, &[][..], false),
            (3, &[Blank], true),
            (3, &[Longer], false),
            (3, &[Ahead, NotAhead], true),
            (3, &[Longer, Blank], false),
            (3, &[Proof, NotAhead], false),
            (2, &[Longer], true),
            (2, &[Ahead], false),
            (4, &[Longer, Longer, Longer], false),
            (4, &[Longer, NotAhead], true),
        ] {
            assert_eq!(is_elected(members, heard), elects, "{members} {heard:?}");
        }
    }
}
