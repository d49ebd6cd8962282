//! Kinds 25, 26, 32 and 36: records with their marks, each kind with more fields after them than the one before.

use bytes::{BufMut, BytesMut};

use super::codes::ReplicaLog;
use super::decode::Fields;
use super::error::BodyError;
use super::kind::Kind;
use super::marks::Marks;
use super::message::Records;
use super::source::FieldSource;
use crate::ids::CorrelationId;

pub(super) const MAX_GENERATIONS: u32 = 512;
/// The log, the commit offset with its flag, and the number of generations.
const FIXED_TRAILER_BYTES: usize = 14;

/// A leader's batch. The marks and times are those of the payloads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkedRecords {
    pub records: Records,
    pub commit: Option<u64>,
    /// The generations that wrote the leader's records, and their first offsets, oldest first.
    pub generations: Option<Box<[(u64, u64)]>>,
}

impl MarkedRecords {
    /// The lowest kind that has all its fields.
    pub(super) fn kind(&self) -> Kind {
        let marks = self.records.payloads.marks();
        if marks.is_some_and(|marks| marks.times.is_some()) {
            Kind::TimedRecords
        } else if self.generations.is_some() {
            Kind::LabelledRecords
        } else if self.commit.is_some() {
            Kind::CommittedRecords
        } else {
            Kind::MarkedRecords
        }
    }

    pub(super) fn decode(
        kind: Kind,
        correlation: CorrelationId,
        fields: &mut Fields,
    ) -> Result<Self, BodyError> {
        let mut records = fields.batch(correlation, ReplicaLog::Stream)?;
        let count = records.payloads.len();
        let section = fields.take(Marks::measure(fields.rest(), count)?, "marks")?;
        let (mut commit, mut generations, mut times) = (None, None, None);
        if kind != Kind::MarkedRecords {
            records.log = fields.log()?;
            let is_present = kind == Kind::CommittedRecords || fields.flag("commit_present")?;
            commit = match (is_present, fields.u64("commit_offset")?) {
                (true, offset) => Some(offset),
                (false, 0) => None,
                (false, _) => {
                    return Err(BodyError::BadValue {
                        field: "commit_offset",
                    });
                }
            };
        }
        if kind >= Kind::LabelledRecords {
            let count = fields.u32("labels")?;
            if count > MAX_GENERATIONS {
                return Err(BodyError::BadValue { field: "labels" });
            }
            let label = |_| Ok((fields.u64("generation")?, fields.u64("start_offset")?));
            generations = Some((0..count).map(label).collect::<Result<_, BodyError>>()?);
        }
        if kind == Kind::TimedRecords {
            times = Some(fields.take(8 * count, "times")?);
        }
        let marks = Marks::of_frame(kind, section, times);
        records.payloads = records.payloads.with_marks(marks);
        Ok(Self {
            records,
            commit,
            generations,
        })
    }

    /// Writes what follows the payloads.
    pub(super) fn put_trailer(&self, out: &mut BytesMut) {
        let payloads = &self.records.payloads;
        let log = self.records.log.code();
        let marks = payloads.marks();
        out.reserve(marks.map_or(payloads.len(), Marks::wire_bytes) + FIXED_TRAILER_BYTES);
        match marks {
            Some(marks) => out.put_slice(&marks.section),
            None => out.put_bytes(0, payloads.len()),
        }
        let times = marks.and_then(|marks| marks.times.as_ref());
        if times.is_none() && self.generations.is_none() {
            if let Some(commit) = self.commit {
                out.put_u8(log);
                out.put_u64(commit);
            }
            return;
        }
        let generations = self.generations.as_deref().unwrap_or_default();
        out.put_slice(&[log, self.commit.is_some().into()]);
        out.put_u64(self.commit.unwrap_or(0));
        out.put_u32(generations.len() as u32);
        for (generation, start) in generations {
            out.put_u64(*generation);
            out.put_u64(*start);
        }
        if let Some(times) = times {
            out.put_slice(times);
        }
    }
}
