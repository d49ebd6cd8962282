//! The publishers and subscribers of a profile.

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_uring_engine::transport::StreamId;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::ack::PublishOutcome;
use felix_uring_protocol::wire::client::{
    Answer, FrameReader, PublishBatch, ReadEvent, ReadLimits, ToClient,
};
use felix_uring_protocol::wire::internal::Payloads;
use serde_json::json;

use super::Scene;
use super::cluster::{Cluster, End, INGRESS, leader_of};
use super::host::bi_stream;
use crate::catalog::shard_id;
use crate::core::{auth_frame, publish_batch, scoped};
use crate::random::Choices;
use crate::workload::{mint_for, unmarked_record};

pub(super) const RECORD_BYTES: usize = 100;

#[derive(Debug, Default)]
struct Counts {
    published: u64,
    acknowledged: u64,
    subscriptions: u32,
    delivered: u64,
}

pub(super) struct Clients {
    scene: Scene,
    publishers: Vec<End>,
    readers: BTreeMap<(End, StreamId), FrameReader>,
    keys: Choices,
    counts: Counts,
}

impl std::fmt::Debug for Clients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.counts.fmt(f)
    }
}

pub(super) fn authenticate(subject: &str) -> Bytes {
    let stream = shard_id(ShardKind::Stream, 0);
    let tenant = stream.tenant.as_str();
    auth_frame(
        tenant,
        &mint_for(tenant, subject, stream.namespace.as_str()),
    )
}

/// Subscribes to every shard at its leader, with one connection to each leader.
fn subscribe(shards: u32, cluster: &mut Cluster) {
    let auth = authenticate("subscriber");
    let mut connections = BTreeMap::new();
    for shard in 0..shards {
        let leader = leader_of(shard);
        let (end, streams) = connections
            .entry(leader)
            .or_insert_with(|| (cluster.connect_client(leader, 0), 0));
        let request = json!({"start": "earliest", "shard": shard});
        let request = scoped(&shard_id(ShardKind::Stream, shard), "subscribe", request);
        cluster.send(*end, bi_stream(*streams), &auth);
        cluster.send(*end, bi_stream(*streams), &request);
        *streams += 1;
    }
}

impl Clients {
    pub(super) fn connect(scene: &Scene, cluster: &mut Cluster) -> Self {
        if scene.has_subscribers {
            subscribe(scene.shards, cluster);
        }
        let connect = |number| {
            let end = cluster.connect_client(INGRESS, number % scene.cores);
            let auth = authenticate(&format!("publisher-{number}"));
            cluster.send(end, bi_stream(0), &auth);
            end
        };
        Self {
            scene: *scene,
            publishers: (0..scene.connections).map(connect).collect(),
            readers: BTreeMap::new(),
            keys: Choices::new(0, 0),
            counts: Counts::default(),
        }
    }

    /// Adds subscribers to a scene that began without.
    pub(super) fn subscribe(&mut self, cluster: &mut Cluster) {
        self.scene.has_subscribers = true;
        subscribe(self.scene.shards, cluster);
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.counts.acknowledged
    }

    pub(super) fn are_served(&self) -> bool {
        let counts = &self.counts;
        let has_all_events =
            counts.subscriptions == self.scene.shards && counts.delivered == counts.published;
        counts.acknowledged == counts.published && (has_all_events || !self.scene.has_subscribers)
    }

    /// Sends the records of one round.
    pub(super) fn publish(&mut self, cluster: &mut Cluster) {
        for publisher in 0..self.publishers.len() {
            for _ in 0..self.scene.in_flight {
                self.publish_one(cluster, publisher);
            }
        }
    }

    /// Sends a record on the connection with this index.
    pub(super) fn publish_one(&mut self, cluster: &mut Cluster, publisher: usize) {
        self.counts.published += 1;
        let id = self.counts.published;
        let record = unmarked_record(id, RECORD_BYTES);
        let payloads = Payloads::from_slices([record]).expect("one record fits");
        let batch = PublishBatch {
            key: Some(Bytes::copy_from_slice(&self.keys.number().to_be_bytes())),
            ..publish_batch(&shard_id(ShardKind::Stream, 0), id, payloads)
        };
        let frame = batch.encode().expect("one record fits");
        cluster.send(self.publishers[publisher], bi_stream(0), &frame);
    }

    pub(super) fn read(&mut self, cluster: &mut Cluster) {
        for (stream, bytes) in std::mem::take(&mut cluster.to_clients) {
            let new = || FrameReader::new(ReadLimits::AUTHENTICATED);
            let reader = self.readers.entry(stream).or_insert_with(new);
            reader.push(bytes.freeze());
            while let Some(ReadEvent::Frame(frame)) = reader.next() {
                match ToClient::decode(frame).expect("a readable answer") {
                    ToClient::Ack(ack)
                        if matches!(ack.outcome, PublishOutcome::Accepted { .. }) =>
                    {
                        self.counts.acknowledged += 1;
                    }
                    ToClient::Events(events) => {
                        self.counts.delivered += events.payloads.len() as u64;
                    }
                    ToClient::Answer(Answer::Subscribed(_)) => self.counts.subscriptions += 1,
                    ToClient::Answer(Answer::AuthOk(_) | Answer::EventStreamHello(_)) => {}
                    other => panic!("a request fails without a fault: {other:?}"),
                }
            }
        }
    }
}
