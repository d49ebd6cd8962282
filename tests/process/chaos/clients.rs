//! Client requests that return an error instead of panicking, because a broker may fail or lose a shard at any time.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::mpsc::Sender;
use std::time::Duration;

use bytes::Bytes;
use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{Answer, Blob, PublishOutcome, ToClient};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::etcd::harness::STREAMS;
use crate::support::cache_client::CACHE;
use crate::support::client::{Answers, Client, Stream, Way, json_request, subscribe_frame};

/// A stream of large records that retention trims.
pub const BULK: &str = "bulk";
const TIME_LIMIT: Duration = Duration::from_secs(20);

pub type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

pub struct Session {
    client: Client,
    stream: Stream,
}

async fn next(answers: &mut Answers) -> Outcome<ToClient> {
    let frame = timeout(TIME_LIMIT, answers.next()).await?;
    frame.map_err(|end| format!("{end:?}").into())
}

impl Session {
    pub async fn open(way: &Way) -> Outcome<Self> {
        let opened = timeout(TIME_LIMIT, way.stream()).await?;
        let (client, stream) = opened.ok_or("no connection")?;
        Ok(Self { client, stream })
    }

    async fn ask(&mut self, request: impl AsRef<[u8]>) -> Outcome<Answer> {
        self.stream.send(request).await;
        match next(&mut self.stream.answers).await? {
            ToClient::Answer(Answer::ErrorAnswer(error)) => Err(format!("{error:?}").into()),
            ToClient::Answer(Answer::NotLeader(_)) => Err("not the leader".into()),
            ToClient::Answer(answer) => Ok(answer),
            other => panic!("not an answer: {other:?}"),
        }
    }

    async fn request(&mut self, name: &str, mut request: Value) -> Outcome<Answer> {
        request["request_id"] = 1.into();
        self.ask(json_request(name, request)).await
    }

    pub async fn publish(&mut self, name: &str, record: &[u8]) -> Outcome<u64> {
        timeout(TIME_LIMIT, self.stream.start_publish(name, &[record])).await?;
        match next(&mut self.stream.answers).await? {
            ToClient::Ack(ack) => match ack.outcome {
                PublishOutcome::Accepted { offset } => Ok(offset.expect("an offset")),
                PublishOutcome::Failed(refusal) => Err(format!("{refusal:?}").into()),
            },
            other => Err(format!("{other:?}").into()),
        }
    }

    /// Stores `key` as its own value.
    pub async fn put(&mut self, key: &str) -> Outcome {
        let value = Blob(key.to_owned().into());
        let put = json!({"type": "cache_put", "key": key, "value": value});
        self.request(CACHE, put).await.map(drop)
    }

    /// The value that a `cache_get` or a `cache_delete` returns.
    pub async fn value(&mut self, kind: &str, key: &str) -> Outcome<Option<Bytes>> {
        let request = json!({"type": kind, "key": key});
        match self.request(CACHE, request).await? {
            Answer::CacheValue(found) => Ok(found.value.map(|blob| blob.0)),
            other => panic!("not a value: {other:?}"),
        }
    }

    /// Claims a record for a consumer group and acknowledges it.
    pub async fn consume(&mut self, name: &str, group: &str) -> Outcome {
        let poll = json!({"type": "group_poll", "shard": 0, "group": group, "max_records": 1, "wait_ms": 1000});
        let offset = match self.request(name, poll).await? {
            Answer::GroupRecords(claimed) => claimed.records.first().ok_or("no record")?.offset,
            other => panic!("not records: {other:?}"),
        };
        let ack = json!({"type": "group_ack", "shard": 0, "group": group, "offset": offset});
        self.request(name, ack).await.map(drop)
    }

    /// Reads a stream from its start up to the offset `last`.
    pub async fn read(mut self, name: &str, last: u64) -> Outcome<BTreeMap<u64, Bytes>> {
        self.ask(subscribe_frame(name, StartAt::Earliest)).await?;
        let mut events = Answers::new(timeout(TIME_LIMIT, self.client.conn.accept_uni()).await??);
        let mut records = BTreeMap::new();
        while !records.contains_key(&last) {
            if let ToClient::Events(batch) = next(&mut events).await? {
                records.extend((batch.base_offset.expect("an offset")..).zip(batch.payloads));
            }
        }
        Ok(records)
    }
}

/// Puts, publishes to `BULK` and consumes through one broker forever. Sends the key of each acknowledged put.
pub async fn keep_working(way: Way, node: usize, acked: Sender<String>) {
    for number in 0..u64::MAX {
        let round = async {
            let mut session = Session::open(&way).await?;
            let key = format!("{node}-{number}");
            session.put(&key).await?;
            acked.send(key)?;
            session.publish(BULK, &vec![0; 100_000]).await?;
            session.consume(STREAMS[0], "workers").await
        };
        // Requests fail during faults, and only the shard's leader serves the group.
        let _ = round.await;
        sleep(Duration::from_secs(1)).await;
    }
}
