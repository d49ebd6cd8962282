//! Reading a data directory without a broker: inspect, verify, dump.
//!
//! [`Editor`] changes a directory. [`Reader`] is read-only: it takes no lock, changes nothing, and works on the
//! directory of a running broker (it then sees what was written when it was opened, less what is trimmed meanwhile).
//! Uses the broker's own decoders. Memory is bounded by the logs' sparse offset indexes, one log's records between two
//! index entries, and one commit group.

mod edit;
mod groups;
pub(crate) mod segment_file;

use std::collections::{HashMap, HashSet};
use std::io::{ErrorKind, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::Serialize;

use crate::datadir::{Layout, Meta};
use crate::error::{ReadError, StorageError};
use crate::format::segment::SegmentHeader;
use crate::format::{ALIGN, DataUuid, is_zero};
use crate::machine::{HistoryEntry, LogSeed, ReadBatch};
use crate::name::{LogId, LogName};
use crate::recovery::{
    FileSource, FreedSince, RecoveryProgress, RecoveryReport, RewrittenMaps, Window, open_current,
    scan_read_only,
};
use crate::walk::{ReadWalk, WantedRead};
pub use edit::{Editor, Keep};
use segment_file::SegmentFile;

/// Bytes of payload read at once by the iterators.
const BATCH_BYTES: usize = 256 * 1024;
/// The number of records that `Reader::verify_with` reads between two calls of `on_progress`.
const PROGRESS_RECORDS: u64 = 4096;
/// Segment files kept open between reads.
const OPEN_FILES_MAX: usize = 64;

/// One log, as the scan of the data directory found it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OfflineLog {
    /// The log's name; `None` if every extent that carried it is lost.
    pub name: Option<LogName>,
    /// The 64-bit hash of the log's name, which identifies the log on disk.
    pub id: u64,
    /// The log start offset.
    pub base: u64,
    /// One past the last record.
    pub tail: u64,
    /// The highest generation on any record or event of the log.
    pub generation: u64,
    /// Highest accepted generation.
    pub accepted: u64,
    /// The generation history, by ascending generation.
    pub history: Vec<HistoryEntry>,
    /// Why a broker would refuse the log, if it is damaged.
    pub damage: Option<String>,
}

/// The result of `Reader::verify`, which checks every record against its checksum.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct VerifyReport {
    /// Logs read.
    pub logs: u64,
    /// Records whose checksum matched.
    pub records: u64,
    /// Payload bytes of those records.
    pub payload_bytes: u64,
    /// The name of each damaged log, and what is wrong with it.
    pub damaged: Vec<(String, String)>,
    /// Logs of which some records were not verified, because a running broker trimmed them first.
    pub given_back: Vec<String>,
}

impl VerifyReport {
    /// Whether nothing is damaged.
    pub fn is_clean(&self) -> bool {
        self.damaged.is_empty()
    }
}

/// One segment file, for `inspect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SegmentView {
    /// The file.
    pub file: PathBuf,
    /// Number of the core whose directory holds the segment.
    pub core: u16,
    /// The segment's sequence number, from its file name.
    pub segment: u64,
    /// Length of the file.
    pub file_bytes: u64,
    /// The boot epoch stored in the segment's header; `None` if the header is unreadable.
    pub boot_epoch: Option<u64>,
    /// If the segment was rewritten: the first and last commit group that it originally held.
    pub rewritten_groups: Option<(u64, u64)>,
}

/// One commit group, or one frame of a rewritten segment, for `inspect`. For a frame, the field `group` is the number
/// of the original segment's last commit group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct GroupView {
    /// Position in the segment.
    pub position: u64,
    /// Bytes on disk.
    pub total_len: u64,
    /// Bytes without the padding at the end.
    pub used_len: u64,
    /// The commit group's number in its core log.
    pub group: u64,
    /// The highest group that was durable when this group was sealed.
    pub durable_group: u64,
    /// The boot epoch in which the group was written.
    pub boot_epoch: u64,
    /// Number of extents.
    pub extents: u32,
    /// Number of records.
    pub records: u32,
    /// Whether it is the closing group of an orderly stop.
    pub closing: bool,
    /// Whether the bytes after the group's header match their checksum.
    pub body_matches: bool,
}

/// A data directory opened for reading.
pub struct Reader {
    layout: Layout,
    uuid: DataUuid,
    report: RecoveryReport,
    logs: HashMap<LogId, (Option<LogName>, LogSeed)>,
    maps: RewrittenMaps,
    files: HashMap<(u16, u64), SegmentFile>,
    uses_page_cache: bool,
    /// The (core, sequence) of each segment that existed just before `open` scanned the directory.
    listed: HashSet<(u16, u64)>,
    /// By core: the segments that a running broker has freed since then.
    freed: HashMap<u16, FreedSince>,
}

impl Reader {
    /// Scans the directory on up to `threads` threads.
    pub fn open(dir: &Path, threads: usize) -> Result<Self, StorageError> {
        Self::open_with(dir, threads, &RecoveryProgress::default())
    }

    /// Like [`Reader::open`], and reports its progress in `progress`.
    pub fn open_with(
        dir: &Path,
        threads: usize,
        progress: &RecoveryProgress,
    ) -> Result<Self, StorageError> {
        let layout = Layout::new(dir);
        let mut listed = HashSet::new();
        let mut freed = HashMap::new();
        let uuid = Meta::read(&layout)?.map_or([0; 16], |meta| meta.uuid);
        for core in layout.cores()? {
            layout.check_files(core)?;
            freed.insert(core, FreedSince::now(&layout, &uuid, core)?);
            listed.extend(layout.segments(core)?.into_iter().map(|seq| (core, seq)));
        }
        let found = scan_read_only(&layout, threads, progress)?;
        Ok(Self {
            layout,
            uuid,
            report: found.report,
            logs: found.logs,
            maps: found.maps,
            files: HashMap::new(),
            uses_page_cache: false,
            listed,
            freed,
        })
    }

    /// Reads records through the page cache, so that a block with records of many logs comes from the device once.
    /// Only for a directory that no broker writes to: its direct writes could leave cached pages stale.
    #[must_use]
    pub fn through_page_cache(mut self) -> Self {
        self.files.clear();
        self.uses_page_cache = true;
        self
    }

    /// The torn tails, damage and other findings that a broker's recovery of this directory would report.
    pub fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// All logs, sorted by name.
    pub fn logs(&self) -> Vec<OfflineLog> {
        let all = self.logs.iter();
        let mut logs = Vec::from_iter(all.map(|(id, (name, seed))| view(*id, name, seed)));
        logs.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
        logs
    }

    /// The log with this name, if the scan found it.
    pub fn log(&self, name: &LogName) -> Option<OfflineLog> {
        let id = name.id();
        self.logs.get(&id).map(|(name, seed)| view(id, name, seed))
    }

    /// The offsets that [`Editor::accept_loss`] would keep when it reduces this log to intact records.
    pub fn kept(&self, id: u64, keep: Keep) -> Range<u64> {
        self.logs
            .get(&LogId(id))
            .map_or(0..0, |(_, seed)| keep.of(seed))
    }

    /// Segment files whose header is damaged. Their records can be read without it.
    pub fn damaged_headers(&self) -> Result<Vec<PathBuf>, StorageError> {
        let mut damaged = Vec::new();
        for (core, seq) in &self.listed {
            let file = self.layout.segment(*core, *seq);
            let mut block = Vec::new();
            let read = std::fs::File::open(&file)
                .and_then(|it| it.take(2 * ALIGN as u64).read_to_end(&mut block));
            // Do not report a zeroed file: only recovery's scan can tell whether it ever held records.
            if block.len() > ALIGN && is_zero(&block) {
                continue;
            }
            block.truncate(ALIGN);
            // A running broker may have freed the segment meanwhile.
            if SegmentHeader::decode(&block).is_err() && file.exists() {
                read.map_err(|error| StorageError::io("reading", &file, error))?;
                damaged.push(file);
            }
        }
        damaged.sort();
        Ok(damaged)
    }

    /// Records of a log from `from` on; empty at the tail. A damaged log is read up to the damage.
    ///
    /// If a running broker has trimmed the record at `from`, [`ReadError::Trimmed`] names the offset at which to go on.
    pub fn read(&mut self, id: u64, from: u64, max_bytes: usize) -> Result<ReadBatch, ReadError> {
        let seed = self.logs.get(&LogId(id));
        let held = seed.map_or(0..0, |(_, seed)| seed.base..seed.tail);
        let trimmed = |base| Err(ReadError::Trimmed { offset: from, base });
        if from < held.start {
            return trimmed(held.start);
        }
        match self.walk(id, from, max_bytes) {
            Err(ReadError::Trimmed { .. }) => trimmed(self.first_kept(id, from + 1..held.end)),
            read => read,
        }
    }

    /// The first of `offsets` that the broker has not trimmed, or their end. The search begins with short steps, because
    /// a truncation may have freed the last ones too.
    fn first_kept(&mut self, id: u64, mut offsets: Range<u64>) -> u64 {
        let mut step = 0u64;
        while !offsets.is_empty() {
            let probe = offsets.start + step.min((offsets.end - offsets.start) / 2);
            match self.walk(id, probe, 1) {
                Err(ReadError::Trimmed { .. }) => offsets.start = probe + 1,
                _ => offsets.end = probe,
            }
            step = step.saturating_mul(2).saturating_add(1);
        }
        offsets.start
    }

    /// [`Self::read`] at or above the base, but without the search for the next offset.
    fn walk(&mut self, id: u64, from: u64, max_bytes: usize) -> Result<ReadBatch, ReadError> {
        let empty = ReadBatch::empty_at(from);
        let found = self.logs.get(&LogId(id));
        let Some((_, seed)) = found.filter(|(_, seed)| from < seed.tail) else {
            return Ok(empty);
        };
        let Some(interval) = seed.index.interval(from, seed.tail) else {
            return Ok(empty);
        };
        let mut walk = ReadWalk::new(LogId(id), from, max_bytes, interval);
        let given_back = ReadError::Trimmed {
            offset: from,
            base: from.saturating_add(1),
        };
        let mut visited = HashSet::new();
        let read = walk.run(|wanted| {
            visited.insert((wanted.core, wanted.segment));
            self.fetch(LogId(id), wanted)
                .map_err(|error| match error.kind() {
                    ErrorKind::NotFound => self.why_gone(wanted).unwrap_or(given_back.clone()),
                    _ => ReadError::Io(error.to_string()),
                })
        });
        // A reused file can lead the walk astray, so that it fails in another segment.
        let is_astray = || visited.iter().any(|&(core, seq)| self.is_freed(core, seq));
        read.map_err(|error| match error {
            // Since the scan, a running broker has dropped these records in a rewrite, or has reused the file.
            ReadError::Damaged { core, segment, .. }
                if self.is_newer(core, segment) || self.is_freed(core, segment) || is_astray() =>
            {
                given_back
            }
            other => other,
        })
    }

    /// The error for a missing segment file. `None` if the file existed before the scan, which means that a running
    /// broker has freed it.
    fn why_gone(&self, wanted: WantedRead) -> Option<ReadError> {
        let was_there = self.listed.contains(&(wanted.core, wanted.segment));
        (!was_there).then_some(ReadError::Damaged {
            core: wanted.core,
            segment: wanted.segment,
            position: wanted.position,
            detail: "the segment is missing",
        })
    }

    fn is_freed(&self, core: u16, segment: u64) -> bool {
        let freed = self.freed.get(&core);
        freed.is_some_and(|freed| freed.contains(segment))
    }

    fn is_newer(&self, core: u16, segment: u64) -> bool {
        let file = self.files.get(&(core, segment));
        file.is_some_and(SegmentFile::is_newer_than_the_scan)
    }

    /// Every record of one log with its offset, oldest first; ends at the first error.
    pub fn records(&mut self, id: u64) -> Records<'_> {
        let from = self.logs.get(&LogId(id)).map_or(0, |(_, seed)| seed.base);
        Records {
            reader: self,
            id,
            from,
            batch: Vec::new().into_iter(),
            offset: from,
            ended: false,
        }
    }

    /// Reads every record of every log and verifies its checksum.
    pub fn verify(&mut self) -> VerifyReport {
        self.verify_with(|_| {})
    }

    /// Like [`Reader::verify`]; calls `on_progress` with the counts so far every 4096 records.
    pub fn verify_with(&mut self, mut on_progress: impl FnMut(&VerifyReport)) -> VerifyReport {
        let mut report = VerifyReport::default();
        for log in self.logs() {
            let text = LogId(log.id).title(log.name.as_ref());
            report.logs += 1;
            if let Some(damage) = &log.damage {
                report.damaged.push((text.clone(), damage.clone()));
            }
            let mut from = log.base;
            loop {
                match self.read(log.id, from, BATCH_BYTES) {
                    Ok(batch) if batch.records.is_empty() => break,
                    Ok(batch) => {
                        for payload in &batch.records {
                            report.records += 1;
                            report.payload_bytes += payload.len() as u64;
                            if report.records % PROGRESS_RECORDS == 0 {
                                on_progress(&report);
                            }
                        }
                        from = batch.next_offset;
                    }
                    Err(ReadError::Trimmed { base, .. }) => {
                        if report.given_back.last() != Some(&text) {
                            report.given_back.push(text.clone());
                        }
                        from = base;
                    }
                    Err(error) => {
                        report.damaged.push((text, error.to_string()));
                        break;
                    }
                }
            }
        }
        report
    }

    /// Calls `on_segment` for every segment file and `on_group` for every group in it that has a readable
    /// header, in order of position.
    pub fn inspect(
        &self,
        mut on_segment: impl FnMut(&SegmentView),
        mut on_group: impl FnMut(&SegmentView, &GroupView),
    ) -> Result<(), StorageError> {
        let Some(meta) = Meta::read(&self.layout)? else {
            return Ok(());
        };
        for core in self.layout.cores()? {
            for segment in self.layout.segments(core)? {
                let file = self.layout.segment(core, segment);
                let opened = FileSource::new(&file)
                    .and_then(|mut source| open_current(&mut source).map(|()| source));
                let source = match opened {
                    Ok(source) => source,
                    // A running broker freed the segment after it was listed.
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    Err(error) => return Err(StorageError::io("opening", &file, error)),
                };
                let mut window = Window::new(Box::new(source));
                let header = SegmentHeader::decode(window.get(0, ALIGN));
                let view = SegmentView {
                    file,
                    core,
                    segment,
                    file_bytes: window.len(),
                    boot_epoch: header.ok().map(|header| header.boot_epoch),
                    rewritten_groups: header
                        .ok()
                        .and_then(|header| header.rewritten)
                        .map(|whole| (whole.first_group, whole.last_group)),
                };
                on_segment(&view);
                groups::each(&meta, &view, &mut window, &mut |view, group| {
                    // The file may have been reused while it was read.
                    if group.body_matches || !self.is_freed(core, segment) {
                        on_group(view, group);
                    }
                })?;
                window.check(&view.file)?;
            }
        }
        Ok(())
    }

    fn fetch(&mut self, log: LogId, wanted: WantedRead) -> std::io::Result<Bytes> {
        let key = (wanted.core, wanted.segment);
        if !self.files.contains_key(&key) {
            if self.files.len() >= OPEN_FILES_MAX {
                self.files.clear();
            }
            let path = self.layout.segment(wanted.core, wanted.segment);
            let file = SegmentFile::open(&path, &self.uuid, wanted.segment, self.maps.get(&key))?;
            if self.uses_page_cache {
                file.use_page_cache()?;
            }
            self.files.insert(key, file);
        }
        self.files[&key].read(log, wanted)
    }
}

fn view(id: LogId, name: &Option<LogName>, seed: &LogSeed) -> OfflineLog {
    OfflineLog {
        name: name.clone(),
        id: id.0,
        base: seed.base,
        tail: seed.tail,
        generation: seed.generation,
        accepted: seed.control.accepted,
        history: seed.control.history.clone(),
        damage: seed.damage.as_ref().map(|damage| damage.to_string()),
    }
}

/// Iterator over the records of one log.
pub struct Records<'a> {
    reader: &'a mut Reader,
    id: u64,
    from: u64,
    offset: u64,
    batch: std::vec::IntoIter<Bytes>,
    ended: bool,
}

impl Iterator for Records<'_> {
    type Item = Result<(u64, Bytes), ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        if let Some(payload) = self.batch.next() {
            self.offset += 1;
            return Some(Ok((self.offset - 1, payload)));
        }
        match self.reader.read(self.id, self.from, BATCH_BYTES) {
            Ok(batch) => {
                self.ended = batch.records.is_empty();
                self.offset = batch.first_offset;
                self.from = batch.next_offset;
                self.batch = batch.records.into_iter();
                self.next()
            }
            Err(error) => {
                self.ended = true;
                Some(Err(error))
            }
        }
    }
}
