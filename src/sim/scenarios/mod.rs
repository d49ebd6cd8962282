//! *Scenarios*: scripted simulator runs, for situations that random runs reach too rarely. They use the same invariant
//! checkers, and a seed varies only timing and limits. Each also runs as a test with the same name.

use super::suite::Test;
use super::world::World;

pub(super) struct Scenario {
    pub name: &'static str,
    /// Builds the simulated cluster from a seed. The `bool` says whether to print the run's events.
    pub world: fn(u64, bool) -> World,
    pub script: fn(&mut World),
}

/// Declares scenarios as `name: setup`, where `setup` describes the simulated cluster.
/// The script is the function `name`, unless a closure follows `=>`.
macro_rules! scenarios {
    (@script $name:ident) => { $name };
    (@script $name:ident $script:expr) => { $script };
    ($($name:ident: $setup:expr $(=> $script:expr)?,)*) => {
        pub(in crate::scenarios) const ALL: &[crate::scenarios::Scenario] = &[$(crate::scenarios::Scenario {
            name: stringify!($name),
            world: |seed, is_shown| $setup.world(seed, is_shown),
            script: scenarios!(@script $name $($script)?),
        }),*];
    };
}

mod catch_up;
mod counters;
mod deposed;
mod failover;
mod fairness;
mod hand_overs;
mod histories;
mod linger;
mod networks;
mod overload;
mod promises;
mod queues;
mod recovery;
mod redirects;
mod replication;
mod reuse;
mod runs;
mod script;
mod stalls;
mod stops;
mod traffic;
mod trims;

pub(super) use script::{RunTamper, Tamper, Wiretap};

pub(super) const TESTS: &[&[Test]] = &[overload::matrix::TESTS, replication::TESTS];

pub(super) fn all() -> impl Iterator<Item = &'static Scenario> {
    replication::ALL
        .iter()
        .chain(catch_up::ALL)
        .chain(failover::ALL)
        .chain(fairness::ALL)
        .chain(hand_overs::ALL)
        .chain(histories::ALL)
        .chain(linger::ALL)
        .chain(networks::ALL)
        .chain(overload::ALL)
        .chain(promises::ALL)
        .chain(queues::ALL)
        .chain(queues::refusals::ALL)
        .chain(recovery::ALL)
        .chain(redirects::ALL)
        .chain(reuse::ALL)
        .chain(runs::ALL)
        .chain(stalls::ALL)
        .chain(stops::ALL)
        .chain(trims::ALL)
        .chain(deposed::ALL)
        .chain(counters::ALL)
}
