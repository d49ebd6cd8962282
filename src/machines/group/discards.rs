//! The records that an operator has discarded, which a replay leaves out.

use storage_uring::offsets::Offsets;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Discards {
    pub(super) offsets: Offsets,
    /// Records below this offset may have been discarded too, but there was no room to remember them.
    pub(super) forgotten_below: u64,
}

impl Discards {
    /// Remembers a record. Returns false if it or a lower one is forgotten, because there is room for `most` ranges.
    pub(crate) fn insert(&mut self, offset: u64, most: usize) -> bool {
        if offset < self.forgotten_below {
            return false;
        }
        self.offsets.insert(offset..offset + 1);
        let is_over = self.offsets.iter().len() > most;
        let Some(lowest) = self.offsets.iter().next().filter(|_| is_over) else {
            return true;
        };
        self.offsets.remove_below(lowest.end);
        self.forgotten_below = lowest.end;
        false
    }

    pub(super) fn merge(&mut self, update: &Self) {
        self.offsets.extend(update.offsets.iter());
        self.offsets.remove_below(update.forgotten_below);
        self.forgotten_below = update.forgotten_below;
    }

    /// Drops what no replay can reach in a log that starts at `base`. Returns whether there was anything.
    pub(super) fn trim(&mut self, base: u64) -> bool {
        let is_complete_again = (1..=base).contains(&self.forgotten_below);
        if is_complete_again {
            self.forgotten_below = 0;
        }
        self.offsets.remove_below(base) > 0 || is_complete_again
    }

    /// Drops the offsets from `end` on, whose records are lost or replaced.
    pub(super) fn cut(&mut self, end: u64) {
        self.offsets.remove(&(end..u64::MAX));
        self.forgotten_below = self.forgotten_below.min(end);
    }
}
