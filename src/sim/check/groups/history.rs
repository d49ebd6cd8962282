//! What the checks of work queues need to know of a group's history.

use bytes::Bytes;

use crate::check::Judge;
use crate::consumers::GroupAt;
use crate::disk::{LogKey, SimLog};

impl Judge {
    /// Whether a member has asked to finish the record at `offset`, which must be `record` if that is given.
    pub(in crate::check) fn may_be_finished(
        &self,
        at: GroupAt,
        offset: u64,
        record: Option<&Bytes>,
    ) -> bool {
        let groups = self.groups.groups.get(&at).into_iter();
        let finished = groups.flat_map(|group| group.finished.range((offset, Bytes::new())..));
        finished
            .take_while(|(found, _)| *found == offset)
            .any(|(_, bytes)| record.is_none_or(|record| record == bytes))
    }

    /// Whether the record at `offset` may be finished, a dead letter or trimmed.
    pub(in crate::check) fn may_be_passed(&self, at: GroupAt, offset: u64) -> bool {
        let mut letters = self
            .groups
            .groups
            .get(&at)
            .into_iter()
            .flat_map(|group| &group.buried);
        self.may_be_finished(at, offset, None)
            || letters.any(|(buried, ..)| *buried == offset)
            || offset < self.trimmed_for(at)
    }

    /// The highest offset to which any replica has trimmed the group's stream.
    pub(in crate::check) fn trimmed_for(&self, at: GroupAt) -> u64 {
        let key = LogKey::new(at.shard, SimLog::Stream);
        let bases = self.trimmed.bases.iter().filter(|((_, of), _)| *of == key);
        let known = self.groups.groups.get(&at).map_or(0, |group| group.trimmed);
        bases.map(|(_, base)| *base).fold(known, u64::max)
    }

    pub(in crate::check) fn was_redriven(&self, at: GroupAt, offset: u64) -> bool {
        let group = self.groups.groups.get(&at);
        group.is_some_and(|group| group.redriven.contains_key(&offset))
    }

    pub(in crate::check) fn may_lack_dead_letters(&self, shard: usize) -> bool {
        self.groups.partial.contains(&shard)
    }
}
