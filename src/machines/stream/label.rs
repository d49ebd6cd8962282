//! The label stored with a stream's record: its metadata ([`Mark`]) in wire encoding, to which a follower appends the
//! leader's timestamp. A replica may append a [skip hint](super::hint) to that.
//!
//! A leader stores no timestamp in the label, because its storage already records the append time.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use felix_uring_protocol::wire::internal::{BatchEncoder, Mark, Marks, MarksView, RecordRole};
use storage_uring::{ReadBatch, RecentRecord, Stamp};

use super::commit::CommitRecord;
use super::copy::COPY_MARK;

/// The largest label, in bytes, of a record from an ordinary publish (not a client's commit or an idempotent publish).
pub const PLAIN_LABEL_BYTES: usize = 2 + u8::MAX as usize;

/// A skip hint is this byte and an offset. Its length tells it from a timestamp.
const HINT_TAG: u8 = 1;
const HINT_BYTES: usize = 9;

/// Splits what follows a label's mark into the timestamp's bytes and the skip hint.
#[inline]
fn split_hint(rest: &[u8]) -> (&[u8], Option<u64>) {
    match rest.split_last_chunk::<HINT_BYTES>() {
        Some((time, [HINT_TAG, from @ ..])) => (time, Some(u64::from_be_bytes(*from))),
        Some(_) | None => (rest, None),
    }
}

/// `label` with the hint that all records from offset `from` up to the labelled one are plain.
pub(super) fn with_hint(label: &[u8], from: u64) -> Vec<u8> {
    let mark = if label.is_empty() { &[0] } else { label };
    [mark, &[HINT_TAG], &from.to_be_bytes()].concat()
}

/// The offset that a label's skip hint names, if it has one.
pub(super) fn hint_of(mut label: &[u8]) -> Option<u64> {
    Mark::take(&mut label).ok()?;
    split_hint(label).1
}

/// The decoded metadata and timestamp of stored records.
#[derive(Debug, Clone, Copy, Default)]
pub struct Label<'a> {
    pub mark: Mark<'a>,
    /// When the leader appended the records, in microseconds since 1970.
    pub time_us: u64,
    /// The time came from another broker, not from this one's storage.
    pub is_replicated: bool,
}

impl<'a> Label<'a> {
    pub fn of(stamp: &'a Stamp) -> Self {
        let mut rest = &stamp.label[..];
        let mark = Mark::take(&mut rest).unwrap_or_default();
        let (rest, _) = split_hint(rest);
        let time_us = rest.try_into().map_or(stamp.time_us, u64::from_be_bytes);
        Self {
            mark,
            time_us,
            is_replicated: !rest.is_empty(),
        }
    }

    #[inline]
    pub(super) fn role_of(mut label: &[u8]) -> RecordRole {
        Mark::take(&mut label).unwrap_or_default().role
    }

    /// The label of each record of a batch.
    pub fn of_each(batch: &'a ReadBatch) -> impl Iterator<Item = Self> {
        let runs = batch.runs();
        runs.flat_map(|(records, stamp)| std::iter::repeat_n(Self::of(stamp), records.len()))
    }

    /// Whether the records are copy records of state and producers, which readers never see.
    pub fn is_copy(&self) -> bool {
        self.mark == COPY_MARK
    }

    pub fn publisher_name(&self) -> Option<String> {
        let publisher = self.mark.publisher?;
        Some(String::from_utf8_lossy(publisher).into_owned())
    }
}

/// Encodes into `room` the label of records published without an idempotent producer.
pub fn plain_label<'a>(publisher: &str, room: &'a mut [u8; PLAIN_LABEL_BYTES]) -> &'a [u8] {
    let mut rest = &mut room[..];
    let (role, publisher) = (RecordRole::Plain, Some(publisher.as_bytes()));
    Mark { role, publisher }.put(&mut rest);
    let used = PLAIN_LABEL_BYTES - rest.len();
    &room[..used]
}

/// Labels for one append.
#[derive(Debug, Default)]
pub struct Labels {
    bytes: Vec<u8>,
    runs: Vec<(usize, Range<usize>)>,
    latest_time_us: Option<u64>,
}

impl Labels {
    /// Empty labels, with room for one label for each of `batches` batches from an idempotent producer.
    pub(super) fn with_capacity(batches: usize, publisher_bytes: usize) -> Self {
        const OPENS_BYTES: usize = 22;
        Self {
            bytes: Vec::with_capacity(batches * (OPENS_BYTES + publisher_bytes)),
            runs: Vec::with_capacity(batches),
            latest_time_us: None,
        }
    }

    /// The labels of a replicated batch, without its first `skip` records.
    pub fn of_marks(marks: &Marks, skip: usize) -> Self {
        let mut labels = Self::default();
        labels.set_marks(Some(marks), skip);
        labels
    }

    /// Replaces the labels by [those of a replicated batch](Self::of_marks), in the same memory.
    pub(crate) fn set_marks(&mut self, marks: Option<&Marks>, skip: usize) {
        self.set_marks_in_place(marks.map(Marks::view), skip);
    }

    /// [`Self::set_marks`] for marks that lie in a frame.
    #[inline]
    pub fn set_marks_in_place(&mut self, marks: Option<MarksView<'_>>, skip: usize) {
        self.bytes.clear();
        self.runs.clear();
        self.latest_time_us = None;
        let Some(marks) = marks else { return };
        match marks.single() {
            Some((mark, time_us)) if skip == 0 => {
                self.bytes.extend_from_slice(mark);
                self.end_label(0, 0, Some(time_us));
            }
            Some(_) | None => self.push_marks(marks, skip),
        }
    }

    #[inline(never)]
    fn push_marks(&mut self, marks: MarksView<'_>, skip: usize) {
        // Records without metadata need no label.
        let mut last = (&[0][..], None);
        for (index, (mark, time_us)) in marks.encoded().skip(skip).enumerate() {
            if time_us != last.1 || mark != last.0 {
                let start = self.bytes.len();
                self.bytes.extend_from_slice(mark);
                self.end_label(index, start, time_us);
                last = (mark, time_us);
            }
        }
    }

    /// Sets the label of the records from `index` on.
    pub fn push(&mut self, index: usize, mark: Mark<'_>, time_us: Option<u64>) {
        let start = self.bytes.len();
        mark.put(&mut self.bytes);
        self.end_label(index, start, time_us);
    }

    /// Completes the label whose mark has been written from byte `start` on.
    #[inline]
    fn end_label(&mut self, index: usize, start: usize, time_us: Option<u64>) {
        if let Some(time_us) = time_us {
            self.bytes.extend_from_slice(&time_us.to_be_bytes());
        }
        self.latest_time_us = self.latest_time_us.max(time_us);
        self.runs.push((index, start..self.bytes.len()));
    }

    /// The latest timestamp in these labels.
    pub fn latest_time_us(&self) -> Option<u64> {
        self.latest_time_us
    }

    /// The labels in the form that storage takes: each label with the index of the first record that it applies to.
    pub fn runs(&self) -> Vec<(usize, &[u8])> {
        self.iter().collect()
    }

    /// Calls `then` with [`Self::runs`], without an allocation if they are few.
    #[inline]
    pub fn with_runs<T>(&self, then: impl FnOnce(&[(usize, &[u8])]) -> T) -> T {
        let mut few = [(0, &[][..]); 4];
        let Some(runs) = few.get_mut(..self.runs.len()) else {
            return then(&self.runs());
        };
        for (place, run) in runs.iter_mut().zip(self.iter()) {
            *place = run;
        }
        then(runs)
    }

    fn iter(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let runs = self.runs.iter();
        runs.map(|(index, at)| (*index, &self.bytes[at.clone()]))
    }
}

/// Encodes the metadata and timestamps of stored records for replication.
pub fn marks_of(batch: &ReadBatch) -> Marks {
    marks_in(batch, &mut BytesMut::with_capacity(marks_bytes(batch)))
}

/// An upper bound on the size of [`marks_of`].
pub fn marks_bytes(batch: &ReadBatch) -> usize {
    // A label begins with its mark, and an empty one stands for a mark of one byte.
    let runs = batch.runs();
    let marks = runs.map(|(records, stamp)| records.len() * stamp.label.len().max(1));
    8 * batch.records.len() + marks.sum::<usize>()
}

/// [`marks_of`] in the spare capacity of `buffer`, whose content is discarded.
pub fn marks_in(batch: &ReadBatch, buffer: &mut BytesMut) -> Marks {
    // All timestamps come first, then all metadata.
    let times_bytes = 8 * batch.records.len();
    buffer.clear();
    buffer.resize(times_bytes, 0);
    for (records, stamp) in batch.runs() {
        let label = Label::of(stamp);
        for record in records {
            buffer[8 * record..][..8].copy_from_slice(&label.time_us.to_be_bytes());
            label.mark.put(buffer);
        }
    }
    let mut section = buffer.split().freeze();
    let times = Some(section.split_to(times_bytes));
    Marks {
        is_hashed: section.iter().any(|byte| *byte != 0),
        section,
        times,
    }
}

/// Adds a stored record to a replicated batch, with the mark and the time that [`marks_of`] gives it.
#[inline]
pub fn encode_record(record: RecentRecord<'_>, batch: &mut BatchEncoder) {
    let (mark, time_us) = split_label(record.label);
    batch.push(record.payload, mark, time_us.unwrap_or(record.time_us));
}

/// A label's encoded mark, and the leader's timestamp if it has one.
#[inline]
fn split_label(label: &[u8]) -> (&[u8], Option<u64>) {
    let mut rest = label;
    let mark = match Mark::take(&mut rest) {
        Ok(_) => &label[..label.len() - rest.len()],
        Err(_) => &[0],
    };
    let (time, _) = split_hint(rest);
    (mark, time.try_into().ok().map(u64::from_be_bytes))
}

/// Replaces each commit record by its event, which is what readers see of it.
pub fn into_events(mut batch: ReadBatch) -> ReadBatch {
    let is_commit = |stamp: &Stamp| Label::of(stamp).mark.role == RecordRole::Commit;
    let commits = batch.runs().filter(|(_, stamp)| is_commit(stamp));
    for index in commits.flat_map(|(records, _)| records).collect::<Vec<_>>() {
        let record: &mut Bytes = &mut batch.records[index];
        *record = record.slice_ref(CommitRecord::read(record).event);
    }
    batch
}

#[cfg(test)]
mod tests {
    use super::*;
    use felix_uring_protocol::ids::{CorrelationId, Generation};
    use felix_uring_protocol::wire::internal::{
        BatchHead, BatchInFrame, HEADER_BYTES, LogBatch, MultiRecordsWriter, Payloads, ReplicaLog,
    };

    /// Labels without a mark and with two kinds, of a leader and of a follower, and with and without a skip hint.
    fn labels() -> Vec<Vec<u8>> {
        let mut labels = vec![vec![], with_hint(&[], 3)];
        let opens = RecordRole::Opens {
            producer: 1,
            sequence: 2,
            len: 1,
        };
        for (role, publisher) in [(RecordRole::Plain, Some(&b"me"[..])), (opens, None)] {
            let mut mark = Vec::new();
            Mark { role, publisher }.put(&mut mark);
            let replicated = [&mark[..], &77u64.to_be_bytes()].concat();
            labels.extend([
                with_hint(&mark, 3),
                with_hint(&replicated, 3),
                mark,
                replicated,
            ]);
        }
        labels
    }

    fn batch_of(labels: &[Vec<u8>]) -> ReadBatch {
        let mut read = ReadBatch::default();
        for (first_offset, label) in (0..).zip(labels) {
            read.records.push(vec![7; first_offset as usize].into());
            read.stamps.push(Stamp {
                first_offset,
                time_us: 500 + first_offset,
                label: label.clone().into(),
            });
        }
        read
    }

    #[test]
    fn a_batch_that_is_encoded_in_place_has_the_bytes_of_one_that_was_read() {
        let labels = labels();
        let mut encoder = BatchEncoder::default();
        for count in 1..=labels.len() {
            let read = batch_of(&labels[..count]);
            encoder.begin();
            encoder.push(b"of a batch that is never finished", &[0], 1);
            encoder.begin();
            for (payload, stamp) in read.records.iter().zip(&read.stamps) {
                let (mark, time_us) = split_label(&stamp.label);
                encoder.push(payload, mark, time_us.unwrap_or(stamp.time_us));
            }
            let encoded = encoder.finish();
            let head = BatchHead {
                log: ReplicaLog::Stream,
                shard: 1,
                generation: Generation(2),
                first_offset: 3,
                checksum: encoded.checksum,
                commit: Some(4),
            };
            let mut in_place = MultiRecordsWriter::with_capacity(0);
            in_place.push_encoded(None, &head, &encoder, &encoded);
            let frame = in_place.finish(CorrelationId(1));

            let payloads = Payloads::from_slices(&read.records)
                .unwrap()
                .with_marks(Some(marks_of(&read)));
            assert_eq!(encoded.section_bytes, payloads.as_wire().len());
            assert_eq!(encoded.payload_bytes, payloads.total_payload_bytes());
            let mut copied = MultiRecordsWriter::with_capacity(0);
            copied.push(&LogBatch {
                names: None,
                log: head.log,
                shard: head.shard,
                generation: head.generation,
                first_offset: head.first_offset,
                checksum: payloads.batch_checksum(),
                commit: head.commit,
                payloads,
            });
            assert_eq!(frame, copied.finish(CorrelationId(1)), "{count} records");

            let body = frame.slice(HEADER_BYTES..);
            let mut received = BatchInFrame::read_all(body.clone()).unwrap().remove(0);
            assert!(received.passes_checksum(&body));
            received.head.checksum ^= 1;
            assert!(!received.passes_checksum(&body));
        }
    }
}
