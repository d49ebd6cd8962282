use bytes::Bytes;

use super::*;
use crate::ids::{CorrelationId, Generation, Offset};

fn read(frame: &[u8]) -> (Kind, Bytes) {
    let mut reader = FrameReader::new();
    for piece in frame.chunks(7) {
        reader.push(Bytes::copy_from_slice(piece));
    }
    match reader.next() {
        Some(ReadEvent::Frame { kind, body }) => (kind, body),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_retired_kind_is_refused_like_any_unknown_one() {
    for kind in [0x4611, 0x4614, 0x4615] {
        let header = Header {
            kind,
            length_bytes: 8,
        };
        let frame = [&header.to_bytes()[..], &[0; 8]].concat();
        let correlation = CorrelationId(0);
        assert_eq!(
            decode_frame(frame.into()),
            Err(DecodeError::UnknownKind { kind, correlation })
        );
    }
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
        Message::StatusOk {
            correlation,
            status,
        },
        Message::StatusOk {
            correlation,
            status: ReplicaStatus::default(),
        },
        Message::Status {
            correlation,
            shard: shard.clone(),
            log,
            confirm: true,
        },
        Message::Backup(BackupRequest {
            correlation,
            shard: shard.clone(),
            log,
            op: BackupOp::Append,
            offset: 4,
            argument: 5,
            data: "block".into(),
        }),
        Message::BackupOk(
            correlation,
            BackupAnswer {
                base: 1,
                end: 2,
                data: "block".into(),
            },
        ),
        Message::Fetch(FetchRequest::new(
            correlation,
            shard.clone(),
            log,
            FetchForm::Digest,
            4..5,
        )),
        Message::FetchOk(correlation, FetchAnswer::default()),
        Message::FetchOk(
            correlation,
            FetchAnswer {
                generation: Generation(7),
                base: 1,
                tail: 5,
                commit: 3,
                matched: Some(4),
                writer: Some(Generation(6)),
                is_damaged: false,
                is_unreadable: true,
                next: 2,
                data: "block".into(),
            },
        ),
        Message::Survey {
            correlation,
            known: 6,
        },
        Message::SurveyOk {
            correlation,
            report: Bytes::from_static(b"report"),
        },
        Message::Directory {
            correlation,
            storage: 7,
            is_accepted: true,
        },
        Message::GroupNames {
            correlation,
            names: Bytes::from_static(b"names"),
        },
        Message::Fence {
            correlation,
            shard: shard.clone(),
            log,
        },
        Message::Trim(Bootstrap {
            correlation,
            log,
            shard,
            base_offset: Offset(5),
        }),
    ] {
        let frame = Bytes::from(message.parts().unwrap().concat());
        assert_eq!(encode(&message).as_ref(), Ok(&frame));
        let (kind, body) = read(&frame);
        assert_eq!(decode_body(kind, body), Ok(message));
        let line = hex::to_hex(&frame);
        assert_eq!(
            json::encode_line(&json::decode_line(&line).to_string()),
            Ok(line)
        );
        for end in HEADER_BYTES..frame.len() {
            assert!(decode_body(kind, frame.slice(HEADER_BYTES..end)).is_err());
        }
    }
}
