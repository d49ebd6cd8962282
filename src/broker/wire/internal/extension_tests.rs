//! The protocol's vectors of the kinds beyond 24 that this broker speaks.

use serde_json::Value;

use super::super::{hex, CacheOpKind, Credential, Mark, Payloads, RecordRole, Text};
use super::*;
use crate::ids::Offset;

fn vectors(file: &str) -> Vec<Value> {
    let path = format!(
        "{}/../../tests/vectors/internal-{file}-later.jsonl",
        env!("CARGO_MANIFEST_DIR")
    );
    let text = std::fs::read_to_string(path).unwrap();
    let all = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    all.filter(|it| {
        it["kind"]
            .as_u64()
            .is_none_or(|kind| is_extension(kind as u16))
    })
    .collect()
}

fn number(value: &Value) -> Option<u64> {
    value
        .as_str()
        .map(|it| it.parse().unwrap())
        .or(value.as_u64())
}

fn bytes(value: &Value) -> Option<Bytes> {
    value.as_str().map(|it| hex::from_hex(it).unwrap().into())
}

fn text(value: &Value) -> Text {
    Text::new(value.as_str().unwrap()).unwrap()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn marks_section(m: &Value) -> Bytes {
    let mut section = Vec::new();
    for at in 0..list(&m["payloads"]).len() {
        let (mark, publisher) = (&m["marks"][at], bytes(&m["publishers"][at]));
        let role = match mark["type"].as_str().unwrap_or("none") {
            "none" => RecordRole::Plain,
            "opens" => RecordRole::Opens {
                producer: number(&mark["producer_id"]).unwrap(),
                sequence: number(&mark["sequence"]).unwrap(),
                len: number(&mark["len"]).unwrap() as u32,
            },
            "continues" => RecordRole::Continues,
            "generation-start" => RecordRole::GenerationStart,
            "commit" => RecordRole::Commit,
            other => panic!("{other}"),
        };
        Mark {
            role,
            publisher: publisher.as_deref(),
        }
        .put(&mut section);
    }
    section.into()
}

fn payloads(m: &Value) -> Payloads {
    Payloads::from_slices(list(&m["payloads"]).iter().filter_map(bytes)).unwrap()
}

fn message(kind: u16, m: &Value) -> Extension {
    let correlation = CorrelationId(number(&m["correlation_id"]).unwrap());
    if kind == CONDITIONAL_OK {
        let (applied, version, value) = (
            m["applied"] == true,
            number(&m["version"]),
            bytes(&m["value"]),
        );
        return Extension::ConditionalOk(ConditionalOk {
            correlation,
            applied,
            version,
            value,
        });
    }
    let shard = ShardRef {
        tenant: text(&m["shard"]["tenant_id"]),
        namespace: text(&m["shard"]["namespace"]),
        stream: text(&m["shard"]["stream"]),
        shard: number(&m["shard"]["shard"]).unwrap() as u32,
        generation: Generation(number(&m["shard"]["generation"]).unwrap()),
    };
    if kind == CONDITIONAL_OP {
        let op = CacheOp {
            correlation,
            shard,
            op: CacheOpKind::from_code(number(&m["op"]).unwrap() as u8).unwrap(),
            key: text(&m["key"]),
            ttl_ms: number(&m["ttl_ms"]).unwrap(),
            value: bytes(&m["value"]).unwrap(),
            credential: Credential::new(m["credential"].as_str().unwrap()).ok(),
        };
        let absent = (m["condition"]["type"] == "absent").then_some(CacheCondition::Absent);
        return Extension::ConditionalOp(
            op,
            number(&m["condition"]["version"])
                .map(CacheCondition::Version)
                .or(absent),
        );
    }
    let section = marks_section(m);
    let is_hashed = kind == MARKED_RECORDS || section.iter().any(|byte| *byte != 0);
    let times = list(&m["times"])
        .iter()
        .flat_map(|it| number(it).unwrap().to_be_bytes());
    let times = (kind == TIMED_RECORDS).then(|| times.collect());
    let marks = (is_hashed || times.is_some()).then_some(Marks {
        section,
        is_hashed,
        times,
    });
    let label = |it: &Value| number(&it["generation"]).zip(number(&it["start_offset"]));
    Extension::Records(MarkedRecords {
        records: Records {
            correlation,
            log: ReplicaLog::from_code(number(&m["log"]).unwrap_or(1) as u8).unwrap(),
            shard,
            first_offset: Offset(number(&m["first_offset"]).unwrap()),
            checksum: number(&m["checksum"]).unwrap(),
            payloads: payloads(m).with_marks(marks),
        },
        commit: number(&m["commit_offset"]),
        generations: m["generations"]
            .as_array()
            .map(|all| all.iter().filter_map(label).collect()),
    })
}

#[test]
fn valid_frames_decode_to_their_message_and_encode_back() {
    let mut kinds = std::collections::BTreeSet::new();
    for vector in vectors("valid") {
        let (name, kind) = (&vector["name"], number(&vector["kind"]).unwrap() as u16);
        let (frame, expected) = (
            bytes(&vector["frame_hex"]).unwrap(),
            message(kind, &vector["message"]),
        );
        assert_eq!(expected.parts().unwrap().concat(), frame, "{name}");
        let decoded = Extension::decode(kind, frame.slice(HEADER_BYTES..));
        assert_eq!(decoded, Ok(Some(expected)), "{name}");
        if let Ok(Some(Extension::Records(MarkedRecords { records, .. }))) = decoded {
            assert_eq!(
                vector["checksum_ok"],
                records.checksum == records.payloads.batch_checksum(),
                "{name}"
            );
        }
        kinds.insert(kind);
    }
    assert_eq!(Vec::from_iter(kinds), [25, 26, 32, 34, 35, 36]);
}

#[test]
fn refused_bodies_are_refused() {
    let mut malformed = vectors("refused");
    malformed.retain(|it| it["handling"] == "answer-malformed");
    assert!(malformed.len() > 20, "{}", malformed.len());
    for vector in malformed {
        let (kind, frame) = (
            number(&vector["kind"]).unwrap() as u16,
            bytes(&vector["frame_hex"]).unwrap(),
        );
        assert!(
            Extension::decode(kind, frame.slice(HEADER_BYTES..)).is_err(),
            "{}",
            vector["name"]
        );
    }
}

/// Each of the first 512 bytes of every valid body takes other values, and the body is cut there.
#[test]
fn a_damaged_body_is_refused_or_whole() {
    let check = |kind, body: Vec<u8>| {
        let Ok(Some(message)) = Extension::decode(kind, body.into()) else {
            return 0;
        };
        if let Extension::Records(MarkedRecords { records, .. }) = &message {
            let marks = records.payloads.marks().map(|it| it.iter().count());
            assert!(marks.is_none_or(|count| count == records.payloads.len()));
        }
        let frame = Bytes::from(message.parts().unwrap().concat());
        let again = Extension::decode(kind, frame.slice(HEADER_BYTES..));
        assert_eq!(again, Ok(Some(message)));
        1
    };
    let mut whole = 0;
    for vector in vectors("valid") {
        let kind = number(&vector["kind"]).unwrap() as u16;
        let body = &bytes(&vector["frame_hex"]).unwrap()[HEADER_BYTES..];
        for at in 0..body.len().min(512) {
            assert_eq!(check(kind, body[..at].to_vec()), 0);
            for byte in [0, 1, 2, 4, 0x80, 0x81, 0xff, body[at] ^ 1] {
                whole += check(kind, [&body[..at], &[byte], &body[at + 1..]].concat());
            }
        }
    }
    assert!(whole > 1_000, "{whole}");
}

#[test]
fn the_checksum_goes_on_over_a_list_of_marks() {
    let all = vectors("checksum");
    assert!(all.len() > 3);
    for vector in all {
        let is_hashed = list(&vector["marks"]).len() + list(&vector["publishers"]).len() > 0;
        let marks = Marks {
            section: marks_section(&vector),
            is_hashed,
            times: None,
        };
        let checksum = payloads(&vector).with_marks(Some(marks)).batch_checksum();
        assert_eq!(
            Some(checksum),
            number(&vector["checksum"]),
            "{}",
            vector["name"]
        );
    }
}
