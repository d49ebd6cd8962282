//! Verifies that acknowledged records are stored: `Ledger` records publish outcomes, and `ShardCheck` compares a log
//! with them.
//!
//! This module does no I/O. The caller reads the records, from a stopped broker's files or from a subscription.

mod check;
mod ledger;
mod live;
mod ranges;
mod unverified;

pub use check::{ShardCheck, VerifyCounts};
pub(crate) use ledger::{Checkpoint, EntryId};
pub use ledger::{Ledger, ShardLedger, WriterLedger};
pub(crate) use live::LiveCheck;
pub use ranges::RangeSet;
pub(crate) use unverified::Unverified;
