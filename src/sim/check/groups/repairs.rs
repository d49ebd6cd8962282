//! What an operator's seeks, skips and deletions may have done to a group. A request counts from when it is sent.

use std::collections::BTreeSet;

use felix_uring_machines::group::SeekTo;

use super::{GroupWatch, GroupsWatch};
use crate::consumers::GroupAt;

#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// The lowest and the highest offset to which the group has been moved.
    lowest_target: Option<u64>,
    highest_target: u64,
    skipped: BTreeSet<u64>,
    was_deleted: bool,
}

impl Repairs {
    pub(super) fn on_seek(&mut self, to: SeekTo) {
        let (lowest, highest) = match to {
            SeekTo::Earliest => (0, 0),
            SeekTo::Offset(offset) => (offset, offset),
            SeekTo::Latest => (0, u64::MAX),
        };
        self.lowest_target = Some(self.lowest_target.map_or(lowest, |known| known.min(lowest)));
        self.highest_target = self.highest_target.max(highest);
    }

    pub(super) fn on_delete(&mut self) {
        self.on_seek(SeekTo::Earliest);
        self.was_deleted = true;
    }

    /// Every seek also resets the attempts of redriven records, wherever they lie.
    pub(super) fn has_sought(&self) -> bool {
        self.lowest_target.is_some()
    }

    /// Whether the group may return to this offset after finishing it.
    pub(super) fn may_be_replayed(&self, offset: u64) -> bool {
        self.lowest_target.is_some_and(|lowest| lowest <= offset)
    }
}

impl GroupWatch {
    /// Whether the operator may have finished the record. A deletion removes the dead letters before the position.
    pub(super) fn is_given_up(&self, offset: u64) -> bool {
        let repairs = &self.repairs;
        offset < repairs.highest_target
            || repairs.skipped.contains(&offset)
            || (repairs.was_deleted && self.buried.iter().any(|(buried, ..)| *buried == offset))
    }
}

impl GroupsWatch {
    pub(in crate::check) fn may_be_replayed(&self, at: GroupAt, offset: u64) -> bool {
        let group = self.groups.get(&at);
        group.is_some_and(|group| group.repairs.may_be_replayed(offset))
    }

    pub(in crate::check) fn note_skip(&mut self, at: GroupAt, offset: u64) {
        let group = self.groups.entry(at).or_default();
        group.repairs.skipped.insert(offset);
    }
}
