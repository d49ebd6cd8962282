//! The decisions of a repair, which adds to a damaged replica what it lacks and removes nothing. See
//! `docs/repair.md`.
//!
//! Invariants:
//! * FIX-1: a damaged record is replaced only by one that is known to be the same record, or after an operator has
//!   accepted its loss.
//! * FIX-2: a log that may have lost its end is reopened only if no other replica's copy of that end is put at risk.
//! * FIX-3: a replica is discarded only after its leader has read all the records that will replace it.

mod end;
mod pass;
mod placeholder;
#[cfg(test)]
mod tests;

pub use end::{EndVerdict, Role, judge_end};
pub use pass::{Pass, Step, Supply, same_below};
pub use placeholder::placeholders;
