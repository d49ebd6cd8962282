//! The scenes of a consumer group: one worker for each shard polls, and acknowledges each record in order.
//!
//! The workers behave like the published client, which opens and authenticates a QUIC stream for every request.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use felix_uring_engine::event_loop::EventLoop;
use felix_uring_engine::transport::StreamId;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::ack::PublishOutcome;
use felix_uring_protocol::wire::client::{
    Answer, FrameReader, HEADER_BYTES, PublishBatch, ReadEvent, ReadLimits, Request, ToClient,
};
use felix_uring_protocol::wire::internal::Payloads;
use felix_uring_protocol::wire::routing::{Routing, shard_for_key};
use serde_json::json;

use super::clients::{RECORD_BYTES, authenticate};
use super::cluster::{Cluster, End, leader_of};
use super::host::bi_stream;
use super::{Input, MAX_STEPS, Scene, Turn, step_group_acks, step_group_polls};
use crate::catalog::shard_id;
use crate::core::{ack_all_frame, publish_batch, scoped};
use crate::workload::unmarked_record;

/// The published client's default.
pub(super) const POLL_RECORDS: usize = 32;
/// The most that a poll delivers.
pub(super) const BATCH_RECORDS: usize = 1000;
/// The backlog is published in batches of this many records.
const BACKLOG_BATCH: usize = 500;

struct Worker {
    shard: u32,
    end: End,
    auth: Bytes,
    streams: usize,
    claimed: VecDeque<u64>,
}

impl Worker {
    fn send(&mut self, cluster: &mut Cluster, request: &Bytes) {
        let stream = bi_stream(self.streams);
        self.streams += 1;
        cluster.send(self.end, stream, &self.auth);
        cluster.send(self.end, stream, request);
    }

    fn ask_group(&mut self, cluster: &mut Cluster, kind: &str, mut request: serde_json::Value) {
        request["shard"] = self.shard.into();
        request["group"] = "workers".into();
        request["request_id"] = self.streams.into();
        let shard = shard_id(ShardKind::Stream, self.shard);
        self.send(cluster, &in_usual_order(&scoped(&shard, kind, request)));
    }
}

/// Clients write a request's `type` first, and brokers read such a one in a single pass.
pub(super) fn in_usual_order(frame: &[u8]) -> Bytes {
    let request = Request::decode(&frame[HEADER_BYTES..]).expect("a request");
    request.encode().expect("a known one")
}

struct Workers {
    cluster: Cluster,
    workers: Vec<Worker>,
    readers: BTreeMap<(End, StreamId), FrameReader>,
}

impl Workers {
    fn connect(scene: &Scene) -> Self {
        let mut cluster = Cluster::start(scene);
        let auth = in_usual_order(&authenticate("worker"));
        let connect = |shard| Worker {
            shard,
            end: cluster.connect_client(leader_of(shard), 0),
            auth: auth.clone(),
            streams: 0,
            claimed: VecDeque::new(),
        };
        let workers = (0..scene.shards).map(connect).collect();
        Self {
            cluster,
            workers,
            readers: BTreeMap::new(),
        }
    }

    /// Adds `count` records to every shard.
    fn publish(&mut self, count: usize) {
        let stream = shard_id(ShardKind::Stream, 0);
        let shards = self.workers.len() as u32;
        for worker in &mut self.workers {
            let key = (0..u64::MAX)
                .map(u64::to_be_bytes)
                .find(|key| shard_for_key(Some(key), shards, Routing::Modulo) == worker.shard);
            let records = (0..count as u64).map(|id| unmarked_record(id, RECORD_BYTES));
            let payloads = Payloads::from_slices(records).expect("they fit");
            let batch = PublishBatch {
                key: key.map(|key| Bytes::copy_from_slice(&key)),
                ..publish_batch(&stream, 1, payloads)
            };
            worker.send(&mut self.cluster, &batch.encode().expect("they fit"));
        }
        self.await_answers(EventLoop::turn);
    }

    /// Every worker takes one poll's records, and acknowledges them one after the other.
    fn work(&mut self, polls: Turn, acks: Turn) {
        for worker in &mut self.workers {
            let poll = json!({"max_records": POLL_RECORDS, "wait_ms": 0});
            worker.ask_group(&mut self.cluster, "group_poll", poll);
        }
        self.await_answers(polls);
        for _ in 0..POLL_RECORDS {
            for worker in &mut self.workers {
                let offset = worker.claimed.pop_front().expect("a full poll");
                worker.ask_group(&mut self.cluster, "group_ack", json!({"offset": offset}));
            }
            self.await_answers(acks);
        }
    }

    /// Every worker takes one large poll's records, and acknowledges them in one request, as `consume --group` does.
    fn work_in_batches(&mut self, polls: Turn, acks: Turn) {
        for worker in &mut self.workers {
            let poll = json!({"max_records": BATCH_RECORDS, "wait_ms": 0});
            worker.ask_group(&mut self.cluster, "group_poll", poll);
        }
        self.await_answers(polls);
        for worker in &mut self.workers {
            assert_eq!(worker.claimed.len(), BATCH_RECORDS, "a full poll");
            let shard = shard_id(ShardKind::Stream, worker.shard);
            let request = ack_all_frame(&shard, "workers", worker.claimed.drain(..).collect(), 0);
            worker.send(&mut self.cluster, &request);
        }
        self.await_answers(acks);
    }

    /// Runs until each worker has its one answer, and no frame or write is in flight.
    fn await_answers(&mut self, turn: Turn) {
        let mut unanswered = self.workers.len();
        for _ in 0..MAX_STEPS {
            unanswered -= self.read();
            self.cluster.step(Input::Both, turn);
            if unanswered == 0 && self.cluster.is_quiet() {
                return;
            }
        }
        panic!("{unanswered} workers get no answer");
    }

    /// Returns the number of requests that were answered.
    fn read(&mut self) -> usize {
        let mut answered = Vec::new();
        for (stream @ (end, _), bytes) in std::mem::take(&mut self.cluster.to_clients) {
            let new = || FrameReader::new(ReadLimits::AUTHENTICATED);
            let reader = self.readers.entry(stream).or_insert_with(new);
            reader.push(bytes.freeze());
            while let Some(ReadEvent::Frame(frame)) = reader.next() {
                match ToClient::decode(frame).expect("a readable answer") {
                    ToClient::Answer(Answer::AuthOk(_)) => continue,
                    ToClient::Answer(Answer::GroupRecords(polled)) => {
                        let worker = self.workers.iter_mut().find(|worker| worker.end == end);
                        let offsets = polled.records.iter().map(|record| record.offset);
                        worker.expect("a worker's stream").claimed.extend(offsets);
                    }
                    ToClient::Answer(Answer::CacheOk(_)) => {}
                    ToClient::Answer(Answer::GroupAcked(acked)) if acked.refused.is_empty() => {}
                    ToClient::Ack(ack)
                        if matches!(ack.outcome, PublishOutcome::Accepted { .. }) => {}
                    other => panic!("a request fails without a fault: {other:?}"),
                }
                answered.push(stream);
            }
        }
        for stream @ (end, id) in &answered {
            self.readers.remove(stream);
            self.cluster.finish(*end, *id);
        }
        answered.len()
    }
}

/// Keeps the group `backlog` records behind the end of every shard. Returns the number of records in the counted rounds.
pub(super) fn run(scene: &Scene, backlog: usize) -> u64 {
    let mut workers = Workers::connect(scene);
    for _ in 0..backlog / BACKLOG_BATCH {
        workers.publish(BACKLOG_BATCH);
    }
    // The first round loads the groups.
    workers.publish(POLL_RECORDS);
    workers.work(EventLoop::turn, EventLoop::turn);
    for _ in 0..scene.rounds {
        workers.publish(POLL_RECORDS);
        workers.work(step_group_polls, step_group_acks);
    }
    (scene.rounds * POLL_RECORDS) as u64 * u64::from(scene.shards)
}

/// Returns the number of records in the counted rounds.
pub(super) fn run_batching(scene: &Scene) -> u64 {
    let mut workers = Workers::connect(scene);
    workers.publish(BATCH_RECORDS);
    workers.work_in_batches(EventLoop::turn, EventLoop::turn);
    for _ in 0..scene.rounds {
        workers.publish(BATCH_RECORDS);
        workers.work_in_batches(step_group_polls, step_group_acks);
    }
    (scene.rounds * BATCH_RECORDS) as u64 * u64::from(scene.shards)
}

pub(super) mod tests {
    use std::time::Duration;

    use felix_uring_engine::shared::lag::merge;

    use super::*;
    use crate::profile::FILE;

    const SECOND: Duration = Duration::from_secs(1);

    /// Until the other leader knows the group, it counts nothing that retention takes from the group.
    fn the_other_leaders_know_a_group_two_seconds_after_its_first_poll() {
        // Brokers also repeat their lists every five seconds, and the poll may come at any point of that period.
        for seconds_before in 1..=5 {
            let mut workers = Workers::connect(&Scene { shards: 2, ..FILE });
            workers
                .cluster
                .pass(seconds_before * SECOND, EventLoop::turn);
            let poll = json!({"max_records": 1, "wait_ms": 0});
            workers.workers[0].ask_group(&mut workers.cluster, "group_poll", poll);
            workers
                .cluster
                .pass(2 * SECOND + SECOND / 10, EventLoop::turn);

            let cx = &workers.cluster.event_loop(leader_of(1)).cx;
            assert!(cx.state.lag().ask(1, cx.now).is_none());
            workers.cluster.pass(SECOND, EventLoop::turn);
            let cx = &workers.cluster.event_loop(leader_of(1)).cx;
            let lag = cx.state.lag().ask(1, cx.now).expect("answered in a sweep");
            let listed = merge("", &lag);
            assert_eq!(listed["groups"][0]["group"], "workers", "{seconds_before}");
        }
    }

    crate::suite::tests! {
        the_other_leaders_know_a_group_two_seconds_after_its_first_poll,
    }
}
