//! Which segments of a core directory are part of the core log (*live*), and where each of them ends.
//!
//! The first commit group of a segment records where the log ended before it: its *link*. Following the links back from
//! the newest segment keeps out every torn tail that an earlier recovery cut off: bytes that a link skips are not part
//! of the log.

use std::collections::HashMap;

use super::generations::corrected;
use super::running::FreedSince;
use super::scan::Since;
use super::source::{SegmentSource, Window};
use crate::error::StorageError;
use crate::format::freed::FreedRuns;
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader, resembles_header};
use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader, Rewritten};
use crate::format::segment::{SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::format::{ALIGN, DataUuid, HeaderFault, is_zero};

/// A segment to scan.
pub(crate) struct SegmentInput {
    /// The segment's sequence number, from its file name.
    pub seq: u64,
    /// The file's path, for messages.
    pub file: std::path::PathBuf,
    /// The file's content.
    pub source: Box<dyn SegmentSource>,
}

pub(crate) struct Segment {
    pub seq: u64,
    pub file: std::path::PathBuf,
    pub window: Window,
    /// Boot epoch and core count of the *run* (broker process) that created the segment and wrote all its groups.
    pub born: Option<(u64, u16)>,
    /// Header of the first group, which holds the link, if it is readable.
    pub first: Option<GroupHeader>,
    /// The raw header of the first group or frame, valid or not. A segment index is used only if it stores the same
    /// bytes.
    pub first_header: Vec<u8>,
    /// The first group's header is present but damaged in a way that no torn write explains.
    pub has_damaged_link: bool,
    /// For a rewritten segment: the original file's link, range of commit groups and end position.
    pub rewritten: Option<Rewritten>,
    /// A running broker has rewritten the segment since it was listed.
    pub is_replaced: bool,
    /// The file's length without any trailer; groups can start only before this position.
    pub len: u64,
    /// The position at which the log ends in this segment, according to a later segment's link.
    pub limit: Option<u64>,
    /// First and last group of the freed segments between the previous live segment and this one.
    pub freed_before: Option<(u64, u64)>,
    /// Group numbers may jump at the start of this segment, because its predecessor is missing.
    pub after_gap: bool,
    /// Segments between the previous live one and this one are gone, but not in the stored list of freed segments.
    pub missing_before: bool,
    /// Why the file itself is damaged, if it is. Data missing from it then counts as lost, not as a torn tail.
    pub fault: Option<&'static str>,
    /// The run that created this segment created earlier ones that are neither present nor recorded as freed.
    hole_before: bool,
}

/// Values of `Segment::fault`: states of a file that only damage explains.
const SHORTENED: &str = "the file is shorter than when it was created";
const MISNAMED: &str = "the file is another segment of this data directory";

impl Segment {
    /// The segment and position at which the core log ended before this segment; `None` if the link is unreadable.
    pub(super) fn link(&self) -> Option<(u64, u64)> {
        let rewritten = self.rewritten.map(|whole| whole.link);
        rewritten.or_else(|| self.first.as_ref().map(GroupHeader::link))
    }

    /// Number of its first group, if that is readable.
    pub(super) fn first_group(&self) -> Option<u64> {
        let rewritten = self.rewritten.map(|whole| whole.first_group);
        rewritten.or_else(|| self.first.as_ref().map(|first| first.group))
    }

    /// Number of the first group of the freed segments before this one, or else of its own.
    pub(super) fn first_group_with_freed(&self) -> Option<u64> {
        self.freed_before
            .map(|(first, _)| first)
            .or(self.first_group())
    }

    /// Boot epoch of the run that created the segment, if its header or first group is readable.
    fn epoch(&self) -> Option<u64> {
        let born = self.born.map(|(epoch, _)| epoch);
        born.or(self.first.as_ref().map(|first| first.boot_epoch))
    }

    /// Whether segments before this one are lost and its link, which would show that, is unreadable.
    pub(super) fn is_behind_hole(&self) -> bool {
        self.hole_before && self.link().is_none()
    }

    /// Describes the damage if the file's data ends at `position`; `None` if that is a valid end for this segment.
    pub(super) fn lost_end(&self, position: u64) -> Option<&'static str> {
        match self.limit {
            Some(limit) if position < limit => Some("the file ends before its last commit group"),
            Some(_) => None,
            None => self.fault,
        }
    }

    /// Opens the file, and rereads its length and header, because a running broker may have rewritten it.
    pub(super) fn reopen(&mut self, uuid: &DataUuid, core: u16) -> std::io::Result<()> {
        self.is_replaced |= self.window.reopen()?;
        self.len = self.window.data_len();
        self.rewritten = rewritten_of(uuid, core, self.seq, &mut self.window).map(|found| found.1);
        Ok(())
    }
}

/// For a rewritten segment: the values of `Segment::born` and `Segment::rewritten`. They are read from the segment
/// header or, if that is damaged, from any frame.
fn rewritten_of(
    uuid: &DataUuid,
    core: u16,
    seq: u64,
    window: &mut Window,
) -> Option<((u64, u16), Rewritten)> {
    if let Ok(header) = SegmentHeader::decode(window.get(0, ALIGN)) {
        let born = (header.boot_epoch, header.core_count);
        return header.rewritten.map(|whole| (born, whole));
    }
    let group = window.get(SEGMENT_HEADER_BYTES, GROUP_HEADER_BYTES);
    if GroupHeader::decode(uuid, group).is_ok() {
        return None;
    }
    // Every frame's header repeats the fields that are returned; a segment that was not rewritten has no frames.
    let mut position = SEGMENT_HEADER_BYTES;
    while position < window.len() {
        let frame = FrameHeader::decode(uuid, window.written(position, FRAME_HEADER_BYTES));
        if let Some(frame) = frame.ok().filter(|it| it.seq == seq && it.core == core) {
            return Some(((frame.boot_epoch, frame.core_count), frame.whole));
        }
        position += ALIGN as u64;
    }
    None
}

/// The segments of a core directory: those that are part of the core log, and the others by the reason why they are
/// not.
#[derive(Default)]
pub(crate) struct Chain {
    /// The segments that hold the log, oldest first.
    pub live: Vec<Segment>,
    /// Segments that are no longer part of the core log: the link of a later segment skips them.
    pub skipped: Vec<u64>,
    /// Segments that still have a file, although the stored list of freed segments names them.
    pub given_back: Vec<u64>,
    /// Segments that never held a commit group.
    pub unused: Vec<u64>,
    /// The `unused` segments with no readable header to show that they belong to this directory.
    pub unknown: Vec<u64>,
    /// Files that belong to another data directory or are not segments, each with the reason.
    pub strays: Vec<(u64, &'static str)>,
}

/// Decodes `bytes` as a group header. `None` unless it is valid and belongs to segment `seq` of `core`.
pub(crate) fn live_header(
    uuid: &DataUuid,
    core: u16,
    seq: u64,
    file: &std::path::Path,
    bytes: &[u8],
) -> Result<Option<GroupHeader>, StorageError> {
    match GroupHeader::decode(uuid, bytes) {
        Ok(header) if header.segment == seq && header.core == core => Ok(Some(header)),
        Err(HeaderFault::Version(found)) => Err(StorageError::unknown_version(file, found)),
        Ok(_)
        | Err(
            HeaderFault::Short | HeaderFault::Magic | HeaderFault::Checksum | HeaderFault::Field,
        ) => Ok(None),
    }
}

/// The next valid group header of this segment at or after position `from`.
pub(crate) fn find_group(
    uuid: &DataUuid,
    core: u16,
    segment: &mut Segment,
    from: u64,
) -> Result<Option<(u64, GroupHeader)>, StorageError> {
    let end = segment.limit.unwrap_or(segment.len).min(segment.len);
    let mut position = from;
    while position + GROUP_HEADER_BYTES as u64 <= end {
        let bytes = segment.window.written(position, GROUP_HEADER_BYTES);
        if let Some(header) = live_header(uuid, core, segment.seq, &segment.file, bytes)? {
            return Ok(Some((position, header)));
        }
        position += ALIGN as u64;
    }
    Ok(None)
}

/// Sets `hole_before` on each segment whose predecessors from the same run are lost.
///
/// A run numbers its segments without gaps, and each file name is durable before the next is created. Recovery removes
/// the segments after the end of the core log newest first, with a sync after each. So a gap in the numbers means lost
/// files, unless a later link skips the missing segments, which the function `link` checks.
fn mark_holes(segments: &mut [Segment], freed: &FreedRuns) {
    // The very first run (epoch 1) begins with segment 1.
    let mut before = Some((0, 1));
    for segment in segments {
        let epoch = segment.epoch();
        segment.hole_before = before
            .zip(epoch)
            .is_some_and(|((seq, of), epoch)| of == epoch && is_hole(seq, segment.seq, freed));
        before = epoch.map(|epoch| (segment.seq, epoch));
    }
}

/// Whether any segment between `before` and `seq` is absent from the list of freed segments.
fn is_hole(before: u64, seq: u64, freed: &FreedRuns) -> bool {
    let mut at = seq - 1;
    while at > before {
        match freed.run_of(at) {
            Some(run) => at = run.prev_segment,
            None => return true,
        }
    }
    false
}

/// The segments whose files have shrunk since they were created.
pub(crate) fn shortened(segments: &[Segment]) -> Vec<u64> {
    let short = segments.iter().filter(|it| it.fault == Some(SHORTENED));
    short.map(|segment| segment.seq).collect()
}

/// Finds the live segments by following the links back from the newest one. `inputs` must ascend by sequence.
pub(crate) fn link(
    uuid: &DataUuid,
    core: u16,
    inputs: Vec<SegmentInput>,
    freed: &mut FreedRuns,
    since: Since<'_>,
) -> Result<Chain, StorageError> {
    let mut chain = Chain::default();
    let mut segments = Vec::new();
    for input in inputs {
        if freed.run_of(input.seq).is_some() {
            // The segment was recorded as freed, and a crash came before its file was removed.
            chain.given_back.push(input.seq);
            continue;
        }
        if let Some(segment) = open_segment(uuid, core, input, since, &mut chain)? {
            segments.push(segment);
        }
    }
    // A running broker may have freed some of them meanwhile, and reused their files.
    if let Some(newer) = since.freed_since.and_then(FreedSince::changed) {
        *freed = newer;
        segments.retain(|segment| freed.run_of(segment.seq).is_none());
        chain.strays.retain(|(seq, _)| freed.run_of(*seq).is_none());
    }
    mark_holes(&mut segments, freed);
    let mut ends: HashMap<u64, u64> = HashMap::new();
    let mut wanted: Option<u64> = None;
    for mut segment in segments.into_iter().rev() {
        if wanted.is_some_and(|seq| segment.seq > seq) {
            chain.skipped.push(segment.seq);
            continue;
        }
        if wanted.is_some_and(|seq| segment.seq < seq)
            && let Some(newer) = chain.live.last_mut()
        {
            newer.after_gap = true;
            newer.missing_before = true;
        }
        if chain.live.is_empty() {
            let holds_anything = holds_anything(uuid, core, &mut segment)?;
            let is_ours =
                segment.born.is_some() || has_correctable_header(uuid, core, &mut segment);
            segment.window.release();
            segment.window.check(&segment.file)?;
            let shows_loss = segment.fault.is_some() || segment.hole_before;
            if !holds_anything && !shows_loss {
                chain.unused.push(segment.seq);
                if !is_ours {
                    chain.unknown.push(segment.seq);
                }
                continue;
            }
        }
        segment.limit = ends.get(&segment.seq).copied();
        wanted = segment.link().map(|(mut prev_segment, mut prev_end)| {
            while let Some(run) = freed.run_of(prev_segment) {
                let last = segment
                    .freed_before
                    .map_or(run.last_group, |(_, last)| last);
                segment.freed_before = Some((run.first_group, last));
                prev_segment = run.prev_segment;
                prev_end = run.prev_end;
            }
            ends.insert(prev_segment, prev_end);
            prev_segment
        });
        if segment.is_behind_hole() {
            segment.after_gap = true;
            segment.missing_before = true;
        }
        chain.live.push(segment);
    }
    if let Some(oldest) = chain.live.last_mut() {
        oldest.after_gap = true;
        oldest.missing_before |= wanted.is_some_and(|seq| seq != 0);
    }
    chain.live.reverse();
    Ok(chain)
}

fn open_segment(
    uuid: &DataUuid,
    core: u16,
    input: SegmentInput,
    since: Since<'_>,
    chain: &mut Chain,
) -> Result<Option<Segment>, StorageError> {
    let SegmentInput { seq, file, source } = input;
    let mut window = Window::new(source);
    let is_replaced = match since.freed_since.map(|freed| (freed, window.reopen())) {
        None => false,
        Some((_, Ok(is_replaced))) => is_replaced,
        Some((freed, Err(_))) if freed.contains(seq) => return Ok(None),
        Some((_, Err(error))) => return Err(StorageError::io("opening", file, error)),
    };
    let len = window.data_len();
    // Only damage leaves a file shorter than its header: recovery never cuts into the header, and a new file is
    // complete before it gets its name.
    let mut fault = (len < SEGMENT_HEADER_BYTES).then_some(SHORTENED);
    let born = match SegmentHeader::decode(window.get(0, ALIGN)) {
        Err(HeaderFault::Version(found)) => {
            return Err(StorageError::unknown_version(file, found));
        }
        Ok(header) if header.uuid != *uuid => {
            chain
                .strays
                .push((seq, "a segment of another data directory"));
            return Ok(None);
        }
        Ok(header)
            if (header.seq != seq || header.core != core)
                && holds_group_of(uuid, &header, &mut window) =>
        {
            // The file holds data of this data directory under the wrong name. Report it as damage; in `strays` it
            // would be renamed and ignored.
            fault = Some(MISNAMED);
            Some((header.boot_epoch, header.core_count))
        }
        Ok(header) if header.seq != seq || header.core != core => {
            chain.strays.push((seq, "a segment under a wrong name"));
            return Ok(None);
        }
        Ok(header) => {
            let is_rewritten = header.rewritten.is_some();
            if since.is_untouched(seq, header.boot_epoch)
                && window.len() < header.file_bytes(window.get(0, ALIGN))
                && !is_rewritten
            {
                fault = Some(SHORTENED);
            }
            Some((header.boot_epoch, header.core_count))
        }
        Err(
            HeaderFault::Short | HeaderFault::Magic | HeaderFault::Checksum | HeaderFault::Field,
        ) => None,
    };
    let rewritten = match fault {
        // A misnamed file's header describes another segment, so ignore what it says about a rewrite.
        Some(MISNAMED) => None,
        _ => rewritten_of(uuid, core, seq, &mut window),
    };
    let born = born.or(rewritten.map(|(born, _)| born));
    let bytes = window.written(SEGMENT_HEADER_BYTES, GROUP_HEADER_BYTES);
    let first = live_header(uuid, core, seq, &file, bytes)?;
    let first_header = bytes.to_vec();
    let has_damaged_link =
        first.is_none() && rewritten.is_none() && resembles_header(bytes, seq, 0);
    // Correct a single flipped bit to recover the link; the group still counts as damaged. Without the link, undone
    // groups at the end of the previous segment would be taken as part of the log.
    let decode = |bytes: &[u8]| live_header(uuid, core, seq, &file, bytes).ok()?;
    let first = match has_damaged_link {
        true => corrected(&mut bytes.to_vec(), GROUP_HEADER_BYTES, decode),
        false => first,
    };
    window.release();
    window.check(&file)?;
    Ok(Some(Segment {
        seq,
        file,
        window,
        born,
        first,
        first_header,
        has_damaged_link,
        rewritten: rewritten.map(|(_, whole)| whole),
        is_replaced,
        len,
        limit: None,
        freed_before: None,
        after_gap: false,
        missing_before: false,
        fault,
        hole_before: false,
    }))
}

/// Whether the file's header is that of this segment but for one flipped bit. A prepared segment with such a header is
/// not missing.
fn has_correctable_header(uuid: &DataUuid, core: u16, segment: &mut Segment) -> bool {
    let mut block = segment.window.get(0, ALIGN).to_vec();
    let header = corrected(&mut block, ALIGN, |bytes| SegmentHeader::decode(bytes).ok());
    header.is_some_and(|header| {
        header.uuid == *uuid
            && header.core == core
            && header.seq == segment.seq
            && header.rewritten.is_none()
    })
}

/// Whether the file holds a group or frame of the segment that `header` names.
fn holds_group_of(uuid: &DataUuid, header: &SegmentHeader, window: &mut Window) -> bool {
    let mut position = SEGMENT_HEADER_BYTES;
    while position < window.len() {
        let bytes = window.get(position, GROUP_HEADER_BYTES.max(FRAME_HEADER_BYTES));
        let group = GroupHeader::decode(uuid, bytes).ok();
        let group = group.map(|found| (found.segment, found.core));
        let frame = FrameHeader::decode(uuid, bytes).ok();
        let frame = frame.map(|found| (found.seq, found.core));
        if group.or(frame) == Some((header.seq, header.core)) {
            return true;
        }
        position += ALIGN as u64;
    }
    false
}

/// Whether a segment that no live segment follows holds a commit group, or bytes that may be the remains of one.
fn holds_anything(uuid: &DataUuid, core: u16, segment: &mut Segment) -> Result<bool, StorageError> {
    if segment.first.is_some() || segment.rewritten.is_some() {
        return Ok(true);
    }
    if find_group(uuid, core, segment, SEGMENT_HEADER_BYTES)?.is_some() {
        return Ok(true);
    }
    let block = segment.window.written(SEGMENT_HEADER_BYTES, ALIGN);
    Ok(!is_zero(block))
}
