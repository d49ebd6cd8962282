//! Kinds beyond 24: the protocol's kind 26, and three of this broker's own.
//!
//! A peer may answer any of them `UnsupportedKind`, and every sender has a fallback for that.
//! `docs/protocol.md` gives the layouts.

use bytes::{BufMut, Bytes, BytesMut};

use super::codes::ReplicaLog;
use super::decode::Fields;
use super::encode::{header_of_code, put_records_head, put_shard_ref};
use super::error::{BodyError, EncodeError};
use super::header::HEADER_BYTES;
use super::message::{Bootstrap, Records, ShardRef};
use crate::ids::{CorrelationId, Generation};

const COMMITTED_RECORDS: u16 = 26;
// Far from the protocol's own numbers, which count up from 1.
const STATUS: u16 = 0x4601;
const STATUS_OK: u16 = 0x4602;
const TRIM: u16 = 0x4603;

/// Room for the fixed fields and for names of the usual length.
const HEAD_CAPACITY: usize = 128;

/// Whether the kind is one of this module's.
pub(super) const fn is_extension(kind: u16) -> bool {
    matches!(kind, COMMITTED_RECORDS | STATUS | STATUS_OK | TRIM)
}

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

/// A message of a kind beyond 24.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Extension {
    /// Records without marks, and the leader's commit offset.
    Committed { records: Records, commit: u64 },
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
}

impl Extension {
    /// `None` for records with marks: this broker could not store those, so the kind stays
    /// unsupported for them.
    pub(super) fn decode(kind: u16, body: Bytes) -> Result<Option<Self>, BodyError> {
        let mut fields = Fields::new(body);
        let correlation = CorrelationId(fields.u64("correlation_id")?);
        let message = match kind {
            COMMITTED_RECORDS => {
                let mut records = fields.batch(correlation, ReplicaLog::Stream)?;
                let marks = fields.take(records.payloads.len(), "marks")?;
                if marks.iter().any(|mark| *mark != 0) {
                    return Ok(None);
                }
                records.log = fields.log()?;
                let commit = fields.u64("commit_offset")?;
                Self::Committed { records, commit }
            }
            STATUS => Self::Status {
                correlation,
                shard: fields.shard_ref()?,
                log: fields.log()?,
                confirm: fields.flag("confirm")?,
            },
            STATUS_OK => Self::StatusOk {
                correlation,
                status: ReplicaStatus {
                    base: fields.u64("base_offset")?,
                    tail: fields.u64("log_end")?,
                    commit: fields.u64("commit_offset")?,
                    generation_start: fields.u64("generation_start")?,
                    generation: match fields.flag("present")? {
                        true => Some(Generation(fields.u64("generation")?)),
                        false => None,
                    },
                },
            },
            TRIM => Self::Trim(Bootstrap {
                correlation,
                shard: fields.shard_ref()?,
                log: fields.log()?,
                base_offset: fields.offset("base_offset")?,
            }),
            _ => return Ok(None),
        };
        fields.finish().map(|()| Some(message))
    }

    /// The frame in pieces that are sent in order; payloads are not copied. A message without
    /// records is whole in the first.
    pub(crate) fn parts(&self) -> Result<[Bytes; 3], EncodeError> {
        let mut head = BytesMut::with_capacity(HEAD_CAPACITY);
        head.put_bytes(0, HEADER_BYTES);
        let (mut section, mut trailer) = (Bytes::new(), BytesMut::new());
        let kind = match self {
            Self::Committed { records, commit } => {
                head.put_u64(records.correlation.0);
                put_records_head(records, &mut head);
                section = records.payloads.as_wire().clone();
                trailer.reserve(records.payloads.len() + 1 + 8);
                trailer.put_bytes(0, records.payloads.len());
                trailer.put_u8(records.log.code());
                trailer.put_u64(*commit);
                COMMITTED_RECORDS
            }
            Self::Status {
                correlation,
                shard,
                log,
                confirm,
            } => {
                head.put_u64(correlation.0);
                put_shard_ref(shard, &mut head);
                head.put_slice(&[log.code(), u8::from(*confirm)]);
                STATUS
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
                STATUS_OK
            }
            Self::Trim(trim) => {
                head.put_u64(trim.correlation.0);
                put_shard_ref(&trim.shard, &mut head);
                head.put_u8(trim.log.code());
                head.put_u64(trim.base_offset.0);
                TRIM
            }
        };
        let body_bytes = head.len() - HEADER_BYTES + section.len() + trailer.len();
        head[..HEADER_BYTES].copy_from_slice(&header_of_code(kind, body_bytes)?);
        Ok([head.freeze(), section, trailer.freeze()])
    }
}

#[cfg(test)]
mod tests {
    use super::super::hex::from_hex;
    use super::super::{FrameReader, Text};
    use super::*;
    use crate::ids::Offset;

    fn read(frame: &[u8]) -> Option<Result<Extension, BodyError>> {
        let mut reader = FrameReader::with_extensions();
        for piece in frame.chunks(7) {
            reader.push(Bytes::copy_from_slice(piece));
        }
        reader.next().expect("a whole frame");
        reader.take_extension()
    }

    #[test]
    fn vectors_of_kind_26_decode_and_encode_unless_they_carry_marks() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/vectors/internal-valid-later.jsonl"
        );
        let (mut plain, mut marked) = (0, 0);
        for line in std::fs::read_to_string(path).unwrap().lines() {
            let vector: serde_json::Value = serde_json::from_str(line).unwrap();
            let Some(hex) = vector["frame_hex"]
                .as_str()
                .filter(|_| vector["kind"] == 26)
            else {
                continue;
            };
            let frame = from_hex(hex).unwrap();
            match read(&frame) {
                Some(message) => {
                    assert_eq!(message.unwrap().parts().unwrap().concat(), frame);
                    plain += 1;
                }
                None => marked += 1,
            }
        }
        assert!(plain > 0 && marked > 0, "{plain} plain, {marked} marked");
    }

    #[test]
    fn our_own_kinds_round_trip_and_no_shorter_body_decodes() {
        let (correlation, log) = (CorrelationId(9), ReplicaLog::Counters);
        let shard = ShardRef {
            tenant: Text::shortened("t"),
            namespace: Text::shortened("n"),
            stream: Text::shortened("s"),
            shard: 3,
            generation: Generation(7),
        };
        let status = ReplicaStatus {
            base: 1,
            tail: 4,
            commit: 3,
            generation: Some(Generation(0)),
            generation_start: 2,
        };
        for message in [
            Extension::StatusOk {
                correlation,
                status,
            },
            Extension::StatusOk {
                correlation,
                status: ReplicaStatus::default(),
            },
            Extension::Status {
                correlation,
                shard: shard.clone(),
                log,
                confirm: true,
            },
            Extension::Trim(Bootstrap {
                correlation,
                log,
                shard,
                base_offset: Offset(5),
            }),
        ] {
            let [frame, ..] = message.parts().unwrap();
            assert_eq!(read(&frame), Some(Ok(message)));
            let kind = u16::from_be_bytes([frame[6], frame[7]]);
            for end in HEADER_BYTES..frame.len() {
                assert!(Extension::decode(kind, frame.slice(HEADER_BYTES..end)).is_err());
            }
        }
    }
}
