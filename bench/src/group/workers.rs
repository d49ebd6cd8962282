//! The publisher and the workers of one phase, for this broker and for Redis alike.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use tokio::sync::Notify;

use super::args::{PUBLISH_BYTES, Phase, Workload};
use super::ledger::Ledger;
use super::report::PhaseResult;
use crate::cpu::thread_cpu_seconds;
use crate::interrupt::{self, INTERRUPTED};
use crate::meter::Latency;
use crate::place::random_u64;
use crate::record::RecordMaker;

/// A phase ends when no record was finished for so long. It outlasts a failover and a lost claim.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);
/// After so long without progress, a worker asks whether retention has deleted the records that it waits for.
const TRIM_CHECK_AFTER: Duration = Duration::from_secs(1);
const PUBLISH_RECORDS: u64 = 256;
const PUBLISHES_IN_FLIGHT: u32 = 4;

pub(crate) struct Claimed<Id> {
    pub id: Id,
    pub payload: Bytes,
}

/// A stream with one consumer group. A worker, and each of the publishers of a shard, makes one call at a time.
pub(crate) trait Queue {
    type Id;

    /// Returns the first record's offset, if the server has offsets.
    async fn publish(
        &self,
        shard: u32,
        maker: &RecordMaker,
        sequences: Range<u64>,
    ) -> Result<Option<u64>>;

    /// The offset below which retention has deleted the records.
    async fn log_start(&self, _shard: u32) -> Result<u64> {
        Ok(0)
    }

    /// Waits briefly if the shard has no record.
    async fn poll(&self, worker: u32, shard: u32, most: u32) -> Result<Vec<Claimed<Self::Id>>>;

    /// Sends one request for each record, all at once. Returns false if the claims had ended, as in a failover.
    async fn ack(&self, worker: u32, shard: u32, records: &[Claimed<Self::Id>]) -> Result<bool>;

    /// How many records the server still counts as handed out, or as due again.
    async fn pending(&self, shard: u32) -> Result<u64>;
}

struct Run<'a, Q> {
    queue: &'a Q,
    workload: &'a Workload,
    maker: RecordMaker,
    shards: Vec<RefCell<Ledger>>,
    /// Wakes the publishers of each shard when records were finished.
    room: Vec<Notify>,
    last_progress: Cell<Instant>,
    polls: RefCell<Latency>,
    acks: RefCell<Latency>,
}

/// `server_cpu_s` reads the CPU time that the servers have used so far.
pub(crate) async fn run_phase(
    queue: &impl Queue,
    workload: &Workload,
    phase: Phase,
    shards: u32,
    server_cpu_s: &dyn Fn() -> f64,
) -> Result<PhaseResult> {
    let run = Run::new(queue, workload, shards);
    if phase == Phase::Backlog {
        run.publish(u64::MAX).await?;
    }
    let cpu_before = (server_cpu_s(), thread_cpu_seconds());
    let started = Instant::now();
    run.last_progress.set(started);
    // Twice what the workers of a shard can hold keeps them busy, and the group at the end of the log.
    let ahead = 2 * u64::from(workload.batch * workload.workers.div_ceil(shards));
    let workers = try_join_all((0..workload.workers).map(|worker| run.work(worker)));
    try_join(run.publish(ahead), workers).await?;
    let seconds = (run.last_progress.get() - started).as_secs_f64();
    let cpu_after = (server_cpu_s(), thread_cpu_seconds());
    let pending = try_join_all((0..shards).map(|shard| queue.pending(shard))).await?;

    let sum = |of: fn(&Ledger) -> u64| run.shards.iter().map(|it| of(&it.borrow())).sum();
    let finished: u64 = sum(|it| it.finished_count);
    Ok(PhaseResult {
        phase,
        finished,
        unfinished: sum(Ledger::unfinished),
        trimmed: sum(|it| it.trimmed_count),
        repeats: sum(|it| it.repeats),
        corrupt: sum(|it| it.corrupt),
        pending: pending.into_iter().sum(),
        seconds,
        records_per_s: finished as f64 / seconds.max(f64::EPSILON),
        poll_us: run.polls.take().summary(),
        acks_us: run.acks.take().summary(),
        server_cpu_s: cpu_after.0 - cpu_before.0,
        client_cpu_s: cpu_after.1 - cpu_before.1,
    })
}

impl<'a, Q: Queue> Run<'a, Q> {
    fn new(queue: &'a Q, workload: &'a Workload, shards: u32) -> Self {
        let run = random_u64();
        let ledger = |shard: u32| {
            let records = (workload.records + u64::from(shard)) / u64::from(shards);
            RefCell::new(Ledger::new(run, shard, records))
        };
        Self {
            queue,
            workload,
            maker: RecordMaker::new(run, workload.payload_bytes as usize),
            shards: (0..shards).map(ledger).collect(),
            room: (0..shards).map(|_| Notify::new()).collect(),
            last_progress: Cell::new(Instant::now()),
            polls: RefCell::default(),
            acks: RefCell::default(),
        }
    }

    fn is_stalled(&self) -> Result<bool> {
        ensure!(interrupt::signal().is_none(), INTERRUPTED);
        Ok(self.last_progress.get().elapsed() > STALL_TIMEOUT)
    }

    /// Publishes what is left, with at most `ahead` unfinished records in each shard.
    async fn publish(&self, ahead: u64) -> Result<()> {
        let count = self.shards.len() as u32;
        let publishers = (0..count.max(PUBLISHES_IN_FLIGHT)).map(|it| it % count);
        try_join_all(publishers.map(|shard| self.publish_to(shard, ahead))).await?;
        Ok(())
    }

    async fn publish_to(&self, shard: u32, ahead: u64) -> Result<()> {
        let most = (PUBLISH_BYTES / self.workload.payload_bytes).min(PUBLISH_RECORDS);
        let (ledger, room) = (&self.shards[shard as usize], &self.room[shard as usize]);
        while !self.is_stalled()? {
            let (first, end, settled) = {
                let it = ledger.borrow();
                let end = it.records.min(it.published + most.min(ahead / 2));
                (it.published, end, it.settled())
            };
            if first == end {
                break;
            }
            if end - settled > ahead {
                let _ = tokio::time::timeout(Duration::from_secs(1), room.notified()).await;
                continue;
            }
            ledger.borrow_mut().published = end;
            if let Some(offset) = self.queue.publish(shard, &self.maker, first..end).await? {
                ledger.borrow_mut().on_published(offset, first..end);
            }
            self.last_progress.set(Instant::now());
        }
        Ok(())
    }

    /// The workers share out the shards, and each polls its own in turn.
    async fn work(&self, worker: u32) -> Result<()> {
        let count = self.shards.len() as u32;
        let own = (worker % count..count).step_by(self.workload.workers as usize);
        let mut own = Vec::from_iter(own);
        while !own.is_empty() && !self.is_stalled()? {
            for shard in &own {
                self.poll_and_ack(worker, *shard).await?;
            }
            own.retain(|shard| self.shards[*shard as usize].borrow().unfinished() > 0);
        }
        Ok(())
    }

    async fn poll_and_ack(&self, worker: u32, shard: u32) -> Result<()> {
        let ledger = &self.shards[shard as usize];
        let asked = Instant::now();
        let records = self.queue.poll(worker, shard, self.workload.batch).await?;
        if records.is_empty() {
            if self.last_progress.get().elapsed() > TRIM_CHECK_AFTER {
                let log_start = self.queue.log_start(shard).await?;
                ledger.borrow_mut().on_log_start(log_start);
            }
            return Ok(());
        }
        let polled = Instant::now();
        let (polls, acks) = (&self.polls, &self.acks);
        polls
            .borrow_mut()
            .record((polled - asked).as_nanos() as u64);
        let deliver = |it: &Claimed<Q::Id>| ledger.borrow_mut().on_delivered(&it.payload);
        let sequences = Vec::from_iter(records.iter().filter_map(deliver));
        if self.queue.ack(worker, shard, &records).await? && !sequences.is_empty() {
            let now = Instant::now();
            acks.borrow_mut().record((now - polled).as_nanos() as u64);
            for sequence in sequences {
                ledger.borrow_mut().on_acknowledged(sequence);
            }
            self.last_progress.set(now);
            self.room[shard as usize].notify_one();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream whose retention deletes each record before it is polled.
    struct Trimming;

    impl Queue for Trimming {
        type Id = ();

        async fn publish(
            &self,
            _: u32,
            _: &RecordMaker,
            sequences: Range<u64>,
        ) -> Result<Option<u64>> {
            Ok(Some(sequences.start))
        }

        async fn log_start(&self, _: u32) -> Result<u64> {
            Ok(1000)
        }

        async fn poll(&self, _: u32, _: u32, _: u32) -> Result<Vec<Claimed<()>>> {
            tokio::time::sleep(Duration::from_millis(20)).await;
            Ok(Vec::new())
        }

        async fn ack(&self, _: u32, _: u32, _: &[Claimed<()>]) -> Result<bool> {
            Ok(true)
        }

        async fn pending(&self, _: u32) -> Result<u64> {
            Ok(0)
        }
    }

    #[tokio::test]
    async fn records_that_retention_deleted_are_not_reported_as_lost() {
        let workload = Workload {
            records: 1000,
            payload_bytes: 100,
            workers: 2,
            batch: 10,
        };
        let result = run_phase(&Trimming, &workload, Phase::Backlog, 1, &|| 0.0);
        let result = result.await.unwrap();
        assert_eq!((result.trimmed, result.unfinished), (1000, 0));
        assert!(result.is_clean());
    }
}
