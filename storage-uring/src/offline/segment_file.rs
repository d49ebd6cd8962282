//! Reads a segment file, which a rewrite may have replaced since the *scan*: recovery's pass over the data directory.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader};
use crate::format::segment::{SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::format::{ALIGN, DataUuid};
use crate::name::LogId;
use crate::recovery::{FileSource, SegmentSource, open_current};
use crate::rewrite::{FrameTable, RewrittenMap};
use crate::slab::{Region, SlabWriter};
use crate::walk::WantedRead;

pub(crate) struct SegmentFile {
    source: FileSource,
    map: Option<Arc<RewrittenMap>>,
    is_newer: bool,
}

impl SegmentFile {
    /// Opens the current file at `path`. If the directory scan found the segment rewritten, `scanned` maps its original
    /// positions to new ones. That map is reused if the file's length is unchanged since the scan, since every rewrite
    /// changes the length.
    pub(crate) fn open(
        path: &Path,
        uuid: &DataUuid,
        seq: u64,
        scanned: Option<&Arc<RewrittenMap>>,
    ) -> std::io::Result<Self> {
        let mut source = FileSource::new(path)?;
        open_current(&mut source)?;
        if let Some(map) = scanned.filter(|map| map.file_bytes() == source.len()) {
            return Ok(Self {
                source,
                map: Some(Arc::clone(map)),
                is_newer: false,
            });
        }
        // An unreadable segment header is no error: the records can be read without it.
        let block = read(&source, 0, ALIGN as u64).ok();
        let header = block.and_then(|block| SegmentHeader::decode(block.as_ref()).ok());
        let whole = header.and_then(|header| header.rewritten);
        let map = match whole {
            Some(whole) => Some(Arc::new(map_of(&source, uuid, seq, whole.end)?)),
            None => None,
        };
        Ok(Self {
            source,
            map,
            is_newer: whole.is_some(),
        })
    }

    /// The open file and, if it was rewritten, its map from original to new positions.
    pub(crate) fn into_parts(self) -> std::io::Result<(std::fs::File, Option<Arc<RewrittenMap>>)> {
        Ok((self.source.into_file()?, self.map))
    }

    pub(crate) fn use_page_cache(&self) -> std::io::Result<()> {
        self.source.use_page_cache()
    }

    /// Whether a rewrite has replaced the segment's file since the scan.
    pub(crate) fn is_newer_than_the_scan(&self) -> bool {
        self.is_newer
    }

    pub(crate) fn read(&self, log: LogId, wanted: WantedRead) -> std::io::Result<Bytes> {
        let Some(map) = &self.map else {
            return Ok(Bytes::from_owner(read(
                &self.source,
                wanted.position,
                wanted.len,
            )?));
        };
        let bytes = map.read(log, wanted.position, wanted.len, |range| {
            read(&self.source, range.start, range.end - range.start)
        })?;
        Ok(Bytes::from(bytes))
    }
}

fn read(source: &FileSource, position: u64, len: u64) -> std::io::Result<Region> {
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    let mut writer = SlabWriter::new(len);
    let done = source.read_at(position, &mut writer.tail()[..len])?;
    Ok(writer.split(done).freeze())
}

fn map_of(
    source: &FileSource,
    uuid: &DataUuid,
    seq: u64,
    end: u64,
) -> std::io::Result<RewrittenMap> {
    let mut table = FrameTable::default();
    let mut position = SEGMENT_HEADER_BYTES;
    while position < source.len() {
        let block = read(source, position, ALIGN as u64)?;
        let bytes = block.as_ref();
        let frame = FrameHeader::decode(uuid, &bytes[..bytes.len().min(FRAME_HEADER_BYTES)]);
        match frame.ok().filter(|frame| frame.seq == seq) {
            Some(frame) => {
                table.add(&frame, bytes, position);
                position += frame.total_len();
            }
            None => position += ALIGN as u64,
        }
    }
    Ok(RewrittenMap::new(*uuid, seq, end, table, source.len()))
}
