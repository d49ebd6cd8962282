//! The file that keeps a sealed segment's [`Fingerprints`] until the segment is freed or rewritten.
//!
//! Like an index it is a cache, tied to the segment's [`Stamp`] and never synced. Without it, the segment's file is
//! erased before its next use.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use super::file::Stamp;
use crate::datadir::Layout;
use crate::format::reuse::Fingerprints;

const MAGIC: &[u8; 8] = b"FXPRINT1";

fn path(layout: &Layout, core: u16, seq: u64) -> PathBuf {
    super::file::path(layout, core, seq).with_extension("fxp")
}

/// What the file must begin with, given the segment's file as it is now.
fn head(layout: &Layout, core: u16, seq: u64) -> io::Result<Vec<u8>> {
    let words = Stamp::of(layout, core, seq)?.words().map(u64::to_le_bytes);
    Ok([MAGIC, &seq.to_le_bytes(), words.as_flattened()].concat())
}

pub(crate) fn store(
    layout: &Layout,
    core: u16,
    seq: u64,
    fingerprints: &Fingerprints,
) -> io::Result<()> {
    let mut bytes = head(layout, core, seq)?;
    bytes.extend(crc32c::crc32c(fingerprints.table()).to_le_bytes());
    bytes.extend(fingerprints.table());
    File::create_new(path(layout, core, seq))?.write_all(&bytes)
}

/// The fingerprints of a segment, if they are intact and its file has not changed since.
pub(crate) fn load(
    layout: &Layout,
    core: u16,
    seq: u64,
    segment_bytes: u64,
) -> Option<Fingerprints> {
    let bytes = super::file::read_at_most(&path(layout, core, seq), segment_bytes)?;
    let body = bytes.strip_prefix(head(layout, core, seq).ok()?.as_slice())?;
    let (crc, table) = body.split_first_chunk()?;
    if crc32c::crc32c(table) != u32::from_le_bytes(*crc) {
        return None;
    }
    Fingerprints::of_table(table, segment_bytes)
}

pub(crate) fn remove(layout: &Layout, core: u16, seq: u64) {
    // If this fails, the first start after the segment is freed removes the file.
    drop(std::fs::remove_file(path(layout, core, seq)));
}
