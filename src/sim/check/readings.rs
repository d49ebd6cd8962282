//! Checks of the compacted logs: caches, counters, group positions and dead letters.
//!
//! For each generation the checker keeps the leader's full log, trimmed records included. A replay of the compacted
//! log must give the same state as a replay of the full one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use felix_uring_machines::cache::record::{CounterRecord, ValueRecord};

use super::Judge;
use crate::disk::{Journal, LogImage, LogKey, SimLog};

/// A leader's full log, including the records that compaction has trimmed. `base` is 0 unless the leader opened with a
/// log that was still being rebuilt.
#[derive(Debug, Clone, Default)]
pub(super) struct Whole {
    base: u64,
    pub records: Vec<Bytes>,
}

/// How often each named situation, such as a compaction, occurred in a run. Shows what the run has tested.
pub type ReadingCounts = BTreeMap<&'static str, u64>;

/// What the checker remembers about compacted logs: their full contents, compactions and rebuilds.
#[derive(Debug, Default)]
pub(crate) struct ReadingWatch {
    pub(super) whole: BTreeMap<(LogKey, u64), Whole>,
    /// For each compaction, by log and new start offset: the end offset of the live values that it appended again.
    trimmed: BTreeMap<(LogKey, u64), u64>,
    /// For each rebuilt replica, the offset that it must reach to finish: its leader's end offset when the rebuild
    /// began.
    rebuilt: BTreeMap<(usize, LogKey), u64>,
    /// The live values that compactions appended again, each with its log and offset.
    pub(super) own: BTreeSet<(LogKey, u64, Bytes)>,
    pub counts: ReadingCounts,
}

/// The state of one key after a replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KeyState {
    Value { bytes: Bytes, expires_at_ms: u64 },
    Sum(i64),
}

type Fold = BTreeMap<String, KeyState>;

impl Whole {
    /// Whether `image` equals the records of this log at the same offsets.
    fn ends_in(&self, image: &LogImage) -> bool {
        let Some(from) = image.base.checked_sub(self.base) else {
            return false;
        };
        let from = from as usize;
        let to = from + image.records.len();
        self.records.get(from..to) == Some(&image.records[..])
    }
}

impl ReadingWatch {
    /// The end offset that a log compacted up to `base` must reach to hold all its live values.
    pub(super) fn compaction_end(&self, key: LogKey, base: u64) -> Option<u64> {
        self.trimmed.get(&(key, base)).copied()
    }
}

impl Judge {
    pub(crate) fn count(&mut self, what: &'static str, more: u64) {
        *self.readings.counts.entry(what).or_default() += more;
    }

    /// Reconstructs the full log, trimmed records included, when a broker begins to lead with `image`.
    pub(super) fn begin_whole(&mut self, key: LogKey, generation: u64, image: &LogImage) {
        if key.log == SimLog::Stream {
            return;
        }
        let mut whole = Whole {
            base: image.base,
            records: image.records.clone(),
        };
        if image.base > 0 && !self.is_partial(key, image) {
            let known = self.readings.whole.range((key, 0)..=(key, generation));
            let before = known.rev().find(|(_, whole)| whole.ends_in(image));
            let Some((_, before)) = before else {
                let seen = format!("{key:?} at {generation} begins with what no leader wrote");
                return self.fail(32, seen);
            };
            let keep = (image.tail() - before.base) as usize;
            whole = Whole {
                base: before.base,
                records: before.records[..keep].to_vec(),
            };
        }
        self.readings.whole.insert((key, generation), whole);
    }

    /// Whether a companion log starts where a compaction trimmed it but lacks some of the values that were appended
    /// again, because its rebuild is unfinished. The protocol allows a leader with such a companion log, but never with
    /// such a main log.
    pub(super) fn is_partial(&self, key: LogKey, image: &LogImage) -> bool {
        let held = self.readings.compaction_end(key, image.base);
        !key.log.is_main() && held.is_some_and(|held| held > image.tail())
    }

    /// Records that a bootstrap or rebuild has restarted a follower's log.
    pub(super) fn on_placed(&mut self, node: usize, key: LogKey, generation: u64) {
        let leader = self.replication.leaders.get(&(key, generation));
        let tail = leader.map_or(0, super::replication::LeaderLog::tail);
        self.readings.rebuilt.insert((node, key), tail);
    }

    /// Whether a rebuilt replica has not yet reached the end offset that its leader had when the rebuild began.
    pub(super) fn is_being_copied(
        &self,
        node: usize,
        key: LogKey,
        image: Option<&LogImage>,
    ) -> bool {
        let must = self.readings.rebuilt.get(&(node, key));
        let tail = image.map_or(0, LogImage::tail);
        must.is_some_and(|must| *must > tail) || image.is_some_and(|i| self.is_partial(key, i))
    }

    /// I44: when a broker opens a shard, a replay of each compacted log gives the same state as the full log.
    pub(super) fn on_opened_reading(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        journal: &Journal,
    ) {
        let Some(image) = journal.on_disk(key) else {
            return;
        };
        if key.log == SimLog::Stream {
            return;
        }
        if self.is_partial(key, image) {
            self.count("openings_of_partial_companions", 1);
            return;
        }
        let Some(whole) = self.readings.whole.get(&(key, generation)) else {
            return;
        };
        let (says, must) = (fold(key.log, &image.records), fold(key.log, &whole.records));
        self.count("openings_of_compacted_logs", u64::from(image.base > 0));
        if says != must {
            let seen = format!(
                "n{node} opens {key:?} ({}..{}) at {generation}: {}",
                image.base,
                image.tail(),
                difference(&says, &must)
            );
            self.fail(44, seen);
        }
    }

    /// I43: the latest value of a key that a leader is about to expire, pending writes included, must be past its
    /// TTL.
    pub(crate) fn on_expire(
        &mut self,
        node: usize,
        key: LogKey,
        record: &Bytes,
        now_ms: u64,
        journal: &Journal,
    ) {
        let Ok(ValueRecord::Delete { key: of }) = ValueRecord::decode(record) else {
            return self.fail(43, format!("n{node} {key:?}: an expiry that is no delete"));
        };
        let records = journal
            .seen(key)
            .image()
            .map_or(&[][..], |image| &image.records);
        self.count("expiries", 1);
        let said = fold(key.log, records).remove(of);
        let is_due = matches!(
            said,
            Some(KeyState::Value { expires_at_ms, .. }) if expires_at_ms != 0 && expires_at_ms <= now_ms
        );
        if !is_due {
            self.fail(
                43,
                format!("n{node} {key:?} expires {of} at {now_ms}: {said:?}"),
            );
        }
    }

    /// I44: a leader's trim of a compacted log to `base` must not change the result of a replay. The live values that
    /// it appended again end at `held`.
    pub(crate) fn on_give_up(
        &mut self,
        node: usize,
        key: LogKey,
        (base, held): (u64, u64),
        journal: &Journal,
    ) {
        self.count("compactions", 1);
        self.readings.trimmed.insert((key, base), held);
        let Some(image) = journal.seen(key).image() else {
            return self.fail(
                44,
                format!("n{node} trims a part of {key:?}, which is empty"),
            );
        };
        let durable = journal.durable_tail(key);
        if !(image.base..=durable).contains(&base) || held > durable {
            let seen = format!("n{node} trims {key:?} below {base}, held {held}: {durable}");
            return self.fail(44, seen);
        }
        self.check_same_state_from(node, key, image, base..durable);
    }

    /// I44: a follower that trims as far as its leader's compaction did must hold the values that were appended again.
    pub(crate) fn on_shortened(&mut self, node: usize, key: LogKey, base: u64, journal: &Journal) {
        if base > journal.durable_tail(key) {
            self.fail(6, format!("n{node} trims unsynced records of {key:?}"));
        }
        let held = self.readings.compaction_end(key, base);
        let image = journal.seen(key).image();
        let reaches = |image: &&LogImage| held.is_some_and(|held| held <= image.tail());
        match (image.filter(reaches), held) {
            (Some(image), Some(held)) => {
                self.count("heads_given_up_by_followers", 1);
                self.check_same_state_from(node, key, image, base..held);
            }
            _ => {
                let tail = image.map_or(0, LogImage::tail);
                let seen = format!("n{node} begins {key:?} at {base}, held {held:?}, with {tail}");
                self.fail(44, seen);
            }
        }
    }

    fn check_same_state_from(
        &mut self,
        node: usize,
        key: LogKey,
        image: &LogImage,
        range: Range<u64>,
    ) {
        let from = |base: u64| {
            let (from, to) = (base - image.base, range.end - image.base);
            &image.records[from as usize..to as usize]
        };
        let (after, before) = (
            fold(key.log, from(range.start)),
            fold(key.log, from(image.base)),
        );
        if after != before {
            let seen = format!(
                "n{node} trims {key:?} below {}: {}",
                range.start,
                difference(&after, &before)
            );
            self.fail(44, seen);
        }
    }
}

/// Replays records into the state of each key. Expired values are included, since readers filter them.
pub(super) fn fold(log: SimLog, records: &[Bytes]) -> Fold {
    let mut fold = Fold::new();
    for record in records {
        match log {
            SimLog::Counters => fold_sum(&mut fold, record),
            SimLog::Cache | SimLog::GroupCursors | SimLog::GroupDeadLetters => {
                fold_value(&mut fold, record);
            }
            SimLog::Stream => {}
        }
    }
    fold
}

fn fold_value(fold: &mut Fold, record: &[u8]) {
    match ValueRecord::decode(record) {
        Ok(ValueRecord::Put {
            key,
            expires_at_ms,
            value,
        }) => {
            let bytes = Bytes::copy_from_slice(value);
            let said = KeyState::Value {
                bytes,
                expires_at_ms,
            };
            fold.insert(key.to_string(), said);
        }
        Ok(ValueRecord::Delete { key }) => drop(fold.remove(key)),
        Err(_) => {}
    }
}

fn fold_sum(fold: &mut Fold, record: &[u8]) {
    match CounterRecord::decode(record) {
        Ok(CounterRecord::Delta { key, delta }) => {
            let before = match fold.get(key) {
                Some(KeyState::Sum(sum)) => *sum,
                _ => 0,
            };
            fold.insert(key.to_string(), KeyState::Sum(before.wrapping_add(delta)));
        }
        Ok(CounterRecord::Checkpoint { key, sum }) => {
            fold.insert(key.to_string(), KeyState::Sum(sum));
        }
        Err(_) => {}
    }
}

/// Describes the first key on which two replays differ.
fn difference(is: &Fold, must: &Fold) -> String {
    let keys: BTreeSet<&String> = is.keys().chain(must.keys()).collect();
    let differs = keys.into_iter().find(|key| is.get(*key) != must.get(*key));
    differs.map_or_else(String::new, |key| {
        format!("{key} is {:?}, was {:?}", is.get(key), must.get(key))
    })
}
