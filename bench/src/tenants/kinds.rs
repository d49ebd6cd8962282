//! The request types with which the `tenants` command's *noisy* tenant overloads the brokers.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use felix_uring_protocol::wire::client::{AckGranularity, AckRequest, PublishBatch};
use felix_uring_protocol::wire::internal::Payloads;
use felix_uring_server::local_cluster::{NAMESPACE, TENANT};
use serde_json::{Value, json};

/// The stream and the cache named `STORED` are filled before the run; those named `FLOODED` are written during it.
pub(super) const STORED: &str = "stored";
pub(super) const FLOODED: &str = "flooded";
/// The number of large cache values, and of large stream records, that are stored before the run.
pub(super) const LARGE_COUNT: u64 = 32;
const SMALL: [u8; 100] = [7; 100];

#[derive(Debug, Clone, Copy)]
pub(super) struct Kind {
    pub name: &'static str,
    /// Whether a broker that does not lead the shard forwards the request.
    pub is_forwardable: bool,
    /// Whether each request gets its own QUIC stream, as it does in the Felix client libraries.
    pub is_one_shot: bool,
    /// Encodes the nth request.
    pub frame: fn(&Data, u64) -> Bytes,
}

/// The inputs from which requests are built: the number of cache keys with small values, and the large payload.
pub(super) struct Data {
    pub keys: u64,
    large: Vec<u8>,
    large_text: String,
}

impl Data {
    pub(super) fn new(keys: u64, large_bytes: usize) -> Self {
        let large = vec![7; large_bytes];
        let large_text = BASE64_STANDARD.encode(&large);
        Self {
            keys,
            large,
            large_text,
        }
    }

    /// The requests that store the initial data before the run.
    pub(super) fn stored(&self) -> impl Iterator<Item = Bytes> + '_ {
        let put =
            |key: String, value: &str| stored("cache_put", json!({"key": key, "value": value}));
        let large = (0..LARGE_COUNT).flat_map(move |n| {
            let change = json!({"op": "put", "key": large_key(n), "value": self.large_text});
            let commit = json!({"entity_key": "", "event": "", "changes": [change]});
            [
                put(large_key(n), &self.large_text),
                publish(STORED, n, &self.large),
                stored("commit", commit),
            ]
        });
        large.chain((0..self.keys).map(move |n| put(small_key(n), "eA==")))
    }
}

pub(super) fn json_frame(message: &Value) -> Bytes {
    let body = message.to_string();
    let length = (body.len() as u32).to_be_bytes();
    [b"FLX1\0\x01\0\0", &length[..], body.as_bytes()]
        .concat()
        .into()
}

/// Encodes a JSON request of type `kind` for the stream or cache `name` in `TENANT` and `NAMESPACE`.
pub(crate) fn request(kind: &str, name: &str, mut fields: Value) -> Bytes {
    let is_for_cache = kind.starts_with("cache_") || kind.starts_with("counter_");
    let of = if is_for_cache { "cache" } else { "stream" };
    for (field, text) in [
        ("type", kind),
        ("tenant_id", TENANT),
        ("namespace", NAMESPACE),
        (of, name),
    ] {
        fields[field] = text.into();
    }
    if fields["request_id"].is_null() {
        fields["request_id"] = 1.into();
    }
    json_frame(&fields)
}

fn publish(stream: &str, request_id: u64, payload: &[u8]) -> Bytes {
    let granularity = AckGranularity::PerBatch;
    let batch = PublishBatch {
        ack: Some(AckRequest {
            request_id,
            granularity,
        }),
        producer: None,
        key: None,
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: stream.into(),
        payloads: Payloads::from_slices([payload]).expect("the flag's range fits a record"),
    };
    batch.encode().expect("the flag's range fits a frame")
}

const fn forwardable(name: &'static str, frame: fn(&Data, u64) -> Bytes) -> Kind {
    Kind {
        is_forwardable: true,
        ..at_leader(name, frame)
    }
}

const fn at_leader(name: &'static str, frame: fn(&Data, u64) -> Bytes) -> Kind {
    Kind {
        name,
        is_forwardable: false,
        is_one_shot: false,
        frame,
    }
}

const fn one_shot(name: &'static str, frame: fn(&Data, u64) -> Bytes) -> Kind {
    Kind {
        is_one_shot: true,
        ..at_leader(name, frame)
    }
}

fn stored(kind: &str, fields: Value) -> Bytes {
    request(kind, STORED, fields)
}

fn flooded(kind: &str, fields: Value) -> Bytes {
    request(kind, FLOODED, fields)
}

fn small_key(n: u64) -> String {
    format!("key-{n:09}")
}

fn large_key(n: u64) -> String {
    format!("large-{}", n % LARGE_COUNT)
}

/// All request types, in running order. Those that cause background work, such as compaction, come last so as not to
/// skew the rest.
pub(super) const KINDS: [Kind; 18] = [
    forwardable("get", |data, n| {
        stored("cache_get", json!({"key": small_key(n % data.keys)}))
    }),
    forwardable("get-large", |_, n| {
        stored("cache_get", json!({"key": large_key(n)}))
    }),
    at_leader("state-get", |_, n| {
        stored("state_get", json!({"entity_key": "", "key": large_key(n)}))
    }),
    at_leader("read", |_, n| {
        stored("stream_read", json!({"shard": 0, "from": n % LARGE_COUNT}))
    }),
    at_leader("offset-for-time", |_, n| {
        stored("offset_for_time", json!({"shard": 0, "at_micros": n}))
    }),
    one_shot("subscribe", |_, _| {
        stored("subscribe", json!({"start": "earliest"}))
    }),
    one_shot("watch", |data, n| {
        // The watched prefix matches ten of the `key-` keys, or in every 64th request all of them.
        let prefix = match n % 64 {
            0 => "key-".to_owned(),
            _ => format!("key-{:08}", n % data.keys.div_ceil(10)),
        };
        stored("cache_watch", json!({"prefix": prefix, "retained": true}))
    }),
    at_leader("metadata", |_, _| {
        stored("shard_owners", json!({"name": STORED, "kind": "stream"}))
    }),
    one_shot("poll", |_, n| {
        stored(
            "group_poll",
            json!({"shard": 0, "group": format!("poll-{}", n % 1000), "max_records": 1000}),
        )
    }),
    one_shot("new-groups", |_, n| {
        stored(
            "group_dead_letters",
            json!({"shard": 0, "group": format!("group-{n}")}),
        )
    }),
    forwardable("publish", |_, n| publish(FLOODED, n, &SMALL)),
    forwardable("publish-large", |data, n| publish(FLOODED, n, &data.large)),
    at_leader("new-producers", |_, n| {
        flooded(
            "publish_idempotent",
            json!({"payloads": ["eA=="], "producer_id": n, "sequence": 0}),
        )
    }),
    at_leader("commit", |_, n| {
        let change = json!({"op": "put", "key": format!("key-{}", n % 100_000), "value": "eA=="});
        flooded(
            "commit",
            json!({"entity_key": "", "event": "", "changes": [change]}),
        )
    }),
    forwardable("counter-add", |_, n| {
        flooded(
            "counter_add",
            json!({"key": format!("key-{n}"), "delta": 1}),
        )
    }),
    forwardable("put", |_, n| {
        flooded(
            "cache_put",
            json!({"key": format!("key-{n}"), "value": "eA=="}),
        )
    }),
    at_leader("put-if", |_, n| match n % 2 {
        0 => flooded(
            "cache_put_if",
            json!({"key": "lock", "value": "eA==", "condition": "absent"}),
        ),
        _ => flooded("cache_delete", json!({"key": "lock"})),
    }),
    forwardable("put-large", |data, n| {
        flooded(
            "cache_put",
            json!({"key": format!("large-{n}"), "value": data.large_text}),
        )
    }),
];
