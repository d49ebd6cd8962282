//! Tells a failing command from bad records, as a circuit breaker does. No I/O.
//!
//! If the command fails for several records and succeeds for none, the fault is probably not theirs. The worker then
//! pauses between jobs and lets each failed record rest for long, so that few attempts are used up until the fault ends.

use std::time::{Duration, Instant};

use super::claims::Claim;

/// So many records must fail in a row.
const RECORDS_TO_OPEN: usize = 3;
/// For so long after a success, the failure of a record that has failed before is taken for its own fault.
const TRUST: Duration = Duration::from_secs(10);
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);
/// The pause is the time for which the command has been failing, divided by this.
const FAILING_PER_PAUSE: u32 = 4;
/// What each attempt adds to a failed record's rest, and the longest rest.
const RETRY_STEP: Duration = Duration::from_secs(1);
const LONGEST_RETRY: Duration = Duration::from_secs(30);
/// The same while the command is failing.
const OPEN_RETRY_STEP: Duration = Duration::from_secs(10);
const LONGEST_OPEN_RETRY: Duration = Duration::from_secs(60);

/// What follows a failed job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Until its record comes again.
    pub retry_after: Duration,
    /// Until this worker claims another.
    pub pause: Duration,
}

pub(super) struct Breaker {
    /// Zero turns the breaker off.
    longest_pause: Duration,
    succeeded_at: Option<Instant>,
    /// The shard and offset of records that have failed since then.
    suspects: Vec<(u32, u64)>,
    open_since: Option<Instant>,
}

impl Breaker {
    pub(super) fn new(longest_pause: Duration) -> Self {
        Self {
            longest_pause,
            succeeded_at: None,
            suspects: Vec::new(),
            open_since: None,
        }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.succeeded_at.is_some()
    }

    /// Whether the command is taken to be failing.
    pub(super) fn is_open(&self) -> bool {
        self.open_since.is_some()
    }

    pub(super) fn on_success(&mut self, now: Instant) {
        self.succeeded_at = Some(now);
        self.suspects.clear();
        self.open_since = None;
    }

    pub(super) fn on_failure(&mut self, now: Instant, claim: Claim) -> Verdict {
        let record = (claim.shard, claim.offset);
        let is_trusted = self.succeeded_at.is_some_and(|at| now < at + TRUST);
        let is_evidence = (claim.attempts == 1 || !is_trusted) && !self.suspects.contains(&record);
        if is_evidence && !self.is_open() && !self.longest_pause.is_zero() {
            self.suspects.push(record);
            self.open_since = (self.suspects.len() >= RECORDS_TO_OPEN).then_some(now);
        }
        let Some(since) = self.open_since else {
            return Verdict {
                retry_after: (RETRY_STEP * claim.attempts.saturating_sub(1)).min(LONGEST_RETRY),
                pause: Duration::ZERO,
            };
        };
        let pause = ((now - since) / FAILING_PER_PAUSE).max(SHORTEST_PAUSE);
        Verdict {
            retry_after: (OPEN_RETRY_STEP * claim.attempts).min(LONGEST_OPEN_RETRY),
            pause: pause.min(self.longest_pause),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST_PAUSE: Duration = Duration::from_secs(30);
    const JOB_TIME: Duration = Duration::from_millis(10);
    const ATTEMPTS: u32 = 5;

    /// Runs a group of `jobs` to its end, as a broker would. `succeeds` gets the worker, the offset and the time so far.
    /// Returns the dead letters, and the time that it took.
    fn run(
        workers: usize,
        jobs: u64,
        longest_pause: Duration,
        succeeds: impl Fn(usize, u64, Duration) -> bool,
    ) -> (Vec<u64>, Duration) {
        let start = Instant::now();
        let mut crew = Vec::from_iter((0..workers).map(|_| (start, Breaker::new(longest_pause))));
        // When each record is due, and its attempts.
        let mut open: Vec<_> = (0..jobs).map(|offset| (offset, start, 0)).collect();
        let (mut dead, mut now) = (Vec::new(), start);
        while !open.is_empty() {
            let next = crew.iter_mut().enumerate().min_by_key(|(_, it)| it.0);
            let (worker, (free_at, breaker)) = next.unwrap();
            now = *free_at;
            *free_at += JOB_TIME;
            let Some(at) = open.iter().position(|(_, due, _)| *due <= now) else {
                continue;
            };
            let (offset, due, attempts) = &mut open[at];
            *attempts += 1;
            if succeeds(worker, *offset, now - start) {
                breaker.on_success(now);
                open.remove(at);
                continue;
            }
            let claim = Claim {
                shard: 0,
                offset: *offset,
                attempts: *attempts,
            };
            let verdict = breaker.on_failure(now, claim);
            *free_at += verdict.pause;
            *due = now + JOB_TIME + verdict.retry_after;
            if *attempts == ATTEMPTS {
                dead.push(open.remove(at).0);
            }
        }
        (dead, now - start)
    }

    #[test]
    fn a_minute_in_which_every_job_fails_buries_none() {
        let outage = Duration::from_secs(1)..Duration::from_secs(61);
        let succeeds = |_, _, time| !outage.contains(&time);
        for workers in [1, 8] {
            let (dead, took) = run(workers, 2000, LONGEST_PAUSE, succeeds);
            assert!(dead.is_empty(), "{workers} workers: {dead:?}");
            assert!(took < Duration::from_secs(125), "{took:?}");
        }
        assert!(run(8, 2000, Duration::ZERO, succeeds).0.len() > 1000);
    }

    #[test]
    fn a_broken_worker_buries_nothing() {
        let (dead, _) = run(3, 2000, LONGEST_PAUSE, |worker, _, _| worker > 0);
        assert!(dead.is_empty(), "{dead:?}");
    }

    #[test]
    fn scattered_bad_records_become_dead_letters_without_delay() {
        let (dead, took) = run(2, 100, LONGEST_PAUSE, |_, offset, _| offset % 10 != 3);
        assert_eq!(dead.len(), 10);
        assert!(took < Duration::from_secs(8), "{took:?}");
    }

    #[test]
    fn a_run_of_bad_records_becomes_dead_letters_too() {
        let (mut dead, _) = run(1, 30, LONGEST_PAUSE, |_, offset, _| offset < 20);
        dead.sort_unstable();
        assert_eq!(dead, Vec::from_iter(20..30));
    }
}
