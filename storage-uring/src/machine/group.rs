//! Building one commit group in memory: extents and records, in the order they were appended.
//!
//! A segment's *ordinal* is its number among the segments used since the broker started. Opening a group fixes its
//! segment, by ordinal, and its position there, because an append must know its segment: a log's first extent in each
//! segment carries the log's name. Headers are filled in when the group is sealed, because only then are the segment's
//! sequence and the highest durable group known.

use std::ops::Range;
use std::sync::Arc;

use super::Completion;
use super::control::{Change, number_after};
use super::logs::{LogRef, LogState, LogTable, prefetch};
use super::recent::PREFETCH_AHEAD;
use crate::error::CommitError;
use crate::format::body;
use crate::format::crc::BodyCrc;
use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader, ExtentKind};
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader};
use crate::format::record::{self, Label};
use crate::format::{Place, align_up};
use crate::slab::{Draft, Region, SlabWriter};

/// Most record bytes in an extent of several records. Bounds what a read must skip to find an offset in an extent.
pub(crate) const EXTENT_SOFT_BYTES: u32 = 64 * 1024;

/// How far ahead of the write position the slab is prefetched.
const PREFETCH_BYTES: usize = 2048;

/// The metadata of one extent of a group, from which the extent's header is written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExtentMeta {
    pub log: LogRef,
    pub kind: ExtentKind,
    /// Byte position of the header in the group.
    pub at: u32,
    pub first_offset: u64,
    pub record_count: u32,
    pub records_len: u32,
    pub name_len: u16,
    pub generation: u64,
    pub time_us: u64,
    /// The latest append time among the extent's records; 0 if it has none.
    pub latest_time_us: u64,
    /// Number of events that the log has had, including this extent if it is one.
    pub changes: u32,
    /// The log's tail and generation before this extent, for undoing it.
    pub tail_before: u64,
    pub generation_before: u64,
    /// The extent's location on disk, and that of the log's previous record extent. Set when the group is sealed.
    pub place: Place,
    pub prev: Place,
}

impl ExtentMeta {
    #[inline]
    pub(crate) fn header(&self, state: &LogState) -> ExtentHeader {
        ExtentHeader {
            kind: self.kind,
            log_kind: state.kind,
            log: state.id,
            first_offset: self.first_offset,
            generation: self.generation,
            time_us: self.time_us,
            prev: self.prev,
            record_count: self.record_count,
            records_len: self.records_len,
            changes: self.changes,
            name_len: self.name_len,
        }
    }

    /// Bytes of header, name and records or body.
    pub(crate) fn total_len(&self) -> usize {
        EXTENT_HEADER_BYTES + usize::from(self.name_len) + self.records_len as usize
    }
}

/// The header fields that are known when an extent is started.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExtentStart {
    pub log: LogRef,
    pub kind: ExtentKind,
    pub first_offset: u64,
    pub generation: u64,
    pub time_us: u64,
}

/// An event that is not durable yet, and the log's earlier state, which an undo restores.
#[derive(Debug)]
pub(crate) struct PendingChange {
    pub change: Change,
    pub accepted_before: u64,
    pub base_before: u64,
    pub changes_before: u32,
    /// For a *place* event on a damaged log: the description of the damage, which an undo restores.
    pub damage_before: Option<Arc<str>>,
}

/// An append or event that gets a completion when its group is durable.
#[derive(Debug, Clone)]
pub(crate) struct Waiter {
    pub token: u64,
    pub log: LogRef,
    pub range: Range<u64>,
    /// Segment ordinal and position of the group that holds its first record; `None` if it has no records.
    pub first_group: Option<(u64, u64)>,
    /// Set if the append was undone while earlier ones were in flight. The error is held back to keep completions in
    /// order.
    pub refused: Option<CommitError>,
}

impl Waiter {
    /// Builds the completion. An error stored in `refused` takes precedence over `result`.
    #[inline]
    pub(crate) fn complete(self, result: Result<(), CommitError>) -> Completion {
        Completion {
            token: self.token,
            log: self.log,
            range: self.range,
            result: self.refused.map_or(result, Err),
        }
    }
}

/// A group's lists of extents, events and waiters. Their memory is reused for later groups.
#[derive(Debug, Default)]
pub(crate) struct GroupLists {
    pub extents: Vec<ExtentMeta>,
    /// One entry for each extent that is an event, in the same order.
    pub changes: Vec<PendingChange>,
    pub waiters: Vec<Waiter>,
}

/// The group that appends are currently copied into.
pub(crate) struct OpenGroup {
    pub ordinal: u64,
    pub position: u64,
    /// The most bytes in the group: limited by the room in its slab and segment, and by `commit_max_bytes`.
    pub capacity: usize,
    pub used: usize,
    pub records: u32,
    pub payload_bytes: u64,
    pub opened_us: u64,
    pub flags: u16,
    pub lists: GroupLists,
    /// The byte range in the group of the last record's label; empty if it has none. Consecutive records with equal
    /// labels share one copy, so the range may lie in an earlier record.
    label: Range<usize>,
}

#[derive(Clone, Copy)]
pub(crate) struct NewRecord<'a> {
    pub payload: &'a [u8],
    pub label: &'a [u8],
    /// The previous record belongs to the same append and has the same label.
    pub has_same_label: bool,
}

impl NewRecord<'_> {
    /// The most bytes that the encoded record takes.
    pub(crate) fn len(&self) -> usize {
        record::RECORD_HEADER_BYTES + self.label.len() + self.payload.len()
    }
}

/// A group that takes no more appends and has no headers yet.
pub(crate) struct ClosedGroup {
    pub ordinal: u64,
    pub position: u64,
    pub used: usize,
    pub records: u32,
    pub payload_bytes: u64,
    pub flags: u16,
    pub draft: Draft,
    pub lists: GroupLists,
}

impl OpenGroup {
    pub(crate) fn new(
        ordinal: u64,
        position: u64,
        capacity: usize,
        opened_us: u64,
        lists: GroupLists,
    ) -> Self {
        Self {
            ordinal,
            position,
            capacity,
            used: GROUP_HEADER_BYTES,
            records: 0,
            payload_bytes: 0,
            opened_us,
            flags: 0,
            lists,
            label: 0..0,
        }
    }

    /// The bytes by which the group grows if `log` appends a record. `record_len` includes the record's header.
    pub(crate) fn cost(
        &self,
        logs: &LogTable,
        log: LogRef,
        generation: u64,
        record_len: usize,
    ) -> usize {
        if self.continues(log, generation, record_len) {
            return record_len;
        }
        EXTENT_HEADER_BYTES + self.name_len(logs, log) + record_len
    }

    fn name_len(&self, logs: &LogTable, log: LogRef) -> usize {
        let state = logs.get(log);
        if state.named_in == self.ordinal {
            0
        } else {
            state.encoded_name.len()
        }
    }

    fn continues(&self, log: LogRef, generation: u64, record_len: usize) -> bool {
        self.lists.extents.last().is_some_and(|last| {
            last.log == log
                && last.kind == ExtentKind::Records
                && last.generation == generation
                && last.records_len as usize + record_len <= EXTENT_SOFT_BYTES as usize
        })
    }

    /// Starts an extent, and includes the log's name if this segment does not have it yet.
    #[inline]
    pub(crate) fn start_extent(
        &mut self,
        bytes: &mut [u8],
        logs: &mut LogTable,
        start: ExtentStart,
    ) {
        let name_len = self.name_len(logs, start.log);
        let state = logs.get_mut(start.log);
        let at = self.used;
        let name_at = at + EXTENT_HEADER_BYTES;
        if name_len > 0 {
            bytes[name_at..name_at + name_len].copy_from_slice(&state.encoded_name);
            state.named_in = self.ordinal;
        }
        self.lists.extents.push(ExtentMeta {
            log: start.log,
            kind: start.kind,
            at: at as u32,
            first_offset: start.first_offset,
            record_count: 0,
            records_len: 0,
            name_len: name_len as u16,
            generation: start.generation,
            time_us: start.time_us,
            latest_time_us: 0,
            changes: state.changes,
            tail_before: state.tail,
            generation_before: state.generation,
            place: Place::NONE,
            prev: Place::NONE,
        });
        state.generation = state.generation.max(start.generation);
        self.used = name_at + name_len;
    }

    /// Copies one event into the group. The caller has checked that it fits.
    pub(crate) fn push_change(
        &mut self,
        bytes: &mut [u8],
        logs: &mut LogTable,
        log: LogRef,
        time_us: u64,
        change: Change,
    ) {
        let state = logs.get_mut(log);
        let (accepted_before, base_before) = (state.accepted, state.queued_base);
        let changes_before = state.changes;
        state.accepted = change
            .accepts()
            .map_or(state.accepted, |g| g.max(state.accepted));
        state.queued_base = change.new_base().unwrap_or(state.queued_base);
        state.changes = number_after(state.changes);
        if let Some(offset) = change.cuts_from() {
            state.on_cut_queued(offset);
        }
        let start = ExtentStart {
            log,
            kind: change.kind(),
            first_offset: change.offset(state.tail),
            generation: change.accepts().unwrap_or(state.generation),
            time_us,
        };
        self.start_extent(bytes, logs, start);
        let state = logs.get_mut(log);
        state.tail = change.new_tail().unwrap_or(state.tail);
        let body_len = change.body_len();
        change.encode_body(&mut bytes[self.used..self.used + body_len], state.id);
        self.used += body_len;
        if let Some(extent) = self.lists.extents.last_mut() {
            extent.records_len = body_len as u32;
        }
        self.lists.changes.push(PendingChange {
            change,
            accepted_before,
            base_before,
            changes_before,
            damage_before: None,
        });
    }

    /// Adds a state extent with the body `content`. The caller has checked that it fits.
    pub(crate) fn push_state(
        &mut self,
        bytes: &mut [u8],
        logs: &mut LogTable,
        log: LogRef,
        time_us: u64,
        content: &[u8],
    ) {
        let state = logs.get(log);
        let start = ExtentStart {
            log,
            kind: ExtentKind::State,
            first_offset: state.tail,
            // The header repeats the accepted generation, so that it survives damage to the body.
            generation: state.generation.max(state.accepted),
            time_us,
        };
        let (id, tail) = (state.id, state.tail);
        self.start_extent(bytes, logs, start);
        let body_len = content.len() + body::CRC_BYTES;
        let out = &mut bytes[self.used..self.used + body_len];
        out[..content.len()].copy_from_slice(content);
        body::seal(out, id, tail);
        self.used += body_len;
        if let Some(extent) = self.lists.extents.last_mut() {
            extent.records_len = body_len as u32;
        }
    }

    /// Copies one record into the group. The caller has checked that it fits.
    #[inline]
    pub(crate) fn push_record(
        &mut self,
        bytes: &mut [u8],
        logs: &mut LogTable,
        log: LogRef,
        generation: u64,
        time_us: u64,
        new: NewRecord<'_>,
    ) {
        let (payload, record_len) = (new.payload, new.len());
        let offset = logs.get(log).tail;
        if !self.continues(log, generation, record_len) {
            let kind = ExtentKind::Records;
            let start = ExtentStart {
                log,
                kind,
                first_offset: offset,
                generation,
                time_us,
            };
            self.start_extent(bytes, logs, start);
            self.label = 0..0;
        }
        let label_at = self.used + record::RECORD_HEADER_BYTES;
        let is_stored = || new.has_same_label || bytes[self.label.clone()] == *new.label;
        let label = if new.label.is_empty() {
            self.label = 0..0;
            Label::None
        } else if !self.label.is_empty() && is_stored() {
            // The distance back to the shared label fits a u16: both records are in one extent of at most
            // `EXTENT_SOFT_BYTES`.
            Label::Shared((label_at - self.label.start) as u16)
        } else {
            self.label = label_at..label_at + new.label.len();
            Label::Own(new.label)
        };
        let state = logs.get_mut(log);
        let Some(extent) = self.lists.extents.last_mut() else {
            return;
        };
        let delta = u32::try_from(time_us.saturating_sub(extent.time_us)).unwrap_or(u32::MAX);
        // The slab's next bytes are not in the CPU cache. Prefetch them while this record's checksum is computed.
        let ahead = bytes.as_ptr().wrapping_add(self.used + PREFETCH_BYTES);
        for line in 0..(EXTENT_HEADER_BYTES + record_len)
            .min(PREFETCH_BYTES)
            .div_ceil(64)
        {
            prefetch(ahead.wrapping_add(64 * line));
        }
        let out = &mut bytes[self.used..];
        let record_len = record::encode_labelled(out, state.id, offset, delta, label, payload);
        self.used += record_len;
        extent.latest_time_us = extent.latest_time_us.max(time_us);
        extent.record_count += 1;
        extent.records_len += record_len as u32;
        self.records += 1;
        self.payload_bytes += payload.len() as u64;
        state.tail += 1;
    }

    /// Ends the group and splits its bytes off the slab.
    pub(crate) fn close(self, writer: &mut SlabWriter) -> ClosedGroup {
        let padded = align_up(self.used as u64) as usize;
        writer.tail()[self.used..padded].fill(0);
        ClosedGroup {
            ordinal: self.ordinal,
            position: self.position,
            used: self.used,
            records: self.records,
            payload_bytes: self.payload_bytes,
            flags: self.flags,
            draft: writer.split(padded),
            lists: self.lists,
        }
    }
}

impl ClosedGroup {
    /// Bytes the group takes on disk.
    pub(crate) fn total_len(&self) -> u64 {
        self.draft.len() as u64
    }

    /// Sets each extent's `place` and `prev`, and writes the extent headers. Returns the group's body checksum.
    pub(crate) fn place_extents(&mut self, logs: &mut LogTable, core: u16, segment: u64) -> u32 {
        let mut crc = BodyCrc::new(GROUP_HEADER_BYTES);
        let position = self.position;
        let bytes = self.draft.bytes_mut();
        let extents = &mut self.lists.extents;
        for at in 0..extents.len() {
            if let Some(later) = extents.get(at + PREFETCH_AHEAD) {
                logs.prefetch_sealed(later.log);
                prefetch(&bytes[later.at as usize]);
                prefetch(&bytes[later.at as usize + EXTENT_HEADER_BYTES - 1]);
            }
            let extent = &mut extents[at];
            let state = logs.get_mut(extent.log);
            let is_patch = extent.prev == Place::PATCH;
            if !is_patch {
                extent.prev = state.last_sealed;
            }
            let place = Place::new(core, segment, (position + u64::from(extent.at)) as u32);
            extent.place = place;
            match extent.kind {
                ExtentKind::Records if is_patch => {}
                ExtentKind::Records => state.last_sealed = place,
                ExtentKind::Place => state.last_sealed = Place::NONE,
                ExtentKind::Truncate
                | ExtentKind::Base
                | ExtentKind::Accept
                | ExtentKind::Begin
                | ExtentKind::State => {}
            }
            let header = extent.header(state);
            let at = extent.at as usize;
            header.encode(&mut bytes[at..]);
            if extent.kind == ExtentKind::Records {
                let offsets = header.first_offset..header.end_offset();
                crc.on_records(
                    &bytes[..at + header.total_len()],
                    at + header.records_at(),
                    header.log,
                    offsets,
                );
            }
        }
        crc.finish(&bytes[..self.used])
    }
}

/// A commit group in flight: sealed, and handed to the device.
pub(crate) struct Flight {
    /// Identifies this group. Never reused, unlike the group number, which is assigned again after an undo.
    pub serial: u64,
    pub group: u64,
    pub segment: u64,
    /// Ordinal of the segment.
    pub ordinal: u64,
    pub position: u64,
    pub region: Region,
    pub header: GroupHeader,
    pub payload_bytes: u64,
    pub parts_left: u32,
    pub zero_writes: u32,
    pub started_us: u64,
    pub durable: bool,
    pub lists: GroupLists,
}
