//! Kinds beyond 24: the protocol's kinds 25, 26, 32 and 34 to 36, and this broker's own.
//!
//! A peer may answer any of them `UnsupportedKind`, and every sender has a fallback for that.
//! `docs/protocol.md` gives the layouts.

use bytes::{BufMut, Bytes, BytesMut};

use super::backup::{BackupAnswer, BackupRequest};
use super::codes::ReplicaLog;
use super::decode::Fields;
use super::encode::{header_of_code, put_cache_op, put_prefixed, put_records_head, put_shard_ref};
use super::error::{BodyError, EncodeError};
use super::fetch::{FetchAnswer, FetchRequest};
use super::handle_publish::HandlePublish;
use super::header::HEADER_BYTES;
use super::kind::ExtensionKind;
use super::marks::Marks;
use super::message::{Bootstrap, CacheOp, Records, ShardRef};
use super::multi_publish::{MultiPublish, MultiPublishWriter};
use super::multi_records::{BatchAnswer, LogBatch, decode_list};
use super::run::{Run, RunAnswer};
use super::shared_run::SharedRun;
use super::source::FieldSource;
use super::text::Text;
use crate::ids::{CorrelationId, Generation};
use crate::wire::client::messages::CacheCondition;

pub(super) const MAX_GENERATIONS: u32 = 512;
/// Room for the fixed fields and for names of the usual length.
const HEAD_CAPACITY: usize = 128;

/// What a replica holds of one log, all of it synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct ReplicaStatus {
    /// First offset held.
    pub base: u64,
    /// One past the last record.
    pub tail: u64,
    /// The commit offset it knows; 0 when it knows none.
    pub commit: u64,
    /// The newest generation in its history: the log is a prefix of that leader's.
    pub generation: Option<Generation>,
    /// Where that generation starts in this replica; 0 without one.
    pub generation_start: u64,
}

/// Kinds 25, 26, 32 and 36. The marks and times are those of the payloads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkedRecords {
    pub records: Records,
    pub commit: Option<u64>,
    /// The generations that wrote the leader's records, and their first offsets, oldest first.
    pub generations: Option<Vec<(u64, u64)>>,
}

/// Kind 35.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConditionalOk {
    pub correlation: CorrelationId,
    pub applied: bool,
    pub version: Option<u64>,
    pub value: Option<Bytes>,
}

/// The kinds whose JSON form does not follow the frame field by field.
pub(super) trait ExtensionSource: FieldSource {
    fn marked_records(
        &mut self,
        kind: ExtensionKind,
        correlation: CorrelationId,
    ) -> Result<MarkedRecords, Self::Error>;
    fn conditional_op(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error>;
    fn multi_publish(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error>;
    fn handle_publish(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error>;
    fn run(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error>;
    fn shared_run(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error>;
    fn run_answer(&mut self, correlation: CorrelationId) -> Result<RunAnswer, Self::Error>;
    fn log_batches(&mut self) -> Result<Vec<LogBatch>, Self::Error>;
    fn batch_answers(&mut self) -> Result<Vec<BatchAnswer>, Self::Error>;
}

impl ExtensionSource for Fields {
    fn log_batches(&mut self) -> Result<Vec<LogBatch>, BodyError> {
        decode_list(self, LogBatch::decode)
    }

    fn batch_answers(&mut self) -> Result<Vec<BatchAnswer>, BodyError> {
        decode_list(self, BatchAnswer::read)
    }

    fn marked_records(
        &mut self,
        kind: ExtensionKind,
        correlation: CorrelationId,
    ) -> Result<MarkedRecords, Self::Error> {
        let mut records = self.batch(correlation, ReplicaLog::Stream)?;
        let count = records.payloads.len();
        let section = self.take(Marks::measure(self.rest(), count)?, "marks")?;
        let (mut commit, mut generations, mut times) = (None, None, None);
        if kind != ExtensionKind::MarkedRecords {
            records.log = self.log()?;
            let is_present =
                kind == ExtensionKind::CommittedRecords || self.flag("commit_present")?;
            commit = match (is_present, self.u64("commit_offset")?) {
                (true, offset) => Some(offset),
                (false, 0) => None,
                (false, _) => {
                    return Err(BodyError::BadValue {
                        field: "commit_offset",
                    });
                }
            };
        }
        if kind >= ExtensionKind::LabelledRecords {
            let count = self.u32("labels")?;
            if count > MAX_GENERATIONS {
                return Err(BodyError::BadValue { field: "labels" });
            }
            let label = |_| Ok((self.u64("generation")?, self.u64("start_offset")?));
            generations = Some((0..count).map(label).collect::<Result<_, BodyError>>()?);
        }
        if kind == ExtensionKind::TimedRecords {
            times = Some(self.take(8 * count, "times")?);
        }
        let marks = Marks::of_frame(kind, section, times);
        records.payloads = records.payloads.with_marks(marks);
        Ok(MarkedRecords {
            records,
            commit,
            generations,
        })
    }

    fn conditional_op(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error> {
        let mut op = self.bare_cache_op(correlation)?;
        match self.rest().starts_with(&[0; 4]) {
            true => _ = self.u32("credential")?,
            false => op.credential = Some(self.credential()?),
        }
        let condition = match self.u8("condition")? {
            0 => None,
            1 => Some(CacheCondition::Absent),
            2 => Some(CacheCondition::Version(self.u64("version")?)),
            _ => return Err(BodyError::BadValue { field: "condition" }),
        };
        Ok(Extension::ConditionalOp(op, condition))
    }

    fn multi_publish(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error> {
        match self.rest().is_empty() {
            true => Ok(Extension::MultiPublishProbe(correlation)),
            false => MultiPublish::decode(correlation, self).map(Extension::MultiPublish),
        }
    }

    fn handle_publish(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error> {
        if self.rest().is_empty() {
            return Ok(Extension::HandlePublishProbe(correlation));
        }
        HandlePublish::decode(correlation, self).map(Extension::HandlePublish)
    }

    fn run(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error> {
        if self.rest().is_empty() {
            return Ok(Extension::RunProbe(correlation));
        }
        Run::decode(correlation, self).map(Extension::Run)
    }

    fn shared_run(&mut self, correlation: CorrelationId) -> Result<Extension, Self::Error> {
        if self.rest().is_empty() {
            return Ok(Extension::SharedRunProbe(correlation));
        }
        SharedRun::decode(correlation, self).map(Extension::SharedRun)
    }

    fn run_answer(&mut self, correlation: CorrelationId) -> Result<RunAnswer, Self::Error> {
        RunAnswer::decode(correlation, self)
    }
}

impl MarkedRecords {
    /// Writes what follows the payloads, and returns the kind.
    fn put_trailer(&self, out: &mut BytesMut) -> ExtensionKind {
        let (payloads, log) = (&self.records.payloads, self.records.log.code());
        let marks = payloads.marks();
        out.reserve(marks.map_or(payloads.len(), Marks::wire_bytes) + 14);
        match marks {
            Some(marks) => out.put_slice(&marks.section),
            None => out.put_bytes(0, payloads.len()),
        }
        let times = marks.and_then(|marks| marks.times.as_ref());
        if times.is_none() && self.generations.is_none() {
            return self.commit.map_or(ExtensionKind::MarkedRecords, |commit| {
                out.put_u8(log);
                out.put_u64(commit);
                ExtensionKind::CommittedRecords
            });
        }
        let generations = self.generations.as_deref().unwrap_or_default();
        out.put_slice(&[log, self.commit.is_some().into()]);
        out.put_u64(self.commit.unwrap_or(0));
        out.put_u32(generations.len() as u32);
        for (generation, start) in generations {
            out.put_u64(*generation);
            out.put_u64(*start);
        }
        times.map_or(ExtensionKind::LabelledRecords, |times| {
            out.put_slice(times);
            ExtensionKind::TimedRecords
        })
    }
}

/// A message of a kind beyond 24.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Extension {
    Records(MarkedRecords),
    /// A cache operation that is answered with a version, and applied only if the condition holds.
    ConditionalOp(CacheOp, Option<CacheCondition>),
    ConditionalOk(ConditionalOk),
    /// Asks what a replica holds; `confirm` is set by a leader that is open.
    Status {
        correlation: CorrelationId,
        shard: ShardRef,
        log: ReplicaLog,
        confirm: bool,
    },
    StatusOk {
        correlation: CorrelationId,
        status: ReplicaStatus,
    },
    /// The leader has trimmed its log to this offset.
    Trim(Bootstrap),
    /// Asks for a broker's clocks and retention limits; `known` is the digest of the limits it last sent.
    Survey {
        correlation: CorrelationId,
        known: u64,
    },
    SurveyOk {
        correlation: CorrelationId,
        report: Bytes,
    },
    /// The shard's stream or cache was removed, with all generations up to this one.
    Fence {
        correlation: CorrelationId,
        shard: ShardRef,
        log: ReplicaLog,
    },
    MultiPublish(MultiPublish),
    /// That kind without a publish: asks whether the peer reads it.
    MultiPublishProbe(CorrelationId),
    HandlePublish(HandlePublish),
    /// That kind with nothing but a correlation id: asks whether the peer reads it.
    HandlePublishProbe(CorrelationId),
    /// Without a batch, it asks whether the peer reads this kind.
    MultiRecords(CorrelationId, Vec<LogBatch>),
    /// In the order of the batches.
    MultiRecordsOk(CorrelationId, Vec<BatchAnswer>),
    Backup(BackupRequest),
    BackupOk(CorrelationId, BackupAnswer),
    Fetch(FetchRequest),
    FetchOk(CorrelationId, FetchAnswer),
    Run(Run),
    /// That kind with nothing but a correlation id: asks whether the peer reads it.
    RunProbe(CorrelationId),
    RunAnswer(RunAnswer),
    SharedRun(SharedRun),
    /// That kind with nothing but a correlation id: asks whether the peer reads it.
    SharedRunProbe(CorrelationId),
    /// The consumer groups of the shards that the sender leads.
    GroupNames {
        correlation: CorrelationId,
        names: Bytes,
    },
    /// The id of the sender's data directory.
    Directory {
        correlation: CorrelationId,
        storage: u64,
        /// The directory takes the place of any other that the receiver remembers for the sender.
        is_accepted: bool,
    },
}

impl Extension {
    /// Decodes a frame's body, which starts with the correlation id.
    pub fn decode(kind: ExtensionKind, body: Bytes) -> Result<Self, BodyError> {
        let mut fields = Fields::new(body);
        let message = Self::read(kind, &mut fields)?;
        fields.finish().map(|()| message)
    }

    pub(super) fn read<S: ExtensionSource>(
        kind: ExtensionKind,
        fields: &mut S,
    ) -> Result<Self, S::Error> {
        let correlation = fields.correlation()?;
        Ok(match kind {
            ExtensionKind::MarkedRecords
            | ExtensionKind::CommittedRecords
            | ExtensionKind::LabelledRecords
            | ExtensionKind::TimedRecords => {
                Self::Records(fields.marked_records(kind, correlation)?)
            }
            ExtensionKind::ConditionalOp => fields.conditional_op(correlation)?,
            ExtensionKind::ConditionalOk => Self::ConditionalOk(ConditionalOk {
                correlation,
                applied: fields.flag("applied")?,
                version: fields.optional("version_present", "version", S::u64)?,
                value: fields.optional("present", "value", S::bytes)?,
            }),
            ExtensionKind::Status => Self::Status {
                correlation,
                shard: fields.shard_ref()?,
                log: fields.log()?,
                confirm: fields.flag("confirm")?,
            },
            ExtensionKind::StatusOk => Self::StatusOk {
                correlation,
                status: ReplicaStatus {
                    base: fields.u64("base_offset")?,
                    tail: fields.u64("log_end")?,
                    commit: fields.u64("commit_offset")?,
                    generation_start: fields.u64("generation_start")?,
                    generation: fields
                        .optional("present", "generation", S::u64)?
                        .map(Generation),
                },
            },
            ExtensionKind::Trim => Self::Trim(Bootstrap {
                correlation,
                shard: fields.shard_ref()?,
                log: fields.log()?,
                base_offset: fields.offset("base_offset")?,
            }),
            ExtensionKind::Survey => Self::Survey {
                correlation,
                known: fields.u64("known")?,
            },
            ExtensionKind::SurveyOk => Self::SurveyOk {
                correlation,
                report: fields.bytes("report")?,
            },
            ExtensionKind::GroupNames => Self::GroupNames {
                correlation,
                names: fields.bytes("names")?,
            },
            ExtensionKind::Directory => Self::Directory {
                correlation,
                storage: fields.u64("storage")?,
                is_accepted: fields.flag("accepted")?,
            },
            ExtensionKind::Fence => Self::Fence {
                correlation,
                shard: fields.shard_ref()?,
                log: fields.log()?,
            },
            ExtensionKind::Backup => Self::Backup(BackupRequest::read(correlation, fields)?),
            ExtensionKind::BackupOk => Self::BackupOk(correlation, BackupAnswer::read(fields)?),
            ExtensionKind::Fetch => Self::Fetch(FetchRequest::read(correlation, fields)?),
            ExtensionKind::FetchOk => Self::FetchOk(correlation, FetchAnswer::read(fields)?),
            ExtensionKind::MultiPublish => fields.multi_publish(correlation)?,
            ExtensionKind::HandlePublish => fields.handle_publish(correlation)?,
            ExtensionKind::Run => fields.run(correlation)?,
            ExtensionKind::SharedRun => fields.shared_run(correlation)?,
            ExtensionKind::RunAnswer => Self::RunAnswer(fields.run_answer(correlation)?),
            ExtensionKind::MultiRecords => Self::MultiRecords(correlation, fields.log_batches()?),
            ExtensionKind::MultiRecordsOk => {
                Self::MultiRecordsOk(correlation, fields.batch_answers()?)
            }
        })
    }

    /// The frame in pieces that are sent in order; payloads are not copied. A message without
    /// records is whole in the first.
    pub fn parts(&self) -> Result<[Bytes; 3], EncodeError> {
        self.parts_in(&mut BytesMut::with_capacity(HEAD_CAPACITY))
    }

    /// [`Self::parts`] with the first and last pieces split off a buffer that serves many frames.
    #[doc(hidden)]
    pub fn parts_in(&self, head: &mut BytesMut) -> Result<[Bytes; 3], EncodeError> {
        head.clear();
        head.put_bytes(0, HEADER_BYTES);
        let (mut section, mut trailer_at) = (Bytes::new(), None);
        let kind = match self {
            Self::Records(marked) => {
                head.put_u64(marked.records.correlation.0);
                put_records_head(&marked.records, head);
                section = marked.records.payloads.as_wire().clone();
                trailer_at = Some(head.len());
                marked.put_trailer(head)
            }
            Self::ConditionalOp(op, condition) => {
                head.put_u64(op.correlation.0);
                put_cache_op(op, head);
                if op.credential.is_none() {
                    head.put_u32(0);
                }
                match condition {
                    None => head.put_u8(0),
                    Some(CacheCondition::Absent) => head.put_u8(1),
                    Some(CacheCondition::Version(version)) => {
                        head.put_u8(2);
                        head.put_u64(*version);
                    }
                }
                ExtensionKind::ConditionalOp
            }
            Self::ConditionalOk(ok) => {
                head.put_u64(ok.correlation.0);
                head.put_slice(&[ok.applied.into(), ok.version.is_some().into()]);
                if let Some(version) = ok.version {
                    head.put_u64(version);
                }
                head.put_u8(ok.value.is_some().into());
                if let Some(value) = &ok.value {
                    put_prefixed(value, head);
                }
                ExtensionKind::ConditionalOk
            }
            Self::Status {
                correlation,
                shard,
                log,
                confirm,
            } => {
                head.put_u64(correlation.0);
                put_shard_ref(shard, head);
                head.put_slice(&[log.code(), u8::from(*confirm)]);
                ExtensionKind::Status
            }
            Self::StatusOk {
                correlation,
                status,
            } => {
                head.put_u64(correlation.0);
                for offset in [
                    status.base,
                    status.tail,
                    status.commit,
                    status.generation_start,
                ] {
                    head.put_u64(offset);
                }
                head.put_u8(u8::from(status.generation.is_some()));
                if let Some(generation) = status.generation {
                    head.put_u64(generation.0);
                }
                ExtensionKind::StatusOk
            }
            Self::Trim(trim) => {
                head.put_u64(trim.correlation.0);
                put_shard_ref(&trim.shard, head);
                head.put_u8(trim.log.code());
                head.put_u64(trim.base_offset.0);
                ExtensionKind::Trim
            }
            Self::Survey { correlation, known } => {
                head.put_u64(correlation.0);
                head.put_u64(*known);
                ExtensionKind::Survey
            }
            Self::SurveyOk {
                correlation,
                report,
            } => {
                head.put_u64(correlation.0);
                put_prefixed(report, head);
                ExtensionKind::SurveyOk
            }
            Self::GroupNames { correlation, names } => {
                head.put_u64(correlation.0);
                put_prefixed(names, head);
                ExtensionKind::GroupNames
            }
            Self::Directory {
                correlation,
                storage,
                is_accepted,
            } => {
                head.put_u64(correlation.0);
                head.put_u64(*storage);
                head.put_u8(u8::from(*is_accepted));
                ExtensionKind::Directory
            }
            Self::Fence {
                correlation,
                shard,
                log,
            } => {
                head.put_u64(correlation.0);
                put_shard_ref(shard, head);
                head.put_u8(log.code());
                ExtensionKind::Fence
            }
            Self::Backup(request) => {
                request.put_head(head);
                section = request.data.clone();
                ExtensionKind::Backup
            }
            Self::BackupOk(correlation, answer) => {
                answer.put_head(*correlation, head);
                section = answer.data.clone();
                ExtensionKind::BackupOk
            }
            Self::Fetch(request) => {
                request.put(head);
                ExtensionKind::Fetch
            }
            Self::FetchOk(correlation, answer) => {
                answer.put_head(*correlation, head);
                section = answer.data.clone();
                ExtensionKind::FetchOk
            }
            Self::MultiRecords(correlation, batches) => {
                head.put_u64(correlation.0);
                head.put_u32(batches.len() as u32);
                batches.iter().for_each(|it| it.put(head));
                ExtensionKind::MultiRecords
            }
            Self::MultiRecordsOk(correlation, answers) => {
                head.put_u64(correlation.0);
                head.put_u32(answers.len() as u32);
                answers.iter().for_each(|it| it.put(head));
                ExtensionKind::MultiRecordsOk
            }
            Self::Run(run) => {
                let mut body = Vec::new();
                run.put(&mut body);
                head.put_slice(&body);
                ExtensionKind::Run
            }
            Self::RunProbe(correlation) => {
                head.put_u64(correlation.0);
                ExtensionKind::Run
            }
            Self::SharedRun(run) => {
                let mut body = Vec::new();
                run.put(&mut body);
                head.put_slice(&body);
                ExtensionKind::SharedRun
            }
            Self::SharedRunProbe(correlation) => {
                head.put_u64(correlation.0);
                ExtensionKind::SharedRun
            }
            Self::RunAnswer(answer) => {
                answer.put(head);
                ExtensionKind::RunAnswer
            }
            Self::MultiPublishProbe(correlation) => {
                head.put_u64(correlation.0);
                ExtensionKind::MultiPublish
            }
            Self::HandlePublishProbe(correlation) => {
                head.put_u64(correlation.0);
                ExtensionKind::HandlePublish
            }
            Self::HandlePublish(frame) => {
                let mut rest = Vec::new();
                frame.put(&mut rest);
                head.put_u64(frame.correlation.0);
                head.put_slice(&rest);
                ExtensionKind::HandlePublish
            }
            Self::MultiPublish(m) => {
                let mut writer = MultiPublishWriter::default();
                let names = m.names.each_ref().map(Text::as_str);
                for it in &m.publishes {
                    writer.push(
                        names,
                        &m.credential,
                        it.correlation,
                        it.shard,
                        it.generation,
                        &it.payloads,
                    );
                }
                head.clear();
                return Ok([
                    writer.take().unwrap_or_default(),
                    Bytes::new(),
                    Bytes::new(),
                ]);
            }
        };
        let body_bytes = head.len() - HEADER_BYTES + section.len();
        head[..HEADER_BYTES].copy_from_slice(&header_of_code(kind.code(), body_bytes)?);
        let mut front = head.split().freeze();
        let trailer = trailer_at.map_or_else(Bytes::new, |at| front.split_off(at));
        Ok([front, section, trailer])
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
#[path = "extension_tests.rs"]
mod vector_tests;
