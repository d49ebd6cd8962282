//! What the checks of work queues need to know of a group's history.

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_uring_machines::cache::record::ValueRecord;
use felix_uring_machines::group::entry::{of_dead_key, of_position_value};

use super::{ends_of, log_of};
use crate::check::Judge;
use crate::consumers::{GroupAt, group_name};
use crate::disk::{Journal, LogKey, SimLog};

/// The first record that a group has not finished by a broker's disk: its position, or a dead letter below that.
pub(crate) fn first_unfinished_on_disk(at: GroupAt, journal: &Journal) -> u64 {
    let name = group_name(at.group);
    let stream = log_of(journal, at.shard, SimLog::Stream);
    let base = stream.map_or(0, |image| image.base);
    let positions = live_values(journal, at.shard, SimLog::GroupCursors);
    let stored = positions
        .get(name)
        .and_then(|value| of_position_value(value).ok());
    let position = stored.map_or(0, |(offset, generation)| {
        offset.min(ends_of(stream).end_of(generation))
    });
    let keys = live_values(journal, at.shard, SimLog::GroupDeadLetters).into_keys();
    let letters = keys.filter_map(|key| of_dead_key(key).ok());
    letters
        .filter(|(offset, group)| *group == name && *offset >= base)
        .fold(position.max(base), |first, (offset, _)| first.min(offset))
}

fn live_values(journal: &Journal, shard: usize, log: SimLog) -> BTreeMap<&str, &[u8]> {
    let records = log_of(journal, shard, log)
        .into_iter()
        .flat_map(|image| &image.records);
    let mut values = BTreeMap::new();
    for record in records.filter_map(|record| ValueRecord::decode(record).ok()) {
        match record {
            ValueRecord::Put { key, value, .. } => values.insert(key, value),
            ValueRecord::Delete { key } => values.remove(key),
        };
    }
    values
}

impl Judge {
    /// Whether a member has asked to finish the record at `offset`, which must be `record` if that is given.
    pub(in crate::check) fn may_be_finished(
        &self,
        at: GroupAt,
        offset: u64,
        record: Option<&Bytes>,
    ) -> bool {
        let groups = self.groups.groups.get(&at).into_iter();
        if groups.clone().any(|group| group.is_given_up(offset)) {
            return true;
        }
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
    pub(crate) fn trimmed_for(&self, at: GroupAt) -> u64 {
        let key = LogKey::new(at.shard, SimLog::Stream);
        let bases = self.trimmed.bases.iter().filter(|((_, of), _)| *of == key);
        let known = self.groups.groups.get(&at).map_or(0, |group| group.trimmed);
        bases.map(|(_, base)| *base).fold(known, u64::max)
    }

    pub(in crate::check) fn was_redriven(&self, at: GroupAt, offset: u64) -> bool {
        let group = self.groups.groups.get(&at);
        group.is_some_and(|group| group.redriven.contains_key(&offset))
    }

    pub(crate) fn may_lack_dead_letters(&self, shard: usize) -> bool {
        self.groups.partial.contains(&shard)
    }
}
