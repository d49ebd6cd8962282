//! The files that store a `SegmentIndex`: their encoding, and the `Stamp` that ties each to its segment file.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};

use super::{SegmentIndex, Span, split};
use crate::datadir::{Layout, sync_dir};
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::group::GROUP_HEADER_BYTES;
use crate::format::piece_order::PieceOrder;
use crate::format::{Place, get_u16, get_u32, get_u64};
use crate::name::LogId;
use crate::recovery::records_are_good;
use crate::rewrite::{FrameStart, FrameTable};

const MAGIC: &[u8; 8] = b"FXINDEX1";
const SPAN_BYTES: usize = 62;

/// Inode, length and modification time of a segment file. Copying, restoring or writing to the file changes its stamp,
/// so recovery then ignores the index and reads the segment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    inode: u64,
    file_bytes: u64,
    modified_s: u64,
    modified_ns: u64,
}

impl Stamp {
    pub(crate) fn of(layout: &Layout, core: u16, seq: u64) -> io::Result<Self> {
        let it = std::fs::metadata(layout.segment(core, seq))?;
        Ok(Self {
            inode: it.ino(),
            file_bytes: it.len(),
            modified_s: it.mtime() as u64,
            modified_ns: it.mtime_nsec() as u64,
        })
    }

    /// The fields in the order in which files store them.
    pub(super) fn words(self) -> [u64; 4] {
        [
            self.inode,
            self.file_bytes,
            self.modified_s,
            self.modified_ns,
        ]
    }
}

impl SegmentIndex {
    pub(crate) fn encode(&self, stamp: Stamp) -> Vec<u8> {
        let mut out = Vec::with_capacity(256 + self.spans.len() * SPAN_BYTES + self.pieces.len());
        out.put_slice(MAGIC);
        let totals = [
            self.end,
            self.newest_time_us,
            self.groups,
            self.records,
            self.bytes,
        ];
        for word in stamp.words().into_iter().chain(totals) {
            out.put_u64_le(word);
        }
        out.put_u16_le(self.flags);
        out.put_slice(&self.first_header);
        out.put_u32_le(self.frames.frames.len() as u32);
        for frame in &self.frames.frames {
            out.put_u32_le(frame.position);
            out.put_u32_le(frame.block);
            if self.frames.order == PieceOrder::ByLog {
                out.put_u64_le(frame.log.0);
            }
        }
        out.put_u32_le(self.spans.len() as u32);
        for it in &self.spans {
            for word in [it.log.0, it.first_offset, it.generation, it.prev.segment] {
                out.put_u64_le(word);
            }
            let positions = [it.prev.position, it.first_position, it.last_position];
            for word in positions
                .into_iter()
                .chain([it.records, it.bytes, it.extents, it.changes])
            {
                out.put_u32_le(word);
            }
            out.put_u16_le(it.prev.core);
        }
        out.put_slice(&self.pieces);
        out.put_u32_le(crc32c::crc32c(&out));
        out
    }

    /// Decodes an index. `None` unless it is intact, consistent, and made for the segment file with this stamp.
    pub(crate) fn decode(bytes: &[u8], stamp: Stamp) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk()?;
        let mut rest = body.strip_prefix(MAGIC)?;
        let mut word = || rest.try_get_u64_le().ok();
        if [word()?, word()?, word()?, word()?] != stamp.words()
            || crc32c::crc32c(body) != u32::from_le_bytes(*crc)
        {
            return None;
        }
        let mut index = Self {
            end: word()?,
            newest_time_us: word()?,
            groups: word()?,
            records: word()?,
            bytes: word()?,
            flags: rest.try_get_u16_le().ok()?,
            first_header: split(&mut rest, GROUP_HEADER_BYTES)?.to_vec(),
            ..Self::default()
        };
        let order = PieceOrder::of_header(&index.first_header);
        let frame_bytes = if order == PieceOrder::ByLog { 16 } else { 8 };
        let frames = list(&mut rest, frame_bytes, decode_frame)?;
        index.frames = FrameTable { order, frames };
        index.spans = list(&mut rest, SPAN_BYTES, decode_span)?;
        index.pieces = rest.to_vec();
        index.is_consistent().then_some(index)
    }

    fn is_consistent(&self) -> bool {
        let is_event = |bytes| {
            ExtentHeader::decode(bytes)
                .is_ok_and(|it| it.kind != ExtentKind::Records && records_are_good(bytes, &it))
        };
        let is_inside = |it: &Span| {
            it.first_position <= it.last_position && u64::from(it.last_position) < self.end
        };
        (1..=self.bytes).contains(&self.groups)
            && self.bytes <= u64::from(u32::MAX)
            && self.spans.iter().all(is_inside)
            && self.spans.is_sorted_by_key(|it| it.first_position)
            && self
                .spans
                .iter()
                .map(|it| u64::from(it.records))
                .sum::<u64>()
                == self.records
            && self
                .pieces()
                .all(|(position, bytes)| position == 0 || is_event(bytes))
    }
}

fn list<T>(rest: &mut &[u8], size: usize, decode: fn(&[u8]) -> T) -> Option<Vec<T>> {
    let count = rest.try_get_u32_le().ok()? as usize;
    Some(
        split(rest, count.checked_mul(size)?)?
            .chunks(size)
            .map(decode)
            .collect(),
    )
}

fn decode_frame(bytes: &[u8]) -> FrameStart {
    FrameStart {
        position: get_u32(bytes, 0),
        block: get_u32(bytes, 4),
        log: LogId(bytes.get(8..16).map_or(0, |it| get_u64(it, 0))),
    }
}

fn decode_span(bytes: &[u8]) -> Span {
    Span {
        log: LogId(get_u64(bytes, 0)),
        first_offset: get_u64(bytes, 8),
        generation: get_u64(bytes, 16),
        prev: Place {
            segment: get_u64(bytes, 24),
            position: get_u32(bytes, 32),
            core: get_u16(bytes, 60),
        },
        first_position: get_u32(bytes, 36),
        last_position: get_u32(bytes, 40),
        records: get_u32(bytes, 44),
        bytes: get_u32(bytes, 48),
        extents: get_u32(bytes, 52),
        changes: get_u32(bytes, 56),
    }
}

pub(super) fn path(layout: &Layout, core: u16, seq: u64) -> PathBuf {
    layout.core(core).join(format!("index-{seq:016x}.fxi"))
}

/// Loads a segment's index, if there is a valid one for the current segment file.
pub(crate) fn load(layout: &Layout, core: u16, seq: u64) -> Option<SegmentIndex> {
    let stamp = Stamp::of(layout, core, seq).ok()?;
    let bytes = read_at_most(&path(layout, core, seq), 2 * stamp.file_bytes)?;
    SegmentIndex::decode(&bytes, stamp)
}

/// Ignores a longer file, and anything but a regular one: a pipe would block.
pub(super) fn read_at_most(path: &Path, bytes: u64) -> Option<Vec<u8>> {
    let found = std::fs::metadata(path).ok()?;
    if !found.is_file() || found.len() > bytes {
        return None;
    }
    std::fs::read(path).ok()
}

/// Writes an index file. It needs no temporary file and rename: a partly written index fails its checksum and is
/// ignored.
pub(super) fn store(layout: &Layout, core: u16, seq: u64, bytes: &[u8]) -> io::Result<()> {
    remove(layout, core, seq)?;
    let mut file = File::create_new(path(layout, core, seq))?;
    file.write_all(bytes)?;
    // Only start the write-back: a sync would delay commits, and creating the next segment flushes the device anyway.
    // SAFETY: a call on a descriptor of ours.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
    Ok(())
}

/// Removes a segment's index file, and returns whether there was one.
pub(super) fn remove(layout: &Layout, core: u16, seq: u64) -> io::Result<bool> {
    match std::fs::remove_file(path(layout, core, seq)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// Durably removes a segment's index, so that the next start reads the segment itself.
pub(super) fn revoke(layout: &Layout, core: u16, seq: u64) {
    // A damaged file no longer holds what was written to it.
    super::fingerprints::remove(layout, core, seq);
    let revoked = remove(layout, core, seq).and_then(|was_there| match was_there {
        true => sync_dir(&layout.core(core)),
        false => Ok(()),
    });
    if let Err(error) = revoked {
        let file = path(layout, core, seq);
        tracing::error!(file = %file.display(), %error, "an index cannot be removed; remove it before the next start");
    }
}

/// Removes the indexes and fingerprints of the segments for which `keeps` is false. Durable with the next sync of the
/// directory.
pub(crate) fn retain(layout: &Layout, core: u16, keeps: impl Fn(u64) -> bool) -> io::Result<()> {
    let parse = |name: &str| {
        let stem = name.strip_suffix(".fxi").or(name.strip_suffix(".fxp"))?;
        u64::from_str_radix(stem.strip_prefix("index-")?, 16).ok()
    };
    for entry in std::fs::read_dir(layout.core(core))? {
        let entry = entry?;
        let seq = entry.file_name().to_str().and_then(parse);
        if seq.is_some_and(|seq| !keeps(seq)) && !entry.file_type()?.is_dir() {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
