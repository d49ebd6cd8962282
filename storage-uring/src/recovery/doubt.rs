//! Narrows down which records a lost event may have truncated.

use crate::machine::HistoryEntry;
use crate::offsets::Offsets;

/// The records that a log held when events of it were lost.
#[derive(Debug)]
pub(super) struct Doubt {
    pub offsets: Offsets,
    /// The generation history before the loss; empty if it is not known.
    pub history: Vec<HistoryEntry>,
}

impl Doubt {
    /// Clears the records that have the same generation in `later`, a history from after the loss. Records that replace
    /// truncated ones come from another leader.
    pub(super) fn narrow(&mut self, base: u64, later: &[HistoryEntry]) {
        let before = std::mem::take(&mut self.history);
        let generation = |history: &[HistoryEntry], offset| {
            let begun = history.partition_point(|it| it.start <= offset);
            history[..begun].last().map(|it| it.generation)
        };
        let differs =
            |at: &u64| generation(&before, *at).is_none_or(|it| Some(it) != generation(later, *at));
        let starts = before.iter().chain(later).map(|it| it.start.max(base));
        let first = starts.chain([base]).filter(differs).min();
        self.offsets.remove(&(0..first.unwrap_or(u64::MAX)));
    }
}
