//! Scans the commit groups of one core directory, and judges each *bad* (missing or invalid) one: torn tail or damage.
//!
//! The rules (also in `docs/internals/storage.md`):
//! - A bad last group that looks unfinished (cut short, or with unwritten sectors) is cut off; so are trailing bytes
//!   that never were a group. A complete last group that does not match its checksum may have been acknowledged, and is
//!   damage.
//! - A bad group with signs of an unfinished write is cut off together with the groups after it, if none of them
//!   vouches for it (records it as durable) and their numbers exceed its own by at most `SURVIVORS_MAX`.
//! - Everything else is damage: the logs in it are refused, and the scan continues after it.
//!
//! The scan only reads. Cuts are reported, not carried out, and depend only on the bytes, so every start comes to the
//! same verdict.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;

use super::accepted::Places;
use super::chain::{self, Segment, SegmentInput};
use super::events::{Chapters, UnknownLoss};
use super::lost::Start;
use super::progress::RecoveryProgress;
use super::running::FreedSince;
use super::verdict::Verdict;
use crate::end_marker::EndMarker;
use crate::error::StorageError;
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::freed::FreedRuns;
use crate::format::group::{GROUP_FLAG_CLOSE, GROUP_HEADER_BYTES, GroupHeader};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{DataUuid, Place};
use crate::name::{LogId, LogName};
use crate::rewrite::RewrittenMap;
use crate::segment_index::SegmentIndex;
use crate::usage::{GroupUse, SegmentTable, UseSlot};

/// Most groups that can follow a torn one on disk: the largest number of commits in flight, less one.
pub(crate) const SURVIVORS_MAX: usize = 3;

/// A torn tail: an unfinished write that recovery cuts off the core log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Cut {
    /// Core directory.
    pub core: u16,
    /// The segment's file.
    pub file: PathBuf,
    /// The segment's sequence.
    pub segment: u64,
    /// The byte position in the segment at which the core log ends.
    pub position: u64,
    /// Bytes after that position that were dropped.
    pub dropped_bytes: u64,
    /// The logs that had extents in the dropped bytes, as far as those bytes are readable.
    pub logs: Vec<String>,
    /// Why the bytes were dropped.
    pub reason: &'static str,
}

/// Damage that an unfinished write does not explain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Damage {
    /// Core directory.
    pub core: u16,
    /// The damaged file.
    pub file: PathBuf,
    /// Position of the damaged group.
    pub position: u64,
    /// Logs known to be affected; empty when unknown.
    pub logs: Vec<String>,
    /// What is wrong.
    pub reason: String,
}

/// Totals of the scan of one core directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct ScanCounts {
    /// Segments that are part of the core log.
    pub segments: u64,
    /// Groups read.
    pub groups: u64,
    /// Records in the groups read.
    pub records: u64,
    /// Bytes of the groups read.
    pub bytes: u64,
}

/// What one core directory holds.
#[derive(Default)]
pub(crate) struct CoreScan {
    pub core: u16,
    pub chapters: Chapters,
    pub losses: Vec<UnknownLoss>,
    pub cuts: Vec<Cut>,
    pub damages: Vec<Damage>,
    /// The locations of all damage, including damage whose data an operator has accepted as lost.
    pub places: Places,
    /// New segments get this sequence number or a higher one, because the end marker records the lower ones as used.
    pub first_unused: u64,
    /// The segment, if any, that is cut exactly where the link of a later segment's first group points. Recovery also
    /// removes that later segment, but must cut first: only the link shows that the bytes after the cut are not part of
    /// the log.
    pub linked_cut: Option<u64>,
    /// A group that is known to have been durable is missing from the end of the core log. If a broker is running, this
    /// may be a false alarm: the group may have been written after the directory was listed.
    pub lost_end: bool,
    /// Damage was found, so nothing is cut off the core log: later recoveries need the groups after the damage to tell
    /// it from a torn tail.
    pub keeps_tail: bool,
    pub counts: ScanCounts,
    /// Where the core log ends: segment and position.
    pub end: (u64, u64),
    pub next_group: u64,
    /// Whether the last group is the closing group of an orderly stop.
    pub orderly_stop: bool,
    pub live: Vec<u64>,
    /// The segments of the core log that are shorter than they were created, although no recovery has truncated them.
    pub shortened: Vec<u64>,
    pub dead: Vec<u64>,
    /// Segments that are not part of the core log, because the link of a later segment's first group skips them.
    pub skipped: Vec<u64>,
    /// Segments recorded as freed whose files a crash left behind.
    pub given_back: Vec<u64>,
    pub unused: Vec<u64>,
    /// The `unused` segments (those that never held a group) whose header is unreadable, so that they may not belong to
    /// this directory.
    pub unknown: Vec<u64>,
    pub strays: Vec<(u64, &'static str)>,
    /// The core log's newest segment, and the position from which on it is unwritten.
    pub trim: Option<(u64, u64)>,
    /// Number of cores in each boot epoch that created a segment of this core log.
    pub core_counts: Vec<(u64, u16)>,
    /// The boot epoch in which each segment of the core log was written, if its header is readable.
    pub epochs: HashMap<u64, u64>,
    /// For each segment, how many bytes of records and events it holds of each log.
    pub uses: SegmentTable,
    /// Segment of the newest state extent of each log.
    pub restated: HashMap<LogId, u64>,
    pub freed: FreedRuns,
    /// Each rewritten segment's map from original to new positions.
    pub maps: HashMap<u64, Arc<RewrittenMap>>,
    /// Segments that were recovered from their index files, without reading their groups.
    pub indexed: BTreeSet<u64>,
}

impl CoreScan {
    pub(super) fn mark_dead<'a>(&mut self, segments: impl Iterator<Item = &'a Segment>) {
        let dead = Vec::from_iter(segments.map(|segment| segment.seq));
        self.live.retain(|seq| !dead.contains(seq));
        self.dead.extend(dead);
    }
}

/// How a scan is done.
#[derive(Clone, Copy)]
pub(crate) struct ScanOptions<'a> {
    /// A broker may be writing during the scan, so a bad group is reread before it is judged.
    pub in_use: bool,
    /// The boot epoch, end marker and other metadata that earlier runs of the broker stored.
    pub since: Since<'a>,
    /// Receives the scan's progress.
    pub progress: &'a RecoveryProgress,
}

/// The metadata that earlier runs of the broker stored outside the segment files.
#[derive(Clone, Copy, Default)]
pub(crate) struct Since<'a> {
    /// Boot epoch of the broker's last run. No recovery has yet cut torn tails or trailing zeros off that run's
    /// segments, so they must have their full length.
    pub epoch: u64,
    /// Segments that an earlier recovery found shortened by damage.
    pub shortened: Option<&'a BTreeSet<u64>>,
    /// The end marker: what the last run is known to have written.
    pub marker: Option<EndMarker>,
    /// The locations of damage whose data an operator has accepted as lost.
    pub accepted: Option<&'a Places>,
    /// Every log has a state extent after this commit group.
    pub restated: Option<u64>,
    /// Loads segment indexes. With `None`, every segment is read.
    pub indexes: Option<Indexes<'a>>,
    /// The segments that a running broker has freed since they were listed.
    pub freed_since: Option<&'a FreedSince>,
}

/// Finds the index of a segment by core directory and sequence.
pub(crate) type Indexes<'a> = &'a (dyn Fn(u16, u64) -> Option<SegmentIndex> + Sync);

impl Since<'_> {
    /// A value with the last run's boot epoch and no other metadata.
    pub(crate) fn epoch(epoch: u64) -> Self {
        Self {
            epoch,
            ..Self::default()
        }
    }

    /// Whether no recovery can have shortened segment `seq` of boot epoch `epoch`, so that a short file is damage.
    pub(crate) fn is_untouched(&self, seq: u64, epoch: u64) -> bool {
        epoch >= self.epoch || self.shortened.is_some_and(|it| it.contains(&seq))
    }
}

pub(crate) struct Scanner<'a> {
    pub(super) options: ScanOptions<'a>,
    pub(super) uuid: DataUuid,
    pub(super) segments: Vec<Segment>,
    pub(super) out: CoreScan,
    /// The number that the next group must have; `None` if any number is accepted.
    pub(super) expected: Option<u64>,
    /// After damage: the index in `segments` of the segment in which the next valid group, `expected`, was found.
    pub(super) resumes_at: usize,
    pub(super) epoch: u64,
    /// Highest group that the end marker or a rewritten segment proves was durable.
    pub(super) vouched: u64,
    /// The number of the first lost group, if segments are missing and the segment after them has no readable link.
    pub(super) missing_at: Option<u64>,
    /// A running broker has freed the last listed segment, so the core log goes on beyond the listing.
    pub(super) is_end_freed: bool,
}

pub(crate) fn scan_core(
    uuid: &DataUuid,
    core: u16,
    inputs: Vec<SegmentInput>,
    mut freed: FreedRuns,
    options: ScanOptions<'_>,
) -> Result<CoreScan, StorageError> {
    let chain = chain::link(uuid, core, inputs, &mut freed, options.since)?;
    let (live, unknown) = (chain.live, chain.unknown);
    let marker = options.since.marker.unwrap_or_default();
    let blank = chain.unused.iter().filter(|seq| !unknown.contains(seq));
    let present = live
        .iter()
        .map(|segment| &segment.seq)
        .chain(&chain.skipped)
        .chain(blank)
        .copied()
        .collect();
    let out = CoreScan {
        core,
        first_unused: marker.next_segment,
        next_group: 1,
        live: live.iter().map(|segment| segment.seq).collect(),
        shortened: chain::shortened(&live),
        skipped: chain.skipped,
        given_back: chain.given_back,
        unused: chain.unused,
        unknown,
        strays: chain.strays,
        freed,
        ..CoreScan::default()
    };
    // A segment that was rewritten after the listing may vouch for groups that lie beyond it.
    let as_listed = live.iter().filter(|segment| !segment.is_replaced);
    let vouched = as_listed
        .filter_map(|segment| segment.rewritten)
        .map(|whole| whole.durable_group)
        .chain(options.since.restated)
        .fold(marker.durable_group, u64::max);
    let mut scanner = Scanner {
        options,
        uuid: *uuid,
        segments: live,
        out,
        expected: None,
        resumes_at: 0,
        epoch: 0,
        vouched,
        missing_at: None,
        is_end_freed: false,
    };
    let newest_freed = scanner.out.freed.newest();
    scanner.is_end_freed =
        scanner.out.live.last() < Some(&newest_freed) && scanner.was_freed_meanwhile(newest_freed);
    let mut starts = Vec::new();
    let mut at = 0;
    while at < scanner.segments.len() {
        let is_freed = options.in_use && !scanner.open_current(at)?;
        starts.push(Start {
            link: scanner.out.end,
            group: scanner.out.next_group,
        });
        let goes_on = match scanner.segments[at].rewritten {
            _ if is_freed => {
                scanner.enter(at);
                scanner.skip_freed(at);
                true
            }
            Some(whole) => scanner.scan_rewritten(at, &whole),
            None => scanner.scan_segment(at)?,
        };
        let segment = &mut scanner.segments[at];
        segment.window.release();
        options.progress.on_segment(segment.len);
        if !goes_on {
            scanner.out.mark_dead(scanner.segments[at + 1..].iter());
            break;
        }
        at += 1;
    }
    for segment in &mut scanner.segments {
        segment.window.check(&segment.file)?;
    }
    if !scanner.is_end_freed {
        scanner.check_end(&present);
    }
    scanner.note_births();
    scanner.bridge_damage(&starts);
    scanner.out.uses.is_damage_accepted = scanner.out.damages.is_empty();
    let cuts = scanner.out.cuts.iter();
    let shortened = cuts.map(|cut| (cut.segment, cut.position));
    for (seq, bytes) in shortened.chain(scanner.out.trim) {
        scanner.out.uses.set_file_bytes(seq, bytes);
    }
    Ok(scanner.out)
}

impl Scanner<'_> {
    /// Scans one segment. Returns false if the core log ends in it, so that later segments are dropped.
    fn scan_segment(&mut self, at: usize) -> Result<bool, StorageError> {
        self.enter(at);
        if self.take_indexed(at).is_some() {
            return Ok(true);
        }
        let mut position = SEGMENT_HEADER_BYTES;
        let mut looked_again_at = 0;
        let mut is_end_reported = false;
        loop {
            let segment = &mut self.segments[at];
            let lost_end = segment.lost_end(position).filter(|_| !is_end_reported);
            if let Some(reason) = lost_end.filter(|_| position >= segment.len) {
                // Report the short file now: if this is the oldest segment, no earlier group may exist to reveal the
                // loss as a gap in the group numbers.
                self.out.keeps_tail = true;
                position = self.damaged(at, position, None, reason)?;
                is_end_reported = true;
                continue;
            }
            if segment.limit.is_some_and(|limit| position >= limit) || position >= segment.len {
                // The core log never ends in a segment without a group; recovery removes such a segment if it is the
                // last.
                if position > SEGMENT_HEADER_BYTES {
                    let end = position.min(segment.limit.unwrap_or(position));
                    self.out.end = (segment.seq, end);
                }
                return Ok(true);
            }
            let header = self.header_at(at, position)?;
            if let Some(header) = header {
                let group = self.segments[at]
                    .window
                    .get(position, header.total_len as usize);
                if header.body_matches(group) {
                    // The group is valid even if the file ends inside the group's padding.
                    self.take_group(at, position, &header);
                    position += header.total_len;
                    continue;
                }
            }
            // The file may have been reused while it was read.
            if self.was_freed_meanwhile(self.segments[at].seq) {
                self.skip_freed(at);
                return Ok(true);
            }
            let verdict = self.judge(at, position, header.as_ref())?;
            let is_fault = matches!(verdict, Verdict::Cut(_) | Verdict::Damaged(_));
            if self.options.in_use && is_fault && looked_again_at != position {
                // Reread once: a running broker may have finished this group between our reads of it and of later
                // groups.
                looked_again_at = position;
                for segment in &mut self.segments[at..] {
                    segment.window.drop_buffer();
                }
                continue;
            }
            match self.with_what_is_lost(at, verdict) {
                Verdict::SegmentEnd => return Ok(true),
                Verdict::End => {
                    self.trim(at, position);
                    return Ok(false);
                }
                Verdict::Cut(reason) => {
                    self.cut(at, position, header.as_ref(), reason);
                    return Ok(false);
                }
                Verdict::Damaged(reason) => {
                    self.out.keeps_tail = true;
                    position = self.damaged(at, position, header.as_ref(), reason)?;
                    // If this damage extends to the end of the file, do not also report that the file is too short.
                    is_end_reported = header.is_none() && position >= self.segments[at].len;
                }
            }
        }
    }

    /// An upper bound on the number of the bad group that the scan has reached in `segments[at]`; `None` if no number
    /// is expected.
    pub(super) fn missing_group(&self, at: usize) -> Option<u64> {
        Some(
            self.expected?
                .saturating_sub(u64::from(at < self.resumes_at)),
        )
    }

    /// Turns a verdict that ends the core log into damage if this or a later segment's file is damaged, a later link is
    /// damaged, or later segments are missing. No torn write explains those.
    fn with_what_is_lost(&self, at: usize, verdict: Verdict) -> Verdict {
        let is_end = matches!(verdict, Verdict::End | Verdict::Cut(_));
        match self.segments[at].fault {
            Some(fault) if is_end || matches!(verdict, Verdict::SegmentEnd) => {
                return Verdict::Damaged(fault);
            }
            _ => {}
        }
        let behind = &self.segments[at + 1..];
        if is_end
            && behind
                .iter()
                .any(|it| it.has_damaged_link || it.fault.is_some())
        {
            return Verdict::Damaged(
                "a group is not readable, nor is the next segment's link, which would show whether it was undone",
            );
        }
        if is_end && behind.iter().any(Segment::is_behind_hole) {
            return Verdict::Damaged("a group is not readable, and later segments are missing");
        }
        verdict
    }

    /// Notes that the segment is unwritten from `position` on, so that recovery shortens it and frees the space.
    pub(super) fn trim(&mut self, at: usize, position: u64) {
        let segment = &self.segments[at];
        // Later starts need the trailer of a damaged segment to reach the same verdict.
        let mut damage = self
            .out
            .places
            .range((segment.seq, 1)..(segment.seq + 1, 0));
        let needs_trailer = segment.window.len() > segment.len && damage.next().is_some();
        if segment.len > position && segment.rewritten.is_none() && !needs_trailer {
            self.out.trim = Some((segment.seq, position));
        }
    }

    /// Notes the boot epoch and core count in the header of each segment of the core log. Segments that a cut drops are
    /// ignored: the next start will not see them, and must reach the same verdict.
    fn note_births(&mut self) {
        let out = &mut self.out;
        out.counts.segments = out.live.len() as u64;
        for segment in &self.segments {
            let is_live = out.live.binary_search(&segment.seq).is_ok();
            if let Some((epoch, cores)) = segment.born.filter(|_| is_live) {
                // A core count of 0 means that the segment was written by an offline command, or in a directory left
                // over from a run with more cores.
                out.core_counts
                    .extend((cores > 0).then_some((epoch, cores)));
                out.epochs.insert(segment.seq, epoch);
            }
        }
    }

    /// Sets the group number that the segment at `at` must begin with, and reports any gap before it.
    pub(super) fn enter(&mut self, at: usize) {
        let (first, link) = (self.segments[at].first_group(), self.segments[at].link());
        if link == Some((0, 0)) && first > Some(1) {
            self.report_gap(at, "all groups before this segment are missing", self.epoch);
        }
        let is_linked = link == Some(self.out.end);
        let lost = self.expected.filter(|it| is_linked || *it <= self.vouched);
        if let Some(first) = first.filter(|first| lost.is_some_and(|lost| *first > lost))
            && !self.segments[at].after_gap
            && self.segments[at].freed_before.is_none()
        {
            // The group numbers jump here because an earlier recovery found groups lost from the core log's end,
            // and did not reuse their numbers.
            let reason = "durable groups before this segment are missing";
            self.report_gap(at, reason, self.epoch);
            // Keep the previous segment from being freed: a later recovery needs its end to see that only these
            // groups are missing.
            if let Some(before) = at.checked_sub(1) {
                self.out.uses.mark_damaged(self.segments[before].seq);
            }
            self.expected = Some(first);
        }
        let segment = &self.segments[at];
        let (missing, freed) = (segment.missing_before, segment.freed_before);
        if segment.after_gap {
            self.expected = freed
                .map(|(_, last)| last.saturating_add(1))
                .filter(|_| !missing);
        } else if let Some((_, last)) = freed.filter(|(first, last)| {
            self.expected
                .is_some_and(|group| (*first..=*last).contains(&group))
        }) {
            // The numbers overlap if no group was left in a damaged segment that has been freed.
            self.expected = Some(last.saturating_add(1));
        } else if let Some((_, last)) =
            freed.filter(|(first, _)| self.expected.is_some_and(|group| group < *first))
        {
            // The jump in the numbers lies before segments that have been freed since.
            self.report_gap(
                at,
                "durable groups before this segment are missing",
                self.epoch,
            );
            self.expected = Some(last.saturating_add(1));
        }
        if missing {
            self.report_missing_segments(at);
        }
    }

    /// The group header at `position`, if it is valid, has the expected number, and is from no earlier boot epoch.
    fn header_at(&mut self, at: usize, position: u64) -> Result<Option<GroupHeader>, StorageError> {
        let core = self.out.core;
        let segment = &mut self.segments[at];
        let (seq, file) = (segment.seq, segment.file.clone());
        let bytes = segment.window.written(position, GROUP_HEADER_BYTES);
        let header = chain::live_header(&self.uuid, core, seq, &file, bytes)?;
        Ok(header.filter(|header| {
            self.expected
                .is_none_or(|expected| header.group == expected)
                && header.boot_epoch >= self.epoch
        }))
    }

    fn take_group(&mut self, at: usize, position: u64, header: &GroupHeader) {
        let core = self.out.core;
        let segment = &mut self.segments[at];
        let seq = segment.seq;
        let group = GroupUse::of(position, header, segment.len);
        self.out.uses.on_group(seq, &group);
        let group = segment.window.get(position, header.used_len as usize);
        let mut extent_at = GROUP_HEADER_BYTES;
        let mut unreadable = false;
        let mut unread_events = Vec::new();
        for _ in 0..header.extents {
            let Ok(extent) = ExtentHeader::decode(&group[extent_at.min(group.len())..]) else {
                unreadable = true;
                break;
            };
            let place = Place::new(core, seq, (position + extent_at as u64) as u32);
            note_name(&mut self.out.chapters, &extent, &group[extent_at..]);
            note_use(&mut self.out, &extent, seq);
            let bytes = &group[extent_at..];
            let chapters = &mut self.out.chapters;
            if !chapters.on_extent(header.boot_epoch, &extent, place, bytes) {
                note_log(chapters, extent.log, None, &mut unread_events);
            }
            extent_at += extent.total_len();
        }
        self.note_group(seq, position, header);
        if unreadable {
            let reason = "a group with a matching checksum holds an extent that cannot be read";
            self.report_damage(
                at,
                position,
                reason,
                header.boot_epoch,
                Some(header.group + 1),
            );
        }
        if !unread_events.is_empty() {
            // The event was written in a form that this build does not understand.
            let reason = "a group with a matching checksum holds an event that cannot be read";
            self.report_known_damage(at, position, unread_events, reason, true);
        }
    }

    /// Reports missing segments before the one at `at`. A log with records in later segments shows any loss as a gap in
    /// its offsets. Any other log may have lost its newest records.
    fn report_missing_segments(&mut self, at: usize) {
        let segment = &self.segments[at];
        let epoch = segment.born.map_or(self.epoch, |(epoch, _)| epoch);
        let reason = "the segments before this one are missing";
        if segment.is_behind_hole() {
            self.missing_at = Some(self.out.next_group);
            // Keep the previous segment from being freed: a later recovery needs its end to see where the gap begins.
            if let Some(before) = at.checked_sub(1) {
                self.out.uses.mark_damaged(self.segments[before].seq);
            }
        }
        self.report_gap(at, reason, epoch);
    }

    pub(super) fn note_group(&mut self, seq: u64, position: u64, header: &GroupHeader) {
        self.epoch = header.boot_epoch;
        self.expected = Some(header.group + 1);
        self.out.next_group = header.group + 1;
        self.out.orderly_stop = header.flags & GROUP_FLAG_CLOSE != 0;
        self.out.end = (seq, position + header.total_len);
        self.out.counts.groups += 1;
        self.out.counts.records += u64::from(header.records);
        self.out.counts.bytes += header.total_len;
    }
}

/// Records an extent in the table of what each segment holds of each log.
pub(super) fn note_use(out: &mut CoreScan, extent: &ExtentHeader, seq: u64) {
    let (uses, mut slot) = (&mut out.uses, UseSlot::default());
    if extent.kind == ExtentKind::Records {
        if extent.prev == Place::PATCH {
            return uses.on_patch(extent.log, extent.end_offset());
        }
        let bytes = u64::from(extent.records_len);
        return uses.on_records(extent.log, &mut slot, extent.end_offset(), bytes);
    }
    uses.on_event(extent.log, &mut slot, extent.total_len());
    match extent.kind {
        ExtentKind::State => _ = out.restated.insert(extent.log, seq),
        ExtentKind::Truncate => _ = uses.on_truncate(extent.log, extent.first_offset),
        ExtentKind::Place => uses.on_place(extent.log),
        ExtentKind::Records | ExtentKind::Base | ExtentKind::Accept | ExtentKind::Begin => {}
    }
}

pub(super) fn note_name(chapters: &mut Chapters, extent: &ExtentHeader, bytes: &[u8]) {
    if extent.name_len > 0
        && !chapters.names.contains_key(&extent.log)
        && let Some(name) = extent.name(bytes)
    {
        chapters.names.insert(extent.log, name);
    }
}

pub(super) fn note_log(
    chapters: &Chapters,
    log: LogId,
    name: Option<LogName>,
    logs: &mut Vec<String>,
) {
    let text = log.title(name.as_ref().or(chapters.names.get(&log)));
    if !logs.contains(&text) {
        logs.push(text);
    }
}
