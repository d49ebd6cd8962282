//! The idempotent producer of one shard: a batch can be resent to a new leader, and is stored once.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;
use std::sync::Once;

use felix_uring_client::{Attempt, Client, Connection, Fault, Lookup, Outage};
use felix_uring_protocol::wire::client::messages::PublishOk;
use felix_uring_protocol::wire::client::{
    AckGranularity, AckRequest, ErrorCode, ProducerSequence, PublishBatch,
};
use tokio::sync::{SemaphorePermit, mpsc};

use super::lines::Batch;

/// Batches in flight. A leader recognises a resend among a producer's last 64 batches.
const WINDOW: usize = 32;
const FINGERPRINT_BYTES: usize = 1024;

pub(super) type Queued<'a> = (Batch, Option<SemaphorePermit<'a>>);

/// An acknowledged record, by which the producer can tell whether the shard has lost its batches.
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

pub(super) struct Producer<'a> {
    client: &'a Client,
    shard: u32,
    /// Of the first batch in `unacked`.
    first: ProducerSequence,
    queue: mpsc::UnboundedReceiver<Queued<'a>>,
    unacked: VecDeque<Queued<'a>>,
    /// How many of `unacked` the present attempt has sent, and how many an earlier one may have stored.
    sent: usize,
    unknown: usize,
    receipt: Option<Receipt>,
}

impl<'a> Producer<'a> {
    pub(super) fn new(client: &'a Client, shard: u32) -> (mpsc::UnboundedSender<Queued<'a>>, Self) {
        let (sender, queue) = mpsc::unbounded_channel();
        (
            sender,
            Self {
                client,
                shard,
                first: new_sequence(),
                queue,
                unacked: VecDeque::new(),
                sent: 0,
                unknown: 0,
                receipt: None,
            },
        )
    }

    pub(super) async fn run(&mut self) -> Attempt<()> {
        let (client, shard) = (self.client, self.shard);
        while let Some(batch) = self.queue.recv().await {
            self.unacked.push_back(batch);
            let attempt =
                async |broker: &Connection, outage: &Outage| self.attempt(broker, outage).await;
            Box::pin(client.at_leader(shard, attempt)).await?;
        }
        Ok(())
    }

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
            if self.unknown > 0 || self.first.sequence == 0 {
                return result;
            }
            self.first = new_sequence();
        }
    }

    /// Fails if the shard has lost this producer's records, and has not merely forgotten it for being idle.
    async fn check_receipt(&self, broker: &Connection) -> Attempt<()> {
        static WARNING: Once = Once::new();
        let Some(receipt) = &self.receipt else {
            return Ok(());
        };
        match self
            .client
            .look_up(broker, self.shard, receipt.offset)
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
                         stream.subscribe it cannot check that its earlier lines are still stored",
                        self.shard
                    );
                });
                Ok(())
            }
            Err(fault) => Err(fault),
        }
    }

    /// Sends until every batch is acknowledged. The answers come in order.
    async fn drain(&mut self, broker: &Connection, outage: &Outage) -> Attempt<()> {
        self.sent = 0;
        let mut stream = self.client.in_time(broker.open()).await?;
        while !self.unacked.is_empty() {
            while self.sent < self.unacked.len() {
                let parts = self
                    .frame(self.sent)
                    .encode_parts()
                    .map_err(Fault::failed)?;
                self.sent += 1;
                self.client
                    .in_time(async {
                        for part in parts {
                            stream.send(part).await;
                        }
                        Ok(())
                    })
                    .await?;
            }
            tokio::select! {
                Some(batch) = self.queue.recv(), if self.sent < WINDOW => self.unacked.push_back(batch),
                answer = self.client.in_time(stream.answers.expect::<PublishOk>()) => {
                    self.on_ack(&answer?)?;
                    outage.end();
                }
            }
        }
        broker.release(stream);
        Ok(())
    }

    fn on_ack(&mut self, ack: &PublishOk) -> Attempt<()> {
        if ack.request_id != self.first.sequence {
            return Err(Fault::Lost("an acknowledgement came out of order".into()));
        }
        if let (Some((batch, _)), Some(offset)) = (self.unacked.pop_front(), ack.offset) {
            self.receipt = batch.payloads.iter().next().map(|payload| Receipt {
                offset,
                fingerprint: fingerprint(payload),
            });
        }
        self.first.sequence += 1;
        (self.sent, self.unknown) = (self.sent - 1, self.unknown.saturating_sub(1));
        Ok(())
    }

    fn frame(&self, index: usize) -> PublishBatch {
        let (name, (batch, _)) = (&self.client.name, &self.unacked[index]);
        let sequence = self.first.sequence + index as u64;
        PublishBatch {
            ack: Some(AckRequest {
                request_id: sequence,
                granularity: AckGranularity::PerBatch,
            }),
            producer: Some(ProducerSequence {
                sequence,
                ..self.first
            }),
            key: batch.key.clone(),
            tenant_id: name.tenant.as_str().into(),
            namespace: name.namespace.as_str().into(),
            stream: name.name.as_str().into(),
            payloads: batch.payloads.clone(),
        }
    }

    pub(super) fn add_leftovers(
        mut self,
        unknown: &mut Vec<Range<u64>>,
        unpublished: &mut Vec<Range<u64>>,
    ) {
        unknown.extend(self.unacked.drain(..self.unknown).flat_map(|it| it.0.lines));
        let queued = std::iter::from_fn(|| self.queue.try_recv().ok());
        unpublished.extend(
            self.unacked
                .into_iter()
                .chain(queued)
                .flat_map(|it| it.0.lines),
        );
    }
}
