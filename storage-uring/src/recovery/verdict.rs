//! Decides why the next commit group in recovery's scan is *bad* (missing or invalid): the core log ends there, a write
//! was torn, or there is damage. At most `SURVIVORS_MAX` later groups can have been in flight with a torn group.

use super::chain;
use super::scan::{SURVIVORS_MAX, Scanner};
use crate::error::StorageError;
use crate::format::group::{GroupHeader, resembles_header};
use crate::format::rewritten::Rewritten;
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{ALIGN, SECTOR, is_zero, zero_sectors};

/// A valid group header found after the bad group, with its location.
#[derive(Clone, Copy)]
pub(super) struct LaterGroup {
    pub segment_at: usize,
    pub position: u64,
    pub header: GroupHeader,
}

pub(super) enum Verdict {
    /// The core log continues in the next segment.
    SegmentEnd,
    /// The core log ends here; nothing to report.
    End,
    /// The core log ends here; the bytes that follow are dropped.
    Cut(&'static str),
    /// Data that was part of the core log is unreadable.
    Damaged(&'static str),
}

/// The lowest commit group number that a torn group can have, if the next valid group has number `found`. Assuming the
/// lowest errs towards reporting damage: a later group is then likelier to vouch for the bad one, which rules out a
/// torn write.
fn lowest_before(found: u64, next_group: u64) -> u64 {
    let lowest = found.saturating_sub(SURVIVORS_MAX as u64);
    lowest.max(next_group)
}

/// A synthetic group header that declares all groups of a rewritten segment durable.
fn vouching(whole: &Rewritten, born: Option<(u64, u16)>) -> GroupHeader {
    GroupHeader {
        boot_epoch: born.map_or(0, |(epoch, _)| epoch),
        group: whole.first_group,
        durable_group: whole.last_group,
        ..GroupHeader::default()
    }
}

impl Scanner<'_> {
    /// Judges a position at which the expected group is missing or invalid. `header` is its header, if that is valid.
    pub(super) fn judge(
        &mut self,
        at: usize,
        position: u64,
        header: Option<&GroupHeader>,
    ) -> Result<Verdict, StorageError> {
        let is_last = at + 1 == self.segments.len();
        let limited = self.segments[at].limit.is_some();
        let seq = self.segments[at].seq;
        let expected = self.missing_group(at).unwrap_or(0);
        let is_closed = self.is_closed(at);
        let block = self.segments[at].window.written(position, ALIGN);
        let blank = is_zero(block);
        let block_evidence = block.len() < ALIGN || zero_sectors(&block[..SECTOR]) > 0;
        let resembles = !is_closed && resembles_header(block, seq, expected);
        let may_end = blank && !is_last && !limited && header.is_none();
        if may_end && self.rest_is_unwritten(at, position) {
            // No later group's link says where this segment ends, so take the unwritten rest as its end. If groups were
            // lost here, the next segment reveals that by a gap in the group numbers.
            return Ok(Verdict::SegmentEnd);
        }
        let unfinished = match header {
            Some(header) => self.segments[at].window.is_unfinished(position, header),
            None => block_evidence,
        };
        let later =
            self.find_later_groups(at, position, header.map_or(expected, |header| header.group))?;
        let bad_group = match (header, self.missing_group(at), later.first()) {
            (Some(header), _, _) => header.group,
            (None, Some(expected), _) => expected,
            (None, None, Some(next)) => lowest_before(next.header.group, self.out.next_group),
            (None, None, None) => self.out.next_group,
        };
        let by_rewritten = self.vouched >= bad_group;
        if later.is_empty() && !limited {
            return Ok(match header {
                None if blank && self.rest_is_unwritten(at, position) => Verdict::End,
                _ if by_rewritten => {
                    Verdict::Damaged("the last group is not readable and was durable")
                }
                Some(_) if unfinished => Verdict::Cut("the last group was not completely written"),
                Some(_) => {
                    Verdict::Damaged("the last group is complete and does not match its checksum")
                }
                None if unfinished => Verdict::Cut("the last group was not completely written"),
                None if resembles => Verdict::Damaged("the header of the last group is damaged"),
                None => Verdict::Cut("the bytes after the last group are not a valid group"),
            });
        }
        let by_group = |later: &LaterGroup| later.header.durable_group >= bad_group;
        let vouched = by_rewritten || later.iter().any(by_group);
        // Could all later groups have been in flight with the bad one? Judge by their group numbers, not by
        // `later.len()`: groups undone after a full disk may remain on disk, and their numbers are reused.
        let last_survivor = bad_group.saturating_add(SURVIVORS_MAX as u64);
        let all_survive = later
            .iter()
            .all(|later| later.header.group <= last_survivor);
        if !vouched && unfinished && all_survive {
            return Ok(Verdict::Cut(
                "a group was not completely written, nor acknowledged",
            ));
        }
        Ok(Verdict::Damaged(match (header.is_some(), vouched) {
            (true, true) => "a durable group does not match its checksum",
            (false, true) => "the header of a durable group is damaged",
            (_, false) => "a group is damaged although later groups are intact",
        }))
    }

    /// Whether the scan has passed the closing group of the run that created `segments[at]`. That run wrote nothing
    /// more, and no other run writes to its segments.
    fn is_closed(&self, at: usize) -> bool {
        let born = self.segments[at].born;
        self.out.orderly_stop && born.is_some_and(|(epoch, _)| epoch == self.epoch)
    }

    /// The valid groups after `bad_group` (0 if its number is unknown), in this and later segments. Stops once it has
    /// `SURVIVORS_MAX + 1` of them and one either vouches for the bad group or cannot have been in flight with it.
    pub(super) fn find_later_groups(
        &mut self,
        at: usize,
        position: u64,
        bad_group: u64,
    ) -> Result<Vec<LaterGroup>, StorageError> {
        let core = self.out.core;
        let mut found: Vec<LaterGroup> = Vec::new();
        let mut is_decided = false;
        let mut from = position + ALIGN as u64;
        for segment_at in at..self.segments.len() {
            let segment = &mut self.segments[segment_at];
            if let Some(whole) = segment.rewritten {
                // Only durable segments are rewritten, so this one vouches for its own groups and all earlier ones.
                if segment_at > at && whole.last_group > bad_group {
                    found.push(LaterGroup {
                        segment_at,
                        position: SEGMENT_HEADER_BYTES,
                        header: vouching(&whole, segment.born),
                    });
                    is_decided = true;
                }
                continue;
            }
            while let Some((position, header)) = chain::find_group(&self.uuid, core, segment, from)?
            {
                from = position + header.total_len.max(ALIGN as u64);
                if header.group > bad_group && header.boot_epoch >= self.epoch {
                    found.push(LaterGroup {
                        segment_at,
                        position,
                        header,
                    });
                    let bad = match bad_group {
                        0 => lowest_before(found[0].header.group, self.out.next_group),
                        known => known,
                    };
                    is_decided |= header.durable_group >= bad
                        || header.group > bad.saturating_add(SURVIVORS_MAX as u64);
                    if found.len() > SURVIVORS_MAX && is_decided {
                        return Ok(found);
                    }
                }
            }
            if segment_at > at {
                segment.window.release();
            }
            from = SEGMENT_HEADER_BYTES;
        }
        Ok(found)
    }

    pub(super) fn rest_is_unwritten(&mut self, at: usize, position: u64) -> bool {
        let segment = &mut self.segments[at];
        let mut from = position;
        while from < segment.len {
            let bytes = segment.window.written(from, 1 << 20);
            if bytes.is_empty() {
                break;
            }
            if !is_zero(bytes) {
                return false;
            }
            from += bytes.len() as u64;
        }
        true
    }
}
