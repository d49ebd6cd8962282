//! Remembers the records that replicas have trimmed, to check that no replica confirms a record it never held.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Judge;
use crate::disk::{Journal, LogImage, LogKey};

/// Trimmed records, by broker, log and offset.
#[derive(Debug, Default)]
pub(super) struct Trimmed {
    records: BTreeMap<(usize, LogKey), BTreeMap<u64, Bytes>>,
    /// The log start offset and trimmed records from before the last bootstrap or rebuild, kept in case it fails.
    before_placing: BTreeMap<(usize, LogKey), (u64, BTreeMap<u64, Bytes>)>,
    /// The highest offset to which each broker has trimmed each log.
    pub(super) bases: BTreeMap<(usize, LogKey), u64>,
}

impl Judge {
    /// Remembers the records below `base`, which a broker is about to trim.
    pub(crate) fn on_base_raised(
        &mut self,
        node: usize,
        key: LogKey,
        base: u64,
        journal: &Journal,
    ) {
        let seen = journal.seen(key);
        let records = self.trimmed.records.entry((node, key)).or_default();
        let offsets = seen.base()..base.min(seen.tail());
        records.extend(offsets.filter_map(|at| Some((at, seen.record(at)?.clone()))));
        let known = self.trimmed.bases.entry((node, key)).or_default();
        *known = base.max(*known);
    }

    /// Called when a leader tells a follower to trim its main log. Forgets the follower's trimmed records that this
    /// leader never had, so that it is checked as if it had been bootstrapped at the new base and never held them.
    pub(super) fn on_trimmed_by_leader(&mut self, node: usize, key: LogKey, generation: u64) {
        let leader = self.replication.leaders.get(&(key, generation));
        let records = self.trimmed.records.get_mut(&(node, key));
        if let (Some(leader), Some(records), true) = (leader, records, key.log.is_main()) {
            records.retain(|offset, record| leader.get(*offset) == Some(&*record));
        }
    }

    /// Forgets a replica's trimmed records when a bootstrap or rebuild restarts its log. `base` is the old base.
    pub(super) fn forget_trimmed(&mut self, node: usize, key: LogKey, base: u64) {
        if let Some(records) = self.trimmed.records.remove(&(node, key)) {
            let before = &mut self.trimmed.before_placing;
            before.insert((node, key), (base, records));
        }
        self.trimmed.bases.remove(&(node, key));
    }

    /// I44: checks a leader's truncation or append at offset `at` of a follower's companion log. Once the follower has
    /// trimmed that log, the live values that compaction appended again are its only copy of the trimmed state. A
    /// leader whose log starts below the follower's may never have had those values, so it must not overwrite them.
    pub(super) fn check_compacted_values_stay(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        at: u64,
        journal: &Journal,
    ) {
        let base = journal.seen(key).base();
        let held = self.readings.compaction_end(key, base);
        let Some(held) = held.filter(|_| !key.log.is_main()) else {
            return;
        };
        let Some(leader) = self.replication.leaders.get(&(key, generation)) else {
            return;
        };
        let by_leader = self.trimmed.bases.get(&(leader.node, key)).copied();
        let begins = leader.base.max(by_leader.unwrap_or(0));
        if at < held && begins < base {
            let seen = format!(
                "n{node} {key:?} begins at {base}, is n{}'s from {at} on, which begins at {begins}, and needs all below {held}",
                leader.node
            );
            self.fail(44, seen);
        }
    }

    /// Counts the records below `upto` as committed because a follower is about to trim them. The follower has inferred
    /// the commit itself: it and its leader are a majority, and it also holds a later record that this leader wrote.
    pub(crate) fn on_chosen(&mut self, key: LogKey, generation: u64, upto: u64) {
        let mut leaders = self.replication.leaders.range((key, 0)..=(key, generation));
        let Some((_, leader)) = leaders.next_back() else {
            return;
        };
        let committed = self.replication.committed.entry(key).or_default();
        if committed.tail() < leader.base {
            return;
        }
        let newly_committed = committed.tail()..upto.min(leader.tail());
        let records: Vec<Bytes> = newly_committed
            .filter_map(|at| leader.get(at).cloned())
            .collect();
        committed.extend(records);
    }

    /// I16: a follower that reports the matched offset `upto` thereby also confirms the records between its leader's
    /// base and its own higher base, so it must once have held them. Records that the leader inherited are exempt: the
    /// follower may never have got those.
    pub(super) fn check_trimmed_were_held(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        upto: u64,
        image: &LogImage,
    ) {
        let Some(leader) = self.replication.leaders.get(&(key, generation)) else {
            return;
        };
        let by_leader = self.trimmed.bases.get(&(leader.node, key));
        let from = leader.base.max(by_leader.copied().unwrap_or(0));
        let before = self.trimmed.before_placing.get(&(node, key));
        let before = before.filter(|it| it.0 == image.base).map(|it| &it.1);
        let held = self.trimmed.records.get(&(node, key)).or(before);
        let lacks = (from..image.base.min(upto)).find(|offset| {
            match held.and_then(|held| held.get(offset)) {
                Some(record) => leader.get(*offset) != Some(record),
                None => *offset >= leader.began,
            }
        });
        if let Some(offset) = lacks {
            let seen = format!(
                "n{node} {key:?} begins at {}, answers {upto} at {generation} and never held {offset} of its leader",
                image.base
            );
            self.fail(16, seen);
        }
    }
}
