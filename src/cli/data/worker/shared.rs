//! A worker's [`Claims`] behind a lock, and the wake-ups of the tasks and the thread that wait for them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::OnceLock;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::Notify;

use super::claims::{Claims, Finished, Job};
use crate::data::CommandError;

#[derive(Default)]
struct ShardWakeups {
    finished: Notify,
    settled: Notify,
}

#[derive(Default)]
pub(super) struct Shared {
    claims: Mutex<Claims>,
    /// When the worker was first told to stop, its first error, and the signal that it has received.
    pub stopped_at: OnceLock<Instant>,
    pub error: OnceLock<CommandError>,
    pub signal: OnceLock<i32>,
    /// Shards wait here in order for their turn to poll.
    turn: tokio::sync::Mutex<()>,
    room: Notify,
    jobs: Condvar,
    over: Notify,
    shards: BTreeMap<u32, ShardWakeups>,
}

impl Shared {
    pub(super) fn new(claims: Claims, shards: Range<u32>) -> Self {
        Self {
            claims: Mutex::new(claims),
            shards: shards
                .map(|shard| (shard, ShardWakeups::default()))
                .collect(),
            ..Self::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, Claims> {
        self.claims.lock()
    }

    /// Reads or changes the claims, and wakes the tasks that can go on.
    pub(super) fn with<T>(&self, access: impl FnOnce(&mut Claims) -> T) -> T {
        let mut claims = self.lock();
        let result = access(&mut claims);
        while let Some(shard) = claims.poll_to_settle() {
            self.shards[&shard].finished.notify_one();
        }
        if claims.room() > 0 {
            self.room.notify_one();
        }
        if claims.is_over() {
            self.over.notify_one();
        }
        result
    }

    pub(super) fn stop(&self) {
        self.stopped_at.get_or_init(Instant::now);
        self.with(Claims::stop);
    }

    pub(super) fn fail(&self, error: impl Into<CommandError>) {
        self.error.get_or_init(|| error.into());
        self.stop();
    }

    /// Waits for room, and returns how many records the caller may poll for: at most `expected`, or one.
    pub(super) async fn reserve(&self, expected: u64) -> usize {
        let _turn = self.turn.lock().await;
        self.lock().expect(expected);
        loop {
            match self.with(Claims::reserve) {
                0 => self.room.notified().await,
                room => return room,
            }
        }
    }

    pub(super) fn on_polled(&self, reserved: usize, jobs: Vec<Job>) {
        self.with(|claims| claims.on_polled(reserved, jobs));
        self.jobs.notify_one();
    }

    /// Blocks the sink's thread until it has a job.
    pub(super) fn next_job(&self) -> Job {
        let mut claims = self.lock();
        loop {
            if let Some(job) = claims.start_job() {
                return job;
            }
            self.jobs.wait(&mut claims);
        }
    }

    /// Adds waiting jobs to those that have started, until they have `max_bytes` of payload.
    pub(super) fn start_more_jobs(&self, jobs: &mut Vec<Job>, max_bytes: usize) {
        let mut claims = self.lock();
        let mut bytes: usize = jobs.iter().map(|job| job.record.payload.len()).sum();
        while bytes < max_bytes
            && let Some(job) = claims.start_job()
        {
            bytes += job.record.payload.len();
            jobs.push(job);
        }
    }

    pub(super) async fn next_finished(&self, shard: u32) -> Vec<Finished> {
        loop {
            let batch = self.lock().take_finished(shard);
            if !batch.is_empty() {
                return batch;
            }
            self.shards[&shard].finished.notified().await;
        }
    }

    pub(super) fn on_settled(&self, shard: u32, batch: &[Finished], were_valid: bool) {
        self.with(|claims| claims.on_settled(Instant::now(), batch, were_valid));
        self.shards[&shard].settled.notify_one();
    }

    pub(super) async fn wait_until_settled(&self, shard: u32) {
        while self.lock().holds_any(shard) {
            self.shards[&shard].settled.notified().await;
        }
    }

    pub(super) async fn wait_until_over(&self) {
        self.over.notified().await;
    }
}
