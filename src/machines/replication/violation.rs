//! A broken invariant of replication, found by a check that also runs in release builds.
//!
//! The machines check what they have decided just before they truncate, discard, trim or acknowledge. A violation is a
//! bug of the broker. It halts the shard on this broker before the step is taken, and other shards go on.

/// The code of the invariant in `docs/internals/invariants.md`, a colon, and the step that would have broken it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Violation(pub &'static str);

pub(super) fn require(holds: bool, otherwise: &'static str) -> Result<(), Violation> {
    holds.then_some(()).ok_or(Violation(otherwise))
}
