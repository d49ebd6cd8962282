//! Digests of consecutive records, by which replicas are compared without sending the records.
//!
//! Neither a digest nor the record at which it is full depends on how a replica has stored or read its log.

use bytes::{Buf, BufMut, Bytes};
use felix_uring_protocol::wire::internal::{Mark, RecordRole, ReplicaLog};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use storage_uring::ReadBatch;

use crate::stream::Label;

/// A digest ends with the record that reaches one of these.
const FULL_BYTES: u64 = 1 << 20;
const FULL_RECORDS: u64 = 16_384;

/// The data of an answer to `FetchForm::Digest`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RangeDigest {
    pub payload_bytes: u64,
    /// Of the payloads, and of each record's role as a commit or in a producer's batch.
    pub content: [u8; SHA256_OUTPUT_LEN],
    /// Of the times and publishers, which followers of older releases did not always take from their leader.
    pub origin: [u8; SHA256_OUTPUT_LEN],
}

impl RangeDigest {
    pub fn decode(mut data: &[u8]) -> Option<Self> {
        let payload_bytes = data.try_get_u64().ok()?;
        let (content, origin) = data.split_first_chunk()?;
        Some(Self {
            payload_bytes,
            content: *content,
            origin: origin.try_into().ok()?,
        })
    }
}

/// Computes a [`RangeDigest`] over consecutive reads.
pub struct Digester {
    /// Only a stream's records have metadata and their leader's time.
    has_labels: bool,
    records: u64,
    payload_bytes: u64,
    content: Context,
    origin: Context,
}

impl Digester {
    pub fn new(log: ReplicaLog) -> Self {
        Self {
            has_labels: log == ReplicaLog::Stream,
            records: 0,
            payload_bytes: 0,
            content: Context::new(&SHA256),
            origin: Context::new(&SHA256),
        }
    }

    pub fn is_full(&self) -> bool {
        self.payload_bytes >= FULL_BYTES || self.records >= FULL_RECORDS
    }

    /// Adds records until the digest is full, and returns how many.
    pub fn push(&mut self, batch: &ReadBatch) -> u64 {
        let (before, mut head, mut origins) = (self.records, Vec::new(), Vec::new());
        for (payload, label) in batch.records.iter().zip(Label::of_each(batch)) {
            if self.is_full() {
                break;
            }
            head.clear();
            head.put_u32(payload.len() as u32);
            if self.has_labels {
                Mark {
                    publisher: None,
                    ..label.mark
                }
                .put(&mut head);
                origins.put_u64(label.time_us);
                Mark {
                    role: RecordRole::Plain,
                    ..label.mark
                }
                .put(&mut origins);
            }
            self.content.update(&head);
            self.content.update(payload);
            self.records += 1;
            self.payload_bytes += payload.len() as u64;
        }
        self.origin.update(&origins);
        self.records - before
    }

    /// The encoded [`RangeDigest`]; empty without records.
    pub fn finish(self) -> Bytes {
        if self.records == 0 {
            return Bytes::new();
        }
        let (content, origin) = (self.content.finish(), self.origin.finish());
        [
            &self.payload_bytes.to_be_bytes(),
            content.as_ref(),
            origin.as_ref(),
        ]
        .concat()
        .into()
    }
}

#[cfg(test)]
mod tests {
    use storage_uring::Stamp;

    use super::*;

    fn batch(records: &[&str], time_us: u64, label: &'static [u8]) -> ReadBatch {
        ReadBatch {
            first_offset: 0,
            records: records.iter().map(|it| it.to_string().into()).collect(),
            next_offset: records.len() as u64,
            stamps: vec![Stamp {
                first_offset: 0,
                time_us,
                label: label.into(),
            }],
        }
    }

    fn digest(log: ReplicaLog, reads: &[ReadBatch]) -> RangeDigest {
        let mut digester = Digester::new(log);
        reads.iter().for_each(|it| _ = digester.push(it));
        RangeDigest::decode(&digester.finish()).unwrap()
    }

    #[test]
    fn each_difference_shows_in_its_own_digest() {
        let leader = digest(ReplicaLog::Stream, &[batch(&["a", "b"], 7, b"")]);
        let differs = |records, time_us, label| {
            let other = digest(ReplicaLog::Stream, &[batch(records, time_us, label)]);
            (
                other.content != leader.content,
                other.origin != leader.origin,
            )
        };
        assert_eq!(
            differs(&["a", "b"], 9, &[0, 0, 0, 0, 0, 0, 0, 0, 7]),
            (false, false),
            "a follower's label"
        );
        assert_eq!(differs(&["b", "a"], 7, b""), (true, false));
        assert_eq!(differs(&["ab", ""], 7, b""), (true, false));
        assert_eq!(differs(&["a", "b"], 7, &[4]), (true, false), "commits");
        assert_eq!(differs(&["a", "b"], 8, b""), (false, true));
        assert_eq!(differs(&["a", "b"], 7, b"\x80\x01p"), (false, true));
        let of_cache = |time_us| digest(ReplicaLog::Cache, &[batch(&["a"], time_us, b"")]);
        assert_eq!(of_cache(7), of_cache(8));
    }

    #[test]
    fn the_size_of_reads_changes_nothing() {
        let record = "x".repeat(300_000);
        let in_reads_of = |count| {
            digest(
                ReplicaLog::Stream,
                &vec![batch(&vec![&*record; count], 7, b""); 6 / count],
            )
        };
        assert_eq!(in_reads_of(1).payload_bytes, 1_200_000);
        assert_eq!([2, 3, 6].map(in_reads_of), [in_reads_of(1); 3]);
    }
}
