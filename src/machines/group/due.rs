//! When a group's claims expire and its redelivery delays end.
//!
//! The two are kept apart, so that a question about the claims never visits the delays, which may be far more.

use std::collections::BTreeSet;

use crate::MonoTime;

/// Each entry is a time and the offset of a record.
#[derive(Debug, Default)]
pub(super) struct Due {
    pub claims: BTreeSet<(MonoTime, u64)>,
    pub delays: BTreeSet<(MonoTime, u64)>,
}

impl Due {
    pub(super) fn first(&self) -> Option<(MonoTime, u64)> {
        let firsts = self.claims.first().into_iter().chain(self.delays.first());
        firsts.min().copied()
    }

    pub(super) fn last(&self) -> Option<(MonoTime, u64)> {
        self.claims.last().max(self.delays.last()).copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.claims.is_empty() && self.delays.is_empty()
    }
}
