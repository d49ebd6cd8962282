//! Reading a range of one log through its sparse index, without doing the reads itself.
//!
//! A *walk* starts at the newest extent of an *interval* (the extents between two index entries), follows each extent's
//! *back pointer* to the log's previous extent until the wanted offset is covered, then returns records forwards. The
//! caller carries out the reads, synchronously or not.
//!
//! Invariants: every record returned passed its own checksum, which also covers its log id and offset; memory is
//! bounded by one interval plus one extent.

use std::ops::Range;

use bytes::Bytes;

use crate::error::ReadError;
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::{ALIGN, HeaderFault, Place, align_up, record};
use crate::index::{Interval, Stretch};
use crate::machine::ReadBatch;
use crate::name::LogId;
use crate::offsets::Offsets;
use crate::recovery::corrupt_records;
use crate::survey::SegmentId;

/// The default read for an extent header is `WINDOW` bytes long. It starts two 4 KiB blocks before the header's block,
/// so that it also covers small earlier extents.
const BEHIND: u64 = 2 * ALIGN as u64;
const WINDOW: u64 = 4 * ALIGN as u64;
/// Most bytes that are read before an extent in the hope of covering earlier ones.
const NEAR_BYTES_MAX: u64 = 48 << 10;
/// Extents one walk may pass; a longer chain means the index and the log contradict each other.
const HOPS_MAX: u32 = 1 << 20;

/// Most bytes read for an extent of unknown length. Only an extent with a single large record can be longer.
pub(crate) const EXTENT_BYTES: u64 = 72 * 1024;

/// A read the walk needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WantedRead {
    /// Core directory.
    pub core: u16,
    /// Segment sequence.
    pub segment: u64,
    /// Position, a multiple of 4096.
    pub position: u64,
    /// Length, a multiple of 4096; the file may end earlier.
    pub len: u64,
}

impl WantedRead {
    fn in_segment_of(place: Place, position: u64, len: u64) -> Self {
        Self {
            core: place.core,
            segment: place.segment,
            position,
            len,
        }
    }
}

/// The result of one step of a walk.
#[derive(Debug)]
pub(crate) enum WalkStep {
    /// Carry this read out and call `step` with the bytes.
    Read(WantedRead),
    /// The walk has finished, with these records.
    Done(ReadBatch),
}

/// An extent whose location is known without reading the one after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LocatedExtent {
    pub place: Place,
    /// Its bytes, with the header.
    pub len: u64,
    /// One past the last of its records that may be read.
    pub end_offset: u64,
}

impl LocatedExtent {
    /// Its range of the segment.
    fn bytes(&self) -> Range<u64> {
        let start = u64::from(self.place.position);
        start..start + self.len
    }
}

struct Found {
    place: Place,
    header: ExtentHeader,
    /// Records from this offset on are ignored: if this extent has any, they were truncated or are not wanted.
    cap: u64,
    bytes: Option<Bytes>,
}

/// The damage that a walk has met.
pub(crate) struct Unreadable {
    /// The extent that could not be read.
    pub place: Place,
    /// The records from the walk's start on whose reads fail at that extent.
    pub offsets: Offsets,
    pub error: ReadError,
}

/// The state of one walk.
pub(crate) struct ReadWalk {
    log: LogId,
    from: u64,
    max_bytes: usize,
    cursor: Place,
    cap: u64,
    hops: u32,
    /// The extent at the last power of two of `hops`. A walk that returns to it runs in a circle (Brent's method), as it
    /// can in a file that was reused while it was open.
    landmark: Place,
    found: Vec<Found>,
    window: Option<(WantedRead, Bytes)>,
    /// For `narrow_window`: the length of the last extent visited, and how many bytes before the next extent to start
    /// reading.
    guess: Option<(u64, u64)>,
    /// The distance walked back since a back pointer last left the segment or spanned more than `BEHIND` bytes.
    /// `narrow_window` reads at most about this far before an extent.
    near_bytes: u64,
    /// A first read that probably covers the whole walk. Anything that it misses is read separately.
    at_once: Option<WantedRead>,
    /// The extents of the walk if their locations are known, oldest first.
    located: Vec<LocatedExtent>,
    /// The bytes of those, or of a run in a regrouped segment, that were fetched and have not been visited, oldest first.
    fetched: Vec<(WantedRead, Bytes)>,
    /// The oldest extent that the walk can need, if that is known.
    oldest: Place,
    /// The extent at which the last run was requested. If the run lacks it, the walk reads on as in any other segment.
    run_end: Place,
    /// The bytes of the extents whose records were returned.
    used_bytes: u64,
    forward: bool,
    batch: ReadBatch,
    payload_bytes: usize,
    /// The fault in the last extent of `found`, at which the walk has stopped after good records.
    stopped_by: Option<ReadError>,
}

impl ReadWalk {
    /// A walk for the offsets `[from, interval.end)`, which ends early once it has gathered `max_bytes` of payload.
    pub(crate) fn new(log: LogId, from: u64, max_bytes: usize, interval: Interval) -> Self {
        Self {
            log,
            from,
            max_bytes,
            cursor: interval.newest,
            cap: interval.end,
            hops: 0,
            landmark: Place::NONE,
            found: Vec::new(),
            window: None,
            guess: None,
            near_bytes: 0,
            at_once: None,
            located: Vec::new(),
            fetched: Vec::new(),
            oldest: Place::NONE,
            run_end: Place::NONE,
            used_bytes: 0,
            forward: false,
            batch: ReadBatch::empty_at(from),
            payload_bytes: 0,
            stopped_by: None,
        }
    }

    /// Like `new`, for an interval that begins with the extent at `oldest`.
    pub(crate) fn from_oldest(
        log: LogId,
        from: u64,
        max_bytes: usize,
        oldest: Place,
        interval: Interval,
    ) -> Self {
        Self {
            oldest,
            ..Self::new(log, from, max_bytes, interval)
        }
    }

    /// Like `new`, for a `Stretch`: extents that lie close enough together to be fetched in one device read.
    pub(crate) fn of_stretch(log: LogId, from: u64, max_bytes: usize, stretch: &Stretch) -> Self {
        let first = u64::from(stretch.first.position);
        let position = first / ALIGN as u64 * ALIGN as u64;
        let end = match stretch.next {
            Some(next) => u64::from(next.position),
            None => {
                let longest = EXTENT_BYTES.min(max_bytes as u64 + ALIGN as u64);
                u64::from(stretch.interval.newest.position) + longest
            }
        };
        let whole = WantedRead::in_segment_of(stretch.first, position, align_up(end) - position);
        Self {
            at_once: Some(whole),
            ..Self::new(log, from, max_bytes, stretch.interval)
        }
    }

    /// Like `new`, for consecutive extents of one segment, oldest first. `None` if there are none.
    pub(crate) fn of_located(
        log: LogId,
        from: u64,
        max_bytes: usize,
        located: Vec<LocatedExtent>,
    ) -> Option<Self> {
        let last = located.last()?;
        let interval = Interval {
            newest: last.place,
            end: last.end_offset,
        };
        Some(Self {
            located,
            ..Self::new(log, from, max_bytes, interval)
        })
    }

    /// The reads that cover the located extents. They can be in flight together. Pass their results to `on_fetched`,
    /// in this order and before the first `step`.
    pub(crate) fn located_reads(&self) -> Vec<WantedRead> {
        let mut reads: Vec<WantedRead> = Vec::new();
        for extent in &self.located {
            let start = extent.bytes().start / ALIGN as u64 * ALIGN as u64;
            let end = align_up(extent.bytes().end);
            match reads.last_mut() {
                Some(read) if start <= read.position + read.len => {
                    read.len = read.len.max(end - read.position);
                }
                _ => reads.push(WantedRead::in_segment_of(extent.place, start, end - start)),
            }
        }
        reads
    }

    /// Keeps the located extents that one of `located_reads` has returned.
    pub(crate) fn on_fetched(&mut self, read: WantedRead, bytes: &Bytes) {
        for extent in &self.located[self.fetched.len()..] {
            let Range { start, end } = extent.bytes();
            if start >= read.position + read.len {
                break;
            }
            // The file may have ended early.
            let index = |position: u64| bytes.len().min((position - read.position) as usize);
            let own = own_bytes(bytes, index(start)..index(end));
            let window = WantedRead::in_segment_of(extent.place, start, extent.len);
            self.fetched.push((window, own));
        }
    }

    /// After a [`WalkStep::Read`] in a regrouped segment, where a log's extents lie side by side as a *run*: the original
    /// positions of all that the walk still needs there. Pass them to [`Self::on_run_extent`], oldest first, and `step` on
    /// without input.
    pub(crate) fn request_run(&mut self) -> Option<Range<u64>> {
        if self.forward || !self.oldest.is_some() || self.run_end == self.cursor {
            return None;
        }
        self.run_end = self.cursor;
        self.fetched.clear();
        let begins_here = self.oldest.segment_id() == self.cursor.segment_id();
        let start = if begins_here { self.oldest.position } else { 0 };
        Some(u64::from(start.min(self.cursor.position))..u64::from(self.cursor.position) + 1)
    }

    pub(crate) fn on_run_extent(&mut self, position: u32, bytes: Bytes) {
        let window = WantedRead::in_segment_of(self.run_end, position.into(), bytes.len() as u64);
        self.fetched.push((window, bytes));
    }

    /// The segment of the next extent to visit; at first, that of the walk's newest.
    pub(crate) fn segment(&self) -> SegmentId {
        self.cursor.segment_id()
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Runs the whole walk, with blocking reads.
    pub(crate) fn run(
        &mut self,
        mut read: impl FnMut(WantedRead) -> Result<Bytes, ReadError>,
    ) -> Result<ReadBatch, ReadError> {
        for wanted in self.located_reads() {
            self.on_fetched(wanted, &read(wanted)?);
        }
        let mut input = None;
        loop {
            match self.step(input)? {
                WalkStep::Done(batch) => return Ok(batch),
                WalkStep::Read(wanted) => input = Some((wanted, read(wanted)?)),
            }
        }
    }

    /// After a failure: the extent whose header the walk could not read, if that was the cause.
    pub(crate) fn broken_link(&self) -> Option<Place> {
        (!self.forward && self.cursor.is_some()).then_some(self.cursor)
    }

    /// The damage that has ended the walk with `result`, be it at the first record or after good ones.
    pub(crate) fn unreadable(&self, result: &Result<ReadBatch, ReadError>) -> Option<Unreadable> {
        let (error, first) = match result {
            Ok(batch) => (self.stopped_by.clone()?, batch.next_offset),
            Err(error @ (ReadError::Damaged { .. } | ReadError::Io(_))) => {
                (error.clone(), self.batch.next_offset)
            }
            Err(_) => return None,
        };
        let Some(found) = self.found.last().filter(|_| self.forward) else {
            return Some(Unreadable {
                place: self.cursor,
                offsets: (first..self.cap).into(),
                error,
            });
        };
        let mut offsets = Offsets::from(first..found.header.first_offset.max(first + 1));
        let bytes = self.extent_bytes(found).unwrap_or_default();
        offsets.extend(corrupt_records(&bytes, &found.header).within(first..found.cap));
        Some(Unreadable {
            place: found.place,
            offsets,
            error,
        })
    }

    pub(crate) fn log(&self) -> LogId {
        self.log
    }

    /// The part of `wanted`, the read just requested, that walks of other logs will not read: the inside of a single
    /// extent, beyond the reach of its neighbours' `header_window`. It is empty for other reads.
    pub(crate) fn unshared(&self, wanted: WantedRead) -> Range<u64> {
        if !self.forward {
            return 0..0;
        }
        let end = wanted.position + wanted.len;
        wanted.position + (WINDOW - BEHIND)..end.saturating_sub(BEHIND + ALIGN as u64)
    }

    /// Continues the walk with the bytes of the last requested read; `None` on the first call.
    pub(crate) fn step(
        &mut self,
        input: Option<(WantedRead, Bytes)>,
    ) -> Result<WalkStep, ReadError> {
        if let Some(read) = self.at_once.take() {
            return Ok(WalkStep::Read(read));
        }
        if input.is_some() {
            self.window = input;
        }
        while !self.forward {
            if let Some(read) = self.walk_back()? {
                return Ok(WalkStep::Read(read));
            }
        }
        while let Some(mut found) = self.found.pop() {
            let Some(bytes) = found.bytes.take().or_else(|| self.extent_bytes(&found)) else {
                let read = whole_extent(&found);
                let place = found.place;
                self.found.push(found);
                if self.window.as_ref().is_some_and(|(last, _)| *last == read) {
                    return Err(damaged(place, "the extent ends before its records do"));
                }
                return Ok(WalkStep::Read(read));
            };
            match self.take(&found, &bytes) {
                Ok(true) => self.used_bytes += bytes.len() as u64,
                Ok(false) => break,
                Err(error) => {
                    found.bytes = Some(bytes);
                    self.found.push(found);
                    if self.batch.records.is_empty() {
                        return Err(error);
                    }
                    // Return the good records before a bad one. The caller's next walk starts at the bad record.
                    self.stopped_by = Some(error);
                    break;
                }
            }
        }
        Ok(WalkStep::Done(std::mem::take(&mut self.batch)))
    }

    /// Follows one back pointer, or returns the read that is needed for the extent's header.
    fn walk_back(&mut self) -> Result<Option<WantedRead>, ReadError> {
        let place = self.cursor;
        if !place.is_some() {
            return Err(damaged(place, "the chain of extents ends too early"));
        }
        let is_here = |(window, _): &mut (WantedRead, Bytes)| {
            window.segment == place.segment && window.position == u64::from(place.position)
        };
        // A run also holds the log's events, and truncated extents to which no back pointer leads.
        let is_passed = |(window, _): &mut (WantedRead, Bytes)| {
            window.segment == place.segment && window.position > u64::from(place.position)
        };
        while self.fetched.pop_if(is_passed).is_some() {}
        let fetched = self.fetched.pop_if(is_here);
        let is_fetched = fetched.is_some();
        if is_fetched {
            self.window = fetched;
        }
        let (Some(at), Some((_, window))) = (self.in_window(place, 0), &self.window) else {
            if let Some(window) = self.next_window(place) {
                return Ok(Some(window));
            }
            return Err(damaged(place, "the segment ends before an extent"));
        };
        let bytes = window.slice(at..);
        let header = match ExtentHeader::decode(&bytes) {
            Ok(header) => header,
            Err(fault) => match self.next_window(place) {
                Some(window) if fault == HeaderFault::Short => return Ok(Some(window)),
                _ => return Err(damaged(place, "an extent header is not readable")),
            },
        };
        if header.log != self.log || header.kind != ExtentKind::Records {
            return Err(damaged(
                place,
                "an extent of another log is where this log's should be",
            ));
        }
        if self.hops == 0 && header.end_offset() <= self.from && self.from < self.cap {
            // In a reused segment, that is what a write leaves which the device has lost.
            return Err(damaged(place, "the extent is older than the index says"));
        }
        self.hops += 1;
        if self.hops > HOPS_MAX || place == self.landmark {
            return Err(damaged(place, "the chain of extents does not end"));
        }
        if self.hops.is_power_of_two() {
            self.landmark = place;
        }
        self.cursor = header.prev;
        self.guess_next(place, &header);
        if header.first_offset < self.cap {
            let total = header.total_len();
            let kept = if is_fetched && bytes.len() == total {
                Some(bytes)
            } else {
                (bytes.len() >= total).then(|| own_bytes(&bytes, 0..total))
            };
            self.found.push(Found {
                place,
                header,
                cap: self.cap,
                bytes: kept,
            });
            self.cap = header.first_offset;
            self.forward = header.first_offset <= self.from;
        }
        Ok(None)
    }

    fn guess_next(&mut self, place: Place, header: &ExtentHeader) {
        let prev = header.prev;
        let hop = u64::from(place.position.saturating_sub(prev.position));
        let is_near = (prev.core, prev.segment) == (place.core, place.segment) && hop <= BEHIND;
        self.near_bytes = if is_near { self.near_bytes + hop } else { 0 };
        let records_left = header.first_offset.saturating_sub(self.from);
        let hops_left = records_left.saturating_sub(1) / u64::from(header.record_count.max(1));
        let before = hops_left
            .saturating_mul(hop)
            .min(self.near_bytes)
            .min(NEAR_BYTES_MAX);
        self.guess = Some((header.total_len() as u64, before));
    }

    /// The next read to try for an extent's header: first `narrow_window`, then the wider `header_window`. `None` if
    /// the wider read has already been tried.
    fn next_window(&self, place: Place) -> Option<WantedRead> {
        let last = self.window.as_ref().map(|(last, _)| *last);
        let wide = header_window(place);
        match self.narrow_window(place) {
            _ if last == Some(wide) => None,
            Some(narrow) if last != Some(narrow) => Some(narrow),
            _ => Some(wide),
        }
    }

    /// A read that assumes the extent at `place` is as long as the last extent visited. While extents lie close
    /// together, it includes the earlier blocks that the rest of the walk is likely to need.
    fn narrow_window(&self, place: Place) -> Option<WantedRead> {
        let (len, before) = self.guess?;
        let position =
            u64::from(place.position).saturating_sub(before) / ALIGN as u64 * ALIGN as u64;
        let end = align_up(u64::from(place.position) + len.min(WINDOW));
        Some(WantedRead::in_segment_of(place, position, end - position))
    }

    /// The index of `place` in the last read's bytes, if they hold at least `len` bytes from there.
    fn in_window(&self, place: Place, len: usize) -> Option<usize> {
        let (read, bytes) = self.window.as_ref()?;
        if read.core != place.core || read.segment != place.segment {
            return None;
        }
        let at = usize::try_from(u64::from(place.position).checked_sub(read.position)?).ok()?;
        (at + len <= bytes.len() && at < bytes.len()).then_some(at)
    }

    fn extent_bytes(&self, found: &Found) -> Option<Bytes> {
        if let Some(bytes) = &found.bytes {
            return Some(bytes.clone());
        }
        let total = found.header.total_len();
        let at = self.in_window(found.place, total)?;
        self.window
            .as_ref()
            .map(|(_, window)| window.slice(at..at + total))
    }

    /// Adds the wanted records of one extent to `batch`. Returns false if the next record would exceed `max_bytes`.
    fn take(&mut self, found: &Found, bytes: &Bytes) -> Result<bool, ReadError> {
        let mut at = found.header.records_at();
        let end = found.header.end_offset().min(found.cap);
        if found.header.first_offset > self.batch.next_offset {
            return Err(damaged(
                found.place,
                "records are missing before this extent",
            ));
        }
        let mut offset = found.header.first_offset;
        // The last record that stores a label, which later records may share: its index in `bytes`, its log offset, and
        // the label's range in `bytes`.
        let mut holder = (usize::MAX, 0, 0..0);
        let mut is_holder_checked = false;
        while offset < end {
            let wanted = offset >= self.batch.next_offset;
            let span = if wanted {
                record::decode(bytes, at, self.log, offset)
            } else {
                record::skip(bytes, at)
            };
            let span =
                span.map_err(|_| damaged(found.place, "a record does not match its checksum"))?;
            let holder_at = record::label_holder(bytes, at);
            if holder_at == Some(at) {
                (holder, is_holder_checked) = ((at, offset, record::own_label(at, &span)), wanted);
            }
            if wanted {
                let label = match holder_at {
                    None => 0..0,
                    Some(holder_at) => {
                        let is_whole =
                            || record::decode(bytes, holder_at, self.log, holder.1).is_ok();
                        is_holder_checked =
                            holder_at == holder.0 && (is_holder_checked || is_whole());
                        if !is_holder_checked {
                            return Err(damaged(found.place, "a record's label is not readable"));
                        }
                        holder.2.clone()
                    }
                };
                let len = span.end - span.start;
                if self.payload_bytes + len > self.max_bytes && !self.batch.records.is_empty() {
                    return Ok(false);
                }
                self.payload_bytes += len;
                let time_us = found
                    .header
                    .time_us
                    .saturating_add(span.time_delta_us.into());
                self.batch.push(bytes, span.start..span.end, time_us, label);
            }
            at = span.end;
            offset += 1;
        }
        Ok(true)
    }
}

/// An extent's part of a read. A small one is copied, so that it does not pin the whole read buffer.
fn own_bytes(read: &Bytes, extent: Range<usize>) -> Bytes {
    if extent.len() < ALIGN {
        Bytes::copy_from_slice(&read[extent])
    } else {
        read.slice(extent)
    }
}

fn damaged(place: Place, detail: &'static str) -> ReadError {
    ReadError::Damaged {
        core: place.core,
        segment: place.segment,
        position: u64::from(place.position),
        detail,
    }
}

fn header_window(place: Place) -> WantedRead {
    let block = u64::from(place.position) / ALIGN as u64 * ALIGN as u64;
    WantedRead::in_segment_of(place, block.saturating_sub(BEHIND), WINDOW)
}

fn whole_extent(found: &Found) -> WantedRead {
    let position = u64::from(found.place.position) / ALIGN as u64 * ALIGN as u64;
    let end = align_up(u64::from(found.place.position) + found.header.total_len() as u64);
    WantedRead::in_segment_of(found.place, position, end - position)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::LogKind;

    /// A reader that keeps a file open while the broker reuses it finds newer extents there, which point forwards.
    #[test]
    fn a_walk_that_runs_in_a_circle_ends_soon() {
        const SEGMENTS: u64 = 10;
        let log = LogId(7);
        let interval = Interval {
            newest: Place::new(0, SEGMENTS, 0),
            end: 1000,
        };
        let mut reads = 0;
        let read = ReadWalk::new(log, 0, 1, interval).run(|wanted| {
            reads += 1;
            assert!(reads <= 4 * SEGMENTS, "the walk goes on");
            let previous = if wanted.segment == 1 {
                SEGMENTS - 2
            } else {
                wanted.segment - 1
            };
            let header = ExtentHeader {
                kind: ExtentKind::Records,
                log_kind: LogKind::Stream,
                log,
                first_offset: 100 + wanted.segment,
                generation: 1,
                time_us: 0,
                prev: Place::new(0, previous, 0),
                record_count: 1,
                records_len: 400,
                changes: 0,
                name_len: 0,
            };
            let mut block = vec![0; ALIGN];
            header.encode(&mut block);
            Ok(block.into())
        });
        assert!(matches!(read, Err(ReadError::Damaged { .. })), "{read:?}");
        assert!(reads >= SEGMENTS);
    }
}
