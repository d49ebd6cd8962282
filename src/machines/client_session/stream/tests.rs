//! SES-6 for acks that are encoded in place.

use felix_uring_protocol::wire::client::{Request, ToBroker};
use proptest::prelude::*;

use super::*;
use crate::client_session::{Incoming, classify};

const BINARY: PublishReply = PublishReply::Binary { request_id: 7 };
const JSON: PublishReply = PublishReply::Json { request_id: 8 };

/// The bytes that a client gets for publishes of these kinds, if they end in `order` and those at `refused` fail.
fn bytes_of_answers(
    replies: &[PublishReply],
    order: &[usize],
    refused: &[bool],
    in_place: bool,
) -> BytesMut {
    let mut session = StreamSession::new(StreamDirection::Bidirectional, StreamLimits::default());
    let auth = br#"{"type":"auth","tenant_id":"t","token":"x","client_flags":8191,"client_features":4218945535}"#;
    let auth = ToBroker::Request(Request::decode(auth).unwrap());
    session.on_frame(MonoTime::ZERO, classify(&auth));
    let server = ServerOffer {
        flags: 0x12FD,
        features: Features::PUBLISH_PIPELINE,
        listener_ports: vec![],
        publish_window: Some(64),
    };
    session.on_verified(&server, Ok(()));
    while session.poll_action().is_some() {}
    let ids = Vec::from_iter(replies.iter().map(|reply| {
        match session.on_frame(MonoTime::ZERO, Incoming::Publish(*reply)) {
            Verdict::Publish(id) => id,
            other => panic!("{other:?}"),
        }
    }));
    let mut bytes = BytesMut::new();
    for &at in order {
        let owner = ShardOwner {
            node_id: "b".into(),
            addr: None,
            generation: 3,
        };
        let first_offset = Some(Offset(at as u64));
        if refused[at] {
            session.settle(ids[at], Err(Refusal::new(ErrorCode::Overloaded, "busy")));
        } else if in_place {
            session.settle_stored(ids[at], first_offset, Some(&Arc::new(owner)), &mut bytes);
        } else {
            let owner = Some(owner);
            session.settle(
                ids[at],
                Ok(Written {
                    first_offset,
                    owner,
                }),
            );
        }
        // A driver may settle several publishes before it polls.
        if at % 3 == 0 || Some(&at) == order.last() {
            while let Some(action) = session.poll_action() {
                let frame = match action {
                    StreamAction::Write(Reply::Ack(ack)) => ack.encode(),
                    StreamAction::Write(Reply::Answer(answer)) => answer.encode(),
                    other => panic!("{other:?}"),
                };
                bytes.extend_from_slice(&frame.unwrap());
            }
        }
    }
    bytes
}

proptest! {
    #[test]
    fn acks_that_are_encoded_in_place_keep_the_order_of_a_publish_window(
        replies in prop::collection::vec(prop::sample::select(vec![BINARY, JSON, PublishReply::Silent]), 8),
        order in Just(Vec::from_iter(0..8)).prop_shuffle(),
        refused in prop::collection::vec(prop::bool::weighted(0.2), 8),
    ) {
        let in_order = bytes_of_answers(&replies, &Vec::from_iter(0..8), &refused, false);
        prop_assert_eq!(bytes_of_answers(&replies, &order, &refused, true), in_order);
    }
}
