//! Recovers a sealed segment from its *index*, a stored summary of its extents, if the index agrees with the segment's
//! first group header and with the neighbouring segments. Otherwise the whole segment is read.

use std::collections::hash_map::Entry;

use super::scan::{Scanner, note_use};
use crate::format::Place;
use crate::format::extent::ExtentHeader;
use crate::format::group::GROUP_FLAG_CLOSE;
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::name::{LogId, LogName};
use crate::segment_index::{SegmentIndex, Span};
use crate::usage::GroupUse;

impl Scanner<'_> {
    /// The segment's index, if it matches the file and ends at the position that the next segment's first commit group
    /// records (its link). Always `None` for the newest segment, whose end no link confirms.
    fn index_of(&self, at: usize) -> Option<SegmentIndex> {
        let segment = &self.segments[at];
        let limit = segment.limit.filter(|_| segment.fault.is_none())?;
        let index = (self.options.since.indexes?)(self.out.core, segment.seq)?;
        let fits = index.first_header == segment.first_header
            && index.end == limit
            && SEGMENT_HEADER_BYTES + index.bytes <= segment.len;
        fits.then_some(index)
    }

    /// Recovers an original (not rewritten) segment from its index. `None` if the segment must be read instead.
    pub(super) fn take_indexed(&mut self, at: usize) -> Option<()> {
        let index = self.index_of(at)?;
        let (segment, next) = (&self.segments[at], self.segments.get(at + 1)?);
        let (seq, first) = (segment.seq, segment.first?);
        let next_group = next.first_group_with_freed()?;
        let fits = self.expected.is_none_or(|it| it == first.group)
            && first.boot_epoch >= self.epoch
            && first.group.checked_add(index.groups) == Some(next_group);
        if !fits {
            return None;
        }
        for group in [first.group, next_group - 1] {
            let group = GroupUse {
                group,
                link: first.link(),
                end: index.end,
                time_us: index.newest_time_us,
                file_bytes: segment.len,
            };
            self.out.uses.on_group(seq, &group);
        }
        self.epoch = first.boot_epoch;
        self.expected = Some(next_group);
        self.out.next_group = next_group;
        self.out.orderly_stop = index.flags & GROUP_FLAG_CLOSE != 0;
        self.out.end = (seq, index.end);
        self.replay(seq, first.boot_epoch, &index);
        Some(())
    }

    /// Recovers a rewritten segment from its index. `None` if its frames must be read instead.
    pub(super) fn take_indexed_frames(&mut self, at: usize, epoch: u64) -> Option<()> {
        let index = self.index_of(at)?;
        let (seq, len) = (self.segments[at].seq, self.segments[at].len);
        self.replay(seq, epoch, &index);
        self.note_map(seq, index.end, index.frames, len);
        Some(())
    }

    fn replay(&mut self, seq: u64, epoch: u64, index: &SegmentIndex) {
        let core = self.out.core;
        let place = |position| Place::new(core, seq, position);
        let mut spans = index.spans.iter().peekable();
        for (position, bytes) in index.pieces() {
            while let Some(span) = spans.next_if(|it| it.first_position < position) {
                self.take_span(epoch, span, place(span.first_position));
            }
            let out = &mut self.out;
            if position == 0 {
                if let Entry::Vacant(entry) = out.chapters.names.entry(LogId::of_encoded(bytes)) {
                    LogName::decode(bytes).map(|name| entry.insert(name));
                }
            } else if let Ok(extent) = ExtentHeader::decode(bytes) {
                note_use(out, &extent, seq);
                // This cannot fail: an index with an unreadable event is rejected when it is decoded.
                let _ = out
                    .chapters
                    .on_extent(epoch, &extent, place(position), bytes);
            }
        }
        spans.for_each(|span| self.take_span(epoch, span, place(span.first_position)));
        self.out.counts.groups += index.groups;
        self.out.counts.records += index.records;
        self.out.counts.bytes += index.bytes;
        self.out.indexed.insert(seq);
    }

    fn take_span(&mut self, epoch: u64, span: &Span, first: Place) {
        self.out.uses.on_span(span);
        self.out.chapters.on_span(epoch, span, first);
    }
}
