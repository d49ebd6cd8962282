//! Turns the bytes of a segment into those of its rewritten file.

use std::collections::{HashMap, HashSet};

use super::frames::FrameWriter;
use super::job::RewriteJob;
use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader, ExtentKind};
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader};
use crate::format::piece_order::PieceOrder;
use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader, Piece, Rewritten, piece_at};
use crate::format::segment::{SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::format::{ALIGN, DataUuid, Place};
use crate::name::LogId;
use crate::recovery::{Window, records_are_good};

/// Approximate bytes that one step reads or writes.
pub(crate) const STEP_BYTES: usize = 256 << 10;

/// Why a segment was not rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RewriteFault {
    /// The segment is damaged. It is left as it is for an operator.
    Source(&'static str),
    /// Too much of the segment is still needed, or its header is unreadable.
    NotWorth,
    /// There is no room for the new file.
    NoRoom,
}

/// How much of one log a rewrite copied to the new file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Kept {
    /// Bytes of its records.
    pub bytes: u64,
    /// Number of its extents that hold records.
    pub extents: u32,
    /// Bytes of its events.
    pub event_bytes: u32,
}

/// What a rewritten file holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RewriteTotals {
    /// Length of the file.
    pub file_bytes: u64,
    /// What was kept of each log that still has extents.
    pub kept: HashMap<LogId, Kept>,
}

impl RewriteTotals {
    pub(super) fn note(&mut self, extent: &ExtentHeader) {
        let kept = self.kept.entry(extent.log).or_default();
        if extent.kind == ExtentKind::Records {
            kept.bytes += u64::from(extent.records_len);
            kept.extents = kept.extents.saturating_add(1);
        } else {
            let bytes = u32::try_from(extent.total_len()).unwrap_or(u32::MAX);
            kept.event_bytes = kept.event_bytes.saturating_add(bytes);
        }
    }
}

/// Rewrites one segment in steps. Holds in memory one commit group, the log names that dropped extents carried and,
/// when regrouping, the kept extents of up to 16 MiB of the segment.
pub(crate) struct Rewriter {
    uuid: DataUuid,
    job: RewriteJob,
    header: SegmentHeader,
    /// Position of the next group or frame in the old file; `None` once all were read.
    position: Option<u64>,
    /// The number that the old file's next commit group must have, or its next frame if that file was rewritten before.
    expected: u64,
    names: HashMap<LogId, Box<[u8]>>,
    named: HashSet<LogId>,
    order: PieceOrder,
    frames: FrameWriter,
    is_done: bool,
    read_bytes: u64,
    totals: RewriteTotals,
}

impl Rewriter {
    /// Starts a rewrite by reading the old file's header.
    ///
    /// # Errors
    /// When that is not the header of the planned segment.
    pub(crate) fn new(
        uuid: DataUuid,
        core: u16,
        job: RewriteJob,
        source: &mut Window,
    ) -> Result<Self, RewriteFault> {
        let plan = &job.plan;
        let block = source.get(0, ALIGN);
        let order = match plan.regroups() {
            true => PieceOrder::ByLog,
            false => PieceOrder::of_header(block),
        };
        let header = SegmentHeader::decode(block);
        // Not `RewriteFault::Source`, which marks the segment as damaged: an unreadable header loses no records.
        let header = header.map_err(|_| RewriteFault::NotWorth)?;
        let is_planned = header.uuid == uuid && header.core == core && header.seq == plan.segment;
        let is_other = |found: Rewritten| !found.is_same_segment(&plan.whole);
        if !is_planned || header.rewritten.is_some_and(is_other) {
            return Err(RewriteFault::Source("the header is another segment's"));
        }
        let expected = match header.rewritten {
            Some(_) => 0,
            None => plan.whole.first_group,
        };
        let first_frame = FrameHeader {
            core,
            core_count: header.core_count,
            seq: header.seq,
            boot_epoch: header.boot_epoch,
            whole: plan.whole,
            index: 0,
            is_last: false,
            used_len: 0,
            pieces: 0,
            records: 0,
            first_position: 0,
            body_crc: 0,
        };
        Ok(Self {
            uuid,
            job,
            header,
            position: Some(SEGMENT_HEADER_BYTES),
            expected,
            names: HashMap::new(),
            named: HashSet::new(),
            order,
            frames: FrameWriter::new(uuid, order, first_frame),
            is_done: false,
            read_bytes: 0,
            totals: RewriteTotals {
                file_bytes: SEGMENT_HEADER_BYTES,
                ..RewriteTotals::default()
            },
        })
    }

    pub(crate) fn first_block(&self) -> Vec<u8> {
        let header = SegmentHeader {
            rewritten: Some(self.job.plan.whole),
            ..self.header
        };
        header.encode_in_order(self.order)
    }

    /// Does a bounded amount of work and returns the next whole blocks of the new file, possibly as an empty vector.
    /// Returns `None` once the file is complete.
    ///
    /// # Errors
    /// When the old file is damaged, or too much of it is kept.
    pub(crate) fn step(&mut self, source: &mut Window) -> Result<Option<Vec<u8>>, RewriteFault> {
        if self.is_done {
            return Ok(None);
        }
        let mut work = 0;
        while work < STEP_BYTES && !self.is_done {
            work += match (self.frames.write_sorted(STEP_BYTES), self.position) {
                (0, Some(position)) => self.read(position, source)? as usize,
                (0, None) => {
                    // Readers detect a replaced file by its length, so add an empty frame if the new file would be as
                    // long as the old.
                    if self.totals.file_bytes + self.frames.pending_bytes()
                        == self.job.plan.file_bytes
                    {
                        self.frames.end_frame(false);
                    }
                    self.frames.end_frame(true);
                    self.is_done = true;
                    0
                }
                (written, _) => written,
            };
        }
        let output = self.frames.take_output();
        self.totals.file_bytes += output.len() as u64;
        if self.totals.file_bytes > self.job.plan.max_bytes {
            return Err(RewriteFault::NotWorth);
        }
        Ok(Some(output))
    }

    /// Reads the old file's next group or frame, and buffers the extents to keep. Returns the bytes consumed.
    fn read(&mut self, position: u64, source: &mut Window) -> Result<u64, RewriteFault> {
        let len = match self.header.rewritten {
            Some(_) => self.take_frame(position, source)?,
            None => self.take_group(position, source)?,
        };
        if self.position.is_none() {
            self.frames.sort();
        }
        self.read_bytes += len;
        Ok(len)
    }

    /// The bytes read from the old file and produced for the new one so far.
    pub(crate) fn io_bytes(&self) -> u64 {
        self.read_bytes + self.totals.file_bytes
    }

    /// What the new file holds; complete once `step` has returned `None`.
    pub(crate) fn into_totals(self) -> RewriteTotals {
        self.totals
    }

    fn take_group(&mut self, position: u64, source: &mut Window) -> Result<u64, RewriteFault> {
        let unreadable = RewriteFault::Source("a group is not readable");
        let bytes = source.written(position, GROUP_HEADER_BYTES);
        let header = GroupHeader::decode(&self.uuid, bytes).map_err(|_| unreadable)?;
        let whole = self.job.plan.whole;
        let is_here = (header.segment, header.core) == (self.header.seq, self.header.core)
            && header.boot_epoch == self.header.boot_epoch
            && header.group == self.expected
            && (header.group != whole.first_group || header.link() == whole.link);
        let mut group = source.get(position, header.used_len as usize);
        if !is_here {
            return Err(unreadable);
        }
        let is_whole = header.body_matches(group);
        if !is_whole {
            group = source.group(position, &header);
        }
        let mut body = Body::checked(is_whole);
        let mut at = GROUP_HEADER_BYTES;
        for _ in 0..header.extents {
            let bytes = group.get(at..).unwrap_or(&[]);
            let extent = ExtentHeader::decode(bytes).map_err(|_| unreadable)?;
            let extent_bytes = bytes.get(..extent.total_len()).ok_or(unreadable)?;
            let extent_position = (position + at as u64) as u32;
            body.note(
                &self.job,
                self.place(extent_position),
                &extent,
                extent_bytes,
            );
            self.take_extent(extent_position, &extent, extent_bytes)?;
            at += extent.total_len();
        }
        body.is_usable().then_some(()).ok_or(unreadable)?;
        let end = position + header.total_len;
        self.expected += 1;
        self.position = (header.group < whole.last_group).then_some(end);
        if self.position.is_none() && end != whole.end {
            return Err(RewriteFault::Source(
                "the segment's groups do not end at the expected position",
            ));
        }
        Ok(header.total_len)
    }

    fn take_frame(&mut self, position: u64, source: &mut Window) -> Result<u64, RewriteFault> {
        let unreadable = RewriteFault::Source("a frame is not readable");
        let bytes = source.get(position, FRAME_HEADER_BYTES);
        let header = FrameHeader::decode(&self.uuid, bytes).map_err(|_| unreadable)?;
        let is_here = (header.seq, header.core) == (self.header.seq, self.header.core)
            && header.boot_epoch == self.header.boot_epoch
            && Some(header.whole) == self.header.rewritten
            && u64::from(header.index) == self.expected;
        let frame = source.get(position, header.used_len as usize);
        if !is_here {
            return Err(unreadable);
        }
        let mut body = Body::checked(header.body_matches(frame));
        let mut at = FRAME_HEADER_BYTES;
        for _ in 0..header.pieces {
            let (piece, next) =
                piece_at(&self.uuid, self.header.seq, frame, at).ok_or(unreadable)?;
            at = next;
            if piece.position == 0 {
                self.names
                    .insert(LogId::of_encoded(piece.bytes), piece.bytes.into());
                continue;
            }
            let extent = ExtentHeader::decode(piece.bytes).map_err(|_| unreadable)?;
            if extent.total_len() != piece.bytes.len() {
                return Err(unreadable);
            }
            body.note(&self.job, self.place(piece.position), &extent, piece.bytes);
            self.take_extent(piece.position, &extent, piece.bytes)?;
        }
        body.is_usable().then_some(()).ok_or(unreadable)?;
        self.expected += 1;
        self.position = (!header.is_last).then_some(position + header.total_len());
        Ok(header.total_len())
    }

    fn place(&self, position: u32) -> Place {
        Place::new(self.header.core, self.header.seq, position)
    }

    fn take_extent(
        &mut self,
        position: u32,
        extent: &ExtentHeader,
        bytes: &[u8],
    ) -> Result<(), RewriteFault> {
        let keeps = self.job.plan.keeps(extent);
        let keeps = keeps.ok_or(RewriteFault::Source("the segment holds an unexpected log"))?;
        let is_named = extent.name_len > 0;
        if !keeps {
            if is_named && !self.named.contains(&extent.log) {
                let name = &bytes[EXTENT_HEADER_BYTES..extent.records_at()];
                self.names.insert(extent.log, name.into());
            }
            return Ok(());
        }
        // A log's first kept extent must come with its name, so that the segment can be read on its own.
        let first = self.named.insert(extent.log);
        let name = if first && !is_named {
            self.names.remove(&extent.log)
        } else {
            None
        };
        let (name, piece) = (name.unwrap_or_default(), Piece { position, bytes });
        self.frames
            .push(extent.log, extent.record_count, &name, piece);
        self.totals.note(extent);
        Ok(())
    }
}

/// The state of a group's or frame's body. A body that fails its checksum is usable only if the damage is found in
/// records that nobody reads any more, and every other extent matches its own checksums. A kept extent is copied with
/// such records in it, because reads of its neighbours follow its back pointer.
#[derive(PartialEq)]
enum Body {
    Whole,
    Unexplained,
    DamageIsObsolete,
    DamageIsNeeded,
}

impl Body {
    fn checked(matches: bool) -> Self {
        match matches {
            true => Self::Whole,
            false => Self::Unexplained,
        }
    }

    fn note(&mut self, job: &RewriteJob, place: Place, extent: &ExtentHeader, bytes: &[u8]) {
        if matches!(self, Self::Whole | Self::DamageIsNeeded) {
            return;
        }
        let name = bytes.get(EXTENT_HEADER_BYTES..extent.records_at());
        if extent.name_len > 0 && name.map(LogId::of_encoded) != Some(extent.log) {
            *self = Self::DamageIsNeeded;
        } else if !records_are_good(bytes, extent) {
            *self = if job.tolerates(place, extent, bytes) {
                Self::DamageIsObsolete
            } else {
                Self::DamageIsNeeded
            };
        }
    }

    fn is_usable(&self) -> bool {
        matches!(self, Self::Whole | Self::DamageIsObsolete)
    }
}
