//! The steps that a leader takes before it accepts the first write at a generation.
//!
//! ```text
//! Recording --generation and its start synced--> Probing --majority fenced--> Open
//! (without followers, Probing is skipped)
//! ```
//!
//! Probing sends each follower an empty batch. A follower that answers `ReplicateOk` or `LogGap`
//! has persisted the generation and refuses every older leader from then on. Once a majority has
//! done so, no older leader can commit another record.

use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::internal::ReplicaLog;

use crate::replication::types::LogState;

/// The on-disk state of one of the shard's logs when this broker starts leading.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogStart {
    pub log: ReplicaLog,
    pub state: LogState,
}

/// Why a broker may not lead a shard at a generation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeadRefusal {
    #[error(
        "generation {accepted} was accepted here already; the catalog names {asked}: use {accepted} or more, and a leader that holds what was written since"
    )]
    OlderGeneration {
        asked: Generation,
        accepted: Generation,
    },
    #[error(
        "generation {asked} was led by {leader}; a generation has one leader for all time: raise it"
    )]
    LedByAnother { asked: Generation, leader: NodeId },
}

/// Where the records that this broker wrote as leader begin in a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnRun {
    /// Whether this generation is in the history already: the leader restarted.
    pub is_recorded: bool,
    /// Where this generation begins.
    pub generation_start: u64,
    /// The first offset of the consecutive generations, up to this one, that this broker has led.
    pub run_start: u64,
}

impl LogStart {
    /// Whether `me` may lead the log at `generation`, and where its own records begin.
    pub fn may_lead(&self, me: &NodeId, generation: Generation) -> Result<OwnRun, LeadRefusal> {
        let older = |accepted| LeadRefusal::OlderGeneration {
            asked: generation,
            accepted,
        };
        if self.state.accepted > generation {
            return Err(older(self.state.accepted));
        }
        let tail = self.state.durable_tail;
        let mut run = OwnRun {
            is_recorded: false,
            generation_start: tail,
            run_start: tail,
        };
        let mut entries = self.state.history.entries();
        if let Some((newest, before)) = entries.split_last() {
            if newest.generation > generation {
                return Err(older(newest.generation));
            }
            if newest.generation == generation {
                if newest.leader != *me {
                    return Err(LeadRefusal::LedByAnother {
                        asked: generation,
                        leader: newest.leader.clone(),
                    });
                }
                run = OwnRun {
                    is_recorded: true,
                    generation_start: newest.start,
                    run_start: newest.start,
                };
                entries = before;
            }
        }
        // Stop at a gap in the generation numbers: a generation that this log never saw may have had another leader.
        let mut expected = generation.0.checked_sub(1);
        for entry in entries.iter().rev() {
            if Some(entry.generation.0) != expected || entry.leader != *me {
                break;
            }
            run.run_start = entry.start;
            expected = entry.generation.0.checked_sub(1);
        }
        Ok(run)
    }
}

felix_uring_protocol::named_enum! {
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub enum OpeningPhase {
        /// The generation is being made durable in this broker's own logs.
        Recording = "recording",
        /// Fewer than a majority of replicas have accepted the generation.
        Probing = "probing",
        /// The shard accepts writes.
        Open = "open",
        /// This leader has stopped for good, as when a newer generation exists. It accepts, ships and commits nothing.
        Fenced = "fenced",
        /// The generation could not be made durable here.
        Failed = "failed",
    }
    /// The phase's name as shown to operators.
    pub const fn name;
}

#[derive(Debug, Clone)]
pub struct Opening {
    phase: OpeningPhase,
    /// How many logs have yet to persist the generation.
    to_record: usize,
    majority: usize,
    /// For each follower, whether it has accepted the generation.
    fenced: Vec<bool>,
}

impl Opening {
    /// An opening for a shard with `followers` followers, where `to_record` logs must first persist
    /// the generation.
    pub fn new(followers: usize, to_record: usize) -> Self {
        let members = followers + 1;
        let mut opening = Self {
            phase: OpeningPhase::Recording,
            to_record,
            majority: members / 2 + 1,
            fenced: vec![false; followers],
        };
        opening.step();
        opening
    }

    pub fn phase(&self) -> OpeningPhase {
        self.phase
    }

    pub(super) fn is_leading(&self) -> bool {
        matches!(self.phase, OpeningPhase::Probing | OpeningPhase::Open)
    }

    pub fn is_open(&self) -> bool {
        self.phase == OpeningPhase::Open
    }

    /// One log has persisted the generation, or has failed to.
    pub fn on_recorded(&mut self, is_durable: bool) {
        if self.phase != OpeningPhase::Recording {
            return;
        }
        match is_durable {
            true => self.to_record = self.to_record.saturating_sub(1),
            false => self.phase = OpeningPhase::Failed,
        }
        self.step();
    }

    /// Records that `follower` has accepted the generation, and so refuses older leaders.
    pub(crate) fn on_fenced_follower(&mut self, follower: usize) {
        if let Some(fenced) = self.fenced.get_mut(follower) {
            *fenced = true;
        }
        self.step();
    }

    /// With etcd: opens the shard once its first report of in-sync replicas is stored. Returns whether it opened, which
    /// it does only from `Probing`.
    pub(super) fn open(&mut self) -> bool {
        let opens = self.phase == OpeningPhase::Probing;
        if opens {
            self.phase = OpeningPhase::Open;
        }
        opens
    }

    /// Closes the shard for good at this generation, for example because a newer generation exists.
    pub(crate) fn on_superseded(&mut self) {
        self.phase = OpeningPhase::Fenced;
    }

    fn step(&mut self) {
        if self.phase == OpeningPhase::Recording && self.to_record == 0 {
            self.phase = OpeningPhase::Probing;
        }
        let fenced = 1 + self.fenced.iter().filter(|fenced| **fenced).count();
        if self.phase == OpeningPhase::Probing && fenced >= self.majority {
            self.phase = OpeningPhase::Open;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::history::{History, HistoryEntry};

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn log(accepted: u64, synced: u64, history: &[(u64, u64, &str)]) -> LogStart {
        let entries = history
            .iter()
            .map(|(generation, start, leader)| HistoryEntry {
                generation: Generation(*generation),
                start: *start,
                leader: node(leader),
            })
            .collect();
        LogStart {
            log: ReplicaLog::Stream,
            state: LogState {
                tail: synced,
                durable_tail: synced,
                accepted: Generation(accepted),
                history: History::from_entries(entries).unwrap(),
                ..LogState::default()
            },
        }
    }

    #[test]
    fn a_broker_never_leads_at_an_older_generation_than_it_accepted() {
        let me = node("a");
        let refused = log(5, 9, &[(5, 0, "b")]).may_lead(&me, Generation(4));
        assert!(matches!(refused, Err(LeadRefusal::OlderGeneration { .. })));
        let refused = log(5, 9, &[(5, 0, "b")]).may_lead(&me, Generation(5));
        assert!(matches!(refused, Err(LeadRefusal::LedByAnother { .. })));
        let run = log(5, 9, &[(5, 0, "b")]).may_lead(&me, Generation(6));
        let fresh = OwnRun {
            is_recorded: false,
            generation_start: 9,
            run_start: 9,
        };
        assert_eq!(run, Ok(fresh));
    }

    #[test]
    fn a_restart_at_the_same_generation_leads_on() {
        let run = log(5, 90, &[(3, 0, "b"), (5, 40, "a")]).may_lead(&node("a"), Generation(5));
        let resumed = OwnRun {
            is_recorded: true,
            generation_start: 40,
            run_start: 40,
        };
        assert_eq!(run, Ok(resumed));
    }

    #[test]
    fn a_run_is_one_leader_without_a_hole_in_the_numbers() {
        let me = node("a");
        let start = |history: &[(u64, u64, &str)], generation| {
            let run = log(0, 90, history).may_lead(&me, Generation(generation));
            run.unwrap().run_start
        };
        assert_eq!(start(&[(3, 10, "a"), (4, 20, "a")], 5), 10);
        assert_eq!(start(&[(3, 10, "a"), (4, 20, "a"), (5, 30, "a")], 5), 10);
        assert_eq!(start(&[(3, 10, "b"), (4, 20, "a")], 5), 20);
        assert_eq!(start(&[(2, 10, "a"), (4, 20, "a")], 5), 20, "3 is unknown");
        assert_eq!(start(&[(3, 10, "a"), (4, 20, "a")], 6), 90, "5 is unknown");
        assert_eq!(start(&[], 0), 90);
    }

    #[test]
    fn opens_only_with_its_own_record_and_a_fenced_majority() {
        let mut opening = Opening::new(2, 3);
        for _ in 0..2 {
            opening.on_recorded(true);
            opening.on_fenced_follower(0);
            assert_eq!(opening.phase(), OpeningPhase::Recording);
        }
        opening.on_recorded(true);
        assert!(opening.is_open(), "the probe had been answered already");

        let mut opening = Opening::new(4, 1);
        opening.on_recorded(true);
        opening.on_fenced_follower(3);
        opening.on_fenced_follower(3);
        assert_eq!(
            opening.phase(),
            OpeningPhase::Probing,
            "one follower counts once"
        );
        opening.on_fenced_follower(0);
        assert!(opening.is_open());

        let mut alone = Opening::new(0, 1);
        assert!(!alone.is_open());
        alone.on_recorded(true);
        assert!(alone.is_open());
    }

    #[test]
    fn what_failed_or_was_superseded_never_opens() {
        let mut failed = Opening::new(2, 1);
        failed.on_recorded(false);
        failed.on_recorded(true);
        failed.on_fenced_follower(0);
        assert_eq!(failed.phase(), OpeningPhase::Failed);
        let mut superseded = Opening::new(2, 1);
        superseded.on_superseded();
        superseded.on_recorded(true);
        superseded.on_fenced_follower(0);
        assert_eq!(superseded.phase(), OpeningPhase::Fenced);
    }
}
