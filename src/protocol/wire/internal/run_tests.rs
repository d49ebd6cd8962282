use bytes::Bytes;

use super::*;
use crate::ids::{Namespace, ShardKind, StreamName, TenantId};
use crate::wire::internal::{
    Credential, CredentialHandles, CredentialTable, DecodeError, HEADER_BYTES, Kind, Message,
    RunSender, SharedRun, SharedRunHead, decode_body, encode, hex, json,
};

const ID: CorrelationId = CorrelationId(9);

fn entry(id: u8, records: &[&str]) -> RunEntry {
    RunEntry {
        id,
        shard: 300,
        generation: Generation(7),
        payloads: Payloads::from_slices(records).unwrap(),
    }
}

fn run_of(sections: impl IntoIterator<Item = Vec<RunEntry>>) -> SharedRun {
    let section = |entries| RunSection {
        namespace: Text::shortened("n"),
        stream: Text::shortened("s"),
        entries,
    };
    SharedRun {
        correlation: ID,
        tenant: Text::shortened("t"),
        has_many_writers: false,
        senders: vec![RunSender {
            first_id: 0,
            handle: 0,
            credential: Credential::new("k").ok(),
        }],
        sections: sections.into_iter().map(section).collect(),
    }
}

/// A run of two entries with senders that have these first ids. Only the first brings its credential.
fn shared_run_of(first_ids: &[u8]) -> SharedRun {
    let mut run = run_of([vec![entry(0, &["a"]), entry(2, &["b"])]]);
    let credential = run.senders[0].credential.clone();
    let sender = |(index, first_id): (usize, &u8)| RunSender {
        first_id: *first_id,
        handle: 300 * index as u32,
        credential: credential.clone().filter(|_| index == 0),
    };
    run.senders = first_ids.iter().enumerate().map(sender).collect();
    run.has_many_writers = true;
    run
}

fn answer() -> RunAnswer {
    let outcomes = [
        EntryOutcome::Stored {
            first_offset: Offset(5),
        },
        EntryOutcome::Refused {
            code: ErrorCode::Overload,
            detail: Text::shortened("x"),
        },
        EntryOutcome::Redirected {
            node_id: Text::shortened("b"),
            generation: Generation(8),
        },
    ];
    let entries = (0..).zip(outcomes);
    RunAnswer {
        correlation: ID,
        is_last: true,
        entries: entries
            .map(|(id, outcome)| EntryAnswer { id, outcome })
            .collect(),
    }
}

fn frame_of(message: &Message) -> Bytes {
    encode(message).unwrap()
}

fn decode(kind: Kind, frame: &Bytes) -> Result<Message, DecodeError> {
    decode_body(kind, frame.slice(HEADER_BYTES..))
}

fn assert_bad_value(run: SharedRun, field: &'static str) {
    let kind = Kind::SharedRun;
    let error = BodyError::BadValue { field };
    let expected = DecodeError::Body {
        kind,
        correlation: ID,
        error,
    };
    assert_eq!(
        decode(kind, &frame_of(&Message::SharedRun(run))),
        Err(expected)
    );
}

#[test]
fn a_run_and_its_answer_have_the_documented_layout() {
    let body = |message| hex::to_hex(&frame_of(&message)[HEADER_BYTES..]);
    let shared = "0000000000000009 00000001 74 01 00000002 00 00 01 00000001 6b 02 ac02 00 \
                  00000001 6e 00000001 73 00000002 \
                  00 ac02 07 00000001 00000001 61 02 ac02 07 00000001 00000001 62";
    assert_eq!(
        body(Message::SharedRun(shared_run_of(&[0, 2]))),
        shared.replace(' ', "")
    );
    let overload = ErrorCode::Overload.code();
    let expected = format!(
        "0000000000000009 01 00 00 0000000000000005 01 01 {overload:04x} 00000001 78 \
         02 02 00000001 62 0000000000000008"
    );
    assert_eq!(
        body(Message::RunAnswer(answer())),
        expected.replace(' ', "")
    );
}

#[test]
fn runs_and_answers_round_trip_as_frames_and_as_json() {
    let run = run_of([
        vec![entry(0, &["a", ""]), entry(4, &["b"])],
        vec![entry(255, &["c"])],
    ]);
    for (kind, message) in [
        (Kind::SharedRun, Message::SharedRun(run)),
        (Kind::SharedRun, Message::SharedRunProbe(ID)),
        (Kind::SharedRun, Message::SharedRun(shared_run_of(&[0, 2]))),
        (Kind::RunAnswer, Message::RunAnswer(answer())),
    ] {
        let frame = frame_of(&message);
        for end in HEADER_BYTES..frame.len() {
            assert_ne!(decode(kind, &frame.slice(..end)).as_ref(), Ok(&message));
        }
        assert_eq!(decode(kind, &frame), Ok(message));
        let line = hex::to_hex(&frame);
        let as_json = json::decode_line(&line).to_string();
        assert_eq!(json::encode_line(&as_json), Ok(line));
    }
}

#[test]
fn a_run_whose_entries_could_not_be_told_apart_or_answered_does_not_decode() {
    for (sections, field) in [
        (vec![vec![entry(1, &["a"])], vec![entry(1, &["b"])]], "id"),
        (vec![vec![entry(1, &["a"]), entry(0, &["b"])]], "id"),
        (vec![vec![entry(0, &[])]], "payloads"),
        (vec![vec![]], "count"),
    ] {
        assert_bad_value(run_of(sections), field);
    }
}

#[test]
fn a_shared_run_that_leaves_the_sender_of_an_entry_in_doubt_does_not_decode() {
    for (first_ids, field) in [
        (&[][..], "count"),
        (&[1], "first_id"),
        (&[0, 0], "first_id"),
        (&[0, 2, 1], "first_id"),
    ] {
        assert_bad_value(shared_run_of(first_ids), field);
    }
}

/// The table fills up and starts over within a frame.
#[test]
fn the_receiver_of_shared_runs_finds_each_credential_of_more_than_its_table_holds() {
    let token = |number: usize| Credential::new(&format!("token {}", number % 1100)).unwrap();
    let mut sender = CredentialHandles::default();
    let mut receiver = CredentialTable::default();
    for first in (0..3000).step_by(150) {
        let credentials = Vec::from_iter((first..first + 200).map(token));
        let senders = credentials.iter().enumerate();
        let senders = senders.map(|(id, credential)| (id as u8, credential));
        let frame = SharedRunHead::new(ID, "t", false).frame(&mut sender, senders, &[]);
        let Ok(Message::SharedRun(run)) = decode(Kind::SharedRun, &frame.unwrap()) else {
            panic!("the frame is no shared run");
        };
        let look_up =
            |sender: RunSender| receiver.look_up(sender.handle, sender.credential).cloned();
        let found: Result<Vec<_>, _> = run.senders.into_iter().map(look_up).collect();
        assert_eq!(found, Ok(credentials));
    }
}

#[test]
fn each_number_of_an_entry_has_one_encoding() {
    let read = |text| {
        Fields::new(hex::from_hex(text).unwrap().into())
            .varint::<u64>("n")
            .ok()
    };
    for value in [0, 127, 128, 16_384, u64::from(u32::MAX), u64::MAX] {
        let mut bytes = Vec::new();
        put_varint(value, &mut bytes);
        assert_eq!(Fields::new(bytes.into()).varint("n"), Ok(value));
    }
    for text in [
        "8000",
        "80",
        "ffffffffffffffffff02",
        "ffffffffffffffffff8101",
    ] {
        assert_eq!(read(text), None, "{text}");
    }
    let shard = Fields::new(vec![0x80, 0x80, 0x80, 0x80, 0x10].into()).varint::<u32>("shard");
    assert_eq!(shard, Err(BodyError::BadValue { field: "shard" }));
}

#[test]
fn a_sender_writes_the_same_frame_and_each_credential_once() {
    let entries = vec![entry(0, &["a", "b"]), entry(1, &["c"])];
    let sections = [OutgoingSection {
        stream: Arc::new(ShardId {
            kind: ShardKind::Stream,
            tenant: TenantId::new("t").unwrap(),
            namespace: Namespace::new("n").unwrap(),
            name: StreamName::new("s").unwrap(),
            shard: 9,
        }),
        entries: entries.clone(),
    }];
    let mut sender = CredentialHandles::default();
    for (token, handle, is_sent) in [("one", 0, true), ("two", 1, true), ("one", 0, false)] {
        let credential = Credential::new(token).unwrap();
        let mut run = run_of([entries.clone()]);
        run.senders[0].handle = handle;
        run.senders[0].credential = is_sent.then(|| credential.clone());
        let senders = [(0, &credential)].into_iter();
        let frame = SharedRunHead::new(ID, "t", false).frame(&mut sender, senders, &sections);
        assert_eq!(frame, Ok(frame_of(&Message::SharedRun(run))));
    }
}
