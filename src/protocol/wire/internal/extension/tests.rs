use super::super::{Frame, FrameReader, hex, json};
use super::*;
use crate::ids::Offset;

fn read(frame: &[u8]) -> (ExtensionKind, Bytes) {
    let mut reader = FrameReader::new();
    for piece in frame.chunks(7) {
        reader.push(Bytes::copy_from_slice(piece));
    }
    match reader.next_frame() {
        Some(Frame::Extension { kind, body }) => (kind, body),
        other => panic!("{other:?}"),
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
        Extension::MultiPublishProbe(correlation),
        Extension::HandlePublishProbe(correlation),
        Extension::Backup(BackupRequest {
            correlation,
            shard: shard.clone(),
            log,
            op: super::super::BackupOp::Append,
            offset: 4,
            argument: 5,
            data: "block".into(),
        }),
        Extension::BackupOk(
            correlation,
            BackupAnswer {
                base: 1,
                end: 2,
                data: "block".into(),
            },
        ),
        Extension::Fetch(FetchRequest::new(
            correlation,
            shard.clone(),
            log,
            super::super::FetchForm::Digest,
            4..5,
        )),
        Extension::FetchOk(correlation, FetchAnswer::default()),
        Extension::FetchOk(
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
        Extension::Survey {
            correlation,
            known: 6,
        },
        Extension::SurveyOk {
            correlation,
            report: Bytes::from_static(b"report"),
        },
        Extension::Directory {
            correlation,
            storage: 7,
            is_accepted: true,
        },
        Extension::GroupNames {
            correlation,
            names: Bytes::from_static(b"names"),
        },
        Extension::Fence {
            correlation,
            shard: shard.clone(),
            log,
        },
        Extension::Trim(Bootstrap {
            correlation,
            log,
            shard,
            base_offset: Offset(5),
        }),
    ] {
        let frame = Bytes::from(message.parts().unwrap().concat());
        let (kind, body) = read(&frame);
        assert_eq!(Extension::decode(kind, body), Ok(message));
        let line = hex::to_hex(&frame);
        assert_eq!(
            json::encode_line(&json::decode_line(&line).to_string()),
            Ok(line)
        );
        for end in HEADER_BYTES..frame.len() {
            assert!(Extension::decode(kind, frame.slice(HEADER_BYTES..end)).is_err());
        }
    }
}
