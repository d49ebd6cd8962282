//! Claims the records of one shard, whenever the worker has room and it is the shard's turn.
//!
//! Polls that waited in every shard would claim a record in each at once. So a worker of several shards waits in polls
//! for no records, and learns from `group_describe` how many to ask for.

use std::time::{Duration, Instant};

use felix_uring_client::{encode, request, Attempt, Connection, Lookup, Outage};
use felix_uring_protocol::wire::client::messages::{
    GroupDescribe, GroupInfo, GroupPoll, GroupRecord, GroupRecords,
};

use futures_util::future::join;

use super::claims::Job;
use super::Worker;
use crate::data::print::Record;

/// How long the poll of a worker with one shard waits, and so how long a stop can take.
const POLL_WAIT_MS: u64 = 250;
/// How long an idle worker waits for work before it looks again. It has then noticed a leader that is cut off.
const IDLE_WAIT_MS: u64 = 10_000;
/// A worker of more shards only pauses, since its waits would use up the QUIC streams of a connection.
const MAX_WAITING_SHARDS: u32 = 4096;
/// The least time between two looks at a shard grows with the number of shards: a worker makes at most 500 a second,
/// also where its waits end at once, as they do at brokers before 0.5.0.
const PAUSE_PER_SHARD: Duration = Duration::from_millis(2);
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);

impl Worker<'_> {
    /// Without `--follow`, returns when the group has nothing more for this worker below the shard's present end.
    pub(super) async fn fetch(&self, shard: u32) {
        let mut end = None;
        loop {
            let drain = async |broker: &Connection, outage: &Outage| {
                self.drain(broker, outage, shard, &mut end).await
            };
            if let Err(fault) = Box::pin(self.client.at_leader(shard, drain)).await {
                return self.shared.fail(fault);
            }
            if self.follows {
                let pause = SHORTEST_PAUSE.max(PAUSE_PER_SHARD * self.shard_count);
                join(
                    tokio::time::sleep(pause),
                    Box::pin(self.wait_for_work(shard)),
                )
                .await;
                continue;
            }
            self.shared.wait_until_settled(shard).await;
            match self.shared.with(|claims| claims.take_due(shard)) {
                Some(due) => tokio::time::sleep_until(due.into()).await,
                None => return,
            }
        }
    }

    /// Returns when the shard may have work. Whatever goes wrong, the next look finds out.
    async fn wait_for_work(&self, shard: u32) {
        let mut poll = self.poll_request(shard, 0);
        (poll.wait_ms, poll.request_id) = (IDLE_WAIT_MS, shard.into());
        let wait = async |broker: &Connection, _: &Outage| {
            let _ = broker.wait_for_group(poll.request_id, encode(&poll)?).await;
            Ok(())
        };
        if self.shard_count <= MAX_WAITING_SHARDS {
            let patience = Duration::from_millis(2 * IDLE_WAIT_MS);
            let _ = tokio::time::timeout(patience, self.client.at_leader(shard, wait)).await;
        }
    }

    fn waits_in_polls(&self) -> bool {
        self.follows && self.shard_count == 1
    }

    /// Polls until the shard has nothing. `end` is the shard's tail at the first call.
    async fn drain(
        &self,
        broker: &Connection,
        outage: &Outage,
        shard: u32,
        end: &mut Option<u64>,
    ) -> Attempt<()> {
        let client = self.client;
        // This comes first also so that a shard that is not served takes no room from the others.
        let describe = request!(
            client,
            GroupDescribe {
                stream,
                shard,
                group: self.group.to_owned(),
                request_id: 0
            }
        );
        let info: GroupInfo = client.in_time(broker.call(encode(&describe)?)).await?;
        if end.is_none() && info.tail == 0 {
            // A poll for no records makes the shard list the group, and tell it of later trims.
            self.poll(broker, shard, 0).await?;
        }
        let end = *end.get_or_insert(info.tail);
        let mut has_more = info.owed > 0 || info.committed.unwrap_or(0) < info.tail;
        let mut expected = info.owed + info.tail.saturating_sub(info.committed.unwrap_or(0));
        while has_more || self.waits_in_polls() {
            if self.shard_count == 1 {
                expected = u64::MAX;
            }
            let room = client.aside(outage, self.shared.reserve(expected)).await;
            let polled = self.poll(broker, shard, room).await;
            let jobs = polled.inspect_err(|_| self.shared.on_polled(room, Vec::new()))?;
            outage.end();
            has_more = jobs
                .last()
                .is_some_and(|job| self.follows || job.record.offset + 1 < end);
            // Records may have been added since the shard was described.
            let polled = jobs.len() as u64;
            expected = expected.saturating_sub(polled).max(2 * polled);
            self.shared.on_polled(room, jobs);
        }
        Ok(())
    }

    fn poll_request(&self, shard: u32, room: usize) -> GroupPoll {
        request!(
            self.client,
            GroupPoll {
                stream,
                shard,
                group: self.group.to_owned(),
                max_records: room as u32,
                wait_ms: if self.waits_in_polls() && room > 0 {
                    POLL_WAIT_MS
                } else {
                    0
                },
                request_id: 0,
                consumer: None,
                reclaim: false,
                visibility_ms: self.claim_time.as_millis() as u64,
            }
        )
    }

    async fn poll(&self, broker: &Connection, shard: u32, room: usize) -> Attempt<Vec<Job>> {
        let poll = self.poll_request(shard, room);
        let answer: GroupRecords = self.client.in_time(broker.call(encode(&poll)?)).await?;
        let claimed_at = Instant::now();
        // Trimmed offsets lie below all others, so only the first gap can have any.
        if let Some(record) = answer
            .records
            .iter()
            .find(|record| record.skipped_before > 0)
        {
            self.report_gap(broker, shard, record).await;
        }
        let job = |claimed: GroupRecord| Job {
            record: Record {
                shard,
                offset: claimed.offset,
                time_us: claimed.timestamp_micros.unwrap_or(0),
                payload: claimed.payload.0,
            },
            attempts: claimed.attempts,
            claimed_at,
        };
        Ok(answer.records.into_iter().map(job).collect())
    }

    /// Warns of the offsets that the group has skipped before `record`, unless they never held an event.
    async fn report_gap(&self, broker: &Connection, shard: u32, record: &GroupRecord) {
        let first = record.offset.saturating_sub(record.skipped_before);
        let verb = match self.client.look_up(broker, shard, first).await {
            Ok(Lookup::NoEvent) => return,
            Ok(Lookup::Trimmed) => "were",
            Ok(Lookup::Event(_) | Lookup::BeyondEnd) | Err(_) => "may have been",
        };
        tracing::warn!(
            "shard {shard}: up to {} records before offset {} {verb} trimmed before the group finished them",
            record.skipped_before,
            record.offset
        );
    }
}
