//! The switches of a random run. Each is drawn from the seed alone, so all combinations occur, and a new switch leaves
//! the others as they were.

use super::random::Choices;

/// The first of the random number streams that belong to the switches.
const FIRST_STREAM: u64 = 1 << 16;

/// Add new ones at the end: the position selects the random numbers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Feature {
    SharedBatches,
    UnequalCores,
    ChangesOfCores,
    AcceptedLosses,
    Incidents,
    RepeatedPayloads,
    IdleShards,
    HastyOperator,
    OutageDrill,
    DamagedStretches,
    SlowRepairs,
    UnequalLinks,
    ExtremeSettings,
    PlannedAct,
    WideReads,
    ReleasesWithoutRuns,
    ExtremeLinger,
    BurstAfterFaults,
    OtherSettings,
    SharedCommits,
    SecondPublisher,
    SmallSlices,
    WorkQueues,
    OperatedQueue,
    ShortLog,
    MovedGroups,
    BatchedAcks,
}

impl Feature {
    /// The share of seeds that have the feature.
    fn per_mille(self) -> u64 {
        match self {
            Self::SharedBatches => 750,
            Self::MovedGroups
            | Self::BatchedAcks
            | Self::Incidents
            | Self::ExtremeLinger
            | Self::SharedCommits
            | Self::SecondPublisher => 400,
            Self::UnequalCores | Self::SlowRepairs | Self::OtherSettings | Self::SmallSlices => 300,
            Self::DamagedStretches | Self::UnequalLinks | Self::WideReads => 250,
            Self::ChangesOfCores
            | Self::AcceptedLosses
            | Self::RepeatedPayloads
            | Self::ReleasesWithoutRuns
            | Self::WorkQueues => 200,
            Self::IdleShards | Self::HastyOperator | Self::OutageDrill | Self::ExtremeSettings => {
                150
            }
            Self::OperatedQueue => 100,
            Self::PlannedAct | Self::BurstAfterFaults | Self::ShortLog => 60,
        }
    }

    /// The feature's own random numbers, if the seed has it.
    pub(crate) fn choices(self, seed: u64) -> Option<Choices> {
        let mut choices = Choices::new(seed, FIRST_STREAM + self as u64);
        choices.chance(self.per_mille()).then_some(choices)
    }

    pub(crate) fn is_on(self, seed: u64) -> bool {
        self.choices(seed).is_some()
    }
}
