//! The in-memory state of one core's logs: tails, indexes and *recent extents* (those still cached in memory).
//!
//! No I/O. A log that was never written to holds no index and no recent extents; it costs one `LogState` and its name.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use super::control::Control;
use super::group::ExtentMeta;
use super::recent::RecentExtents;
use crate::error::LogError;
use crate::format::Place;
use crate::index::LogIndex;
use crate::name::{LogId, LogKind, LogName};
use crate::segment_index::OpenSpan;
use crate::usage::UseSlot;

/// A handle to a log opened on this core. Valid only for the storage that returned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogRef(pub(crate) u32);

/// The low bits of a handle are its index. The others count how often that index was used before.
const INDEX_BITS: u32 = 24;

impl LogRef {
    /// The log's number on its core. Logs are numbered from 0 in the order of opening, but the number of a closed log is
    /// used again.
    pub const fn index(self) -> usize {
        (self.0 % (1 << INDEX_BITS)) as usize
    }

    /// The next handle with the same index.
    const fn successor(self) -> Self {
        Self(self.0.wrapping_add(1 << INDEX_BITS))
    }
}

/// The recovered state of a log, with which a core opens the log.
#[derive(Debug, Clone, Default)]
pub struct LogSeed {
    /// The log start offset.
    pub base: u64,
    /// One past the last record.
    pub tail: u64,
    /// Highest generation seen on an extent.
    pub generation: u64,
    /// The accepted generation and the generation history.
    pub control: Control,
    /// The core directory that the log last wrote to, and the broker's number of cores at that time (0 if unknown).
    pub home: Option<(u16, u16)>,
    /// Bytes of records at or above the base.
    pub held_bytes: u64,
    /// The segment of this core's directory that holds the log's newest state extent; 0 if none.
    pub restated_in: u64,
    /// The sparse index from offsets to locations on disk.
    pub index: LogIndex,
    /// Why the log must be refused, if it is damaged.
    pub damage: Option<Arc<str>>,
    /// The records that could be salvaged if the log is damaged.
    pub intact: Intact,
}

/// The unbroken runs of records at the start and at the end of a log. Each covers the whole log if damage left no
/// *hole* (a range of lost offsets).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Intact {
    /// From the base to the first hole.
    pub oldest: std::ops::Range<u64>,
    /// From the last hole to the highest offset known to have been assigned.
    pub newest: std::ops::Range<u64>,
}

/// How long a log's records are kept. All of the log's records in one segment expire together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// The byte limit: at least this much is kept. 0 means no limit.
    pub bytes: u64,
    /// The age limit: records are kept for at least this many microseconds. 0 means no limit.
    pub age_us: u64,
    /// Nothing at or above this offset is trimmed, whatever the limits say.
    pub below: u64,
}

impl Retention {
    /// Whether records written at `time_us` have reached the age limit.
    pub(crate) fn is_expired(&self, time_us: u64, wall_us: u64) -> bool {
        self.age_us > 0 && time_us.saturating_add(self.age_us) <= wall_us
    }
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            bytes: 0,
            age_us: 0,
            below: u64::MAX,
        }
    }
}

/// The fields keep their order, so that those used together share cache lines.
#[repr(C)]
pub(crate) struct LogState {
    // Used by every append.
    pub tail: u64,
    pub generation: u64,
    /// The last segment to which the log's name was written, as it is once per segment; 0 if none. Segments are counted
    /// from 1 since the broker started.
    pub named_in: u64,
    pub id: LogId,
    pub encoded_name: Box<[u8]>,
    pub damage: Option<Arc<str>>,
    /// Number of events that the log has had, durable or not.
    pub changes: u32,
    /// Tells this log from closed ones that had its index.
    pub handle: LogRef,
    /// The log takes no write until a state extent of it is durable.
    pub awaits_state: bool,
    /// This is no log: the one that had the index was closed.
    is_vacant: bool,

    // These fill what would be padding.
    /// A state extent is queued and not durable yet.
    pub restating: bool,
    /// The commit offset is above the one last written to the core log.
    pub commit_is_unsaved: bool,
    /// The base has risen, and `CommitMachine::poll_raised` has yet to report that to the driver.
    pub base_rise_is_unpolled: bool,

    // Used by every commit.
    /// A copy of `name.kind`, which saves following a pointer for every extent.
    pub kind: LogKind,
    /// Disk location of the log's newest record extent in a sealed commit group, durable or not.
    pub last_sealed: Place,
    pub durable_tail: u64,
    /// Bytes of durable records. Trimmed records are subtracted one segment at a time.
    pub held_bytes: u64,
    pub open_span: OpenSpan,
    /// The cached index of this log's entry in the newest segment's list of logs.
    pub use_slot: UseSlot,
    pub recent: RecentExtents,
    pub index: LogIndex,
    pub retention: Retention,
    pub expiry: super::expiry::Expiry,
    pub progress: super::trimming::TrimProgress,

    pub base: u64,
    pub name: Rc<LogName>,
    /// The accepted generation and the generation history, as far as they are durable.
    pub control: Control,
    /// The base that the log will have once everything queued is durable.
    pub queued_base: u64,
    /// Accepted generation, durable or not.
    pub accepted: u64,
    /// The lowest offset that any pending cut (*truncate* or *place* event) cuts at, and the number of those.
    cut_floor: u64,
    pending_cuts: u32,
    /// Counts all cuts ever queued, so that a reader can detect a cut during its read.
    pub cuts: u32,
    /// Segment of the newest durable state extent; 0 when there is none in this core's directory.
    pub restated_in: u64,
}

impl LogState {
    fn new(handle: LogRef, name: &LogName, mut seed: LogSeed) -> Self {
        let encoded_name = name.encode().into_boxed_slice();
        if seed.damage.is_some() {
            // The damage may have destroyed the newest *accept* event, so also accept the highest generation on any
            // extent.
            seed.control.accepted = seed.control.accepted.max(seed.generation);
        }
        Self {
            handle,
            awaits_state: false,
            is_vacant: false,
            id: LogId::of_encoded(&encoded_name),
            name: Rc::new(name.clone()),
            kind: name.kind,
            encoded_name,
            base: seed.base,
            tail: seed.tail,
            durable_tail: seed.tail,
            generation: seed.generation,
            queued_base: seed.base,
            accepted: seed.control.accepted,
            changes: seed.control.changes,
            pending_cuts: 0,
            cut_floor: u64::MAX,
            cuts: 0,
            control: seed.control,
            restated_in: seed.restated_in,
            use_slot: UseSlot::default(),
            open_span: OpenSpan::default(),
            restating: false,
            commit_is_unsaved: false,
            held_bytes: seed.held_bytes,
            retention: Retention::default(),
            expiry: Default::default(),
            progress: Default::default(),
            base_rise_is_unpolled: false,
            last_sealed: seed.index.last(),
            named_in: 0,
            index: seed.index,
            recent: RecentExtents::default(),
            damage: seed.damage,
        }
    }

    /// Whether the log has pending events, so that its durable state is about to change.
    pub(crate) fn is_in_flux(&self) -> bool {
        self.changes != self.control.changes || self.queued_base != self.base
    }

    /// One past the last record that is durable and not about to be truncated. Records appended after a pending
    /// truncation reuse the truncated offsets, so they do not count until the truncation is durable.
    pub(crate) fn settled_tail(&self) -> u64 {
        self.durable_tail.min(self.tail).min(self.cut_floor)
    }

    /// A cut (*truncate* or *place*) was queued: records from `offset` on do not count as durable while it is pending.
    pub(crate) fn on_cut_queued(&mut self, offset: u64) {
        self.cuts = self.cuts.wrapping_add(1);
        self.pending_cuts += 1;
        self.expiry.due = 0;
        self.cut_floor = self.cut_floor.min(offset);
    }

    /// Call when a cut becomes durable or is undone. `cut_floor` is reset only once no cut is pending, or
    /// `settled_tail` would count records that a remaining cut is about to drop.
    pub(crate) fn on_cut_over(&mut self) {
        self.pending_cuts -= 1;
        if self.pending_cuts == 0 {
            self.cut_floor = u64::MAX;
        }
    }

    /// Subtracts trimmed records in `segment` from the log's size.
    pub(crate) fn on_released(&mut self, segment: u64, bytes: u64) {
        self.held_bytes = self.held_bytes.saturating_sub(bytes);
        self.progress.on_released(segment, bytes);
    }

    /// Updates the durable tail, index, size and record times for a record extent that became durable.
    pub(crate) fn on_records(&mut self, extent: &ExtentMeta) {
        self.durable_tail = extent.first_offset + u64::from(extent.record_count);
        let bytes = u64::from(extent.records_len);
        self.index
            .on_extent(extent.first_offset, extent.place, extent.prev, bytes);
        self.held_bytes += bytes;
        let has_age_limit = self.retention.age_us > 0;
        self.expiry
            .on_records(extent.place.segment, extent.latest_time_us, has_age_limit);
    }
}

/// Prefetches `at` into the CPU cache. This pays off because a thousand `LogState`s do not fit the L1 cache.
#[inline]
pub(super) fn prefetch<T>(at: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a hint; nothing is read or written, whatever the address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(at.cast::<i8>());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = at;
}

/// All logs opened on this core.
#[derive(Default)]
pub(crate) struct LogTable {
    logs: Vec<LogState>,
    by_id: HashMap<LogId, LogRef>,
    /// The next handle of each index whose log was closed.
    free: Vec<LogRef>,
    /// The open logs that have been refused at some time. Only these are searched for damage, which cores ask for every
    /// second.
    ever_damaged: BTreeSet<LogRef>,
}

impl LogTable {
    /// The log with this name, if it is open; an error if another open log's name hashes to the same id.
    pub(crate) fn find(&self, name: &LogName) -> Result<Option<LogRef>, LogError> {
        let Some(log) = self.by_id.get(&name.id()).copied() else {
            return Ok(None);
        };
        let held = &self.get(log).name;
        if **held == *name {
            Ok(Some(log))
        } else {
            Err(LogError::IdCollision {
                log: name.to_string(),
                other: held.to_string(),
            })
        }
    }

    /// Adds a log that `find` did not find.
    pub(crate) fn add(&mut self, name: &LogName, seed: LogSeed) -> Result<LogRef, LogError> {
        if !name.fits() {
            return Err(LogError::too_long(name));
        }
        let log = self.free.pop().unwrap_or(LogRef(self.logs.len() as u32));
        let state = LogState::new(log, name, seed);
        self.by_id.insert(state.id, log);
        if state.damage.is_some() {
            self.ever_damaged.insert(log);
        }
        if log.index() < self.logs.len() {
            self.replace(state);
        } else {
            self.logs.push(state);
        }
        Ok(log)
    }

    /// Takes an empty log out of the table.
    pub(crate) fn close(&mut self, log: LogRef) -> LogState {
        let mut vacant = LogState::new(log.successor(), &unnamed(""), LogSeed::default());
        vacant.is_vacant = true;
        self.free.push(vacant.handle);
        let state = self.replace(vacant);
        self.by_id.remove(&state.id);
        self.ever_damaged.remove(&log);
        state
    }

    /// Puts `state` at the index of its handle, and returns what was there.
    fn replace(&mut self, mut state: LogState) -> LogState {
        let place = self.get_mut(state.handle);
        // Commit groups in memory still count the extents of the earlier log, and reads compare the number of cuts.
        state.recent = std::mem::take(&mut place.recent);
        state.recent.restart(state.tail);
        state.cuts = place.cuts.wrapping_add(1);
        std::mem::replace(place, state)
    }

    /// Adds a log that is known only by its id, because its name was lost. Its new extents carry no name.
    pub(crate) fn add_unnamed(&mut self, id: LogId, seed: LogSeed) -> LogRef {
        let name = unnamed(&format!("{:016x}", id.0));
        let log = LogRef(self.logs.len() as u32);
        self.by_id.insert(id, log);
        if seed.damage.is_some() {
            self.ever_damaged.insert(log);
        }
        self.logs.push(LogState {
            id,
            encoded_name: Box::default(),
            ..LogState::new(log, &name, seed)
        });
        log
    }

    /// Refuses the log's reads and appends.
    pub(crate) fn set_damage(&mut self, log: LogRef, damage: Arc<str>) {
        let state = &mut self.logs[log.index()];
        state.damage = Some(damage);
        self.ever_damaged.insert(state.handle);
    }

    pub(crate) fn ever_damaged(&self) -> &BTreeSet<LogRef> {
        &self.ever_damaged
    }

    /// The log with this id, if it is open.
    pub(crate) fn by_id(&self, id: LogId) -> Option<LogRef> {
        self.by_id.get(&id).copied()
    }

    pub(crate) fn get(&self, log: LogRef) -> &LogState {
        &self.logs[log.index()]
    }

    /// Prefetches the fields that change when one of the log's extents becomes durable.
    #[inline]
    pub(crate) fn prefetch(&self, log: LogRef) {
        if let Some(state) = self.logs.get(log.index()) {
            prefetch(&state.durable_tail);
            prefetch(&state.index);
            prefetch(&state.recent);
        }
    }

    /// Prefetches the fields that `ClosedGroup::place_extents` uses when it seals a commit group.
    #[inline]
    pub(crate) fn prefetch_sealed(&self, log: LogRef) {
        if let Some(state) = self.logs.get(log.index()) {
            prefetch(&state.last_sealed);
            prefetch(&state.id);
        }
    }

    /// Prefetches the slot for the log's next recent extent. Finding the slot reads `recent`, so call `prefetch` for
    /// the log some time before.
    #[inline]
    pub(crate) fn prefetch_recent(&self, log: LogRef) {
        if let Some(state) = self.logs.get(log.index()) {
            state.recent.prefetch_end();
        }
    }

    pub(crate) fn get_mut(&mut self, log: LogRef) -> &mut LogState {
        &mut self.logs[log.index()]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &LogState> {
        self.logs.iter().filter(|state| !state.is_vacant)
    }

    pub(crate) fn refs(&self) -> impl Iterator<Item = LogRef> + '_ {
        self.iter().map(|state| state.handle)
    }

    pub(crate) fn len(&self) -> usize {
        self.logs.len() - self.free.len()
    }
}

/// A name that no caller has, since it lacks a tenant.
fn unnamed(title: &str) -> LogName {
    LogName {
        kind: LogKind::Stream,
        tenant: String::new(),
        namespace: String::new(),
        name: title.to_owned(),
        shard: 0,
    }
}
