//! Converts replication requests and answers to and from wire frames, for the broker and the
//! simulator.

use bytes::{Bytes, BytesMut};
use felix_uring_protocol::ids::{CorrelationId, Offset};
use felix_uring_protocol::wire::internal::{
    Bootstrap, EncodeError, Kind, LogBatch, MarkedRecords, Message, Rebuild, Records, ReplicaLog,
    ShardRef, Text, encode, refusal, replicate_ok_frame,
};

use super::leader::Answered;
use super::types::{ReplicateAnswer, ReplicateBody};
use crate::convert::PeerReply;
use crate::correlation::Family;
use crate::outcome::SendResult;

/// A leader's request, with the correlation id, shard and log that its frame carries.
#[derive(Debug)]
pub struct RequestFrame {
    pub correlation: CorrelationId,
    pub shard: ShardRef,
    pub log: ReplicaLog,
    pub body: ReplicateBody,
}

impl RequestFrame {
    fn new(
        correlation: CorrelationId,
        shard: ShardRef,
        log: ReplicaLog,
        body: ReplicateBody,
    ) -> Self {
        Self {
            correlation,
            shard,
            log,
            body,
        }
    }

    fn of_records(m: Records, commit: Option<u64>) -> Self {
        let body = ReplicateBody::Records {
            first_offset: m.first_offset.0,
            checksum: m.checksum,
            payloads: m.payloads,
        };
        Self::new(m.correlation, m.shard, m.log, body.with_commit(commit))
    }

    /// `None` if the message is not a replication request.
    pub fn of(message: Message) -> Option<Self> {
        Some(match message {
            Message::Records(m) => Self::of_records(m, None),
            Message::MarkedRecords(mut m) => {
                if let Some(generations) = m.generations.filter(|it| !it.is_empty()) {
                    m.records.payloads = m.records.payloads.with_generations(&generations);
                }
                Self::of_records(m.records, m.commit)
            }
            Message::Status {
                correlation,
                shard,
                log,
                confirm,
            } => Self::new(correlation, shard, log, ReplicateBody::Status { confirm }),
            Message::Trim(m) => {
                let base_offset = m.base_offset.0;
                let body = ReplicateBody::Trim { base_offset };
                Self::new(m.correlation, m.shard, m.log, body)
            }
            Message::Bootstrap(m) => {
                let base_offset = m.base_offset.0;
                let body = ReplicateBody::Bootstrap { base_offset };
                Self::new(m.correlation, m.shard, m.log, body)
            }
            Message::Rebuild(m) => {
                let base_offset = m.base_offset.0;
                let body = ReplicateBody::Rebuild { base_offset };
                Self::new(m.correlation, m.shard, m.log, body)
            }
            _ => return None,
        })
    }

    /// The frame in pieces that are sent in order; payloads are not copied.
    pub fn into_parts(self) -> Result<[Bytes; 3], EncodeError> {
        self.into_parts_in(&mut BytesMut::new())
    }

    /// Like [`Self::into_parts`], but with a `scratch` buffer that the caller reuses between frames.
    pub fn into_parts_in(self, scratch: &mut BytesMut) -> Result<[Bytes; 3], EncodeError> {
        let Self {
            correlation,
            shard,
            log,
            body,
        } = self;
        let offer = |shard, base| Bootstrap {
            correlation,
            log,
            shard,
            base_offset: Offset(base),
        };
        let commit = body.commit();
        let message = match body {
            ReplicateBody::Records {
                first_offset,
                checksum,
                payloads,
            }
            | ReplicateBody::Committed {
                first_offset,
                checksum,
                payloads,
                ..
            } => {
                let records = Records {
                    correlation,
                    log,
                    shard,
                    first_offset: Offset(first_offset),
                    checksum,
                    payloads,
                };
                let generations = records.payloads.generations();
                let generations = (!generations.is_empty()).then(|| generations.into());
                if commit.is_some() || generations.is_some() || records.payloads.marks().is_some() {
                    Message::MarkedRecords(MarkedRecords {
                        records,
                        commit,
                        generations,
                    })
                } else {
                    Message::Records(records)
                }
            }
            ReplicateBody::Bootstrap { base_offset } => {
                Message::Bootstrap(offer(shard, base_offset))
            }
            ReplicateBody::Rebuild { base_offset } => Message::Rebuild(Rebuild {
                correlation,
                shard,
                log,
                base_offset: Offset(base_offset),
            }),
            ReplicateBody::Trim { base_offset } => Message::Trim(offer(shard, base_offset)),
            ReplicateBody::Status { confirm } => Message::Status {
                correlation,
                shard,
                log,
                confirm,
            },
        };
        message.parts_in(scratch)
    }
}

impl ReplicateBody {
    pub fn of_shared(batch: LogBatch) -> Self {
        let LogBatch {
            first_offset,
            checksum,
            payloads,
            ..
        } = batch;
        Self::Records {
            first_offset,
            checksum,
            payloads,
        }
        .with_commit(batch.commit)
    }

    /// Whether a frame of several batches can carry this request.
    pub fn can_be_shared(&self) -> bool {
        self.batch()
            .is_some_and(|(.., it)| it.generations().is_empty())
    }

    /// This batch as a part of such a frame.
    pub fn into_shared(
        self,
        shard: &ShardRef,
        log: ReplicaLog,
        needs_names: bool,
    ) -> Option<LogBatch> {
        let commit = self.commit();
        let (Self::Records {
            first_offset,
            checksum,
            payloads,
        }
        | Self::Committed {
            first_offset,
            checksum,
            payloads,
            ..
        }) = self
        else {
            return None;
        };
        let names = || Box::new([&shard.tenant, &shard.namespace, &shard.stream].map(Text::clone));
        Some(LogBatch {
            names: needs_names.then(names),
            log,
            shard: shard.shard,
            generation: shard.generation,
            first_offset,
            checksum,
            commit,
            payloads,
        })
    }

    /// The request's class, which decides how the link treats its answer. Foreign peers may answer `Committed`, `Status`
    /// and `Trim` with `Malformed`, so these are classed as `ReplicateRecords`, where that answer keeps the link.
    pub fn family(&self) -> Family {
        match self {
            Self::Bootstrap { .. } | Self::Rebuild { .. } => Family::ReplicateControl,
            Self::Records { .. }
            | Self::Committed { .. }
            | Self::Status { .. }
            | Self::Trim { .. } => Family::ReplicateRecords,
        }
    }
}

impl ReplicateAnswer {
    pub fn frame(self, correlation: CorrelationId) -> Bytes {
        let frame = match self {
            Self::Ok { durable_offset } => {
                let frame = replicate_ok_frame(correlation, Offset(durable_offset));
                return Bytes::copy_from_slice(&frame);
            }
            Self::Status(status) => encode(&Message::StatusOk {
                correlation,
                status,
            }),
            Self::Refused {
                code,
                expected_offset,
                detail,
            } => {
                let (kind, offset) = (Kind::ReplicateRecords, Offset(expected_offset));
                encode(&refusal(kind, correlation, code, offset, detail))
            }
        };
        frame.expect("an answer's fields are bounded far below a frame")
    }
}

impl Answered {
    pub fn of(result: &SendResult<PeerReply>) -> Self {
        match result {
            SendResult::Ok(PeerReply::Durable(durable)) => Self::Ok { durable: durable.0 },
            SendResult::Ok(PeerReply::Status(status)) => Self::Status(**status),
            SendResult::Error(error) => Self::Refused {
                code: error.code,
                expected: error.expected_offset.0,
            },
            SendResult::NotSent(_) => Self::NotSent,
            // Only `Unknown` can occur here: the link never passes on the other replies for a replication request.
            SendResult::Ok(
                PeerReply::Appended(_)
                | PeerReply::Cached(_)
                | PeerReply::Versioned(_)
                | PeerReply::Fetched(_)
                | PeerReply::Batches(_),
            )
            | SendResult::NotLeader(_)
            | SendResult::Unknown(_) => Self::Unknown,
        }
    }
}
