//! Recovery: from the segment files of a data directory to logs that can be opened.
//!
//! Runs once, on ordinary threads, before the cores start. Scans every core directory, whatever the current number of
//! cores, so that a log can be opened on any core. Truncates the torn tails that the scan found, so that a second
//! start finds nothing left to do.
//!
//! Invariants: bytes of a complete group are never removed; what is cut or refused depends only on the stored bytes.

pub(crate) mod accepted;
pub(crate) mod assembly;
mod chain;
mod doubt;
pub(crate) mod events;
mod generations;
pub mod images;
mod indexed;
mod lost;
mod moved;
pub(crate) mod placement;
mod progress;
mod repair;
pub(crate) mod restated;
mod resume;
mod rewritten;
mod running;
pub(crate) mod scan;
mod set;
pub(crate) mod settle;
mod source;
mod unchanged;
mod verdict;

use std::collections::HashMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use serde::Serialize;

pub(crate) use chain::SegmentInput;
pub use progress::{ProgressView, RecoveryProgress};
pub(crate) use scan::SURVIVORS_MAX;
pub use scan::{Cut, Damage, ScanCounts};
pub use settle::{CoreVerdict, SettleStep};

pub(crate) use chain::live_header;
pub(crate) use repair::{corrupt_records, records_are_good};
pub(crate) use running::FreedSince;
pub use source::SegmentSource;
pub(crate) use source::{FileSource, ImageSource};
pub(crate) use source::{Window, open_current};

use crate::datadir::{DataDir, Layout, Meta, SEQUENCE_MAX, sync_dir};
use crate::end_marker::EndMarker;
use crate::error::StorageError;
use crate::format::freed::FreedRuns;
use crate::format::{DataUuid, HeaderFault};
use crate::machine::LogSeed;
use crate::name::{LogId, LogName};
use crate::rewrite::RewrittenMap;
use crate::segment_index::{self, scrub::SealedSegment};
use crate::usage::SegmentTable;
use moved::{Directory, Held, Moved};
use scan::{CoreScan, Indexes, ScanOptions, Since};

/// What recovery did and found; for the start-up log and the status output.
#[derive(Debug, Clone, Default, Serialize)]
pub struct RecoveryReport {
    /// Boot epoch of this start; in a read-only scan, that of the last start.
    pub boot_epoch: u64,
    /// Segments, commit groups, records and bytes, summed over all core directories.
    pub counts: ScanCounts,
    /// Where each core log ends, and which of its files must be truncated, removed, or renamed because they do not
    /// belong there. A starting broker does that; a read-only scan only reports it.
    pub cores: Vec<CoreVerdict>,
    /// Number of logs found.
    pub logs: u64,
    /// Torn tails that were cut off.
    pub cuts: Vec<Cut>,
    /// Damage that was found. The logs that it affects are refused.
    pub damages: Vec<Damage>,
    /// Logs that cannot be served because of damage, each with the reason.
    pub refused: Vec<(String, String)>,
    /// Segment files whose header names another data directory, core or sequence, each with the reason.
    pub strays: Vec<String>,
    /// Duration of the recovery, in milliseconds.
    pub elapsed_ms: u64,
}

/// Where one core log continues after recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CoreEnd {
    /// Segment and byte position one past the last commit group; segment 0 for a new core log.
    pub log_end: (u64, u64),
    /// Number of the next group.
    pub next_group: u64,
    /// First segment sequence number that was never used.
    pub next_segment: u64,
}

/// The most scans of a directory that a running broker is changing; after that many, rescanning stops.
const SCANS_MAX: usize = 5;

struct RecoveredLog {
    name: Option<LogName>,
    seed: LogSeed,
    /// The recovered accepted generation. Still valid after a core has taken `seed`.
    accepted: u64,
    /// The recovered base and tail, or `None` for a damaged log. Still valid after a core has taken `seed`.
    offsets: Option<Range<u64>>,
    taken_by: Option<u16>,
    /// See [`RecoveredSet::note_removed`].
    is_removed: bool,
}

impl RecoveredLog {
    fn new(name: Option<LogName>, seed: LogSeed) -> Self {
        Self {
            name,
            accepted: seed.control.accepted,
            offsets: seed.damage.is_none().then_some(seed.base..seed.tail),
            seed,
            taken_by: None,
            is_removed: false,
        }
    }
}

/// Lost data of unknown content. It may have held an entire log, of which recovery then finds no trace.
struct BlindSpot {
    core: u16,
    /// Number of cores in the run that wrote the lost data, if known.
    core_count: Option<u16>,
    /// See [`restated`].
    is_restated: bool,
    detail: Arc<str>,
}

/// Everything recovered from a data directory; shared by the cores, which take their logs from it.
pub struct RecoveredSet {
    /// The directory, locked.
    pub data_dir: Arc<DataDir>,
    report: RecoveryReport,
    ends: HashMap<u16, CoreEnd>,
    /// For each log that no core has taken yet, the size and end offset of its records in each segment.
    remnants: Mutex<moved::Remnants>,
    /// For each log that moved to another core, the offset below which its former core directories may drop its
    /// records.
    pub(crate) releases: Mutex<crate::machine::moved::Releases>,
    blind_spots: Vec<BlindSpot>,
    logs: Mutex<HashMap<LogId, RecoveredLog>>,
    /// The names of each core's logs, if the caller has assigned them.
    assigned: std::sync::OnceLock<Vec<Vec<LogName>>>,
    segments: Mutex<HashMap<u16, CoreSegments>>,
    /// For logs that span several core directories, the bytes in each.
    held: Held,
    pub(crate) maps: RewrittenMaps,
    /// The damage that is found while the cores run.
    pub(crate) damage: crate::known_damage::KnownDamage,
}

/// Each rewritten segment's map from original to new positions, by core directory and sequence.
pub(crate) type RewrittenMaps = HashMap<(u16, u64), Arc<RewrittenMap>>;

/// What recovery knows about the segments of one core directory.
#[derive(Default)]
pub(crate) struct CoreSegments {
    table: SegmentTable,
    freed: FreedRuns,
    /// Segment of the newest state extent of each log.
    restated: HashMap<LogId, u64>,
    sealed: Vec<SealedSegment>,
    /// The locations of all damage; empty if all of it is accepted already.
    damaged: accepted::Places,
}

/// Locks `dir`, raises its boot epoch and recovers all logs in it, on up to `threads` threads.
pub fn recover(dir: &Path, threads: usize) -> Result<Arc<RecoveredSet>, StorageError> {
    recover_with(dir, threads, &RecoveryProgress::default())
}

/// Like [`recover`], and reports its progress in `progress`.
pub fn recover_with(
    dir: &Path,
    threads: usize,
    progress: &RecoveryProgress,
) -> Result<Arc<RecoveredSet>, StorageError> {
    let data_dir = DataDir::lock(dir)?;
    check_not_emptied(&data_dir)?;
    let layout = data_dir.layout.clone();
    let load = |core, seq| segment_index::file::load(&layout, core, seq);
    recover_locked(Arc::new(data_dir), threads, progress, Some(&load))
}

pub(crate) fn check_not_emptied(data_dir: &DataDir) -> Result<(), StorageError> {
    for core in data_dir.layout.cores()? {
        if is_emptied(&data_dir.layout, &data_dir.meta, core)? {
            return Err(StorageError::CoreEmpty {
                dir: data_dir.layout.core(core),
            });
        }
    }
    Ok(())
}

/// Whether a core directory has lost all its files: `meta` says that it had an end marker, and it has neither a marker
/// nor a segment.
fn is_emptied(layout: &Layout, meta: &Meta, core: u16) -> Result<bool, StorageError> {
    Ok(meta.cores.is_marked(core)
        && read_marker(layout, core)?.is_none()
        && layout.segments(core)?.is_empty())
}

fn read_marker(layout: &Layout, core: u16) -> Result<Option<EndMarker>, StorageError> {
    let dir = layout.core(core);
    EndMarker::read(&dir).map_err(|error| StorageError::io("listing", dir, error))
}

/// As [`recover_with`], but a core directory that has lost all its files is reported as damage, not as an error.
/// Without `indexes`, reads every segment.
pub(crate) fn recover_locked(
    data_dir: Arc<DataDir>,
    threads: usize,
    progress: &RecoveryProgress,
    indexes: Option<Indexes<'_>>,
) -> Result<Arc<RecoveredSet>, StorageError> {
    let started = Instant::now();
    let layout = &data_dir.layout;
    let options = ScanOptions {
        in_use: false,
        since: Since {
            indexes,
            ..Since::epoch(data_dir.meta.boot_epoch - 1)
        },
        progress,
    };
    let scans = scan_all(layout, &data_dir.meta, threads, options)?;
    // Before raising the boot epoch, record on disk which segment files were found cut short, which is damage. A later
    // start would otherwise assume that this recovery had truncated them.
    for scan in &scans {
        settle::check(scan)?;
        layout.forget_restored(scan.core)?;
        for segment in &scan.shortened {
            layout.note_shortened(scan.core, *segment)?;
        }
    }
    let mut ends = HashMap::new();
    for scan in &scans {
        let end = core_end(layout, scan)?;
        ends.insert(scan.core, end);
        // Store the new end marker before removing any segment that the old one names.
        let dir = layout.core(scan.core);
        let stored = scan.next_marker(end.next_segment).store(&dir);
        stored
            .and_then(|()| sync_dir(&dir))
            .map_err(|error| StorageError::io("writing the end marker in", dir, error))?;
    }
    data_dir.raise()?;
    for scan in &scans {
        data_dir.note_core(scan.core);
        segment_index::file::retain(layout, scan.core, |seq| scan.uses.is_intact(seq)).map_err(
            |error| StorageError::io("removing indexes in", layout.core(scan.core), error),
        )?;
        settle::carry_out(layout, scan, data_dir.meta.boot_epoch)?;
    }
    let mut merged = merge_scans(data_dir.meta.boot_epoch, scans);
    merged.report.elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    log_report(&merged.report);
    release_free_memory();
    let logs = merged.logs.into_iter();
    let logs = logs.map(|(id, (name, seed))| (id, RecoveredLog::new(name, seed)));
    Ok(Arc::new(RecoveredSet {
        assigned: Default::default(),
        remnants: Mutex::new(moved::remnants(&merged.segments)),
        releases: Mutex::default(),
        data_dir,
        report: merged.report,
        ends,
        logs: Mutex::new(logs.collect()),
        segments: Mutex::new(merged.segments),
        held: merged.held,
        blind_spots: merged.blind_spots,
        maps: merged.maps,
        damage: Default::default(),
    }))
}

/// Scans a data directory without changing it. A broker may be running on it.
pub(crate) fn scan_read_only(
    layout: &Layout,
    threads: usize,
    progress: &RecoveryProgress,
) -> Result<MergedScans, StorageError> {
    let started = Instant::now();
    let Some(mut meta) = Meta::read(layout)? else {
        return Ok(MergedScans::default());
    };
    let mut attempt = 0;
    let scans = loop {
        let options = ScanOptions {
            in_use: true,
            since: Since::epoch(meta.boot_epoch),
            progress,
        };
        match scan_all(layout, &meta, threads, options) {
            // A starting broker has removed a segment after it was listed.
            Err(StorageError::Io { source, .. })
                if source.kind() == ErrorKind::NotFound && attempt < SCANS_MAX =>
            {
                attempt += 1;
            }
            other => {
                let scans = other?;
                // A broker that started during the scan has shortened segments, which would look like damage: scan
                // again.
                let now = Meta::read(layout)?.filter(|now| now.boot_epoch != meta.boot_epoch);
                match now {
                    Some(now) if attempt < SCANS_MAX => (meta, attempt) = (now, attempt + 1),
                    _ => break scans,
                }
            }
        }
    };
    let mut merged = merge_scans(meta.boot_epoch, scans);
    merged.report.elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    Ok(merged)
}

pub(crate) fn scan_all(
    layout: &Layout,
    meta: &Meta,
    threads: usize,
    options: ScanOptions<'_>,
) -> Result<Vec<CoreScan>, StorageError> {
    let cores = layout.cores()?;
    options.progress.on_cores(cores.len() as u64);
    let mut all_inputs = Vec::new();
    for core in &cores {
        layout.check_files(*core)?;
        // Read the marker before listing the segments: a running broker creates a segment before the marker names it.
        let marker = match is_emptied(layout, meta, *core)? {
            true => Some(EndMarker::OF_EMPTIED),
            false => read_marker(layout, *core)?.filter(|_| meta.cores.is_marked(*core)),
        };
        let freed_since = options
            .in_use
            .then(|| FreedSince::now(layout, &meta.uuid, *core))
            .transpose()?;
        let inputs = inputs(layout, *core)?;
        let bytes = inputs.iter().map(|input| input.source.len()).sum();
        options.progress.add_total(inputs.len() as u64, bytes);
        all_inputs.push((*core, marker, freed_since, inputs));
    }
    let queue = Mutex::new(all_inputs.into_iter());
    let results = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads.clamp(1, cores.len().max(1)) {
            scope.spawn(|| {
                loop {
                    let next = queue.lock().next();
                    let Some((core, marker, freed_since, inputs)) = next else {
                        break;
                    };
                    let mut options = options;
                    options.since.marker = marker;
                    options.since.freed_since = freed_since.as_ref();
                    let scan = scan_one(layout, &meta.uuid, core, inputs, options);
                    options.progress.on_core();
                    results.lock().push(scan);
                }
            });
        }
    });
    let results = results.into_inner();
    let mut scans = results.into_iter().collect::<Result<Vec<_>, _>>()?;
    scans.sort_by_key(|scan| scan.core);
    Ok(scans)
}

fn scan_one(
    layout: &Layout,
    uuid: &DataUuid,
    core: u16,
    mut segments: Vec<SegmentInput>,
    options: ScanOptions<'_>,
) -> Result<CoreScan, StorageError> {
    let mut scans = 0;
    let mut lost_end = None;
    loop {
        // Read the list of freed segments after listing the files: a running broker updates it before it removes a
        // segment.
        let (freed, damage) = read_freed(layout, uuid, core)?;
        let shortened = layout.shortened(core)?;
        let accepted = accepted::read(layout, core)?;
        let since = Since {
            shortened: Some(&shortened),
            accepted: Some(&accepted),
            restated: restated::read(layout, core),
            ..options.since
        };
        let options = ScanOptions { since, ..options };
        let mut scan = scan::scan_core(uuid, core, segments, freed, options)?;
        scan.damages.extend(damage);
        scans += 1;
        let newer_freed = since.freed_since.and_then(FreedSince::changed);
        scan.chapters.is_overtaken |= newer_freed.is_some();
        if scan.lost_end && options.in_use && scans == SCANS_MAX {
            let error = std::io::Error::other("the broker writes faster than it can be read");
            return Err(StorageError::io("reading", layout.core(core), error));
        }
        if scan.damages.is_empty() || !options.in_use || scans == SCANS_MAX {
            return Ok(scan);
        }
        if scan.lost_end {
            // The core log's newest groups seem to be missing, but a running broker may have written them after the
            // segments were listed. They count as lost only if two scans end at the same place.
            let end = (scan.next_group, scan.end);
            if lost_end.replace(end) == Some(end) {
                return Ok(scan);
            }
        } else if read_freed(layout, uuid, core)?.0 == scan.freed {
            return Ok(scan);
        }
        segments = inputs(layout, core)?;
    }
}

/// Reads the list of freed segments. A damaged list counts as empty: freed segments then look lost, and logs that
/// cannot be proven complete are refused.
pub(crate) fn read_freed(
    layout: &Layout,
    uuid: &DataUuid,
    core: u16,
) -> Result<(FreedRuns, Option<Damage>), StorageError> {
    let file = layout.freed(core);
    let bytes = match std::fs::read(&file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok((FreedRuns::default(), None));
        }
        Err(error) => return Err(StorageError::io("reading", file, error)),
    };
    match FreedRuns::decode(uuid, core, &bytes) {
        Ok(freed) => Ok((freed, None)),
        Err(HeaderFault::Version(found)) => Err(StorageError::unknown_version(file, found)),
        Err(fault) => {
            let damage = Damage {
                core,
                file,
                position: 0,
                logs: Vec::new(),
                reason: format!("the record of freed segments is not readable ({fault:?})"),
            };
            Ok((FreedRuns::default(), Some(damage)))
        }
    }
}

fn inputs(layout: &Layout, core: u16) -> Result<Vec<SegmentInput>, StorageError> {
    let mut inputs = Vec::new();
    for seq in layout.segments(core)? {
        let file = layout.segment(core, seq);
        match FileSource::new(&file) {
            Ok(source) => inputs.push(SegmentInput {
                seq,
                file,
                source: Box::new(source),
            }),
            // A running broker recycled the segment after it was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(StorageError::io("opening", file, error)),
        }
    }
    Ok(inputs)
}

/// Where the core log continues. Stray files, and unused ones without a readable header, do not advance the segment
/// sequence: they are removed or renamed before the next segment is created.
fn core_end(layout: &Layout, scan: &CoreScan) -> Result<CoreEnd, StorageError> {
    let of_ours = [&scan.live, &scan.dead, &scan.skipped, &scan.unused];
    let of_ours = of_ours.into_iter().flatten().copied();
    let newest = of_ours.filter(|seq| !scan.unknown.contains(seq)).max();
    let newest = newest.unwrap_or(0);
    let newest = newest.max(scan.end.0).max(scan.freed.newest());
    let next_segment = newest.saturating_add(1).max(scan.first_unused);
    if next_segment > SEQUENCE_MAX {
        return Err(StorageError::SequencesUsedUp {
            dir: layout.core(scan.core),
        });
    }
    Ok(CoreEnd {
        log_end: scan.end,
        next_group: scan.next_group,
        next_segment,
    })
}

pub(crate) type Logs = HashMap<LogId, (Option<LogName>, LogSeed)>;

/// The merged scans of all core directories.
#[derive(Default)]
pub(crate) struct MergedScans {
    pub report: RecoveryReport,
    pub logs: Logs,
    pub maps: RewrittenMaps,
    segments: HashMap<u16, CoreSegments>,
    held: Held,
    blind_spots: Vec<BlindSpot>,
}

fn merge_scans(boot_epoch: u64, scans: Vec<CoreScan>) -> MergedScans {
    let mut report = RecoveryReport {
        boot_epoch,
        ..RecoveryReport::default()
    };
    let mut cores = Vec::new();
    let mut losses = Vec::new();
    let mut core_counts = HashMap::new();
    let mut segments = HashMap::new();
    let mut epochs = HashMap::new();
    let mut maps = HashMap::new();
    for scan in scans {
        report.cores.push(settle::verdict(&scan));
        for (seq, map) in scan.maps {
            maps.insert((scan.core, seq), map);
        }
        let intact = scan.uses.iter().filter(|(_, it)| !it.is_damaged);
        let sealed = intact.map(|(seq, it)| SealedSegment {
            seq,
            end: it.end,
            is_indexed: scan.indexed.contains(&seq),
        });
        let of_core = CoreSegments {
            sealed: sealed.collect(),
            table: scan.uses.into_finished(),
            freed: scan.freed,
            restated: scan.restated,
            damaged: match scan.damages.is_empty() {
                true => accepted::Places::new(),
                false => scan.places,
            },
        };
        segments.insert(scan.core, of_core);
        report.counts.segments += scan.counts.segments;
        report.counts.groups += scan.counts.groups;
        report.counts.records += scan.counts.records;
        report.counts.bytes += scan.counts.bytes;
        report.cuts.extend(scan.cuts);
        report.damages.extend(scan.damages);
        report.strays.extend(
            scan.strays
                .iter()
                .map(|(seq, why)| format!("core {} segment {seq}: {why}", scan.core)),
        );
        losses.extend(scan.losses);
        core_counts.extend(scan.core_counts);
        epochs.insert(scan.core, scan.epochs);
        cores.push((scan.core, scan.chapters));
    }
    let moved = Moved::find(&cores);
    let mut logs = assembly::assemble(cores, &losses, &core_counts);
    let mut held = Held::default();
    for (core, of_core) in &mut segments {
        let mut directory = Directory {
            core: *core,
            table: &mut of_core.table,
            epochs: &epochs[core],
        };
        moved.cut(&mut directory);
        moved.count(&directory, &logs, &mut held);
        count_held(&mut of_core.table, &mut logs);
    }
    report.logs = logs.len() as u64;
    for (id, (name, seed)) in &logs {
        if let Some(detail) = &seed.damage {
            let text = id.title(name.as_ref());
            report.refused.push((text, detail.to_string()));
        }
    }
    report.refused.sort();
    let blind_spots = losses.into_iter().map(|loss| BlindSpot {
        core: loss.core,
        core_count: core_counts.get(&loss.epoch).copied(),
        is_restated: loss.is_restated,
        detail: loss.detail,
    });
    MergedScans {
        blind_spots: blind_spots.collect(),
        maps,
        report,
        logs,
        segments,
        held,
    }
}

/// Counts the bytes of each log's untrimmed records in the segments of one core directory.
pub(crate) fn count_held(table: &mut SegmentTable, logs: &mut Logs) {
    let mut given_up = Vec::new();
    let mut truncated = Vec::new();
    for (seq, segment) in table.iter() {
        for (at, entry) in segment.logs.iter().enumerate() {
            match logs.get_mut(&entry.log) {
                // The event that truncated the log is gone, and must not keep the segment forever.
                Some((_, seed)) if entry.end > seed.tail && seed.damage.is_none() => {
                    truncated.push((seq, at, seed.tail))
                }
                Some((_, seed)) if entry.end > seed.base => seed.held_bytes += entry.bytes,
                Some(_) if entry.bytes > 0 => given_up.push((seq, at)),
                _ => {}
            }
        }
    }
    for (seq, at, tail) in truncated {
        table.cut_entry(seq, at, tail);
    }
    // `held_bytes` omits trimmed records, so zero their bytes in `table`, or the sweep would later subtract them.
    for (seq, at) in given_up {
        table.set_bytes(seq, at, 0);
    }
}

fn log_report(report: &RecoveryReport) {
    for cut in &report.cuts {
        tracing::warn!(
            core = cut.core, file = %cut.file.display(), position = cut.position, dropped_bytes = cut.dropped_bytes,
            logs = ?cut.logs, reason = cut.reason, "an incomplete write at the end of the core log was truncated"
        );
    }
    for damage in &report.damages {
        tracing::error!(
            core = damage.core, file = %damage.file.display(), position = damage.position, logs = ?damage.logs,
            reason = damage.reason, "damage found"
        );
    }
    for (log, detail) in &report.refused {
        tracing::error!(log, detail, "log refused");
    }
    for stray in &report.strays {
        tracing::warn!(stray, "file set aside");
    }
}

/// Returns the ended scan threads' freed memory to the OS, since no other thread would reuse their malloc arenas.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: takes no pointer; frees nothing that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
