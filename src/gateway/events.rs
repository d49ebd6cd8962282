//! A stream as server-sent events.
//!
//! Each event stream has QUIC connections of its own, and reads them only while its caller keeps up. So flow control
//! bounds what a slow caller costs, and it delays nobody else.

mod id;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_client::{
    Attempt, Client, Cursor, Dated, Dialler, Pool, Position, PositionOrAge, Reader, Record, Start,
    each_shard,
};
use http::HeaderValue;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::Gateway;
use crate::body::{Answer, Body, EVENTS, answer, json_of};
use crate::problem::Problem;
use crate::query::SHARD;
use crate::records::RecordJson;
use crate::request::Call;
use id::EventId;

/// What each broker may send ahead. It grows up to sevenfold while many shards are being subscribed to.
const WINDOW_BYTES: u32 = 128 << 10;
const CHUNK_BYTES: usize = 32 << 10;
/// A comment after so long without an event keeps proxies from closing the connection, and finds a caller that is gone.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// What a caller has asked to follow.
struct Plan {
    shards: Range<u32>,
    from: PositionOrAge,
    /// An offset for each shard, which takes the place of `from`.
    resume: Option<Vec<u64>>,
}

pub(crate) async fn follow(call: Call<'_>) -> Result<Answer, Problem> {
    let share = call.gateway.usage.event_streams.take(1)?;
    // An event stream may last for days, so it must not begin with the shards of an earlier stream of this name.
    call.session.check_layout().await?;
    let shards = call.session.client.shards(call.query.number(&SHARD))?;
    let last_id = call
        .headers
        .get("last-event-id")
        .filter(|id| !id.is_empty());
    let plan = Plan {
        from: call.query.start()?,
        resume: last_id
            .map(|id| EventId::offsets_in(id.as_bytes(), &shards))
            .transpose()?,
        shards,
    };
    let client = call.session.client.through(Pool::exclusive(Dialler {
        window_bytes: WINDOW_BYTES,
        ..call.gateway.config.dialler.clone()
    }));
    let gateway = Rc::clone(call.gateway);
    let (started, has_started) = oneshot::channel();
    let (sender, chunks) = mpsc::channel(1);
    tokio::task::spawn_local(async move {
        tokio::select! {
            () = stream(&gateway, &client, plan, started, &sender) => {}
            () = sender.closed() => {}
        }
        drop(sender);
        client.close().await;
        drop(share);
    });
    has_started.await.map_err(Problem::unavailable)??;
    let mut answer = answer(EVENTS, Bytes::new());
    *answer.body_mut() = Body::Chunks(chunks);
    // nginx would otherwise hold events back.
    answer
        .headers_mut()
        .insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(answer)
}

/// Reports to `started` whether the shards can be read from there, and then sends their events.
async fn stream(
    gateway: &Gateway,
    client: &Client,
    plan: Plan,
    started: oneshot::Sender<Attempt<()>>,
    sender: &mpsc::Sender<Bytes>,
) {
    let inbox = Inbox::default();
    let mut take = |records: &mut dyn Iterator<Item = Record>| {
        inbox.records.borrow_mut().extend(records);
        inbox.filled.notify_one();
        Ok(())
    };
    let start = async {
        let from = plan.from.dated(client, plan.shards.start).await?;
        let mut reader = Reader::new(client, from.now_us, &mut take);
        reader.follows = true;
        let cursors = plan.cursors(&reader, from).await?;
        Attempt::Ok((reader, cursors))
    };
    let (reader, cursors) = match start.await {
        Ok(start) => start,
        Err(fault) => return drop(started.send(Err(fault))),
    };
    let _ = started.send(Ok(()));
    let progress = Progress {
        first_shard: plan.shards.start,
        offsets: cursors.iter().map(Cursor::offset).collect(),
    };
    tokio::select! {
        _ = inbox.forward(client, reader.run(cursors), progress, sender) => {}
        () = gateway.wait_for_stop() => {}
    }
}

impl Plan {
    async fn cursors(&self, reader: &Reader<'_>, from: Dated) -> Attempt<Vec<Cursor>> {
        if self.resume.is_none() {
            from.position.check_shards(&self.shards, "shard=N")?;
        }
        let cursor = async |shard| {
            let resumed = self
                .resume
                .as_ref()
                .map(|offsets| Position::Offset(offsets[(shard - self.shards.start) as usize]));
            let mut cursor = reader
                .cursor(shard, Start::At(resumed.unwrap_or(from.position)))
                .await?;
            reader.skip_until(&mut cursor, from.position);
            Ok(cursor)
        };
        each_shard(self.shards.clone(), cursor).await
    }
}

/// Each shard's offset after the events that have been sent.
struct Progress {
    first_shard: u32,
    offsets: Vec<u64>,
}

impl Progress {
    fn id(&self) -> EventId {
        EventId::new(self.first_shard, &self.offsets)
    }
}

/// The records that the reader has delivered, and that are not yet events.
#[derive(Default)]
struct Inbox {
    records: RefCell<VecDeque<Record>>,
    filled: Notify,
}

impl Inbox {
    /// Polls `reading` only while the inbox is empty. Ends when that has failed, or the caller has gone.
    async fn forward(
        &self,
        client: &Client,
        reading: impl Future<Output = Attempt<()>>,
        mut progress: Progress,
        sender: &mpsc::Sender<Bytes>,
    ) -> Result<(), mpsc::error::SendError<Bytes>> {
        let mut reading = Box::pin(reading);
        // An id without data is no event, but lets a caller resume from `latest` before the first record has come.
        sender
            .send(format!("id: {}\n\n", progress.id()).into())
            .await?;
        loop {
            let mut ended = None;
            tokio::select! {
                biased;
                () = self.filled.notified() => {}
                result = &mut reading => ended = Some(result),
                () = tokio::time::sleep(HEARTBEAT) => drop(sender.try_send(": \n\n".into())),
            }
            let _stop = client.stop_clock();
            while let Some(chunk) = self.next_chunk(&mut progress) {
                sender.send(chunk).await?;
            }
            match ended {
                None => {}
                Some(Ok(())) => return Ok(()),
                Some(Err(fault)) => {
                    let problem = Problem::from(fault).json();
                    return sender
                        .send(
                            [b"event: problem\ndata: ", &problem[..], b"\n\n"]
                                .concat()
                                .into(),
                        )
                        .await;
                }
            }
        }
    }

    /// JSON escapes all line breaks, so a payload cannot end its event.
    fn next_chunk(&self, progress: &mut Progress) -> Option<Bytes> {
        let mut records = self.records.borrow_mut();
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some(record) = records.pop_front()
        {
            progress.offsets[(record.shard - progress.first_shard) as usize] = record.offset + 1;
            chunk.extend(format!("id: {}\ndata: ", progress.id()).bytes());
            chunk.extend(json_of(&RecordJson::from(&record)));
            chunk.extend(b"\n\n");
        }
        Some(chunk)
            .filter(|chunk| !chunk.is_empty())
            .map(Bytes::from)
    }
}
