//! Makes the file changes that recovery's scan decided on, in an order that is safe against a crash at any step.
//!
//! A cut drops a torn group and up to a few groups after it, which may lie in later segments. Those segments are
//! removed first, newest first and each durably. What is left at any point looks like an earlier power cut, so the
//! next start finds the same end. If the file with the torn group were shortened first, the later groups would follow
//! an unexplained gap, and the next start would have to report damage.
//!
//! A segment's first group links to the previous end of the core log. Any data between that end and the segment must be
//! removed before the segment is. Such data may be a complete group that was undone on a full disk, which without the
//! link would pass as part of the log.

use std::path::Path;

use serde::Serialize;

use super::scan::CoreScan;
use crate::datadir::{Layout, sync_dir};
use crate::error::StorageError;
use crate::own_blocks::own_bytes;
use crate::segment_pool::{restore_held_files, return_to_reserve};

/// One change to a core directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "do")]
pub enum SettleStep {
    /// Rename a segment file that does not belong to this core directory.
    SetAside {
        /// The sequence in the file's name.
        segment: u64,
    },
    /// Remove a segment that is not part of the core log.
    Remove {
        /// The segment's sequence.
        segment: u64,
    },
    /// Shorten a segment, durably.
    Shorten {
        /// The segment's sequence.
        segment: u64,
        /// The new length, in bytes.
        bytes: u64,
    },
    /// Make the directory's entries durable.
    SyncDirectory,
}

/// What recovery concludes about a core directory, and how it changes its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CoreVerdict {
    /// The number of the core directory.
    pub core: u16,
    /// Number of segments in the core log.
    pub live_segments: u64,
    /// The segment in which the core log ends; 0 for a new core log.
    pub end_segment: u64,
    /// Byte position in `end_segment` at which the core log ends.
    pub end_position: u64,
    /// Number of the next group.
    pub next_group: u64,
    /// Whether the last group is the closing group of an orderly stop.
    pub orderly_stop: bool,
    /// Changes to files; empty when there is nothing to do.
    pub steps: Vec<SettleStep>,
}

pub(super) fn verdict(scan: &CoreScan) -> CoreVerdict {
    let mut steps = steps(scan);
    steps.retain(|step| *step != SettleStep::SyncDirectory);
    CoreVerdict {
        core: scan.core,
        live_segments: scan.live.len() as u64,
        end_segment: scan.end.0,
        end_position: scan.end.1,
        next_group: scan.next_group,
        orderly_stop: scan.orderly_stop,
        steps,
    }
}

/// The changes that a start makes to the files of a core directory, in order.
pub(crate) fn steps(scan: &CoreScan) -> Vec<SettleStep> {
    let mut steps = Vec::new();
    for (segment, _) in &scan.strays {
        steps.push(SettleStep::SetAside { segment: *segment });
    }
    // Remove the files that a crash left of freed segments. Recovery does not scan them, so they can go at any time.
    for segment in &scan.given_back {
        steps.push(SettleStep::Remove { segment: *segment });
    }
    // Cut nothing if there is damage: later starts need the groups after the damage to tell it from a torn tail. The
    // link of the next group written skips the bytes that would have been cut.
    let cuts_are_due = !scan.keeps_tail;
    let is_due = |segment: &&u64| cuts_are_due || **segment < scan.end.0;
    let newest_first = |mut segments: Vec<u64>| {
        segments.sort_unstable_by(|a, b| b.cmp(a));
        segments
    };
    let skipped = newest_first(scan.skipped.iter().filter(is_due).copied().collect());
    let removals = skipped.iter().map(|it| SettleStep::Remove { segment: *it });
    steps.extend(removals);
    if !skipped.is_empty() {
        steps.push(SettleStep::SyncDirectory);
    }
    let cuts = scan.cuts.iter().filter(|_| cuts_are_due);
    let (linked, cuts): (Vec<_>, Vec<_>) = cuts
        .map(|cut| (cut.segment, cut.position))
        .partition(|(segment, _)| scan.linked_cut == Some(*segment));
    for (segment, bytes) in linked {
        steps.push(SettleStep::Shorten { segment, bytes });
    }
    let dead = scan.dead.iter().filter(is_due);
    let gone = newest_first(dead.chain(&scan.unused).copied().collect());
    for segment in &gone {
        steps.push(SettleStep::Remove { segment: *segment });
        if *segment > scan.end.0 {
            steps.push(SettleStep::SyncDirectory);
        }
    }
    for (segment, bytes) in cuts.into_iter().chain(scan.trim) {
        if !gone.contains(&segment) {
            steps.push(SettleStep::Shorten { segment, bytes });
        }
    }
    steps.push(SettleStep::SyncDirectory);
    steps
}

/// Checks INV-S14: a start removes no segment of the core log, and shortens none below its last complete group.
pub(crate) fn check(scan: &CoreScan) -> Result<(), StorageError> {
    let end_of = |segment| scan.uses.get(segment).map_or(0, |it| it.end);
    let destroys = |step: &SettleStep| match *step {
        SettleStep::Remove { segment } => end_of(segment) > 0,
        SettleStep::Shorten { segment, bytes } => bytes < end_of(segment),
        SettleStep::SetAside { .. } | SettleStep::SyncDirectory => false,
    };
    steps(scan).into_iter().find(destroys).map_or(Ok(()), |step| {
        Err(StorageError::Failed(format!(
            "INV-S14: {step:?} would remove complete commit groups of core {}; nothing was removed; report this as a bug",
            scan.core
        )))
    })
}

/// Removes the spare files of a core directory but one, and makes the changes that `steps` lists.
pub(super) fn carry_out(
    layout: &Layout,
    scan: &CoreScan,
    boot_epoch: u64,
) -> Result<(), StorageError> {
    for spare in layout.spares(scan.core)? {
        discard(layout, scan, &spare)?;
    }
    for step in steps(scan) {
        match step {
            SettleStep::SetAside { segment } => {
                let file = layout.segment(scan.core, segment);
                let aside = file.with_extension(format!("stray-{boot_epoch}"));
                std::fs::rename(&file, &aside)
                    .map_err(|error| StorageError::io("renaming", &file, error))?;
            }
            SettleStep::Remove { segment } => {
                discard(layout, scan, &layout.segment(scan.core, segment))?;
            }
            SettleStep::Shorten { segment, bytes } => {
                shorten(&layout.segment(scan.core, segment), bytes)?;
            }
            SettleStep::SyncDirectory => {
                let dir = layout.core(scan.core);
                sync_dir(&dir).map_err(|error| StorageError::io("syncing", dir, error))?;
            }
        }
    }
    if has_records(scan) {
        restore_held_files(layout, scan.core);
    }
    Ok(())
}

fn has_records(scan: &CoreScan) -> bool {
    let mut segments = scan.uses.iter();
    segments.any(|(_, segment)| !segment.logs.is_empty())
}

/// Removes a file, unless it becomes a reserve file again, or is the largest so far and becomes the kept spare. The
/// segment thread removes that one as soon as it can create a segment; on a full disk it is the room for a rewrite.
fn discard(layout: &Layout, scan: &CoreScan, file: &Path) -> Result<(), StorageError> {
    let kept = layout.kept_spare(scan.core);
    let bytes = own_bytes(file);
    let is_useful = has_records(scan) && bytes > 0;
    let is_kept = is_useful
        && (file == kept
            || return_to_reserve(layout, scan.core, file)
            || (bytes > own_bytes(&kept) && std::fs::rename(file, &kept).is_ok()));
    if is_kept {
        return Ok(());
    }
    std::fs::remove_file(file).map_err(|error| StorageError::io("removing", file, error))
}

fn shorten(file: &Path, len: u64) -> Result<(), StorageError> {
    let shorten = || -> std::io::Result<()> {
        let file = std::fs::OpenOptions::new().write(true).open(file)?;
        if file.metadata()?.len() > len {
            file.set_len(len)?;
            file.sync_all()?;
        }
        Ok(())
    };
    shorten().map_err(|error| StorageError::io("shortening", file, error))
}
