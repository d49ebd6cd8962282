//! The requests of the `group` command to this project's brokers.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use felix_uring_client::{Attempt, Client, Connection, Fault, Outage, encode, request};
use felix_uring_protocol::wire::client::messages::{
    CacheOk, GroupAck, GroupDelete, GroupDeleted, GroupDescribe, GroupInfo, GroupPoll,
    GroupPosition, GroupRecords, GroupSeek, StartAt,
};
use felix_uring_protocol::wire::client::{
    AckGranularity, AckRequest, ErrorCode, Payloads, PublishBatch, PublishOutcome, ToClient,
};
use futures_util::future::{join_all, try_join_all};

use super::workers::{Claimed, Queue};
use crate::client::{ReadPlan, StreamWidth};
use crate::cluster::keys_for;
use crate::place::random_u64;
use crate::record::RecordMaker;

const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_WAIT_MS: u64 = 20;
/// Short enough that the records of a lost answer come again before the phase times out.
const CLAIM_MS: u64 = 20_000;

pub(super) struct BrokerQueue {
    group: String,
    /// For everything but polls and acks.
    publisher: Client,
    workers: Vec<Client>,
    /// A routing key for each shard.
    keys: Vec<Option<Bytes>>,
}

fn explain<T>(attempt: Attempt<T>) -> Result<T> {
    attempt.map_err(|fault| anyhow!("{fault}"))
}

async fn publish_at(broker: &Connection, frame: Bytes) -> Attempt<Option<u64>> {
    let mut stream = broker.open().await?;
    stream.send(frame).await;
    match stream.answers.next().await? {
        ToClient::Ack(ack) if let PublishOutcome::Accepted { offset } = ack.outcome => {
            broker.release(stream);
            Ok(offset)
        }
        other => Err(Fault::of(other)),
    }
}

impl BrokerQueue {
    pub(super) async fn connect(
        plan: &ReadPlan,
        seeds: &[SocketAddr],
        width: StreamWidth,
        workers: u32,
    ) -> Result<Self> {
        let connect = async || {
            let client = plan.client_at(seeds, None, TIMEOUT)?;
            client.discover().await.map(|_| client)
        };
        Ok(Self {
            group: format!("felix-bench-{:016x}", random_u64()),
            publisher: explain(connect().await)?,
            workers: explain(try_join_all((0..workers).map(|_| connect())).await)?,
            keys: keys_for(width.shards, width.routing),
        })
    }

    fn shards(&self) -> Range<u32> {
        0..self.keys.len() as u32
    }

    /// The group begins after the records that the stream has already.
    pub(super) async fn create_group(&self) -> Result<()> {
        let create = async |shard| {
            let seek = request!(
                self.publisher,
                GroupSeek {
                    stream,
                    shard,
                    group: self.group.clone(),
                    start: StartAt::Latest,
                    if_new: true,
                    request_id: 0
                }
            );
            self.publisher.call::<GroupPosition>(shard, &seek).await
        };
        explain(try_join_all(self.shards().map(create)).await).map(drop)
    }

    /// Deletes the group, and closes the connections.
    pub(super) async fn close(&self) {
        let delete = async |shard| {
            let delete = request!(
                self.publisher,
                GroupDelete {
                    stream,
                    shard,
                    group: self.group.clone(),
                    request_id: 0
                }
            );
            self.publisher.call::<GroupDeleted>(shard, &delete).await
        };
        if let Err(fault) = try_join_all(self.shards().map(delete)).await {
            let group = &self.group;
            eprintln!("felix-bench: warning: the group {group} may remain: {fault}");
        }
        join_all(
            self.workers
                .iter()
                .chain([&self.publisher])
                .map(Client::close),
        )
        .await;
    }
}

impl Queue for BrokerQueue {
    type Id = u64;

    async fn publish(
        &self,
        shard: u32,
        maker: &RecordMaker,
        sequences: Range<u64>,
    ) -> Result<Option<u64>> {
        let (client, name) = (&self.publisher, &self.publisher.name);
        let count = (sequences.end - sequences.start) as u32;
        let section = maker.section(0, shard, sequences.start, count);
        let batch = PublishBatch {
            ack: Some(AckRequest {
                request_id: 0,
                granularity: AckGranularity::PerBatch,
            }),
            producer: None,
            key: self.keys[shard as usize].clone(),
            tenant_id: name.tenant.as_str().into(),
            namespace: name.namespace.as_str().into(),
            stream: name.name.as_str().into(),
            payloads: Payloads::from_wire_section(section.freeze())?,
        };
        let frame = batch.encode()?;
        let send = async |broker: &Connection, _: &Outage| {
            client.in_time(publish_at(broker, frame.clone())).await
        };
        explain(client.at_leader(shard, send).await)
    }

    async fn log_start(&self, shard: u32) -> Result<u64> {
        Ok(explain(self.publisher.bounds(shard).await)?.start)
    }

    async fn poll(&self, worker: u32, shard: u32, most: u32) -> Result<Vec<Claimed<u64>>> {
        let client = &self.workers[worker as usize];
        let poll = request!(
            client,
            GroupPoll {
                stream,
                shard,
                group: self.group.clone(),
                max_records: most,
                wait_ms: POLL_WAIT_MS,
                request_id: 0,
                consumer: None,
                reclaim: false,
                visibility_ms: CLAIM_MS,
            }
        );
        let answer: GroupRecords = explain(client.call(shard, &poll).await)?;
        let claimed = answer.records.into_iter().map(|record| Claimed {
            id: record.offset,
            payload: record.payload.0,
        });
        Ok(claimed.collect())
    }

    async fn ack(&self, worker: u32, shard: u32, records: &[Claimed<u64>]) -> Result<bool> {
        let client = &self.workers[worker as usize];
        let ack = |(request_id, record): (u64, &Claimed<u64>)| {
            encode(&request!(
                client,
                GroupAck {
                    stream,
                    shard,
                    group: self.group.clone(),
                    offset: record.id,
                    request_id
                }
            ))
        };
        let acks: Vec<_> = explain((0..).zip(records).map(ack).collect())?;
        let send = async |broker: &Connection, _: &Outage| {
            let answers = broker.call_all(&acks, |_: CacheOk| {});
            client.in_time(answers).await
        };
        let is_claim_over = |it: &Fault| it.has_code(ErrorCode::StaleClaim);
        match client.at_leader(shard, send).await {
            Err(fault) if is_claim_over(&fault) => Ok(false),
            answered => explain(answered).map(|()| true),
        }
    }

    async fn pending(&self, shard: u32) -> Result<u64> {
        let describe = request!(
            self.publisher,
            GroupDescribe {
                stream,
                shard,
                group: self.group.clone(),
                request_id: 0
            }
        );
        let info: GroupInfo = explain(self.publisher.call(shard, &describe).await)?;
        Ok(info.in_flight + info.owed)
    }
}
