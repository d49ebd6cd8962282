//! Records for subscribers: read once, encoded once, whoever gets them.
//!
//! Subscribers that keep up are at the same place of a log in the same turn. The first of them that
//! reads makes a chunk of the records; the others of that turn share it, and its frame with it, on
//! other cores as well. A chunk lives as long as somebody's transport holds its bytes.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use felix_uring_machines::stream::{Label, into_events};
use felix_uring_protocol::wire::client::EncodeError;
use felix_uring_protocol::wire::client::event::EventsView;
use felix_uring_protocol::wire::internal::RecordRole;
use storage_uring::ReadBatch;

use super::clip;

/// Payloads from this size on are shared with the log's memory, not copied into the frame.
const SHARE_FROM_BYTES: usize = 4096;
/// Records of one chunk; empty ones take four bytes of a frame each, and a frame has a bound.
const MAX_CHUNK_RECORDS: usize = 65_536;
/// Chunks of one turn remembered; the oldest is forgotten for a further one.
const MAX_CHUNKS: usize = 64;

/// The parts of a frame, in order.
type Frame = Result<Arc<[Bytes]>, EncodeError>;

/// Records of one log that follow one another, or the changes among them that a watcher follows.
#[derive(Debug)]
pub struct EventChunk {
    /// Without records for changes, and for copies of state.
    batch: ReadBatch,
    records: u64,
    payload_bytes: usize,
    /// By whether a client reads offsets, times and publishers: made at first use.
    frames: [OnceLock<Frame>; 8],
}

/// What a client reads of a record besides its payload.
#[derive(Debug, Clone, Copy, Default)]
pub struct EventFields {
    pub offsets: bool,
    pub times: bool,
    pub publishers: bool,
}

impl EventChunk {
    /// The records of `read` that lie below `readable_end`, as many as a frame may hold: events, or
    /// copies of state, whichever comes first.
    pub fn new(read: ReadBatch, readable_end: u64) -> Self {
        let end = readable_end.min(read.first_offset.saturating_add(MAX_CHUNK_RECORDS as u64));
        let mut batch = clip(read, end);
        // Only commits, among them the copies of state, are not events as they are stored.
        let is_commit = |stamp| Label::of(stamp).mark.role == RecordRole::Commit;
        if !batch.stamps.iter().any(is_commit) {
            return Self::of_events(batch);
        }
        let (is_copy, other) = {
            let mut labels = batch
                .runs()
                .map(|(at, it)| (at.start, Label::of(it).is_copy()));
            let is_copy = labels.next().is_some_and(|(_, is_copy)| is_copy);
            (is_copy, labels.find(|(_, other)| *other != is_copy))
        };
        if let Some((at, _)) = other {
            let end = batch.first_offset + at as u64;
            batch = clip(batch, end);
        }
        if is_copy {
            return Self::of_changes(batch.first_offset..batch.next_offset, Vec::new());
        }
        Self::of_events(into_events(batch))
    }

    fn of_events(batch: ReadBatch) -> Self {
        Self {
            records: batch.records.len() as u64,
            payload_bytes: batch.records.iter().map(Bytes::len).sum(),
            batch,
            frames: Default::default(),
        }
    }

    /// The frames of the changes at these offsets, for the default [`EventFields`].
    pub(crate) fn of_changes(offsets: Range<u64>, frames: Vec<Bytes>) -> Self {
        let mut batch = ReadBatch::empty_at(offsets.start);
        batch.next_offset = offsets.end;
        let mut chunk = Self {
            batch,
            records: frames.len() as u64,
            payload_bytes: frames.iter().map(Bytes::len).sum(),
            frames: Default::default(),
        };
        // One piece: each watcher's transport would take a reference to every one.
        let parts = if frames.len() > 1 {
            vec![frames.concat().into()]
        } else {
            frames
        };
        chunk.frames[0] = OnceLock::from(Ok(parts.into()));
        chunk
    }

    /// The part of a stream's chunk below `end`, with frames of its own.
    pub(crate) fn below(&self, end: u64) -> Self {
        let batch = clip(self.batch.clone(), end);
        if batch.records.is_empty() {
            return Self::of_changes(self.first_offset()..self.next_offset(), Vec::new());
        }
        Self::of_events(batch)
    }

    /// The offset of the first record.
    pub fn first_offset(&self) -> u64 {
        self.batch.first_offset
    }

    /// Where to read on: one past the offset of the last record.
    pub fn next_offset(&self) -> u64 {
        self.batch.next_offset
    }

    /// How many there are.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Bytes of all payloads.
    pub fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// The frames for a client that reads these fields.
    pub fn frame(&self, fields: EventFields) -> Frame {
        let EventFields {
            offsets,
            times,
            publishers,
        } = fields;
        let variant = usize::from(offsets) | usize::from(times) << 1 | usize::from(publishers) << 2;
        self.frames[variant]
            .get_or_init(|| self.frame_after_gap(fields, 0))
            .clone()
    }

    /// The same for a client that is told of offsets without an event; not shared.
    pub(crate) fn frame_after_gap(&self, fields: EventFields, mut skipped_before: u64) -> Frame {
        let batch = &self.batch;
        let named = batch.runs().filter(|_| fields.publishers);
        let mut publishers = named
            .map(|(records, stamp)| (records.start, Label::of(stamp).mark.publisher))
            .peekable();
        let mut times = Label::of_each(batch).map(|label| label.time_us);
        let mut parts = Vec::with_capacity(1);
        let mut start = 0;
        loop {
            // A frame has one publisher, so it ends where the records of another begin.
            let first = publishers.next_if(|(at, _)| *at == start);
            let publisher = first.and_then(|(_, publisher)| publisher);
            while publishers.next_if(|(_, next)| *next == publisher).is_some() {}
            let end = publishers.peek().map_or(batch.records.len(), |(at, _)| *at);
            let events = EventsView {
                subscription_id: None,
                base_offset: fields.offsets.then_some(batch.first_offset + start as u64),
                skipped_before: std::mem::take(&mut skipped_before),
                publisher,
                times_us: fields.times.then_some(&mut times),
                payloads: &batch.records[start..end],
            };
            events.encode_into(SHARE_FROM_BYTES, &mut parts)?;
            if end == batch.records.len() {
                return Ok(parts.into());
            }
            start = end;
        }
    }
}

/// The chunks made in this turn. `L` names a log.
pub(crate) struct EventChunks<L> {
    made: Vec<(L, usize, Arc<EventChunk>)>,
    oldest: usize,
}

impl<L> Default for EventChunks<L> {
    fn default() -> Self {
        Self {
            made: Vec::new(),
            oldest: 0,
        }
    }
}

impl<L: PartialEq> EventChunks<L> {
    /// A chunk that a read of at most `max_bytes` from `from` has brought.
    pub(crate) fn find(&self, log: L, from: u64, max_bytes: usize) -> Option<Arc<EventChunk>> {
        let found = self.made.iter().find(|(of, bytes, chunk)| {
            *of == log && *bytes == max_bytes && chunk.first_offset() == from
        });
        found.map(|(_, _, chunk)| Arc::clone(chunk))
    }

    /// Remembers a chunk until the turn ends.
    pub(crate) fn keep(&mut self, log: L, max_bytes: usize, chunk: &Arc<EventChunk>) {
        let entry = (log, max_bytes, Arc::clone(chunk));
        if self.made.len() < MAX_CHUNKS {
            self.made.push(entry);
        } else {
            self.made[self.oldest] = entry;
            self.oldest = (self.oldest + 1) % MAX_CHUNKS;
        }
    }

    /// The turn has ended: later readers may find more.
    pub(crate) fn forget(&mut self) {
        self.made.clear();
        self.oldest = 0;
    }
}

#[cfg(test)]
mod tests {
    use felix_uring_protocol::wire::client::EventBatch;
    use felix_uring_protocol::wire::client::{FrameReader, ReadEvent, ReadLimits, ToClient};

    use super::*;

    const OFFSETS: EventFields = EventFields {
        offsets: true,
        times: false,
        publishers: false,
    };

    fn chunk(first_offset: u64, sizes: &[usize], readable_end: u64) -> EventChunk {
        let records: Vec<Bytes> = sizes.iter().map(|&n| Bytes::from(vec![7; n])).collect();
        let next_offset = first_offset + records.len() as u64;
        let read = ReadBatch {
            first_offset,
            records,
            next_offset,
            stamps: Vec::new(),
        };
        EventChunk::new(read, readable_end)
    }

    fn decode(frame: &[Bytes]) -> EventBatch {
        let mut reader = FrameReader::new(ReadLimits::AUTHENTICATED);
        frame.iter().for_each(|part| reader.push(part.clone()));
        let Some(ReadEvent::Frame(frame)) = reader.next() else {
            panic!("no frame");
        };
        match ToClient::decode(frame) {
            Ok(ToClient::Events(batch)) => batch,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn everybody_gets_the_same_bytes() {
        let chunk = chunk(5, &[10, 5000, 0], 100);
        let [one, two] = [chunk.frame(OFFSETS).unwrap(), chunk.frame(OFFSETS).unwrap()];
        assert!(Arc::ptr_eq(&one, &two), "encoded once");
        let batch = decode(&one);
        assert_eq!((batch.base_offset, batch.payloads.len()), (Some(5), 3));
        assert_eq!(batch.payloads[1].len(), 5000);
        let plain = decode(&chunk.frame(EventFields::default()).unwrap());
        assert_eq!((plain.base_offset, plain.payloads.len()), (None, 3));
        let gap = decode(&chunk.frame_after_gap(OFFSETS, 2).unwrap());
        assert_eq!((gap.base_offset, gap.skipped_before), (Some(5), 2));
    }

    #[test]
    fn nothing_past_the_readable_end_is_in_a_chunk() {
        for (end, expected) in [(9, 3), (8, 3), (7, 2), (6, 1), (5, 0), (4, 0)] {
            let chunk = chunk(5, &[1, 1, 1], end);
            assert_eq!(
                (chunk.records(), chunk.next_offset()),
                (expected, 5 + expected)
            );
        }
    }

    #[test]
    fn any_number_of_empty_records_fits_a_frame() {
        let chunk = chunk(0, &vec![0; MAX_CHUNK_RECORDS * 100], u64::MAX);
        assert_eq!(chunk.next_offset(), MAX_CHUNK_RECORDS as u64);
        assert_eq!(
            decode(&chunk.frame(OFFSETS).unwrap()).payloads.len(),
            MAX_CHUNK_RECORDS
        );
    }

    #[test]
    fn what_is_remembered_is_bounded_and_goes_with_the_turn() {
        let mut chunks = EventChunks::default();
        for from in 0..200u64 {
            let made = Arc::new(chunk(from, &[1], 1000));
            chunks.keep('a', 10, &made);
            let found = chunks.find('a', from, 10).unwrap();
            assert!(Arc::ptr_eq(&found, &made));
            assert!(chunks.find('a', from, 11).is_none());
            assert!(chunks.find('b', from, 10).is_none());
        }
        assert_eq!(chunks.made.len(), MAX_CHUNKS);
        chunks.forget();
        assert!(chunks.find('a', 199, 10).is_none());
    }
}
