//! The records that a worker holds, and how many more it may claim. No I/O.
//!
//! ```text
//! reserved --poll--> waiting --start--> current --finish--> finished --the leader's answer--> settled
//!                       +--the sink stalls, or the worker stops--^
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use felix_uring_client::{Claim, Record};

/// The worker claims what its sink takes in about this time.
const HORIZON: Duration = Duration::from_millis(100);
/// No poll starts while so many bytes wait for the sink, or so many records for their leaders' answers.
const MAX_WAITING_BYTES: usize = 8 << 20;
const MAX_UNSETTLED: usize = 4096;
/// Failed records that are remembered for the exit status.
const MAX_FAILED: usize = 100_000;

pub(super) struct Job {
    pub record: Record,
    pub attempts: u32,
    pub claimed_at: Instant,
}

impl Job {
    pub(super) fn claim(&self) -> Claim {
        Claim {
            shard: self.record.shard,
            offset: self.record.offset,
            attempts: self.attempts,
        }
    }
}

/// How long a failed record rests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// The choice of the circuit breaker, which is zero while it is closed.
    AtLeast(Duration),
    /// The nack names no delay. After this time, the broker is expected to offer the record or list it as a dead letter.
    ByStream(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    Failed(Retry),
    /// Nobody has worked on the record.
    Unused,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Finished {
    pub claim: Claim,
    pub outcome: Outcome,
}

#[derive(Default)]
struct Shard {
    /// Records that are claimed and not settled.
    held: usize,
    finished: Vec<Finished>,
    /// By then, all records that went back to the group can be claimed again.
    due: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Claims {
    max_window: usize,
    /// How many more jobs may start; 0 once the worker stops.
    left: u64,
    /// The most records that the next poll can bring.
    expected: u64,
    /// The records that the polls in flight may bring.
    reserved: usize,
    waiting: VecDeque<Job>,
    waiting_bytes: usize,
    /// What the sink works on: one record, or those of one write to a file.
    current: Vec<Claim>,
    /// Finished records whose leader has not answered yet, and the unused ones among them.
    unsettled: usize,
    returning: usize,
    shards: BTreeMap<u32, Shard>,
    /// Shards that have had a first record finished since their last `take_finished`.
    to_settle: Vec<u32>,
    /// The moving average of a job's time, and how many jobs the sink has finished since it last stalled.
    pace: Duration,
    streak: usize,
    /// The shards and offsets of the records whose last job here failed.
    failed: BTreeSet<(u32, u64)>,
    /// Nothing is claimed, because the command keeps failing.
    pub is_paused: bool,
    /// Set while the last job has failed: from when on a record may be claimed that has failed before.
    pub retries_at: Option<Instant>,
}

impl Claims {
    /// Runs at most `count` jobs, and holds at most `max_window` unfinished ones.
    pub(super) fn new(max_window: usize, count: u64) -> Self {
        Self {
            max_window,
            left: count,
            expected: u64::MAX,
            ..Self::default()
        }
    }

    /// Limits the next poll, so that a shard with few records leaves the rest of the window to others.
    pub(super) fn expect(&mut self, records: u64) {
        self.expected = records.max(1);
    }

    /// How many records a poll may ask for now: half of the window, all that are expected, or none. So polls stay few.
    pub(super) fn room(&self) -> usize {
        let taken_soon = (HORIZON.as_nanos() / self.pace.as_nanos().max(1)) as usize;
        let window = taken_soon.min(self.streak).clamp(1, self.max_window);
        let unstarted = self.reserved + self.waiting.len();
        let uncovered = self.left.saturating_sub(unstarted as u64);
        let wanted = uncovered.min(self.expected).min(window.div_ceil(2) as u64) as usize;
        // Returning records count, so that later ones of their shard do not overtake them.
        let in_hand = unstarted + self.current.len() + self.returning;
        let is_full = in_hand + wanted > window
            || self.is_paused
            || self.waiting_bytes >= MAX_WAITING_BYTES
            || self.unsettled >= MAX_UNSETTLED;
        if is_full { 0 } else { wanted }
    }

    /// Takes the [`Self::room`] for a poll, which must end in [`Self::on_polled`].
    pub(super) fn reserve(&mut self) -> usize {
        let room = self.room();
        self.reserved += room;
        room
    }

    pub(super) fn on_polled(&mut self, reserved: usize, jobs: impl IntoIterator<Item = Job>) {
        self.reserved -= reserved;
        for job in jobs {
            self.shard(job.record.shard).held += 1;
            self.waiting_bytes += job.record.payload.len();
            self.waiting.push_back(job);
        }
        if self.left == 0 {
            self.return_waiting();
        }
    }

    pub(super) fn start_job(&mut self) -> Option<Job> {
        let job = self.waiting.pop_front()?;
        self.waiting_bytes -= job.record.payload.len();
        self.current.push(job.claim());
        self.left = self.left.saturating_sub(1);
        Some(job)
    }

    /// The first current job.
    pub(super) fn current(&self) -> Option<Claim> {
        self.current.first().copied()
    }

    /// Ends the current jobs, if there are any. `took` is their time together.
    pub(super) fn finish_jobs(&mut self, outcome: Outcome, took: Duration) {
        let current = std::mem::take(&mut self.current);
        let Some(each) = took.checked_div(current.len() as u32) else {
            return;
        };
        self.streak += current.len();
        let samples = self.streak.min(16) as u32;
        self.pace = (self.pace * (samples - 1) + each) / samples;
        for claim in current {
            if outcome == Outcome::Done {
                self.failed.remove(&(claim.shard, claim.offset));
            } else if matches!(outcome, Outcome::Failed(_)) && self.failed.len() < MAX_FAILED {
                self.failed.insert((claim.shard, claim.offset));
            }
            self.finish(claim, outcome);
        }
    }

    /// Leaves the waiting records to other members if one has waited for `patience`. So only the current record's
    /// claim ever needs to be extended.
    pub(super) fn on_tick(&mut self, now: Instant, patience: Duration) {
        if self
            .waiting
            .front()
            .is_some_and(|job| now >= job.claimed_at + patience)
        {
            self.streak = 0;
            self.return_waiting();
        }
    }

    /// Starts no further job.
    pub(super) fn stop(&mut self) {
        self.left = 0;
        self.return_waiting();
    }

    fn return_waiting(&mut self) {
        self.waiting_bytes = 0;
        while let Some(job) = self.waiting.pop_front() {
            self.finish(job.claim(), Outcome::Unused);
        }
    }

    fn finish(&mut self, claim: Claim, outcome: Outcome) {
        self.unsettled += 1;
        self.returning += usize::from(outcome == Outcome::Unused);
        let finished = &mut self.shard(claim.shard).finished;
        finished.push(Finished { claim, outcome });
        if finished.len() == 1 {
            self.to_settle.push(claim.shard);
        }
    }

    /// A shard for which [`Self::take_finished`] has something new.
    pub(super) fn poll_to_settle(&mut self) -> Option<u32> {
        self.to_settle.pop()
    }

    pub(super) fn take_finished(&mut self, shard: u32) -> Vec<Finished> {
        std::mem::take(&mut self.shard(shard).finished)
    }

    /// `were_valid` is false if some of the claims had ended, so that their records come again.
    pub(super) fn on_settled(&mut self, now: Instant, batch: &[Finished], were_valid: bool) {
        for &Finished { claim, outcome } in batch {
            self.unsettled -= 1;
            self.returning -= usize::from(outcome == Outcome::Unused);
            let due = match outcome {
                Outcome::Done if were_valid => None,
                Outcome::Done | Outcome::Unused => Some(now),
                Outcome::Failed(Retry::AtLeast(rest) | Retry::ByStream(rest)) => Some(now + rest),
            };
            let shard = self.shard(claim.shard);
            shard.held -= 1;
            shard.due = shard.due.max(due);
        }
    }

    pub(super) fn holds_any(&self, shard: u32) -> bool {
        self.shards.get(&shard).is_some_and(|shard| shard.held > 0)
    }

    /// When to poll the shard again for the records that have gone back since the last call.
    pub(super) fn take_due(&mut self, shard: u32) -> Option<Instant> {
        self.shard(shard).due.take()
    }

    /// Whether the worker may exit without leaving a claim behind.
    pub(super) fn is_over(&self) -> bool {
        self.left == 0 && self.reserved == 0 && self.current.is_empty() && self.unsettled == 0
    }

    pub(super) fn failures(&self) -> usize {
        self.failed.len()
    }

    fn shard(&mut self, shard: u32) -> &mut Shard {
        self.shards.entry(shard).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer_poll(claims: &mut Claims, room: usize) {
        let job = |offset| Job {
            record: Record {
                shard: 0,
                offset,
                time_us: 0,
                payload: "job".into(),
            },
            attempts: 1,
            claimed_at: Instant::now(),
        };
        claims.on_polled(room, (0..room as u64).map(job));
    }

    fn settle(claims: &mut Claims) -> Vec<Outcome> {
        let batch = claims.take_finished(0);
        claims.on_settled(Instant::now(), &batch, true);
        batch.iter().map(|finished| finished.outcome).collect()
    }

    /// Works on an endless backlog, and returns the most records that waited at once.
    fn work(claims: &mut Claims, jobs: usize, each: Duration) -> usize {
        let mut most = 0;
        for _ in 0..jobs {
            while let room @ 1.. = claims.reserve() {
                answer_poll(claims, room);
            }
            most = most.max(claims.waiting.len());
            claims.start_job().unwrap();
            claims.finish_jobs(Outcome::Done, each);
            assert_eq!(settle(claims), [Outcome::Done]);
        }
        most
    }

    #[test]
    fn the_window_follows_the_pace_of_the_sink() {
        for (each_ms, window) in [(0, 50), (10, 10), (500, 1)] {
            let each = Duration::from_millis(each_ms);
            assert_eq!(work(&mut Claims::new(50, u64::MAX), 200, each), window);
        }
    }

    #[test]
    fn nothing_is_claimed_beyond_the_count() {
        let mut claims = Claims::new(50, 77);
        work(&mut claims, 77, Duration::ZERO);
        assert!(claims.is_over() && !claims.holds_any(0));
    }

    #[test]
    fn a_poll_that_is_answered_after_a_stop_is_given_back() {
        let mut claims = Claims::new(50, u64::MAX);
        let room = claims.reserve();
        claims.stop();
        assert!(!claims.is_over());
        answer_poll(&mut claims, room);
        assert!(claims.start_job().is_none() && !claims.is_over());
        assert_eq!(settle(&mut claims), [Outcome::Unused]);
        assert!(claims.is_over());
    }
}
