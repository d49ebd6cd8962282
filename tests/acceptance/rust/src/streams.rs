//! Tests every method of the Rust client that writes to a stream, and then every method that reads one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use felix_client::AckMode::{PerBatch, PerMessage};
use felix_client::ConditionalWrite::{Refused, Written};
use felix_client::StartPosition::{Earliest, Offset};
use felix_client::{CommitOp, IdempotentProducer, PublishRefused, ShardEvent, ShardKind};

use crate::{Client, ClusterClient, NAMESPACE, PRINCIPAL, Site, TENANT, WIDE, now_us, records};

const KEY: Bytes = Bytes::from_static(b"key");

/// The payloads that the single-shard stream must hold from offset `first` on.
struct Expected {
    first: u64,
    payloads: Vec<Vec<u8>>,
}

impl Expected {
    fn tail(&self) -> u64 {
        self.first + self.payloads.len() as u64
    }

    fn one(&mut self) -> Vec<u8> {
        let payload = format!("record {}", self.tail()).into_bytes();
        self.payloads.push(payload.clone());
        payload
    }

    fn two(&mut self) -> Vec<Vec<u8>> {
        vec![self.one(), self.one()]
    }

    fn commit(&mut self, stream: &str) -> Vec<CommitOp> {
        let event = self.one();
        let put = CommitOp::put(stream, "state", event.clone());
        vec![CommitOp::publish(stream, event), put]
    }
}

/// Asserts that each call returns the offset that was the stream's tail before the call.
macro_rules! at_tail {
    ($log:ident: $($call:expr),* $(,)?) => {$({
        let tail = $log.tail();
        assert_eq!($call, Some(tail), stringify!($call));
    })*};
}

/// Tests the conditional writes that `Client` and `ClusterClient` both have.
macro_rules! conditional_writes {
    ($client:ident, $s:ident, $log:ident) => {{
        let written = |it| match it {
            Written { offset } => Some(offset),
            Refused { .. } => None,
        };
        let t = $log.tail();
        at_tail!($log:
            Some(call!($client.commit(&KEY, $log.commit($s))).offset),
            Some(call!($client.commit_on_shard(0, &KEY, $log.commit($s))).offset),
            written(call!($client.publish_if($s, Some(b"key"), $log.two(), t + 2))),
            written(call!($client.publish_if_on_shard($s, 0, $log.two(), t + 4))),
            written(call!($client.commit_if(&KEY, $log.commit($s), t + 6))),
            written(call!($client.commit_if_on_shard(0, &KEY, $log.commit($s), t + 7))),
        );
        let (late, tail) = (vec![CommitOp::publish($s, "late")], t + 8);
        assert_eq!(call!($client.commit_if(&KEY, late, t)), Refused { tail });
        let refused = call!($client.publish_if($s, None, records(&["late"]), t));
        assert_eq!(refused, Refused { tail });
        let state = call!($client.state_get($s, &KEY, "state"));
        assert_eq!(state.value.as_deref(), $log.payloads.last().map(|it| &it[..]));
        assert_eq!((state.version, state.as_of), (Some(t + 7), Some(t + 7)));
        let delete = vec![CommitOp::enqueue($s, $log.one()), CommitOp::delete($s, "state")];
        call!($client.commit(&KEY, delete));
        let state = call!($client.state_get_on_shard($s, 0, "state"));
        assert_eq!((state.value, state.as_of), (None, Some(tail)));
    }};
}

macro_rules! reads {
    ($client:ident, $s:ident, $log:ident, $began:ident) => {{
        let (first, tail) = ($log.first, $log.tail());
        assert_eq!(call!($client.offset_for_time($s, 0, $began)), Some(first));
        assert_eq!(call!($client.offset_for_time($s, 0, u64::MAX)), None);
        let page = call!($client.read($s, 0, first, Some(first + 3), 100));
        assert_eq!((page.records.len(), page.next_offset), (3, first + 3));
        let mut stored = Vec::new();
        while stored.len() < $log.payloads.len() {
            let page = call!($client.read($s, 0, first + stored.len() as u64, None, 7));
            assert!((1..=7).contains(&page.records.len()));
            stored.extend(page.records);
        }
        assert!(call!($client.read($s, 0, tail, None, 7)).records.is_empty());
        let mut events = call!($client.subscribe_from($s, Some(Offset(first))));
        assert_eq!(events.start_offset(), Some(first));
        assert_eq!(events.live_offset(), Some(tail));
        for ((offset, payload), record) in (first..).zip(&$log.payloads).zip(stored) {
            assert_eq!((record.offset, &record.payload[..]), (offset, &payload[..]));
            assert_eq!(record.publisher.as_deref(), Some(PRINCIPAL));
            assert!(($began..now_us()).contains(&record.timestamp_micros));
            let event = events.next_event().await?.context("an event")?;
            assert_eq!(
                (event.offset, event.payload),
                (Some(offset), record.payload)
            );
            assert_eq!(event.publisher.as_deref(), Some(PRINCIPAL));
            assert_eq!(event.timestamp_micros, Some(record.timestamp_micros));
        }
        assert!(!events.stream_deleted());
        let mut events = call!($client.subscribe_shard($s, 0, Some(Earliest)));
        assert_eq!(events.next_event().await?.and_then(|it| it.offset), Some(0));
        events
    }};
}

pub async fn run(site: &Site) -> Result<()> {
    let (s, client) = (&site.stream[..], site.client(site.seed).await?);
    let leader = site.leader(&client, s, ShardKind::Stream).await?;
    let cluster = site.cluster().await?;
    let mark = call!(cluster.publish(s, b"mark".to_vec(), PerMessage));
    tokio::time::sleep(Duration::from_millis(20)).await;
    let (began, first) = (now_us(), mark.context("an offset")? + 1);
    let payloads = Vec::new();
    let mut log = Expected { first, payloads };
    let (mut live, mut followed) = (call!(leader.subscribe(s)), call!(cluster.subscribe(s)));
    tokio::time::sleep(Duration::from_millis(20)).await;

    publish(&client, s, &mut log).await?;
    at_tail!(log:
        call!(cluster.publish(s, log.one(), PerMessage)),
        call!(cluster.publish_keyed(s, log.one(), KEY, PerMessage)),
        call!(cluster.publish_on_shard(s, 0, log.one(), PerMessage)),
        call!(cluster.publish_at_least_once(s, log.one(), PerMessage)),
        call!(cluster.publish_batch(s, log.two(), PerBatch)),
        call!(cluster.publish_batch_keyed(s, KEY, log.two(), PerBatch)),
        call!(cluster.publish_batch_on_shard(s, 0, log.two(), PerBatch)),
    );
    resend(&leader, s, &mut log).await?;
    let producer = produce(leader.idempotent_producer().await?, s, &mut log).await?;
    producer.close().await?;
    let producer = produce(cluster.idempotent_producer().await?, s, &mut log).await?;
    producer.close_within(Duration::from_secs(10)).await?;
    conditional_writes!(leader, s, log);
    conditional_writes!(cluster, s, log);

    let events = reads!(leader, s, log, began);
    assert!(events.queue_capacity() == Some(2) && events.shard_moved().is_none());
    let events = reads!(cluster, s, log, began);
    assert!(events.moves() + events.reconnects() == 0 && events.client().supports_read());
    for payload in &log.payloads {
        for event in [live.next_event().await?, followed.next_event().await?] {
            assert_eq!(event.context("an event")?.payload, payload);
        }
    }
    wide(&cluster).await?;
    cluster.finish().await
}

// Tests every publish method, including the JSON ones, which are deprecated but must still work.
#[allow(deprecated)]
async fn publish(client: &Client, s: &str, log: &mut Expected) -> Result<()> {
    let publisher = client.publisher().await?;
    assert_ne!(publisher.negotiated_server_flags(), 0);
    call!(publisher.publish_json(s, log.one(), PerMessage));
    call!(publisher.publish_batch_json(s, log.two(), PerBatch));
    call!(publisher.publish_batch_binary(s, &log.two()));
    call!(publisher.publish_batch_binary_bytes(s, &[log.one().into()]));
    at_tail!(log:
        call!(publisher.publish(s, log.one(), PerMessage)),
        call!(publisher.publish_keyed(s, KEY, log.one(), PerMessage)),
        call!(publisher.publish_on_shard(s, 0, log.one(), PerMessage)),
        call!(publisher.publish_batch(s, log.two(), PerBatch)),
        call!(publisher.publish_batch_keyed(s, KEY, log.two(), PerBatch)),
        call!(publisher.publish_batch_on_shard(s, 0, log.two(), PerBatch)),
        call!(publisher.publish_batch_binary_acked(s, log.two(), PerBatch)),
    );
    publisher.finish().await
}

async fn resend(leader: &Client, s: &str, log: &mut Expected) -> Result<()> {
    let (publisher, id) = (leader.publisher().await?, leader.producer_init().await?);
    let (tail, batch) = (log.tail(), log.two());
    for _ in 0..2 {
        let offset = call!(publisher.publish_idempotent_batch(s, batch.clone(), id, 0));
        assert_eq!(offset, Some(tail));
    }
    for (id, sequence, reason) in [
        (id, 0, "SequenceReused"),
        (id, 2, "SequenceGap { expected: 1 }"),
        (leader.producer_init().await?, 1, "UnknownProducer"),
    ] {
        let other = records(&["other"]);
        let sent = publisher.publish_idempotent_batch(TENANT, NAMESPACE, s, other, id, sequence);
        let refused: PublishRefused = sent.await.err().context(reason)?.downcast()?;
        assert_eq!(format!("{:?}", refused.reason), reason);
    }
    Ok(())
}

async fn produce(
    producer: IdempotentProducer,
    s: &str,
    log: &mut Expected,
) -> Result<IdempotentProducer> {
    at_tail!(log:
        call!(producer.publish(s, log.one())),
        call!(producer.publish_batch(s, log.two())),
        call!(producer.publish_keyed(s, KEY, log.one())),
        call!(producer.publish_batch_keyed(s, KEY, log.two())),
        call!(producer.hand_off_batch(s, None, log.two())).offset().await?,
    );
    call!(producer.publish_batches(s, (0..70).map(|_| log.two()).collect()));
    let handed = call!(producer.hand_off_batches(s, vec![log.two(), log.two()]));
    handed.done().await?;
    let id = producer.producer_id_for(TENANT, NAMESPACE, s);
    assert_eq!(id, producer.producer_id());
    call!(producer.abandon_in_doubt(s));
    call!(producer.hand_off_abandon(s)).done().await?;
    at_tail!(log: call!(producer.publish(s, log.one())));
    Ok(producer)
}

/// Checks that keyed records reach all shards, and that a subscription to all shards delivers each once, also after
/// resuming.
async fn wide(cluster: &Arc<ClusterClient>) -> Result<()> {
    let keyed = |keys: std::ops::Range<u8>| keys.map(|it| (vec![it].into(), vec![it])).collect();
    let mut events = call!(cluster.subscribe_sharded(WIDE, None));
    let producer = cluster.idempotent_producer().await?;
    for round in 0..2 {
        let report = cluster.publish_records(TENANT, NAMESPACE, WIDE, keyed(0..64), PerBatch);
        let report = report.await;
        assert!(report.is_ok() && report.failed().count() + report.failed_records().len() == 0);
        assert_eq!(report.shards.len() as u32, events.shards());
        cluster
            .publish_records_at_least_once(TENANT, NAMESPACE, WIDE, keyed(64..96), PerBatch)
            .await
            .into_result()?;
        for key in 96..112 {
            call!(producer.publish_keyed(WIDE, vec![key].into(), vec![key]));
        }
        if round == 1 {
            events = call!(cluster.resubscribe_sharded(WIDE, events.positions(), None));
        }
        let mut owed: BTreeSet<u8> = (0..112).collect();
        while !owed.is_empty() {
            match events.next().await {
                Some(ShardEvent::Record { event, .. }) => assert!(owed.remove(&event.payload[0])),
                _ => anyhow::bail!("the subscription to all shards broke"),
            }
        }
    }
    Ok(())
}
