//! The tests that run the event loop. `tests/suite.rs` runs them from outside, because a `#[test]` among this package's
//! sources would make the compiler translate the simulator and the event loop a second time.

use crate::{profile, scenarios, short_way};

/// A function that panics if it fails.
#[derive(Debug, Clone, Copy)]
pub struct Test {
    pub name: &'static str,
    pub run: fn(),
}

/// Lists these functions of a module as its `TESTS`.
macro_rules! tests {
    ($($name:ident,)*) => {
        pub(crate) const TESTS: &[$crate::suite::Test] = &[$($crate::suite::Test {
            name: concat!(module_path!(), "::", stringify!($name)),
            run: $name,
        }),*];
    };
}
pub(crate) use tests;

/// All tests but the scenarios, which [`crate::scenario_names`] lists.
pub fn all() -> impl Iterator<Item = &'static Test> {
    let lists = profile::TESTS.iter().chain(scenarios::TESTS);
    lists.copied().flatten().chain(short_way::TESTS)
}
