//! Head trims on the wire.

use serde_json::{Value, json};

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::{Client, Stream, json_request};

/// A QUIC stream that offers every feature, and may read, write and do `action`.
async fn open(brokers: &Brokers, client: &Client, action: &str) -> Stream {
    let perms = ["stream.subscribe", action].map(|it| format!("{it}:stream:t1/*"));
    let token = brokers.token_of(|it| it.perms.extend(perms));
    let mut stream = client.open().await;
    let auth = json!({"type": "auth", "token": token, "client_flags": 0x7FFF, "client_features": u32::MAX, "client_features_hi": 0x1F});
    assert_eq!(ask(&mut stream, auth).await["server_features_hi"], 0x19F);
    stream
}

async fn ask(stream: &mut Stream, mut request: Value) -> Value {
    (request["shard"], request["request_id"]) = (0.into(), 1.into());
    let name = request["stream"].as_str().unwrap_or(FIRST).to_owned();
    stream.send(json_request(&name, request)).await;
    serde_json::from_slice(&stream.answers.undecoded().await).unwrap()
}

fn trim(before: u64, tail: u64) -> Value {
    json!({"type": "trim_before", "before": before, "expected_offset": tail, "headers": "bm90ZQ=="})
}

#[tokio::test]
async fn the_example_of_the_protocol_and_what_readers_get_after_a_kill() {
    let mut brokers = Brokers::start(1);
    let client = Client::connect(&brokers, 0).await;
    let s = &mut open(&brokers, &client, "stream.trim").await;
    s.start_publish(FIRST, &[b"x"; 20]).await;
    s.answers.ack().await;
    let mismatch = |tail| json!({"offset_mismatch": {"tail": tail}});
    let ok = |offset, oldest| json!({"type": "trim_ok", "request_id": 1, "offset": offset, "oldest": oldest});
    assert_eq!(ask(s, trim(8, 19)).await["reason"], mismatch(20));
    assert_eq!(
        ask(s, trim(21, 20)).await["detail"]["reason"],
        "trim_past_tail"
    );
    assert_eq!(ask(s, trim(8, 20)).await, ok(20, 8));
    assert_eq!(ask(s, trim(8, 20)).await["reason"], mismatch(21));
    assert_eq!(
        ask(s, trim(5, 21)).await,
        json!({"type": "trim_ok", "request_id": 1, "oldest": 8})
    );
    assert_eq!(
        ask(s, json!({"type": "offset_for_time", "at_micros": 0})).await["offset"],
        8
    );
    assert_eq!(ask(s, trim(21, 21)).await, ok(21, 21));

    brokers.kill_and_restart(0);
    let client = Client::connect(&brokers, 0).await;
    let s = &mut open(&brokers, &client, "stream.manage").await;
    let too_old = json!({"type": "subscribe_cursor_error", "reason": "too_old", "requested": 19, "available": 21, "trim_headers": "bm90ZQ=="});
    assert_eq!(
        ask(s, json!({"type": "stream_read", "from": 19})).await,
        too_old
    );
    assert_eq!(
        ask(s, json!({"type": "subscribe", "start": {"offset": 19}})).await,
        too_old
    );
    let page = ask(s, json!({"type": "stream_read", "from": 21})).await;
    assert_eq!(
        (&page["records"], &page["next_offset"]),
        (&json!([]), &json!(22))
    );
    assert_eq!(
        ask(
            s,
            json!({"type": "group_seek", "group": "g", "start": "earliest"})
        )
        .await["offset"],
        21
    );
    let late = json!({"type": "publish_if", "payloads": [""], "expected_offset": 21});
    assert_eq!(ask(s, late).await["reason"], mismatch(22));
}

#[tokio::test]
async fn a_trim_needs_its_permission_and_the_leader_and_keeps_state() {
    let brokers = Brokers::start(2);
    let client = Client::connect(&brokers, 0).await;
    let s = &mut open(&brokers, &client, "group.manage").await;
    assert_eq!(ask(s, trim(0, 0)).await["code"], "forbidden");
    let changes = json!([{"op": "put", "key": "k", "value": "dg=="}]);
    ask(
        s,
        json!({"type": "commit", "entity_key": "", "event": "", "changes": changes}),
    )
    .await;

    let s = &mut open(&brokers, &client, "stream.manage").await;
    assert_eq!(ask(s, trim(1, 1)).await["oldest"], 1);
    let get = json!({"type": "state_get", "entity_key": "", "key": "k"});
    assert_eq!(ask(s, get.clone()).await["value"], "dg==");
    brokers.wait_log(0, "trim has deleted records");
    assert_eq!(ask(s, get).await["value"], "dg==");
    let mut elsewhere = trim(0, 0);
    elsewhere["stream"] = SECOND.into();
    assert_eq!(ask(s, elsewhere).await["type"], "not_leader");

    let s = &mut open(&brokers, &client, "stream.trim").await;
    assert_eq!(
        ask(s, json!({"type": "group_delete", "group": "g"})).await["code"],
        "forbidden"
    );
}
