//! Acknowledged records of which a run cannot say whether they are stored.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::units::count;

/// The most entries in `Unverified::reasons`. A broker's message may name its shard, so each shard can have another.
const MAX_REASONS: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Unverified {
    pub records: u64,
    /// The records by the reason for which they were not read.
    pub reasons: BTreeMap<String, u64>,
}

impl Unverified {
    pub(crate) fn add(&mut self, records: u64, reason: &str) {
        if records == 0 {
            return;
        }
        self.records += records;
        let has_room = self.reasons.len() < MAX_REASONS || self.reasons.contains_key(reason);
        let reason = if has_room { reason } else { "other reasons" };
        *self.reasons.entry(reason.into()).or_default() += records;
    }

    pub(crate) fn absorb(&mut self, other: &Self) {
        for (reason, records) in &other.reasons {
            self.add(*records, reason);
        }
    }
}

/// Lines of a report; none if every record was verified.
impl fmt::Display for Unverified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.records > 0 {
            let records = count(self.records as f64);
            writeln!(f, "NOT VERIFIED  {records} acknowledged records")?;
        }
        for (reason, records) in &self.reasons {
            writeln!(f, "              {}: {reason}", count(*records as f64))?;
        }
        Ok(())
    }
}
