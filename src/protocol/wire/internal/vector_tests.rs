//! The protocol's vectors of the kinds beyond 24 that this broker speaks.

use bytes::Bytes;
use serde_json::Value;

use super::*;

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
            .is_none_or(|kind| Kind::from_code(kind as u16).is_some_and(Kind::is_optional))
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

fn kind_of(vector: &Value) -> Kind {
    Kind::from_code(number(&vector["kind"]).unwrap() as u16).unwrap()
}

#[test]
fn valid_frames_decode_to_their_message_and_encode_back() {
    let mut kinds = std::collections::BTreeSet::new();
    for vector in vectors("valid") {
        let (name, frame) = (&vector["name"], vector["frame_hex"].as_str().unwrap());
        let decoded = json::decode_line(frame);
        for field in ["kind", "message", "checksum_ok"] {
            assert_eq!(decoded[field], vector[field], "{name}");
        }
        let encoded = json::encode_line(&vector.to_string());
        assert_eq!(encoded.as_deref(), Ok(frame), "{name}");
        kinds.insert(kind_of(&vector).code());
    }
    assert_eq!(Vec::from_iter(kinds), [25, 26, 32, 34, 35, 36]);
}

#[test]
fn refused_frames_get_the_handling_of_their_vector() {
    let all = vectors("refused");
    assert!(all.len() > 600, "{}", all.len());
    for vector in all {
        let decoded = json::decode_line(vector["frame_hex"].as_str().unwrap());
        assert_eq!(
            decoded["handling"], vector["handling"],
            "{}",
            vector["name"]
        );
    }
}

#[test]
fn a_list_that_does_not_match_the_payloads_is_not_encoded() {
    let all = vectors("valid");
    let timed = all.iter().find(|it| it["kind"] == 36).unwrap();
    for field in ["marks", "publishers", "times"] {
        let mut vector = timed.clone();
        vector["message"][field].as_array_mut().unwrap().pop();
        let error = json::encode_line(&vector.to_string()).unwrap_err();
        assert!(error.to_string().contains(field), "{error}");
    }
}

#[test]
fn a_damaged_answer_among_requests_is_dropped() {
    let is_dropped = |kind: &&Kind| {
        let (kind, body) = (**kind, Bytes::from_static(&[0xff; 9]));
        let inbound = on_request_event(ReadEvent::Frame { kind, body });
        kind.is_optional() && inbound == Inbound::StrayAnswer { kind }
    };
    let dropped = Kind::ALL.iter().filter(is_dropped);
    assert_eq!(
        Vec::from_iter(dropped.map(|it| it.code())),
        [35, 0x4602, 0x4605, 0x4613, 0x4616, 0x4621, 0x4623]
    );
}

/// Each of the first 512 bytes of every valid body takes other values, and the body is cut there.
#[test]
fn a_damaged_body_is_refused_or_whole() {
    let check = |kind, body: Vec<u8>| {
        let Ok(message) = decode_body(kind, body.into()) else {
            return 0;
        };
        if let Message::MarkedRecords(MarkedRecords { records, .. }) = &message {
            let marks = records.payloads.marks().map(|it| it.iter().count());
            assert!(marks.is_none_or(|count| count == records.payloads.len()));
        }
        let frame = Bytes::from(message.parts().unwrap().concat());
        let again = decode_body(kind, frame.slice(HEADER_BYTES..));
        assert_eq!(again, Ok(message));
        1
    };
    let mut whole = 0;
    for vector in vectors("valid") {
        let kind = kind_of(&vector);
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

#[test]
fn several_batches_and_their_answer_have_the_documented_bytes() {
    let number = |it: u64| format!("{it:016x}");
    let offsets = [7, 8, 9].map(number).concat();
    let log = format!("{:02x}", ReplicaLog::Stream.code());
    let first = format!(
        "01 0000000174 000000016e 0000000173 {log} 00000002 {offsets} 01{} 00000001 0000000178 800170 01{}",
        number(5),
        number(6)
    );
    let second = format!("00 {log} 00000003 {offsets} 00 00000000 00");
    let answers = format!("00{} 010001{}", number(9), number(4));
    for (kind, items, field, value) in [
        (
            Kind::MultiRecords,
            first + &second,
            "/batches/0/times/0",
            "6",
        ),
        (Kind::MultiRecordsOk, answers, "/answers/1/offset", "4"),
    ] {
        let body = format!("{} 00000002 {items}", number(1)).replace(' ', "");
        let body = Bytes::from(hex::from_hex(&body).unwrap());
        let frame = decode_body(kind, body.clone())
            .unwrap()
            .parts()
            .unwrap()
            .concat();
        assert_eq!(frame[HEADER_BYTES..], body);
        assert!((0..body.len()).all(|end| decode_body(kind, body.slice(..end)).is_err()));
        let line = json::decode_line(&hex::to_hex(&frame));
        assert_eq!(line["message"].pointer(field).unwrap(), value);
        assert_eq!(
            json::encode_line(&line.to_string()).unwrap(),
            hex::to_hex(&frame)
        );
    }
}
