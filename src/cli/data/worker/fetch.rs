//! Claims the records of one shard, whenever the worker has room and it is the shard's turn.
//!
//! Polls that waited in every shard would claim a record in each at once. So a worker of several shards waits in polls
//! for no records, and learns from `group_describe` how many to ask for.
//!
//! After a failed job the worker probes instead: it asks for the record that has failed least often. See
//! [`breaker`](super::breaker).

use std::time::{Duration, Instant};

use felix_uring_client::{Attempt, Connection, Lookup, Outage, encode, request};
use felix_uring_protocol::wire::client::Message;
use felix_uring_protocol::wire::client::messages::{
    GroupInfo, GroupPoll, GroupProbe, GroupRecord, GroupRecords,
};
use futures_util::future::join;

use super::Worker;
use super::claims::Job;
use super::queue::GroupProgress;
use crate::data::print::Record;

/// How long the poll of a worker with one shard waits, and so how long a stop can take.
const POLL_WAIT_MS: u64 = 250;
/// How long an idle worker waits for work before it looks again. It has then noticed a leader that is cut off.
const IDLE_WAIT: Duration = Duration::from_secs(10);
/// The same for a worker that only waits for its retries. The broker does not wake it when they have been discarded.
const RETRY_WAIT: Duration = Duration::from_secs(1);
/// A worker of more shards only pauses, since its waits would use up the QUIC streams of a connection.
const MAX_WAITING_SHARDS: u32 = 4096;
/// The least time between two looks at a shard grows with the number of shards: a worker makes at most 500 a second,
/// also where its waits end at once.
const PAUSE_PER_SHARD: Duration = Duration::from_millis(2);
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
/// The least time between two probes of a shard that has no untried record.
const EMPTY_PROBE_PAUSE: Duration = Duration::from_millis(250);

/// What a shard's turn has brought.
enum Fetched {
    Polled(Vec<Job>),
    /// The result of a probe, which does not show whether the shard has other records.
    Probed(Vec<Job>),
}

impl Worker<'_> {
    /// Without `--follow`, returns when the group has nothing more for this worker below the shard's present end.
    pub(super) async fn fetch(&self, shard: u32) {
        let mut end = None;
        let mut progress = GroupProgress::default();
        let mut retries_due = None;
        loop {
            let drain = async |broker: &Connection, outage: &Outage| {
                self.drain(broker, outage, shard, &mut end).await
            };
            if let Err(fault) = Box::pin(self.client.at_leader(shard, drain)).await {
                return self.shared.fail(fault);
            }
            if self.follows {
                join(
                    self.pause(SHORTEST_PAUSE),
                    Box::pin(self.wait_for_work(shard, IDLE_WAIT)),
                )
                .await;
                continue;
            }
            self.shared.wait_until_settled(shard).await;
            retries_due = retries_due.max(self.shared.with(|claims| claims.take_due(shard)));
            if let Some(due) = retries_due {
                match Box::pin(self.wait_for_retries(shard, due)).await {
                    Ok(true) => {}
                    Ok(false) => retries_due = None,
                    Err(fault) => return self.shared.fail(fault),
                }
                continue;
            }
            match Box::pin(self.is_held_up(shard, end.unwrap_or(0), &mut progress)).await {
                Ok(true) => self.pause(SHORTEST_PAUSE).await,
                Ok(false) => return,
                Err(fault) => return self.shared.fail(fault),
            }
        }
    }

    /// Waits at the broker for the records that this worker has given back, since an operator may shorten their delays or
    /// discard them. They are all available by `due`. Returns false once one more look at the shard is enough.
    async fn wait_for_retries(&self, shard: u32, due: Instant) -> Attempt<bool> {
        let left = due.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(false);
        }
        let info: GroupInfo = self.client.call(shard, &self.describe(shard)).await?;
        if info.owed > 0 {
            let wait = self.wait_for_work(shard, left.min(RETRY_WAIT));
            join(self.pause(SHORTEST_PAUSE), wait).await;
        }
        Ok(info.owed > 0)
    }

    async fn pause(&self, at_least: Duration) {
        tokio::time::sleep(at_least.max(PAUSE_PER_SHARD * self.shard_count)).await;
    }

    /// Returns when the shard may have work, or after `longest`. Whatever goes wrong, the next look finds out.
    async fn wait_for_work(&self, shard: u32, longest: Duration) {
        let mut poll = self.poll_request(shard, 0);
        poll.wait_ms = longest.as_millis() as u64;
        poll.request_id = shard.into();
        let wait = async |broker: &Connection, _: &Outage| {
            let _ = broker.wait_for_group(poll.request_id, encode(&poll)?).await;
            Ok(())
        };
        if self.shard_count <= MAX_WAITING_SHARDS {
            let patience = longest + IDLE_WAIT;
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
        let describe = self.describe(shard);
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
            let was_holding = self.shared.with(|claims| claims.holds_any(shard));
            let fetched = self.probe_or_poll(broker, shard, room).await;
            let fetched = fetched.inspect_err(|_| self.shared.on_polled(room, Vec::new()))?;
            outage.end();
            let jobs = match fetched {
                Fetched::Polled(jobs) => jobs,
                Fetched::Probed(jobs) => {
                    let is_empty = jobs.is_empty();
                    self.shared.on_polled(room, jobs);
                    if is_empty {
                        self.pause(EMPTY_PROBE_PAUSE).await;
                    }
                    continue;
                }
            };
            if jobs.is_empty() && was_holding {
                // In an ordered group, this worker's own batch holds up the next one.
                self.shared.on_polled(room, jobs);
                let settled = self.shared.wait_until_settled(shard);
                client.aside(outage, settled).await;
                continue;
            }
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

    async fn probe_or_poll(
        &self,
        broker: &Connection,
        shard: u32,
        room: usize,
    ) -> Attempt<Fetched> {
        if let Some(retries_at) = self.shared.with(|claims| claims.retries_at) {
            let may_retry = Instant::now() >= retries_at;
            let jobs = self.probe(broker, shard, may_retry).await?;
            if !jobs.is_empty() || !may_retry {
                return Ok(Fetched::Probed(jobs));
            }
        }
        self.poll(broker, shard, room).await.map(Fetched::Polled)
    }

    async fn probe(&self, broker: &Connection, shard: u32, may_retry: bool) -> Attempt<Vec<Job>> {
        let probe = GroupProbe::in_place_of(self.poll_request(shard, 1), may_retry);
        self.claim(broker, shard, &probe).await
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
        self.claim(broker, shard, &poll).await
    }

    async fn claim(
        &self,
        broker: &Connection,
        shard: u32,
        request: &impl Message,
    ) -> Attempt<Vec<Job>> {
        let answer: GroupRecords = self.client.in_time(broker.call(encode(request)?)).await?;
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
