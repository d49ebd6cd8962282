//! The keys and values of one cache shard. A write is *staged* (encoded) first, and *applied* once it is durable.
//!
//! Each key maps to the offset of its put and its expiry. Values in memory are kept in a second map, by
//! that offset. The driver bounds their memory: [`CacheIndex::evict`] drops the oldest, and a get of an
//! evicted value returns the offset to read it from.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;

use super::compact::{Copy, LogUse};
use super::cursors::Cursors;
use super::key_map::{Key, KeyMap};
use super::letters::Letters;
use super::record::{HEAD_BYTES, RecordFault, ValueRecord, copied_version, copy_of};
use super::scan::{Prefixes, Scan, Scanned};
use super::watch::{Held, WatchFilter};
use super::write::{Applied, Change, Lookup, StagedWrite};
use crate::group::cursor::Cursor;

/// The prefix of the keys that [`CacheIndex::stage_nothing`] deletes.
pub const NO_OP_KEY: &str = "\0no-op\0";

/// Added to the eviction queue length at which `sweep_resident` drops stale offsets, so that short queues are rarely
/// swept.
const SWEEP_SLACK: usize = 64;
/// The overhead of a value held in memory: its map slot, its eviction queue entry and the rest of its record.
const RESIDENT_OVERHEAD_BYTES: usize = 160;
/// The memory of an entry in `CacheIndex::expiries`, not counting the heap allocation of a long key.
const EXPIRY_BYTES: usize = 64;
/// How much of the values, and of the expiries, one call of `free_some` frees.
const FREED_BYTES: usize = 256 << 10;

#[derive(Debug, Clone)]
struct Entry {
    offset: u64,
    /// The key's version. It equals `offset`, unless compaction has copied the put and kept its version.
    version: u64,
    /// The expiry time; 0 if the entry never expires.
    expires_at_ms: u64,
    value_bytes: u32,
}

/// A cheap hasher, which is safe for offsets because they are sequential and clients cannot choose them.
#[derive(Debug, Default)]
struct OffsetHasher(u64);

impl Hasher for OffsetHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        // Spreads consecutive offsets over the upper bits too, which the hash map uses.
        self.0 = (self.0 ^ number)
            .wrapping_mul(0x9E37_79B9_7F4A_7C15)
            .rotate_left(32);
    }
}

impl Entry {
    fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= now_ms
    }

    fn offer_to(&self, scan: &mut Scan, key: &[u8]) {
        if !self.is_expired(scan.began_ms) {
            scan.offer(key, (self.version, self.offset));
        }
    }
}

/// The in-memory state of one cache shard: all its keys, and the values that have not been evicted.
#[derive(Debug, Default)]
pub struct CacheIndex {
    next_offset: u64,
    log_use: LogUse,
    entries: KeyMap<Entry>,
    /// Values in memory, by the offset of their put.
    values: HashMap<u64, Bytes, BuildHasherDefault<OffsetHasher>>,
    /// How many writes are staged for each key.
    staged: HashMap<Arc<str>, u32>,
    staged_writes: usize,
    /// The eviction queue: offsets of resident values, oldest first. It may hold stale offsets whose
    /// values are gone.
    resident: VecDeque<u64>,
    resident_bytes: usize,
    sweep_resident_at: usize,
    /// The keys that expire, ordered by expiry time and offset.
    expiries: BTreeMap<(u64, u64), Key>,
    expiry_bytes: usize,
    /// The size of the largest value that the index has ever had.
    largest_value_bytes: usize,
    scan: Option<Scan>,
    /// Only for a dead-letter log, in which each key names a consumer group: a map from each group to its keys.
    letters: Option<Letters>,
    /// Only for a cursor log. There a put may be an *update*, which adds to its key's earlier puts. The key's entry
    /// then keeps the offset of the first of them, so that compaction trims none before it has merged them.
    cursors: Option<Cursors>,
    copies_keep_versions: bool,
    /// The sum of the wall clock's jumps since the index was created. Expiry times in memory exclude these jumps, so
    /// `own_time` subtracts the sum from a clock reading.
    clock_set_ms: i64,
}

impl CacheIndex {
    /// An empty index for a log that starts at `base`.
    pub fn new(base: u64) -> Self {
        Self {
            next_offset: base,
            ..Self::default()
        }
    }

    pub(super) fn of_dead_letters(base: u64) -> Self {
        Self {
            letters: Some(Letters::default()),
            ..Self::new(base)
        }
    }

    pub(super) fn of_cursors(base: u64) -> Self {
        Self {
            cursors: Some(Cursors::default()),
            ..Self::new(base)
        }
    }

    /// In a cursor log: the groups whose names sort after `after`, ascending.
    pub(crate) fn groups_after<'a>(&'a self, after: &'a str) -> impl Iterator<Item = &'a str> {
        let cursors = self.cursors.iter();
        cursors.flat_map(move |cursors| cursors.names_after(after))
    }

    /// In a cursor log: a group's whole value, if that is large or has updates.
    pub(crate) fn decoded_cursor(&self, group: &str) -> Option<&Cursor> {
        self.cursors.as_ref()?.decoded(group)
    }

    /// In a dead-letter log, whose keys name a consumer group: the keys of `group`, and any malformed keys.
    pub fn letters_of(&self, group: &str) -> Vec<Arc<str>> {
        self.letters
            .iter()
            .flat_map(|it| it.keys_of(group))
            .collect()
    }

    /// In a dead-letter log: how many dead letters `group` has, or all groups together. Redriven ones do not count.
    pub fn count_dead_letters(&self, group: Option<&str>) -> usize {
        let letters = self.letters.as_ref();
        letters.map_or(0, |letters| letters.count_dead(group))
    }

    /// In a dead-letter log: how many of `offsets` were redriven for `group`, and are not finished.
    pub fn count_redriven(&self, group: &str, offsets: std::ops::Range<u64>) -> usize {
        let letters = self.letters.as_ref();
        letters.map_or(0, |letters| letters.count_redriven(group, offsets))
    }

    /// In a dead-letter log: those of `offsets` that are dead letters of `group`, or were redriven. Ascending.
    pub(crate) fn letters_among(
        &self,
        group: &str,
        offsets: std::ops::Range<u64>,
    ) -> impl Iterator<Item = u64> + '_ {
        let letters = self.letters.as_ref();
        let among = letters.map(|letters| letters.among(group, offsets));
        among.into_iter().flatten()
    }

    /// In a dead-letter log: the first of `offsets` that was redriven for `group`, and is not finished.
    pub(crate) fn first_redriven(&self, group: &str, offsets: std::ops::Range<u64>) -> Option<u64> {
        self.letters.as_ref()?.first_redriven(group, offsets)
    }

    /// The offset of the next record to apply.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// How many writes are staged and neither applied nor abandoned.
    pub fn staged(&self) -> usize {
        self.staged_writes
    }

    /// Keys held, expired ones included until their delete is written.
    pub fn keys(&self) -> usize {
        self.entries.len()
    }

    /// The bytes of memory that the keys take, without their values.
    pub fn index_bytes(&self) -> usize {
        let cursors = self.cursors.as_ref().map_or(0, Cursors::bytes);
        self.entries.bytes() + self.expiry_bytes + cursors
    }

    /// The log's size, and how much of it is live.
    pub fn log_use(&self) -> &LogUse {
        &self.log_use
    }

    /// Starts a compaction pass and returns its *cut*, the offset to trim to: that of the next record to apply.
    pub fn begin_compaction(&mut self) -> u64 {
        self.log_use.begin(self.next_offset, self.entries.len());
        self.next_offset
    }

    pub(super) fn offsets(&self) -> impl Iterator<Item = u64> + '_ {
        self.entries.iter().map(|(_, entry)| entry.offset)
    }

    /// Ends a compaction pass. `raised` says that the log was trimmed to the offset at which the pass began.
    pub fn end_compaction(&mut self, raised: bool) {
        self.log_use.end(raised);
    }

    /// Stages compaction's copy of the record at `offset`, if it is its key's current put and the key has no write in
    /// flight.
    pub fn stage_copy(
        &mut self,
        offset: u64,
        record: &Bytes,
    ) -> Result<Copy<StagedWrite>, RecordFault> {
        let ValueRecord::Put { key, .. } = ValueRecord::decode(record)? else {
            return Ok(Copy::Dead);
        };
        let entry = self.entries.get(key);
        let Some(entry) = entry.filter(|entry| entry.offset == offset) else {
            return Ok(Copy::Dead);
        };
        let is_staged = self.staged.contains_key(key);
        let cursors = self.cursors.as_ref();
        if let Some(merged) = cursors.and_then(|cursors| cursors.copy(key, is_staged)) {
            let put = self.stage_put(&key.into(), &merged, None, 0);
            return Ok(Copy::Staged(put));
        }
        if is_staged {
            return Ok(Copy::Busy);
        }
        let key: Arc<str> = Arc::from(key);
        let copy = copy_of(record, self.copies_keep_versions.then_some(entry.version));
        let write = self.stage(&key, copy, Change::Copy { from: offset });
        Ok(Copy::Staged(write))
    }

    /// Sets whether a key keeps its version when compaction copies it. If not, the copy's offset becomes its version.
    pub fn set_copies_keep_versions(&mut self, keep: bool) {
        self.copies_keep_versions = keep;
    }

    /// Records a jump of `by_ms` (positive is forward) in the clock that gives `now_ms`. Entries keep their remaining
    /// TTL.
    pub fn on_clock_set(&mut self, by_ms: i64) {
        self.clock_set_ms += by_ms;
    }

    fn own_time(&self, time_ms: u64) -> u64 {
        time_ms.saturating_add_signed(-self.clock_set_ms)
    }

    /// Whether a write to the key is in flight.
    pub fn is_staged(&self, key: &str) -> bool {
        self.staged.contains_key(key)
    }

    /// The key's version; `None` if the key is missing or has expired.
    pub fn version(&self, key: &str, now_ms: u64) -> Option<u64> {
        let entry = self.entries.get(key)?;
        (!entry.is_expired(self.own_time(now_ms))).then_some(entry.version)
    }

    /// The versions and offsets of the unexpired entries that match `filter`, oldest first; `None` if there are more
    /// than `most`. For a prefix it looks at every key.
    pub(super) fn snapshot(
        &self,
        filter: &WatchFilter,
        now_ms: u64,
        most: usize,
    ) -> Option<Vec<Held>> {
        let held =
            |it: &Entry| (!it.is_expired(self.own_time(now_ms))).then_some((it.version, it.offset));
        if !filter.is_prefix {
            return Some(Vec::from_iter(self.entries.get(&filter.key).and_then(held)));
        }
        let matching = self.entries.iter().filter(|(key, _)| filter.matches(key));
        let mut all: Vec<_> = matching
            .filter_map(|(_, it)| held(it))
            .take(most + 1)
            .collect();
        (all.len() <= most).then(|| {
            all.sort_unstable();
            all
        })
    }

    /// Whether there are too many keys for `snapshot` to visit in one turn, so that `start_scan` must be used.
    pub fn must_scan(&self) -> bool {
        self.entries.is_divided()
    }

    pub fn start_scan(&mut self, prefixes: Prefixes, now_ms: u64) {
        self.scan = Some(Scan::new(prefixes, self.next_offset, self.own_time(now_ms)));
    }

    pub fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Does one step of collecting and sorting the entries that new prefix watches start with. Returns a prefix's
    /// entries once they are complete.
    pub fn scan(&mut self) -> Option<Scanned> {
        let scan = self.scan.as_mut()?;
        if let Some(part) = self.entries.part(scan.next_part) {
            part.for_each(|(key, entry)| entry.offer_to(scan, key));
            scan.next_part += 1;
            return None;
        }
        let scanned = scan.sort();
        self.scan.take_if(|it| it.is_over());
        scanned
    }

    /// Whether any value may be larger than `bytes`. If not, callers can skip the key lookup of `value_bytes`.
    pub fn may_exceed(&self, bytes: usize) -> bool {
        self.largest_value_bytes > bytes
    }

    /// The size of the value that a get or a delete would answer with.
    pub fn value_bytes(&self, key: &str) -> usize {
        self.entries
            .get(key)
            .map_or(0, |it| it.value_bytes as usize)
    }

    /// The bytes that the values in memory take, including `RESIDENT_OVERHEAD_BYTES` for each.
    pub fn resident_bytes(&self) -> usize {
        self.resident_bytes
    }

    /// The combined length of the eviction and expiry queues, stale entries included.
    #[cfg(test)]
    pub(crate) fn queue_places(&self) -> usize {
        self.resident.len() + self.expiries.len()
    }

    /// Whether the key has a durable entry, expired or not.
    pub fn contains(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// Looks up the key's durable value. An expired entry is a miss.
    pub fn get(&self, key: &str, now_ms: u64) -> Lookup {
        self.find(key, now_ms).0
    }

    /// [`Self::get`], with the value's version and the offset of its put unless that is a miss.
    pub(super) fn find(&self, key: &str, now_ms: u64) -> (Lookup, Option<Held>) {
        let entry = self.entries.get(key);
        let Some(entry) = entry.filter(|entry| !entry.is_expired(self.own_time(now_ms))) else {
            return (Lookup::Miss, None);
        };
        let offset = entry.offset;
        let value = self.values.get(&offset);
        let lookup = value.map_or(Lookup::InLog { offset }, |value| {
            // The answer is encoded after a few more requests have been served.
            value.iter().step_by(64).take(4).for_each(crate::prefetch);
            Lookup::Value(value.clone())
        });
        (lookup, Some((entry.version, offset)))
    }

    /// The key's value, expired or not, if that value is in memory. In a cursor log it includes all updates.
    pub fn resident(&self, key: &str) -> Option<&Bytes> {
        let cursors = self.cursors.as_ref();
        let merged = cursors.and_then(|cursors| cursors.merged(key));
        merged.or_else(|| self.latest(key))
    }

    /// The value of the key's latest put, if that value is in memory.
    pub(crate) fn latest(&self, key: &str) -> Option<&Bytes> {
        self.values.get(&self.entries.get(key)?.offset)
    }

    /// Every key with the value of its latest put, if that is in memory; expired ones included.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Option<&Bytes>)> {
        let entries = self.entries.iter();
        entries.map(|(key, entry)| (key, self.values.get(&entry.offset)))
    }

    /// Stages a put. The time to live becomes an absolute expiry time here, once.
    pub(crate) fn stage_put(
        &mut self,
        key: &Arc<str>,
        value: &[u8],
        ttl_ms: Option<NonZeroU64>,
        now_ms: u64,
    ) -> StagedWrite {
        // An expiry that saturates at `u64::MAX` practically never comes.
        let expires_at_ms = ttl_ms.map_or(0, |ttl| now_ms.saturating_add(ttl.get()));
        let record = ValueRecord::Put {
            key,
            expires_at_ms,
            value,
        };
        let expires_at_ms = ttl_ms.map_or(0, |_| self.own_time(expires_at_ms).max(1));
        self.stage(key, record.encode(), Change::Put { expires_at_ms })
    }

    /// Stages a delete. `None` if the key is missing or expired and has no write in flight, so that nothing need be
    /// written.
    pub(crate) fn stage_delete(&mut self, key: &Arc<str>, now_ms: u64) -> Option<StagedWrite> {
        if self.version(key, now_ms).is_none() && !self.staged.contains_key(key) {
            return None;
        }
        let record = ValueRecord::Delete { key }.encode();
        Some(self.stage(key, record, Change::Delete))
    }

    /// Stages a no-op: the delete of a key that does not exist. A new leader uses it to get a record of
    /// its own generation into the log.
    pub fn stage_nothing(&mut self) -> StagedWrite {
        let mut key = NO_OP_KEY.to_owned();
        while self.entries.contains_key(&key) || self.staged.contains_key(&*key) {
            key.push('\0');
        }
        let record = ValueRecord::Delete { key: &key }.encode();
        self.stage(&Arc::from(key), record, Change::Delete)
    }

    pub fn has_expired(&self, now_ms: u64) -> bool {
        let first = self.expiries.keys().next();
        first.is_some_and(|(at, _)| *at <= self.own_time(now_ms))
    }

    /// Stages the deletes of up to `most` expired entries. An entry with a write in flight is skipped.
    pub fn stage_expired(&mut self, now_ms: u64, most: usize) -> Vec<StagedWrite> {
        let mut staged = Vec::new();
        while staged.len() < most && self.has_expired(now_ms) {
            let first = self.expiries.keys().next().copied();
            let Some(((_, offset), key)) =
                first.and_then(|it| Some((it, self.take_expiry(it.0, it.1)?)))
            else {
                break;
            };
            let key = key.as_str();
            let entry = self.entries.get(key);
            let is_current = entry.is_some_and(|entry| entry.offset == offset);
            // Skip a key with a write in flight. If that write fails, `abandoned` queues the expiry again.
            if !is_current || self.staged.contains_key(key) {
                continue;
            }
            let record = ValueRecord::Delete { key }.encode();
            staged.push(self.stage(&Arc::from(key), record, Change::Expire));
        }
        staged
    }

    fn stage(&mut self, key: &Arc<str>, record: Bytes, change: Change) -> StagedWrite {
        let writes = self.staged.entry(Arc::clone(key)).or_default();
        *writes += 1;
        if let Some(cursors) = &mut self.cursors {
            let is_only_put = *writes == 1 && matches!(change, Change::Put { .. });
            let value = is_only_put.then(|| record.slice(HEAD_BYTES + key.len()..));
            cursors.set_staged(key, value);
        }
        self.staged_writes += 1;
        StagedWrite {
            record,
            key: Arc::clone(key),
            change,
        }
    }

    /// Applies a staged write that has become durable at `offset`.
    pub fn applied(&mut self, write: StagedWrite, offset: u64, now_ms: u64) -> Applied {
        self.unstage(&write.key);
        self.note_record(offset, write.record.len());
        let applied = match write.change {
            Change::Put { expires_at_ms } => {
                let value = write.record.slice(HEAD_BYTES + write.key.len()..);
                self.insert(&write.key, (offset, offset), expires_at_ms, value);
                Applied::Stored
            }
            Change::Delete => {
                let removed = self.get(&write.key, now_ms);
                self.remove(&write.key);
                Applied::Removed(removed)
            }
            Change::Expire => {
                self.remove(&write.key);
                Applied::Expired
            }
            Change::Copy { from } => {
                let version = copied_version(&write.record).unwrap_or(offset);
                self.move_entry(&write.key, from, (version, offset));
                Applied::Copied
            }
        };
        self.next_offset = offset + 1;
        applied
    }

    /// Undoes a staged write whose append failed. All writes staged after it must be abandoned as well.
    pub fn abandoned(&mut self, write: StagedWrite) {
        self.unstage(&write.key);
        // Queue the entry's expiry again: `stage_expired` may have dropped it while this write was in flight.
        if let Some(entry) = self.entries.get(&write.key) {
            self.add_expiry(entry.expires_at_ms, entry.offset, &write.key);
        }
    }

    /// Applies a record that was read back from the log, in order to rebuild the index.
    pub fn replay(&mut self, offset: u64, record: &[u8]) -> Result<(), RecordFault> {
        self.note_record(offset, record.len());
        match ValueRecord::decode(record)? {
            ValueRecord::Put {
                key,
                expires_at_ms,
                value,
            } => {
                let value = Bytes::copy_from_slice(value);
                let version = copied_version(record).unwrap_or(offset);
                self.insert(key, (version, offset), expires_at_ms, value);
            }
            ValueRecord::Delete { key } => self.remove(key),
        }
        self.next_offset = offset + 1;
        Ok(())
    }

    /// Evicts the oldest values until `bytes` of memory are freed or none is left.
    pub fn evict(&mut self, bytes: usize) {
        let target = self.resident_bytes.saturating_sub(bytes);
        while self.resident_bytes > target {
            let Some(offset) = self.resident.pop_front() else {
                return;
            };
            self.evict_value(offset);
        }
    }

    /// See [`super::LogIndex::free_some`].
    pub(super) fn free_some(&mut self) -> bool {
        self.evict(FREED_BYTES);
        for _ in 0..self.expiries.len().min(FREED_BYTES / EXPIRY_BYTES) {
            self.expiries.pop_first();
        }
        self.entries.free_part() || self.resident_bytes > 0 || !self.expiries.is_empty()
    }

    /// Puts a value read from the log back into memory, if `offset` still holds the key's current value.
    pub fn readmit(&mut self, key: &str, offset: u64, value: &[u8]) {
        let stands = self
            .entries
            .get(key)
            .is_some_and(|entry| entry.offset == offset);
        if stands && !self.values.contains_key(&offset) {
            self.keep(offset, Bytes::copy_from_slice(value));
        }
    }

    fn keep(&mut self, offset: u64, value: Bytes) {
        self.resident_bytes += resident_cost(&value);
        self.values.insert(offset, value);
        self.resident.push_back(offset);
        self.sweep_resident();
    }

    /// Removes the value at `offset` from memory, if it is resident.
    fn evict_value(&mut self, offset: u64) -> Option<Bytes> {
        let value = self.values.remove(&offset)?;
        self.resident_bytes -= resident_cost(&value);
        Some(value)
    }

    fn insert(&mut self, key: &str, (version, offset): Held, expires_at_ms: u64, value: Bytes) {
        self.largest_value_bytes = self.largest_value_bytes.max(value.len());
        if let Some(cursors) = &mut self.cursors {
            let first = self.entries.get(key).map(|entry| entry.offset);
            let before = first.and_then(|first| self.values.get(&first));
            let is_update = cursors.insert(key, &value, before);
            if let Some(first) = first.filter(|_| is_update) {
                let before = self.values.insert(first, value.clone());
                self.resident_bytes += resident_cost(&value);
                self.resident_bytes -= before.as_ref().map_or(0, resident_cost);
                // An update that adds to the value is live too. Otherwise a growing value is compacted again and again.
                if let Some(entry) = self.entries.get_mut(key) {
                    let added = cursors.least_bytes(key).saturating_sub(entry.value_bytes);
                    entry.value_bytes += added;
                    self.log_use.grown(added);
                }
                return;
            }
        }
        let entry = Entry {
            offset,
            version,
            expires_at_ms,
            value_bytes: value.len() as u32,
        };
        self.log_use.added(record_bytes(key, &entry));
        self.add_expiry(expires_at_ms, offset, key);
        if let Some(old) = self.entries.insert(key, entry) {
            self.forget(key, &old);
        }
        if let Some(letters) = &mut self.letters {
            letters.insert(key, &value);
        }
        self.keep(offset, value);
    }

    fn remove(&mut self, key: &str) {
        if let Some(entry) = self.entries.remove(key) {
            self.forget(key, &entry);
            if let Some(letters) = &mut self.letters {
                letters.remove(key);
            }
            if let Some(cursors) = &mut self.cursors {
                cursors.remove(key);
            }
        }
    }

    /// Points an entry at its copy at offset `to`. The key cannot have changed since the copy was staged: `stage_copy`
    /// skips keys with a write in flight, and later writes are applied after the copy.
    fn move_entry(&mut self, key: &Arc<str>, from: u64, (version, to): Held) {
        let entry = self.entries.get_mut(key);
        let entry = entry.filter(|entry| entry.offset == from);
        let entry = entry.expect("CACHE-5: an entry changed while it was being copied");
        let old = entry.clone();
        entry.offset = to;
        entry.version = version;
        self.log_use.moved(from);
        if let Some(value) = self.evict_value(from) {
            self.keep(to, value);
        }
        self.leave_offset(key, &old);
        self.add_expiry(old.expires_at_ms, to, key);
    }

    /// Drops the value and expiry of a replaced or removed entry, and stops counting its record as live.
    fn forget(&mut self, key: &str, entry: &Entry) {
        self.log_use.removed(entry.offset, record_bytes(key, entry));
        self.evict_value(entry.offset);
        self.leave_offset(key, entry);
    }

    /// Drops the expiry of an entry that is replaced, moved or removed. A scan that has not reached the key gets the
    /// old entry now, because its snapshot must show the state at the scan's start.
    fn leave_offset(&mut self, key: &str, entry: &Entry) {
        if entry.expires_at_ms != 0 {
            self.take_expiry(entry.expires_at_ms, entry.offset);
        }
        let (entries, key) = (&self.entries, key.as_bytes());
        if let Some(scan) = self
            .scan
            .as_mut()
            .filter(|it| it.next_part <= entries.place(key))
        {
            entry.offer_to(scan, key);
        }
    }

    fn add_expiry(&mut self, expires_at_ms: u64, offset: u64, key: &str) {
        if expires_at_ms != 0 {
            let key = Key::from(key);
            let bytes = EXPIRY_BYTES + key.heap_bytes();
            if self.expiries.insert((expires_at_ms, offset), key).is_none() {
                self.expiry_bytes += bytes;
            }
        }
    }

    fn take_expiry(&mut self, expires_at_ms: u64, offset: u64) -> Option<Key> {
        let key = self.expiries.remove(&(expires_at_ms, offset))?;
        self.expiry_bytes -= EXPIRY_BYTES + key.heap_bytes();
        Some(key)
    }

    fn unstage(&mut self, key: &Arc<str>) {
        self.staged_writes -= 1;
        // A key mostly has one write in flight, which then takes a single look-up.
        if let Some((key, count @ 2..)) = self.staged.remove_entry(key) {
            self.staged.insert(key, count - 1);
        }
    }

    fn note_record(&mut self, offset: u64, bytes: usize) {
        assert_eq!(offset, self.next_offset, "CACHE-1: a record out of order");
        self.log_use.appended(offset, bytes);
    }

    /// Drops stale offsets once the eviction queue has doubled, which is amortised constant work for each
    /// write.
    fn sweep_resident(&mut self) {
        if self.resident.len() <= self.sweep_resident_at {
            return;
        }
        let values = &self.values;
        self.resident.retain(|offset| values.contains_key(offset));
        self.sweep_resident_at = 2 * self.resident.len() + SWEEP_SLACK;
    }
}

fn record_bytes(key: &str, entry: &Entry) -> usize {
    HEAD_BYTES + key.len() + entry.value_bytes as usize
}

fn resident_cost(value: &Bytes) -> usize {
    value.len() + RESIDENT_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_a_put_in_flight_is_neither_expired_nor_copied() {
        let (mut index, key) = (CacheIndex::new(0), Arc::from("k"));
        let old = index.stage_put(&key, b"old", NonZeroU64::new(10), 0);
        let record = old.record.clone();
        index.applied(old, 0, 0);
        let new = index.stage_put(&key, b"new", None, 5);
        assert!(matches!(index.stage_copy(0, &record), Ok(Copy::Busy)));
        assert!(index.stage_expired(20, 1).is_empty());
        index.abandoned(new);
        assert_eq!(index.stage_expired(20, 1).len(), 1);
    }

    #[test]
    fn only_the_latest_put_of_a_key_is_copied() {
        let (mut index, key) = (CacheIndex::new(0), Arc::from("k"));
        let [old, new] = [(0, b"old"), (1, b"new")].map(|(offset, value)| {
            let put = index.stage_put(&key, value, None, 0);
            let record = put.record.clone();
            index.applied(put, offset, 0);
            record
        });
        assert!(matches!(index.stage_copy(0, &old), Ok(Copy::Dead)));
        assert!(matches!(index.stage_copy(1, &new), Ok(Copy::Staged(_))));
    }
}
