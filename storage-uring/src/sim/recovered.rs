//! Runs the real recovery over images, and reads the recovered logs.

use std::collections::{BTreeMap, HashMap};

use super::violation::holds;
use super::{Rng, SEGMENT_BYTES, UUID, name};
use crate::end_marker::EndMarker;
use crate::error::ReadError;
use crate::format::ALIGN;
use crate::format::freed::FreedRuns;
use crate::format::rewritten::FrameHeader;
use crate::format::segment::SegmentHeader;
use crate::index::Interval;
use crate::machine::{LogSeed, ReadBatch};
use crate::name::LogName;
use crate::recovery::accepted::Places;
use crate::recovery::assembly::assemble;
use crate::recovery::count_held;
use crate::recovery::images::read_image;
use crate::recovery::scan::{CoreScan, ScanOptions, Since, scan_core};
use crate::recovery::settle::{self, SettleStep};
use crate::recovery::{ImageSource, RecoveryProgress, SegmentInput, Window};
use crate::rewrite::{FrameTable, RewrittenMap};
use crate::segment_index::{SegmentIndex, file::Stamp, verify::verify};
use crate::usage::SegmentTable;
use crate::walk::ReadWalk;

/// Segment images by sequence.
pub type Images = BTreeMap<u64, Vec<u8>>;

/// Recovered logs with all their records read back.
pub struct Recovered {
    /// The images as recovery left them.
    pub images: Images,
    /// By shard: the log's recovered state, and its records from the base on.
    pub logs: BTreeMap<u32, (LogSeed, Vec<Vec<u8>>)>,
    /// Segment and position where the core log ends.
    pub end: (u64, u64),
    /// Number of the next group.
    pub next_group: u64,
    /// Sequence of the next segment.
    pub next_segment: u64,
    /// Number of torn tails that were cut.
    pub cuts: usize,
    /// A description of recovery's findings, for failure messages.
    pub notes: String,
    /// How many places were damaged.
    pub damages: usize,
    /// What recovery did to the files.
    pub steps: Vec<SettleStep>,
    /// For each segment, the logs that have data in it, with their bytes and end offsets.
    pub segments: SegmentTable,
    /// The freed segments.
    pub freed: FreedRuns,
    /// Segments whose files were shorter than when they were created.
    pub shortened: Vec<u64>,
    /// The end marker that this recovery writes.
    pub(crate) marker: EndMarker,
    /// The locations of the damage that recovery found.
    pub(crate) places: Places,
    /// Whether logs that recovery did not find are refused, because the lost data may have held them.
    pub(crate) refuses_unknown: bool,
}

impl Recovered {
    /// The recovery of an empty directory.
    pub fn empty() -> Self {
        Self {
            images: Images::new(),
            logs: BTreeMap::new(),
            end: (0, 0),
            next_group: 1,
            next_segment: 1,
            cuts: 0,
            notes: String::new(),
            damages: 0,
            steps: Vec::new(),
            segments: SegmentTable::default(),
            freed: FreedRuns::default(),
            shortened: Vec::new(),
            marker: EndMarker::at_start(1, 0),
            places: Places::new(),
            refuses_unknown: false,
        }
    }
}

/// The key in `Images` of the `freed` file, which lists the freed segments. No segment has this sequence.
pub(crate) const FREED: u64 = 0;

/// Used as the previous run's boot epoch when that is unknown. Recovery then assumes that any short segment was cut by
/// an earlier recovery.
pub(crate) const UNKNOWN_EPOCH: u64 = u64::MAX;

/// Runs recovery's scan of the core log over `images`. `since` has the previous run's boot epoch and end marker.
pub(crate) fn scan_since(images: &Images, since: Since<'_>) -> CoreScan {
    let freed = freed_of(images);
    let segments = images.iter().filter(|(seq, _)| **seq != FREED);
    let inputs = segments.map(|(seq, image)| SegmentInput {
        seq: *seq,
        file: format!("seg-{seq}").into(),
        source: Box::new(ImageSource(image.clone())),
    });
    let options = ScanOptions {
        in_use: false,
        since,
        progress: &RecoveryProgress::default(),
    };
    scan_core(&UUID, 0, inputs.collect(), freed, options).expect("scans")
}

pub(crate) fn settle_step(images: &mut Images, step: SettleStep) {
    match step {
        SettleStep::SetAside { segment } | SettleStep::Remove { segment } => {
            images.remove(&segment).expect("exists");
        }
        SettleStep::Shorten { segment, bytes } => {
            let image = images.get_mut(&segment).expect("exists");
            image.truncate(bytes as usize);
        }
        SettleStep::SyncDirectory => {}
    }
}

/// The images after a power cut at a random step of a recovery. Each file that was removed since the last directory
/// sync may reappear, independently of the others.
pub(crate) fn interrupted(mut images: Images, steps: &[SettleStep], rng: &mut Rng) -> Images {
    let done = rng.below(steps.len() as u64 + 1) as usize;
    let synced = steps[..done]
        .iter()
        .rposition(|step| *step == SettleStep::SyncDirectory)
        .map_or(0, |at| at + 1);
    for (at, step) in steps[..done].iter().enumerate() {
        let is_durable = at < synced || matches!(step, SettleStep::Shorten { .. });
        if is_durable || rng.below(2) == 0 {
            settle_step(&mut images, *step);
        }
    }
    images
}

/// Runs recovery's scan over `images`, then shortens or removes images as recovery would the files.
pub fn recover(images: Images) -> Recovered {
    recover_since(images, Since::epoch(UNKNOWN_EPOCH))
}

/// The index files that the scrub would store; a damaged segment gets none.
pub(crate) fn indexes_of(images: &Images, segments: &SegmentTable) -> Images {
    let intact = segments.iter().filter(|(_, it)| !it.is_damaged);
    let indexes = intact.filter_map(|(seq, segment)| {
        let mut window = Window::new(Box::new(ImageSource(images.get(&seq)?.clone())));
        let index = verify(&UUID, 0, seq, segment.end, &mut window, |_| true).ok()?;
        Some((seq, index.encode(Stamp::default())))
    });
    indexes.collect()
}

/// Loads segment indexes from `indexes`. A real index is tied to its segment's inode and modification time; images have
/// neither, so a wrong index is rejected only by its content.
pub(crate) fn loader(indexes: &Images) -> impl Fn(u16, u64) -> Option<SegmentIndex> + '_ {
    |_, seq| SegmentIndex::decode(indexes.get(&seq)?, Stamp::default())
}

/// Like [`recover_since`], with these index files.
pub(crate) fn recover_indexed(images: Images, since: Since<'_>, indexes: &Images) -> Recovered {
    recover_since(
        images,
        Since {
            indexes: Some(&loader(indexes)),
            ..since
        },
    )
}

/// Like [`recover`], with the last boot epoch, end marker and other state that earlier runs left.
pub(crate) fn recover_since(mut images: Images, since: Since<'_>) -> Recovered {
    let scan = scan_since(&images, since);
    let checked = settle::check(&scan);
    holds!(6, checked.is_ok(), "{checked:?}");
    let steps = settle::steps(&scan);
    let newest = images.keys().last().copied().unwrap_or(0).max(scan.end.0);
    let marker = scan.next_marker(scan.first_unused.max(newest.max(scan.freed.newest()) + 1));
    let mut notes = format!(
        "{:?} {:?} {steps:?} end {:?} next {} {:?}",
        scan.cuts, scan.damages, scan.end, scan.next_group, since.marker
    );
    if std::env::var_os("FELIX_MODEL_EVENTS").is_some() {
        notes += &format!(" {:?} {:#?}", scan.freed, scan.chapters);
    }

    for step in &steps {
        settle_step(&mut images, *step);
    }
    let core_counts: HashMap<u64, u16> = scan.core_counts.into_iter().collect();
    let mut logs = BTreeMap::new();
    let mut segments = scan.uses.into_finished();
    let mut assembled = assemble(vec![(0, scan.chapters)], &scan.losses, &core_counts);
    count_held(&mut segments, &mut assembled);
    for (id, (found, mut seed)) in assembled {
        seed.restated_in = scan.restated.get(&id).copied().unwrap_or(0);
        // If damage destroyed every extent that carried the log's name, find the name that has the log's id.
        let by_id = || (0..100).map(name).find(|name| name.id() == id);
        let found = found.or_else(by_id).expect("a log of these tests");
        let records = read_all(&images, &found, &seed);
        logs.insert(found.shard, (seed, records));
    }
    Recovered {
        images,
        logs,
        end: scan.end,
        next_group: scan.next_group,
        next_segment: marker.next_segment,
        marker,
        places: scan.places,
        refuses_unknown: scan.losses.iter().any(|loss| !loss.is_restated),
        cuts: scan.cuts.len(),
        notes,
        damages: scan.damages.len(),
        steps,
        segments,
        freed: scan.freed,
        shortened: scan.shortened,
    }
}

/// For a rewritten segment, even one with a damaged header: the map from original positions to those in `image`.
fn map_of_image(seq: u64, image: &[u8]) -> Option<RewrittenMap> {
    let mut table = FrameTable::default();
    let mut at = ALIGN;
    while at < image.len() {
        let frame = FrameHeader::decode(&UUID, &image[at..]);
        match frame.ok().filter(|frame| frame.seq == seq) {
            Some(frame) => {
                table.add(&frame, &image[at..], at as u64);
                at += frame.total_len() as usize;
            }
            None => at += ALIGN,
        }
    }
    let is_rewritten = SegmentHeader::decode(image).is_ok_and(|header| header.rewritten.is_some());
    (is_rewritten || !table.is_empty())
        .then(|| RewrittenMap::new(UUID, seq, SEGMENT_BYTES, table, image.len() as u64))
}

/// One read of a log from `images`. `interval` is the result of looking up `from` in the log's offset index.
pub(crate) fn read_images(
    images: &Images,
    log: &LogName,
    interval: Interval,
    from: u64,
    max_bytes: usize,
) -> Result<ReadBatch, ReadError> {
    walk_images(
        images,
        log,
        &mut ReadWalk::new(log.id(), from, max_bytes, interval),
    )
}

pub(super) fn walk_images(
    images: &Images,
    log: &LogName,
    walk: &mut ReadWalk,
) -> Result<ReadBatch, ReadError> {
    let id = log.id();
    walk.run(|wanted| {
        let image = images.get(&wanted.segment).map_or(&[][..], Vec::as_slice);
        assert_eq!(wanted.position as usize % ALIGN, 0);
        let map = map_of_image(wanted.segment, image);
        Ok(read_image(image, map.as_ref(), id, wanted))
    })
}

/// Reads all records of a log through its offset index; stops at damage.
pub fn read_all(images: &Images, log: &LogName, seed: &LogSeed) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    let mut from = seed.base;
    while from < seed.tail {
        let Some(interval) = seed.index.interval(from, seed.tail) else {
            break;
        };
        let batch = match read_images(images, log, interval, from, 10_000) {
            Ok(batch) => batch,
            Err(error) => {
                let is_damaged = seed.damage.is_some();
                holds!(
                    5,
                    is_damaged,
                    "{log} is whole and not read at {from}: {error}"
                );
                return all;
            }
        };
        let first = batch.first_offset;
        holds!(1, first == from, "{log} reads {first} at {from}");
        if batch.records.is_empty() {
            let is_damaged = seed.damage.is_some();
            holds!(
                1,
                is_damaged,
                "{log} has nothing at {from} of {}",
                seed.tail
            );
            return all;
        }
        all.extend(batch.records.iter().map(|record| record.to_vec()));
        from = batch.next_offset;
    }
    all
}

/// Decodes the `freed` file. A missing or damaged file counts as an empty list.
pub(super) fn freed_of(images: &Images) -> FreedRuns {
    let decode = |bytes: &Vec<u8>| FreedRuns::decode(&UUID, 0, bytes).ok();
    images.get(&FREED).and_then(decode).unwrap_or_default()
}
