//! Claims the records of one shard, whenever the worker has room and it is the shard's turn.
//!
//! Polls that waited in every shard would claim a record in each at once. So a worker of several shards waits in polls
//! for no records, and learns from `group_describe` how many to ask for.
//!
//! After a failed job the worker probes instead: it asks for the record that has failed least often. See
//! [`breaker`](super::breaker).

use std::time::{Duration, Instant};

use felix_uring_client::{Attempt, Claimed, Connection, Outage};
use futures_util::future::join;

use super::Worker;
use super::claims::Job;
use super::queue::GroupProgress;

/// How long the poll of a worker with one shard waits, and so how long a stop can take.
const POLL_WAIT: Duration = Duration::from_millis(250);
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
    /// discard them. They are available or dead letters by `due`. Returns false once one more look at the shard is enough.
    async fn wait_for_retries(&self, shard: u32, due: Instant) -> Attempt<bool> {
        let left = due.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(false);
        }
        let info = self.member.describe(shard).await?;
        if info.owed > 0 {
            let wait = self.wait_for_work(shard, left.min(RETRY_WAIT));
            join(self.pause(SHORTEST_PAUSE), wait).await;
        }
        Ok(info.owed > 0)
    }

    async fn pause(&self, at_least: Duration) {
        tokio::time::sleep(at_least.max(PAUSE_PER_SHARD * self.shard_count)).await;
    }

    async fn wait_for_work(&self, shard: u32, longest: Duration) {
        if self.shard_count <= MAX_WAITING_SHARDS {
            self.member.wait_for_work(shard, longest).await;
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
        let info = self.member.describe_at(broker, shard).await?;
        if end.is_none() && info.tail == 0 {
            // A poll for no records makes the shard list the group, and tell it of later trims.
            self.member.poll(broker, shard, 0, Duration::ZERO).await?;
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
            let jobs = jobs_of(self.member.probe(broker, shard, may_retry).await?);
            if !jobs.is_empty() || !may_retry {
                return Ok(Fetched::Probed(jobs));
            }
        }
        let wait = if self.waits_in_polls() {
            POLL_WAIT
        } else {
            Duration::ZERO
        };
        let claimed = self.member.poll(broker, shard, room as u32, wait).await?;
        Ok(Fetched::Polled(jobs_of(claimed)))
    }
}

fn jobs_of(claimed: Vec<Claimed>) -> Vec<Job> {
    let claimed_at = Instant::now();
    let job = |Claimed { record, attempts }| Job {
        record,
        attempts,
        claimed_at,
    };
    claimed.into_iter().map(job).collect()
}
