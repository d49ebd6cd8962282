//! Publishes, through an idempotent producer for each shard of a session.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base64::Engine;
use bytes::{Bytes, BytesMut};
use felix_uring_client::{Fault, Parcel, Producer};
use felix_uring_protocol::limits::MAX_RECORD_BYTES;
use felix_uring_protocol::wire::client::blob;
use felix_uring_protocol::wire::internal::Payloads;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::body::{Answer, json_answer};
use crate::limits::{MAX_ITEMS, Share};
use crate::problem::Problem;
use crate::query::KEY;
use crate::request::{Call, bounded_list, parse_json};
use crate::sessions::Session;

/// The largest record fits, also as base64.
const MAX_BATCH_BYTES: usize = 16 << 20;
const MAX_KEY_BYTES: usize = u16::MAX as usize;
/// A batch's records for one shard are sent in parcels of about this size, so that each fits a frame.
const PARCEL_BYTES: usize = 1 << 20;
/// What a record of a batch holds beside its payload, and a shard while its producer works.
const RECORD_OVERHEAD_BYTES: usize = 128;
const SHARD_OVERHEAD_BYTES: usize = 4 << 10;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Batch<'a> {
    /// Those with the same key are stored in this order.
    #[serde(borrow, deserialize_with = "bounded_list")]
    #[schemars(length(min = 1, max = MAX_ITEMS))]
    records: Vec<NewRecord<'a>>,
}

/// A record with either `payload` or `payload_base64`, and at most one of `key` and `key_base64`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewRecord<'a> {
    #[serde(borrow)]
    key: Option<Text<'a>>,
    key_base64: Option<Text<'a>>,
    payload: Option<Text<'a>>,
    payload_base64: Option<Text<'a>>,
}

// serde borrows for a `Cow` only where that is the field's whole type.
#[derive(Deserialize, JsonSchema)]
#[schemars(inline)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// Where a durable record is.
#[derive(Clone, Copy, Serialize, JsonSchema)]
pub(crate) struct Stored {
    shard: u32,
    /// Null in the rare case that a broker's crash has left the record's batch in two parts.
    offset: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct StoredBatch {
    /// In the order of the request.
    records: Vec<Stored>,
}

/// What has become of a record of a publish that has failed.
#[derive(Debug, Clone, Copy, Serialize, JsonSchema)]
pub(crate) struct Placement {
    outcome: Outcome,
    shard: u32,
    offset: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Stored,
    NotStored,
    Unknown,
}

/// The offset of a parcel's first record, or why it is not known to be stored.
type Fate = Result<Option<u64>, Fault>;

/// The request that waits for a parcel. The parcel is sent even if its caller has gone, so it holds the memory's share.
struct Waiter {
    fate: oneshot::Sender<Fate>,
    _share: Rc<Share>,
}

impl Waiter {
    fn tell(self, fate: Fate) {
        let _ = self.fate.send(fate);
    }
}

/// By shard. A task flushes a producer exactly while it holds a second reference to it.
#[derive(Default)]
pub(crate) struct Producers(RefCell<BTreeMap<u32, Rc<Producer<Waiter>>>>);

impl Producers {
    pub(crate) fn len(&self) -> usize {
        self.0.borrow().len()
    }

    pub(crate) fn drop_idle(&self) {
        self.0
            .borrow_mut()
            .retain(|_, producer| Rc::strong_count(producer) > 1);
    }
}

/// Queues a parcel at once, so that a request's parcels keep their order.
fn send(
    session: &Rc<Session>,
    key: Option<&[u8]>,
    payloads: &[Bytes],
    share: Rc<Share>,
) -> oneshot::Receiver<Fate> {
    let (fate, told) = oneshot::channel();
    let tag = Waiter {
        fate,
        _share: share,
    };
    let key = key.map(Bytes::copy_from_slice);
    let mut section = BytesMut::with_capacity(Payloads::section_bytes(payloads));
    match Payloads::from_records(payloads, &mut section) {
        Ok(payloads) => push(session, Parcel { key, payloads, tag }),
        Err(error) => tag.tell(Err(Fault::Invalid(error.to_string()))),
    }
    told
}

async fn fate_of(sent: oneshot::Receiver<Fate>) -> Fate {
    let dropped = |_| {
        Err(Fault::Unknown(Box::new(Fault::failed(
            "the producer has ended",
        ))))
    };
    sent.await.unwrap_or_else(dropped)
}

fn push(session: &Rc<Session>, parcel: Parcel<Waiter>) {
    let shard = session.layout.shard_of(parcel.key.as_deref());
    let mut producers = session.producers.0.borrow_mut();
    let new = || Rc::new(Producer::new(shard, session.layout));
    let producer = producers.entry(shard).or_insert_with(new);
    producer.push(parcel);
    if Rc::strong_count(producer) == 1 {
        tokio::task::spawn_local(flush(Rc::clone(session), Rc::clone(producer)));
    }
}

async fn flush(session: Rc<Session>, producer: Rc<Producer<Waiter>>) {
    let on_stored = |waiter: Waiter, offset| waiter.tell(Ok(offset));
    let Err(unstored) = producer.flush(&session.client, on_stored).await else {
        return;
    };
    for waiter in unstored.unknown {
        waiter.tell(Err(Fault::Unknown(Box::new(unstored.fault.clone()))));
    }
    for waiter in unstored.refused {
        waiter.tell(Err(unstored.fault.clone()));
    }
}

pub(crate) async fn one(mut call: Call<'_>) -> Result<Answer, Problem> {
    let (payload, mut share) = call.read_body(MAX_RECORD_BYTES as usize).await?;
    let key = call.query.bytes(&KEY);
    let budget = &call.gateway.usage.buffered_bytes;
    budget.enlarge(&mut share, key.map_or(0, <[u8]>::len))?;
    let fate = send(call.session, key, &[payload], Rc::new(share));
    Ok(json_answer(&Stored {
        shard: call.session.layout.shard_of(key),
        offset: fate_of(fate).await?,
    }))
}

/// Records of a batch that go to one shard together.
#[derive(Default)]
struct Part {
    key: Option<Bytes>,
    payloads: Vec<Bytes>,
    bytes: usize,
    /// Their places in the request.
    indexes: Vec<usize>,
}

/// Text without escapes is a slice of `body`.
fn bytes_of(
    body: &Bytes,
    field: &str,
    text: Option<Text<'_>>,
    base64: Option<Text<'_>>,
) -> Result<Option<Bytes>, String> {
    Ok(match (text, base64) {
        (None, None) => None,
        (Some(Text(Cow::Borrowed(text))), None) => Some(body.slice_ref(text.as_bytes())),
        (Some(Text(Cow::Owned(text))), None) => Some(text.into()),
        (None, Some(Text(base64))) => {
            let bytes = blob::standard().decode(&*base64);
            Some(
                bytes
                    .map_err(|_| format!("{field}_base64 is not standard base64 with padding"))?
                    .into(),
            )
        }
        (Some(_), Some(_)) => return Err(format!("it has both {field} and {field}_base64")),
    })
}

/// Checks all records, and sorts them by shard.
fn split(
    session: &Session,
    body: &Bytes,
    records: Vec<NewRecord<'_>>,
) -> Result<BTreeMap<u32, Vec<Part>>, Problem> {
    let mut shards = BTreeMap::<_, Vec<Part>>::new();
    for (index, record) in records.into_iter().enumerate() {
        let invalid = |why: String| Problem::invalid(format!("records[{index}]: {why}"));
        let key = bytes_of(body, "key", record.key, record.key_base64).map_err(invalid)?;
        let payload =
            bytes_of(body, "payload", record.payload, record.payload_base64).map_err(invalid)?;
        let payload =
            payload.ok_or_else(|| invalid("it needs payload or payload_base64".into()))?;
        if payload.len() > MAX_RECORD_BYTES as usize
            || key.as_ref().is_some_and(|key| key.len() > MAX_KEY_BYTES)
        {
            return Err(Problem::too_large(format!(
                "records[{index}]: a payload may have at most {MAX_RECORD_BYTES} bytes, and a key {MAX_KEY_BYTES}"
            )));
        }
        let parts = shards
            .entry(session.layout.shard_of(key.as_deref()))
            .or_default();
        let part = match parts.last_mut() {
            Some(part) if part.bytes + payload.len() <= PARCEL_BYTES => part,
            _ => parts.push_mut(Part {
                key,
                ..Part::default()
            }),
        };
        part.bytes += payload.len();
        part.payloads.push(payload);
        part.indexes.push(index);
    }
    Ok(shards)
}

pub(crate) async fn batch(mut call: Call<'_>) -> Result<Answer, Problem> {
    let (body, mut share) = call.read_body(MAX_BATCH_BYTES).await?;
    let Batch { records } = parse_json(&body)?;
    if records.is_empty() {
        return Err(Problem::invalid("a batch needs at least one record"));
    }
    let count = records.len();
    let budget = &call.gateway.usage.buffered_bytes;
    let shards = split(call.session, &body, records)?;
    // A publish to one shard is bounded by its connection.
    let overhead = count * RECORD_OVERHEAD_BYTES + (shards.len() - 1) * SHARD_OVERHEAD_BYTES;
    budget.enlarge(&mut share, overhead)?;
    let share = Rc::new(share);
    let mut sent = Vec::new();
    for (shard, parts) in shards {
        for part in parts {
            let fate = send(
                call.session,
                part.key.as_deref(),
                &part.payloads,
                Rc::clone(&share),
            );
            sent.push((shard, part.indexes, fate));
        }
    }
    // The parcels have copies, which the share now stands for.
    drop(body);
    let unsent = Placement {
        outcome: Outcome::NotStored,
        shard: 0,
        offset: None,
    };
    let mut placements = vec![unsent; count];
    let mut first_fault = None;
    for (shard, indexes, fate) in sent {
        let (outcome, first) = match fate_of(fate).await {
            Ok(first) => (Outcome::Stored, first),
            Err(Fault::Unknown(cause)) => {
                first_fault.get_or_insert(*cause);
                (Outcome::Unknown, None)
            }
            Err(fault) => {
                first_fault.get_or_insert(fault);
                (Outcome::NotStored, None)
            }
        };
        for (index, nth) in indexes.into_iter().zip(0..) {
            let offset = first.map(|first| first + nth);
            placements[index] = Placement {
                outcome,
                shard,
                offset,
            };
        }
    }
    answer_batch(placements, first_fault)
}

fn answer_batch(placements: Vec<Placement>, fault: Option<Fault>) -> Result<Answer, Problem> {
    let Some(problem) = fault.map(Problem::from) else {
        let stored = |Placement { shard, offset, .. }| Stored { shard, offset };
        let records = placements.into_iter().map(stored).collect();
        return Ok(json_answer(&StoredBatch { records }));
    };
    if placements
        .iter()
        .all(|record| record.outcome == Outcome::NotStored)
    {
        return Err(problem);
    }
    Err(problem.outcome_unknown().with_records(placements))
}
