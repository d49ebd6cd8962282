//! Finds the durable commit groups on the simulated disk, and checks that a recovery removes none of them.
//!
//! It reads the group headers from the images, and takes only the highest durable group number from the commit machine.
//! The number of a group undone on a full disk is reused later in the log, so of two groups with one number the later
//! one counts.

use std::collections::{BTreeMap, BTreeSet};

use super::recovered::{FREED, Images, freed_of};
use super::reuse::is_unwritten;
use super::violation::holds;
use super::{SEGMENT_BYTES, UUID};
use crate::format::group::GroupHeader;
use crate::format::segment::{SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::recovery::SettleStep;

/// The place and header of a durable commit group.
#[derive(Debug, Clone, Copy)]
pub(super) struct SyncedGroup {
    pub segment: u64,
    pub position: u64,
    pub header: GroupHeader,
}

/// The durable commit groups and rewritten segments of a core log.
#[derive(Debug, Default)]
pub(super) struct Synced {
    /// The durable groups, by number.
    pub groups: BTreeMap<u64, SyncedGroup>,
    /// Rewritten segments, whose whole content is durable.
    rewritten: BTreeSet<u64>,
}

impl Synced {
    /// Collects the groups up to `durable_group` from the images.
    pub(super) fn of(images: &Images, durable_group: u64) -> Self {
        let mut synced = Self::default();
        // The sequence and first group number of each rewritten segment and each range of freed segments, whose group
        // headers are gone. A group in an earlier segment with that number or a higher one was undone, and is dropped
        // below.
        let mut begun = Vec::new();
        let freed = freed_of(images);
        for segment in 1..=freed.newest() {
            if let Some(run) = freed.run_of(segment) {
                begun.push((run.first_seq, run.first_group));
            }
        }
        for (segment, image) in images.iter().filter(|(seq, _)| **seq != FREED) {
            let header = SegmentHeader::decode(image).ok();
            if let Some(whole) = header.and_then(|header| header.rewritten) {
                synced.rewritten.insert(*segment);
                begun.push((*segment, whole.first_group));
                continue;
            }
            let mut position = SEGMENT_HEADER_BYTES;
            let mut previous = 0;
            while let Some(header) = group_at(image, position) {
                // What follows the last group of a reused segment may be any other group.
                if header.segment != *segment || header.group <= previous {
                    break;
                }
                previous = header.group;
                if header.group <= durable_group {
                    let group = SyncedGroup {
                        segment: *segment,
                        position,
                        header,
                    };
                    synced.groups.insert(header.group, group);
                }
                position += header.total_len;
            }
        }
        let is_used_again = |number: u64, segment: u64| {
            (begun.iter()).any(|(later, first)| *later > segment && *first <= number)
        };
        (synced.groups).retain(|number, group| !is_used_again(*number, group.segment));
        synced
    }

    /// I6: recovery's changes to segment files (`steps`) remove no durable group. Nor do they remove data that precedes
    /// one, except from the segments in `undone`, which hold groups that were undone on a full disk.
    pub(super) fn check_steps(
        &self,
        images: &Images,
        steps: &[SettleStep],
        undone: &BTreeSet<u64>,
    ) {
        let freed = freed_of(images);
        for step in steps {
            let (segment, from) = match *step {
                SettleStep::Shorten { segment, bytes } => (segment, bytes),
                SettleStep::Remove { segment } => (segment, 0),
                SettleStep::SetAside { segment } => {
                    holds!(6, false, "segment {segment} is taken for another log's");
                    continue;
                }
                SettleStep::SyncDirectory => continue,
            };
            if freed.run_of(segment).is_some() {
                continue;
            }
            self.check_removal(images, segment, from, undone);
        }
    }

    fn check_removal(&self, images: &Images, segment: u64, from: u64, undone: &BTreeSet<u64>) {
        let is_rewritten = self.rewritten.contains(&segment);
        holds!(6, !is_rewritten, "rewritten segment {segment} is cut");
        let is_hit = |group: &&SyncedGroup| {
            group.segment == segment && group.position + group.header.total_len > from
        };
        if let Some(hit) = self.groups.values().find(is_hit) {
            let number = hit.header.group;
            holds!(
                6,
                false,
                "group {number} was synced and segment {segment} is cut at {from}"
            );
        }
        let start = from.max(SEGMENT_HEADER_BYTES);
        let is_blank = || {
            images
                .get(&segment)
                .is_none_or(|image| is_unwritten(image, start))
        };
        let behind = self.groups.values().find(|group| group.segment > segment);
        if let Some(behind) = behind.filter(|_| !is_blank() && !undone.contains(&segment)) {
            let number = behind.header.group;
            holds!(
                6,
                false,
                "segment {segment} is cut at {from}, before group {number} in a later one"
            );
        }
    }
}

fn group_at(image: &[u8], position: u64) -> Option<GroupHeader> {
    let end = SEGMENT_BYTES.min(image.len() as u64);
    let bytes = image.get(position as usize..end as usize)?;
    let header = GroupHeader::decode(&UUID, bytes).ok()?;
    (header.total_len > 0).then_some(header)
}
