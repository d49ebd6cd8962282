//! A data file: compressed blocks of one log. Its name describes its content, so a backup that was interrupted can
//! reuse it without a manifest.

use std::fmt;
use std::io::{self, Read, Write};

use bytes::Buf;
use crc32fast::Hasher;
use felix_uring_protocol::limits::MAX_INTERNAL_BODY_BYTES;
use serde::{Deserialize, Serialize};

use super::{Block, FormatError, VERSION};

const MAGIC: &[u8; 4] = b"FLXB";
const FILE_HEADER_BYTES: usize = 16;
const BLOCK_HEADER_BYTES: usize = 12;

/// The fields of a data file's name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct DataFile {
    pub first: u64,
    pub end: u64,
    /// The fingerprint of the record before `first`, or 0 if the log started there.
    pub previous: u64,
    /// The fingerprint of the last record.
    pub last: u64,
    pub bytes: u64,
    pub crc: u32,
}

impl DataFile {
    pub fn parse(name: &str) -> Option<Self> {
        let mut fields = name.strip_suffix(".blocks")?.split('-');
        let mut next = |radix| u64::from_str_radix(fields.next()?, radix).ok();
        let file = Self {
            first: next(10)?,
            end: next(10)?,
            previous: next(16)?,
            last: next(16)?,
            bytes: next(10)?,
            crc: next(16)? as u32,
        };
        (file.first < file.end && file.to_string() == name).then_some(file)
    }

    /// Whether this file continues `earlier` in the same history of its log.
    pub fn follows(&self, earlier: &Self) -> bool {
        (self.first, self.previous) == (earlier.end, earlier.last)
    }

    /// Whether both files hold the same records, however they divide them into blocks.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let records = |it: &Self| (it.first, it.end, it.previous, it.last);
        records(self) == records(other)
    }

    fn header(&self) -> Vec<u8> {
        [
            &MAGIC[..],
            &VERSION.to_be_bytes(),
            &self.first.to_be_bytes(),
        ]
        .concat()
    }

    /// Counts a block, and continues the file's checksum over it. Returns the block's header.
    fn add(&mut self, stored: &[u8], raw_bytes: usize) -> Vec<u8> {
        let mut header = [stored.len() as u32, raw_bytes as u32]
            .map(u32::to_be_bytes)
            .concat();
        let mut hasher = Hasher::new_with_initial(self.crc);
        hasher.update(&header);
        hasher.update(stored);
        self.crc = hasher.finalize();
        self.bytes += (BLOCK_HEADER_BYTES + stored.len()) as u64;
        header.extend(self.crc.to_be_bytes());
        header
    }

    fn empty(first: u64, previous: u64) -> Self {
        Self {
            first,
            end: first,
            previous,
            bytes: FILE_HEADER_BYTES as u64,
            ..Self::default()
        }
    }
}

impl fmt::Display for DataFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{:016x}-", self.first, self.end, self.previous)?;
        write!(
            f,
            "{:016x}-{}-{:08x}.blocks",
            self.last, self.bytes, self.crc
        )
    }
}

impl From<DataFile> for String {
    fn from(file: DataFile) -> Self {
        file.to_string()
    }
}

impl TryFrom<String> for DataFile {
    type Error = &'static str;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        Self::parse(&name).ok_or("not the name of a data file")
    }
}

/// Writes one data file.
pub struct FileWriter {
    file: DataFile,
    last_block: Option<Block>,
    compressed: Vec<u8>,
}

impl FileWriter {
    pub fn new(first: u64, previous: u64) -> Self {
        Self {
            file: DataFile::empty(first, previous),
            last_block: None,
            compressed: Vec::new(),
        }
    }

    pub fn push(&mut self, block: Block, out: &mut dyn Write) -> io::Result<()> {
        if self.last_block.take().is_none() {
            out.write_all(&self.file.header())?;
        }
        let raw = &block.bytes()[..];
        let room = lz4_flex::block::get_maximum_output_size(raw.len());
        self.compressed.resize(room.max(self.compressed.len()), 0);
        let stored = match lz4_flex::block::compress_into(raw, &mut self.compressed) {
            Ok(bytes) if bytes < raw.len() => &self.compressed[..bytes],
            _ => raw,
        };
        out.write_all(&self.file.add(stored, raw.len()))?;
        out.write_all(stored)?;
        self.file.end += block.count();
        self.last_block = Some(block);
        Ok(())
    }

    /// The bytes written so far.
    pub fn bytes(&self) -> u64 {
        self.file.bytes
    }

    /// The file's name; `None` if no block was written.
    pub fn finish(self) -> Option<DataFile> {
        let last = self.last_block?.fingerprint();
        Some(DataFile { last, ..self.file })
    }
}

/// Reads one data file, and checks it against its name.
pub struct FileReader<'a> {
    input: &'a mut dyn Read,
    expected: DataFile,
    seen: DataFile,
    stored: Vec<u8>,
}

impl<'a> FileReader<'a> {
    pub fn open(expected: DataFile, input: &'a mut dyn Read) -> Result<Self, FormatError> {
        let mut header = [0; FILE_HEADER_BYTES];
        input.read_exact(&mut header)?;
        if header[..] != expected.header() {
            return Err(FormatError::Damaged("its header does not match its name"));
        }
        let seen = DataFile::empty(expected.first, expected.previous);
        Ok(Self {
            input,
            expected,
            seen,
            stored: Vec::new(),
        })
    }

    /// Reads the next block into `stored`, and returns its size without compression.
    fn read_stored(&mut self) -> Result<Option<usize>, FormatError> {
        let (seen, expected) = (&mut self.seen, &self.expected);
        if seen.bytes >= expected.bytes {
            let is_equal = (seen.bytes, seen.crc) == (expected.bytes, expected.crc);
            return match is_equal && self.input.read(&mut [0])? == 0 {
                true => Ok(None),
                false => Err(FormatError::Damaged(
                    "its size or checksum does not match its name",
                )),
            };
        }
        let mut header = [0; BLOCK_HEADER_BYTES];
        self.input.read_exact(&mut header)?;
        let mut fields = &header[..];
        let (stored, raw) = (fields.get_u32(), fields.get_u32());
        if stored > raw
            || raw > MAX_INTERNAL_BODY_BYTES
            || u64::from(stored) > expected.bytes - seen.bytes
        {
            return Err(FormatError::Damaged("a block has an impossible length"));
        }
        self.stored.resize(stored as usize, 0);
        self.input.read_exact(&mut self.stored)?;
        match seen.add(&self.stored, raw as usize) == header {
            true => Ok(Some(raw as usize)),
            false => Err(FormatError::Damaged("a block fails its checksum")),
        }
    }

    /// Checks every byte of the file without decompressing it.
    pub fn check(mut self) -> Result<(), FormatError> {
        while self.read_stored()?.is_some() {}
        Ok(())
    }

    /// The next block and the offset of its first record.
    pub fn next_block(&mut self) -> Result<Option<(u64, Block)>, FormatError> {
        let other_records = FormatError::Damaged("its records do not match its name");
        let Some(raw_bytes) = self.read_stored()? else {
            return (self.seen == self.expected)
                .then_some(None)
                .ok_or(other_records);
        };
        let raw = match raw_bytes == self.stored.len() {
            true => std::mem::take(&mut self.stored),
            false => lz4_flex::block::decompress(&self.stored, raw_bytes)
                .map_err(|_| FormatError::Damaged("a block does not decompress"))?,
        };
        let (first, block) = (self.seen.end, Block::decode(raw.into())?);
        let end = first
            .checked_add(block.count())
            .filter(|end| *end <= self.expected.end);
        self.seen.end = end.ok_or(other_records)?;
        if self.seen.end == self.expected.end {
            self.seen.last = block.fingerprint();
        }
        Ok(Some((first, block)))
    }
}
