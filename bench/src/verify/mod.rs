//! Verifies that acknowledged records are stored: `Ledger` records publish outcomes, and `ShardCheck` compares a log
//! with them.
//!
//! This module does no I/O. The caller reads the records, from a stopped broker's files or from a subscription.

mod check;
mod ledger;
mod live;
mod ranges;
mod unverified;

pub(crate) use check::{ShardCheck, VerifyCounts};
pub(crate) use ledger::Ledger;
pub(crate) use ledger::{Checkpoint, EntryId};
pub(crate) use live::LiveCheck;
pub(crate) use ranges::RangeSet;
pub(crate) use unverified::Unverified;
