//! The fields of each message, in the order of the wire. Frames and their JSON form are both read by this code.

use bytes::Bytes;

use super::{
    AckMode, BackupAnswer, BackupRequest, BatchAnswer, BodyError, Bootstrap, CacheOk, CacheOp,
    CacheOpKind, ConditionalOk, Credential, ErrorCode, FetchAnswer, FetchRequest, ForwardPublish,
    Hello, Kind, LogBatch, MarkedRecords, Message, NotLeader, Payloads, Rebuild, Records, Refusal,
    ReplicaLog, ReplicaStatus, ReplicateRefusal, RunAnswer, ShardRef, SharedRun, Text,
};
use crate::ids::{CorrelationId, Generation, Offset};

/// A body, which yields its fields in order, or a JSON object, which yields them by name.
pub(super) trait FieldSource: Sized {
    type Error;

    fn u64(&mut self, field: &'static str) -> Result<u64, Self::Error>;
    fn u32(&mut self, field: &'static str) -> Result<u32, Self::Error>;
    /// A number that a body holds in as few bytes as it needs; see [`put_varint`](super::encode::put_varint).
    fn varint<T: TryFrom<u64>>(&mut self, field: &'static str) -> Result<T, Self::Error>;
    fn flag(&mut self, field: &'static str) -> Result<bool, Self::Error>;
    fn text(&mut self, field: &'static str) -> Result<Text, Self::Error>;
    fn bytes(&mut self, field: &'static str) -> Result<Bytes, Self::Error>;
    fn payloads(&mut self) -> Result<Payloads, Self::Error>;
    fn error_code(&mut self) -> Result<ErrorCode, Self::Error>;
    fn credential_of(&mut self, kind: Kind) -> Result<Option<Credential>, Self::Error>;
    /// Whether an optional field has a value. A body says so in the byte `flag` before it.
    fn is_present(&mut self, flag: &'static str, field: &'static str) -> Result<bool, Self::Error>;
    /// A one-byte enumeration. `unknown` makes the error of a body with an undefined value.
    fn code<T>(
        &mut self,
        field: &'static str,
        from_code: impl Fn(u8) -> Option<T>,
        unknown: impl Fn(u8) -> BodyError,
    ) -> Result<T, Self::Error>;

    // The JSON form of these parts does not follow the frame field by field.
    fn marked_records(
        &mut self,
        kind: Kind,
        correlation: CorrelationId,
    ) -> Result<MarkedRecords, Self::Error>;
    fn conditional_op(&mut self, correlation: CorrelationId) -> Result<Message, Self::Error>;
    /// `None` for a probe.
    fn shared_run(&mut self, correlation: CorrelationId) -> Result<Option<SharedRun>, Self::Error>;
    fn run_answer(&mut self, correlation: CorrelationId) -> Result<RunAnswer, Self::Error>;
    fn log_batches(&mut self) -> Result<Vec<LogBatch>, Self::Error>;
    fn batch_answers(&mut self) -> Result<Vec<BatchAnswer>, Self::Error>;

    fn optional<T>(
        &mut self,
        flag: &'static str,
        field: &'static str,
        read: impl Fn(&mut Self, &'static str) -> Result<T, Self::Error>,
    ) -> Result<Option<T>, Self::Error> {
        let is_present = self.is_present(flag, field)?;
        is_present.then(|| read(self, field)).transpose()
    }

    fn message(&mut self, kind: Kind, correlation: CorrelationId) -> Result<Message, Self::Error> {
        match kind {
            Kind::ForwardPublish | Kind::AuthorizedForwardPublish => {
                let unknown = |code| BodyError::UnknownAckMode { code };
                Ok(Message::ForwardPublish(ForwardPublish {
                    correlation,
                    shard: self.shard_ref()?,
                    ack: self.code("ack", AckMode::from_code, unknown)?,
                    payloads: self.payloads()?,
                    credential: self.credential_of(kind)?,
                }))
            }
            Kind::ForwardPublishOk => Ok(Message::ForwardPublishOk {
                correlation,
                first_offset: self.offset("first_offset")?,
                last_offset: self.offset("last_offset")?,
            }),
            Kind::ForwardPublishError => {
                self.refusal(correlation).map(Message::ForwardPublishError)
            }
            Kind::NotLeader => Ok(Message::NotLeader(NotLeader {
                correlation,
                node_id: self.text("node_id")?,
                advertise_addr: self.text("advertise_addr")?,
                generation: Generation(self.u64("generation")?),
            })),
            Kind::Hello => self.hello(correlation).map(Message::Hello),
            Kind::HelloOk => self.hello(correlation).map(Message::HelloOk),
            Kind::ReplicateRecords => self.records(correlation, ReplicaLog::Stream),
            Kind::ReplicateCacheRecords => self.records(correlation, ReplicaLog::Cache),
            Kind::ReplicateGroupRecords => self.records(correlation, ReplicaLog::GroupCursors),
            Kind::ReplicateDeadLetterRecords => {
                self.records(correlation, ReplicaLog::GroupDeadLetters)
            }
            Kind::ReplicateCounterRecords => self.records(correlation, ReplicaLog::Counters),
            Kind::ReplicateBootstrap => self.bootstrap(correlation, ReplicaLog::Stream),
            Kind::ReplicateCacheBootstrap => self.bootstrap(correlation, ReplicaLog::Cache),
            Kind::ReplicateGroupBootstrap => self.bootstrap(correlation, ReplicaLog::GroupCursors),
            Kind::ReplicateDeadLetterBootstrap => {
                self.bootstrap(correlation, ReplicaLog::GroupDeadLetters)
            }
            Kind::ReplicateCounterBootstrap => self.bootstrap(correlation, ReplicaLog::Counters),
            Kind::ReplicateRebuild => Ok(Message::Rebuild(Rebuild {
                correlation,
                shard: self.shard_ref()?,
                log: self.log()?,
                base_offset: self.offset("base_offset")?,
            })),
            Kind::ReplicateOk => Ok(Message::ReplicateOk {
                correlation,
                durable_offset: self.offset("durable_offset")?,
            }),
            Kind::ReplicateError => Ok(Message::ReplicateError(ReplicateRefusal {
                correlation,
                code: self.error_code()?,
                expected_offset: self.offset("expected_offset")?,
                detail: self.text("detail")?,
            })),
            Kind::ForwardCacheOp | Kind::AuthorizedForwardCacheOp => {
                let mut op = self.bare_cache_op(correlation)?;
                op.credential = self.credential_of(kind)?;
                Ok(Message::CacheOp(op))
            }
            Kind::ForwardCacheOk => Ok(Message::CacheOk(CacheOk {
                correlation,
                value: self.optional("present", "value", Self::bytes)?,
            })),
            Kind::ForwardCacheError => self.refusal(correlation).map(Message::CacheError),
            Kind::MarkedRecords
            | Kind::CommittedRecords
            | Kind::LabelledRecords
            | Kind::TimedRecords => self
                .marked_records(kind, correlation)
                .map(Message::MarkedRecords),
            Kind::ConditionalOp => self.conditional_op(correlation),
            Kind::ConditionalOk => Ok(Message::ConditionalOk(ConditionalOk {
                correlation,
                applied: self.flag("applied")?,
                version: self.optional("version_present", "version", Self::u64)?,
                value: self.optional("present", "value", Self::bytes)?,
            })),
            Kind::Status => Ok(Message::Status {
                correlation,
                shard: self.shard_ref()?,
                log: self.log()?,
                confirm: self.flag("confirm")?,
            }),
            Kind::StatusOk => Ok(Message::StatusOk {
                correlation,
                status: ReplicaStatus {
                    base: self.u64("base_offset")?,
                    tail: self.u64("log_end")?,
                    commit: self.u64("commit_offset")?,
                    generation_start: self.u64("generation_start")?,
                    generation: self
                        .optional("present", "generation", Self::u64)?
                        .map(Generation),
                },
            }),
            Kind::Trim => Ok(Message::Trim(Bootstrap {
                correlation,
                shard: self.shard_ref()?,
                log: self.log()?,
                base_offset: self.offset("base_offset")?,
            })),
            Kind::Survey => Ok(Message::Survey {
                correlation,
                known: self.u64("known")?,
            }),
            Kind::SurveyOk => Ok(Message::SurveyOk {
                correlation,
                report: self.bytes("report")?,
            }),
            Kind::GroupNames => Ok(Message::GroupNames {
                correlation,
                names: self.bytes("names")?,
            }),
            Kind::Directory => Ok(Message::Directory {
                correlation,
                storage: self.u64("storage")?,
                is_accepted: self.flag("accepted")?,
            }),
            Kind::Fence => Ok(Message::Fence {
                correlation,
                shard: self.shard_ref()?,
                log: self.log()?,
            }),
            Kind::Backup => Ok(Message::Backup(BackupRequest::read(correlation, self)?)),
            Kind::BackupOk => Ok(Message::BackupOk(correlation, BackupAnswer::read(self)?)),
            Kind::Fetch => Ok(Message::Fetch(FetchRequest::read(correlation, self)?)),
            Kind::FetchOk => Ok(Message::FetchOk(correlation, FetchAnswer::read(self)?)),
            Kind::SharedRun => Ok(match self.shared_run(correlation)? {
                Some(run) => Message::SharedRun(run),
                None => Message::SharedRunProbe(correlation),
            }),
            Kind::RunAnswer => self.run_answer(correlation).map(Message::RunAnswer),
            Kind::MultiRecords => Ok(Message::MultiRecords(correlation, self.log_batches()?)),
            Kind::MultiRecordsOk => Ok(Message::MultiRecordsOk(correlation, self.batch_answers()?)),
        }
    }

    fn records(&mut self, id: CorrelationId, log: ReplicaLog) -> Result<Message, Self::Error> {
        self.batch(id, log).map(Message::Records)
    }

    fn batch(
        &mut self,
        correlation: CorrelationId,
        log: ReplicaLog,
    ) -> Result<Records, Self::Error> {
        Ok(Records {
            correlation,
            log,
            shard: self.shard_ref()?,
            first_offset: self.offset("first_offset")?,
            checksum: self.u64("checksum")?,
            payloads: self.payloads()?,
        })
    }

    fn bootstrap(
        &mut self,
        correlation: CorrelationId,
        log: ReplicaLog,
    ) -> Result<Message, Self::Error> {
        Ok(Message::Bootstrap(Bootstrap {
            correlation,
            log,
            shard: self.shard_ref()?,
            base_offset: self.offset("base_offset")?,
        }))
    }

    /// The fields before the credential.
    fn bare_cache_op(&mut self, correlation: CorrelationId) -> Result<CacheOp, Self::Error> {
        let unknown = |code| BodyError::UnknownCacheOp { code };
        Ok(CacheOp {
            correlation,
            shard: self.shard_ref()?,
            op: self.code("op", CacheOpKind::from_code, unknown)?,
            key: self.text("key")?,
            ttl_ms: self.u64("ttl_ms")?,
            value: self.bytes("value")?,
            credential: None,
        })
    }

    fn hello(&mut self, correlation: CorrelationId) -> Result<Hello, Self::Error> {
        Ok(Hello {
            correlation,
            node_id: self.text("node_id")?,
        })
    }

    fn refusal(&mut self, correlation: CorrelationId) -> Result<Refusal, Self::Error> {
        Ok(Refusal {
            correlation,
            code: self.error_code()?,
            detail: self.text("detail")?,
        })
    }

    fn shard_ref(&mut self) -> Result<ShardRef, Self::Error> {
        self.shard_fields()
    }

    fn names(&mut self) -> Result<[Text; 3], Self::Error> {
        Ok([
            self.text("tenant_id")?,
            self.text("namespace")?,
            self.text("stream")?,
        ])
    }

    fn shard_fields(&mut self) -> Result<ShardRef, Self::Error> {
        Ok(ShardRef {
            tenant: self.text("tenant_id")?,
            namespace: self.text("namespace")?,
            stream: self.text("stream")?,
            shard: self.u32("shard")?,
            generation: Generation(self.u64("generation")?),
        })
    }

    fn log(&mut self) -> Result<ReplicaLog, Self::Error> {
        let unknown = |code| BodyError::UnknownReplicaLog { code };
        self.code("log", ReplicaLog::from_code, unknown)
    }

    fn correlation(&mut self) -> Result<CorrelationId, Self::Error> {
        self.u64("correlation_id").map(CorrelationId)
    }

    fn offset(&mut self, field: &'static str) -> Result<Offset, Self::Error> {
        self.u64(field).map(Offset)
    }
}
