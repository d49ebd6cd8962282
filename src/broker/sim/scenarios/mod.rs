//! Scripted runs, for situations that seeds draw too rarely. The checkers are those of every run; a
//! seed varies only timing and limits. Each scenario is also a unit test of its name.

use super::world::World;

/// Name, the world it starts from, and its script.
pub(super) type Scenario = (&'static str, fn(u64, bool) -> World, fn(&mut World));

macro_rules! scenarios {
    ($($name:ident: $setup:expr,)*) => {
        pub(super) const ALL: &[super::Scenario] =
            &[$((stringify!($name), |seed, is_shown| $setup.world(seed, is_shown), $name)),*];

        #[cfg(test)]
        mod tests {
            $(#[test]
            fn $name() {
                let report = crate::sim::run_scenario(stringify!($name), 0, false);
                assert_eq!(report.expect("it is listed").failure, None);
            })*
        }
    };
}

mod failover;
mod histories;
mod promises;
mod replication;
mod reuse;
mod script;

pub(super) use script::{Tamper, Wiretap};

pub(super) fn all() -> impl Iterator<Item = &'static Scenario> {
    replication::ALL
        .iter()
        .chain(failover::ALL)
        .chain(histories::ALL)
        .chain(promises::ALL)
        .chain(reuse::ALL)
}
