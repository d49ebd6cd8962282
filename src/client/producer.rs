//! The idempotent producer of one shard: a batch can be resent to a new leader, and is stored once.
//!
//! Whatever is queued when there is room to send goes into one batch, so many small publishes cost little more than one.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Once;

use bytes::Bytes;
use felix_uring_protocol::wire::client::messages::{PublishOk, PublishWidth};
use felix_uring_protocol::wire::client::{
    AckGranularity, AckRequest, ErrorCode, ProducerSequence, PublishBatch,
};
use felix_uring_protocol::wire::internal::Payloads;
use tokio::sync::Notify;

use crate::{Attempt, Client, Connection, Fault, Layout, Lookup, Outage, Stream, encode, request};

/// Batches in flight. A leader recognises a resend among a producer's last 64 batches.
const WINDOW: usize = 32;
/// Parcels are joined up to this size, and up to this many records.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_RECORDS: usize = 4096;
const FINGERPRINT_BYTES: usize = 1024;

/// Records for one shard, which are stored next to each other.
pub struct Parcel<T> {
    /// That of any of its records. Keys are not stored, so it routes the others too.
    pub key: Option<Bytes>,
    pub payloads: Payloads,
    /// The caller's own, which comes back with the outcome.
    pub tag: T,
}

/// Why a producer has given up, and the tags of all that it held.
pub struct Unstored<T> {
    pub fault: Fault,
    /// These parcels may have been stored.
    pub unknown: Vec<T>,
    pub refused: Vec<T>,
}

struct Batch<T> {
    key: Option<Bytes>,
    payloads: Payloads,
    /// The tag of each parcel, and its number of records.
    parcels: Vec<(T, u64)>,
}

/// An acknowledged record, by which the producer can tell whether the shard has lost its batches.
#[derive(Clone, Copy)]
struct Receipt {
    offset: u64,
    fingerprint: u64,
}

fn fingerprint(payload: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write_usize(payload.len());
    hasher.write(&payload[..payload.len().min(FINGERPRINT_BYTES)]);
    hasher.finish()
}

fn new_sequence() -> ProducerSequence {
    ProducerSequence {
        producer_id: rand::random(),
        sequence: 0,
    }
}

pub struct Producer<T> {
    shard: u32,
    layout: Layout,
    /// Of the first batch that is not acknowledged.
    first: Cell<ProducerSequence>,
    receipt: Cell<Option<Receipt>>,
    /// The caller bounds it.
    queue: RefCell<VecDeque<Parcel<T>>>,
    queued: Notify,
}

impl<T> Producer<T> {
    /// The broker refuses the batches if the stream no longer has this layout.
    pub fn new(shard: u32, layout: Layout) -> Self {
        Self {
            shard,
            layout,
            first: Cell::new(new_sequence()),
            receipt: Cell::new(None),
            queue: RefCell::default(),
            queued: Notify::new(),
        }
    }

    pub fn push(&self, parcel: Parcel<T>) {
        self.queue.borrow_mut().push_back(parcel);
        self.queued.notify_one();
    }

    pub async fn wait_for_parcel(&self) {
        while self.queue.borrow().is_empty() {
            self.queued.notified().await;
        }
    }

    /// Takes back the parcels that have not been sent.
    pub fn take_queued(&self) -> impl Iterator<Item = T> + use<T> {
        self.queue.take().into_iter().map(|parcel| parcel.tag)
    }

    /// Sends until all parcels are durable, also those that are pushed meanwhile. Only one flush may run at a time.
    ///
    /// `on_stored` gets each tag with the offset of its first record. There is none for a batch that a crash has left
    /// in two parts. After a failure the producer is empty, and goes on under a new id.
    pub async fn flush(
        &self,
        client: &Client,
        on_stored: impl Fn(T, Option<u64>),
    ) -> Result<(), Box<Unstored<T>>> {
        let mut flush = Flush {
            producer: self,
            client,
            on_stored: &on_stored,
            unacked: VecDeque::new(),
            sent: 0,
            unknown: 0,
        };
        let attempt =
            async |broker: &Connection, outage: &Outage| flush.attempt(broker, outage).await;
        let Err(fault) = client.at_leader(self.shard, attempt).await else {
            return Ok(());
        };
        self.first.set(new_sequence());
        self.receipt.set(None);
        let tags = |batch: Batch<T>| batch.parcels.into_iter().map(|(tag, _)| tag);
        let unknown = flush
            .unacked
            .drain(..flush.unknown)
            .flat_map(tags)
            .collect();
        let refused = flush.unacked.into_iter().flat_map(tags);
        Err(Box::new(Unstored {
            fault,
            unknown,
            refused: refused.chain(self.take_queued()).collect(),
        }))
    }

    fn next_batch(&self) -> Option<Batch<T>> {
        let mut queue = self.queue.borrow_mut();
        let first = queue.pop_front()?;
        let mut bytes = first.payloads.as_wire().len();
        let mut records = first.payloads.len();
        let mut parcels = vec![(first.tag, records as u64)];
        let mut rest = Vec::new();
        while let Some(parcel) = queue.pop_front_if(|parcel| {
            bytes += parcel.payloads.as_wire().len();
            records += parcel.payloads.len();
            bytes <= BATCH_BYTES && records <= BATCH_RECORDS
        }) {
            parcels.push((parcel.tag, parcel.payloads.len() as u64));
            rest.push(parcel.payloads);
        }
        Some(Batch {
            key: first.key,
            payloads: first.payloads.followed_by(&rest),
            parcels,
        })
    }
}

struct Flush<'a, T> {
    producer: &'a Producer<T>,
    client: &'a Client,
    on_stored: &'a dyn Fn(T, Option<u64>),
    unacked: VecDeque<Batch<T>>,
    /// How many of `unacked` the present attempt has sent, and how many an earlier one may have stored.
    sent: usize,
    unknown: usize,
}

impl<T> Flush<'_, T> {
    async fn attempt(&mut self, broker: &Connection, outage: &Outage) -> Attempt<()> {
        loop {
            let result = self.drain(broker, outage).await;
            // Behind a batch that is certainly not stored, the leader refuses all others for their sequence.
            if self.unknown > 0 || result.as_ref().is_err_and(Fault::is_unknown) {
                self.unknown = self.unknown.max(self.sent);
            }
            if !matches!(result, Err(Fault::UnknownProducer)) {
                return result;
            }
            self.check_receipt(broker).await?;
            // Under a new id, a batch that may be stored already could be stored twice.
            if self.unknown > 0 || self.producer.first.get().sequence == 0 {
                return result;
            }
            self.producer.first.set(new_sequence());
        }
    }

    /// Fails if the shard has lost this producer's records, and has not merely forgotten it for being idle.
    async fn check_receipt(&self, broker: &Connection) -> Attempt<()> {
        static WARNING: Once = Once::new();
        let Some(receipt) = self.producer.receipt.get() else {
            return Ok(());
        };
        match self
            .client
            .look_up(broker, self.producer.shard, receipt.offset)
            .await
        {
            Ok(Lookup::Event(record)) if fingerprint(&record.payload.0) == receipt.fingerprint => {
                Ok(())
            }
            Ok(Lookup::Trimmed) => Ok(()),
            Ok(_) => Err(Fault::lost_batches()),
            Err(fault) if fault.has_code(ErrorCode::Forbidden) => {
                WARNING.call_once(|| {
                    tracing::warn!(
                        "shard {} has forgotten this publisher, which goes on under a new id; without \
                         stream.subscribe it cannot check that its earlier records are still stored",
                        self.producer.shard
                    );
                });
                Ok(())
            }
            Err(fault) => Err(fault),
        }
    }

    /// Sends until every parcel is acknowledged. The shards of one leader take turns at a limited number of streams.
    async fn drain(&mut self, broker: &Connection, outage: &Outage) -> Attempt<()> {
        loop {
            self.sent = 0;
            let _turn = broker.calls.acquire().await;
            self.take_turn(broker, outage).await?;
            if self.producer.queue.borrow().is_empty() {
                return Ok(());
            }
        }
    }

    fn fill_window(&mut self) {
        while self.unacked.len() < WINDOW
            && let Some(batch) = self.producer.next_batch()
        {
            self.unacked.push_back(batch);
        }
    }

    /// Sends what is queued, and later parcels too unless others wait for a stream. The answers come in order.
    async fn take_turn(&mut self, broker: &Connection, outage: &Outage) -> Attempt<()> {
        let Self {
            producer, client, ..
        } = *self;
        let mut stream = client.in_time(self.open(broker)).await?;
        self.fill_window();
        loop {
            let takes_more = broker.calls.available_permits() > 0;
            if takes_more {
                self.fill_window();
            }
            if self.unacked.is_empty() {
                broker.release(stream);
                return Ok(());
            }
            while self.sent < self.unacked.len() {
                let parts = self.frame(self.sent).encode_parts();
                let parts = parts.map_err(Fault::failed)?;
                self.sent += 1;
                let send = async {
                    for part in parts {
                        stream.send(part).await;
                    }
                    Ok(())
                };
                client.in_time(send).await?;
            }
            tokio::select! {
                biased;
                answer = client.in_time(stream.answers.expect::<PublishOk>()) => {
                    self.on_ack(&answer?)?;
                    outage.end();
                }
                () = producer.wait_for_parcel(), if takes_more && self.sent < WINDOW => {}
            }
        }
    }

    /// One key routes a whole batch, so the broker has to know by which layout the others were sorted.
    async fn open(&self, broker: &Connection) -> Attempt<Stream> {
        let mut stream = broker.open().await?;
        if !std::mem::replace(&mut stream.has_width, true) {
            let Layout { shards, routing } = self.producer.layout;
            let routing = Some(routing.into());
            let width = request!(
                self.client,
                PublishWidth {
                    stream,
                    shards,
                    routing
                }
            );
            stream.send(encode(&width)?).await;
        }
        Ok(stream)
    }

    fn on_ack(&mut self, ack: &PublishOk) -> Attempt<()> {
        let mut first = self.producer.first.get();
        let batch = self
            .unacked
            .pop_front_if(|_| ack.request_id == first.sequence);
        let batch = batch.ok_or_else(|| Fault::lost("an acknowledgement came out of order"))?;
        if let Some((offset, payload)) = ack.offset.zip(batch.payloads.iter().next()) {
            let fingerprint = fingerprint(payload);
            self.producer.receipt.set(Some(Receipt {
                offset,
                fingerprint,
            }));
        }
        first.sequence += 1;
        self.producer.first.set(first);
        self.sent -= 1;
        self.unknown = self.unknown.saturating_sub(1);
        let mut offset = ack.offset;
        for (tag, records) in batch.parcels {
            (self.on_stored)(tag, offset);
            offset = offset.map(|offset| offset + records);
        }
        Ok(())
    }

    fn frame(&self, index: usize) -> PublishBatch {
        let name = &self.client.name;
        let batch = &self.unacked[index];
        let first = self.producer.first.get();
        let sequence = first.sequence + index as u64;
        PublishBatch {
            ack: Some(AckRequest {
                request_id: sequence,
                granularity: AckGranularity::PerBatch,
            }),
            producer: Some(ProducerSequence { sequence, ..first }),
            key: batch.key.clone(),
            tenant_id: name.tenant.as_str().into(),
            namespace: name.namespace.as_str().into(),
            stream: name.name.as_str().into(),
            payloads: batch.payloads.clone(),
        }
    }
}
