//! Tells a failing command from bad records, as a circuit breaker does. No I/O.
//!
//! If the command fails for several records and succeeds for none, either they are all bad or the fault is not theirs.
//! Only a record that has not failed yet can tell which, and its first attempt makes no dead letter. So the worker goes
//! on with such records, and slows down only its retries, which are what would bury a backlog.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::claims::Job;

/// So many records must fail in a row.
const RECORDS_TO_OPEN: usize = 3;
/// Between any two jobs while the command is failing, so that the worker does not flood what the command depends on.
pub(super) const PROBE_PAUSE: Duration = Duration::from_millis(100);
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);
/// The pause before a retry is the time for which the command has been failing, divided by this.
const FAILING_PER_PAUSE: u32 = 4;
/// While the command is failing: what each attempt adds to a failed record's rest, and the longest rest.
const OPEN_RETRY_STEP: Duration = Duration::from_secs(10);
const LONGEST_OPEN_RETRY: Duration = Duration::from_secs(60);

/// What follows a failed job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Until its record comes again, unless the stream's retry delay is longer.
    pub least_rest: Duration,
    /// Until this worker claims a record that has failed before.
    pub retry_pause: Duration,
}

pub(super) struct Breaker {
    /// Zero turns the breaker off.
    longest_pause: Duration,
    has_succeeded: bool,
    /// The highest offset that this worker has run, by shard. Append times would not do: a whole batch shares one.
    newest: BTreeMap<u32, u64>,
    /// `newest` at the last success, if that was a first attempt. A record up to there that fails again is taken
    /// to be bad, since the command has worked for another. A successful retry shows that records fail without being bad.
    overtaken: BTreeMap<u32, u64>,
    /// The shard and offset of records that have failed since the last success, and are not taken to be bad.
    suspects: Vec<(u32, u64)>,
    open_since: Option<Instant>,
}

impl Breaker {
    pub(super) fn new(longest_pause: Duration) -> Self {
        Self {
            longest_pause,
            has_succeeded: false,
            newest: BTreeMap::new(),
            overtaken: BTreeMap::new(),
            suspects: Vec::new(),
            open_since: None,
        }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.has_succeeded
    }

    /// Whether the command is taken to be failing.
    pub(super) fn is_open(&self) -> bool {
        self.open_since.is_some()
    }

    pub(super) fn on_success(&mut self, job: &Job) {
        self.has_succeeded = true;
        self.note_run(job);
        if job.attempts == 1 {
            self.overtaken.clone_from(&self.newest);
        } else {
            self.overtaken.clear();
        }
        self.suspects.clear();
        self.open_since = None;
    }

    pub(super) fn on_failure(&mut self, now: Instant, job: &Job) -> Verdict {
        self.note_run(job);
        let record = (job.record.shard, job.record.offset);
        let is_evidence = !self.is_bad(job) && !self.suspects.contains(&record);
        if is_evidence && !self.is_open() && !self.longest_pause.is_zero() {
            self.suspects.push(record);
            self.open_since = (self.suspects.len() >= RECORDS_TO_OPEN).then_some(now);
        }
        let Some(since) = self.open_since else {
            return Verdict {
                least_rest: Duration::ZERO,
                retry_pause: Duration::ZERO,
            };
        };
        let pause = ((now - since) / FAILING_PER_PAUSE).max(SHORTEST_PAUSE);
        Verdict {
            least_rest: (OPEN_RETRY_STEP * job.attempts).min(LONGEST_OPEN_RETRY),
            retry_pause: pause.min(self.longest_pause),
        }
    }

    fn is_bad(&self, failed: &Job) -> bool {
        let overtaken = self.overtaken.get(&failed.record.shard);
        failed.attempts > 1 && overtaken.is_some_and(|newest| failed.record.offset <= *newest)
    }

    fn note_run(&mut self, job: &Job) {
        let newest = self.newest.entry(job.record.shard).or_default();
        *newest = job.record.offset.max(*newest);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use felix_uring_client::Record;

    const ATTEMPTS: u32 = 5;

    fn seconds(range: Range<u64>) -> Range<Duration> {
        Duration::from_secs(range.start)..Duration::from_secs(range.end)
    }

    #[derive(Clone, Copy)]
    struct Scene {
        workers: usize,
        jobs: u64,
        job_time: Duration,
        longest_pause: Duration,
    }

    const SCENE: Scene = Scene {
        workers: 1,
        jobs: 2000,
        job_time: Duration::from_millis(10),
        longest_pause: Duration::from_secs(30),
    };

    struct Member {
        id: usize,
        breaker: Breaker,
        free_at: Instant,
        retries_at: Option<Instant>,
    }

    struct Unfinished {
        offset: u64,
        due: Instant,
        failures: u32,
    }

    #[derive(Debug, Default)]
    struct Report {
        dead: Vec<u64>,
        last_success: Duration,
        took: Duration,
    }

    impl Member {
        /// The index of the record that a broker gives to this member's poll or probe.
        fn claim(&self, records: &[Unfinished], now: Instant) -> Option<usize> {
            let mut due = (0..records.len()).filter(|index| records[*index].due <= now);
            let Some(retries_at) = self.retries_at else {
                return due.next();
            };
            let least_failed = due.min_by_key(|index| records[*index].failures);
            least_failed.filter(|index| records[*index].failures == 0 || now >= retries_at)
        }
    }

    impl Scene {
        /// Runs the group to its end. `succeeds` gets the worker, the offset and the time so far.
        fn run(self, succeeds: impl Fn(usize, u64, Duration) -> bool) -> Report {
            let start = Instant::now();
            let mut crew = Vec::from_iter((0..self.workers).map(|id| Member {
                id,
                breaker: Breaker::new(self.longest_pause),
                free_at: start,
                retries_at: None,
            }));
            let mut records = Vec::from_iter((0..self.jobs).map(|offset| Unfinished {
                offset,
                due: start,
                failures: 0,
            }));
            let mut report = Report::default();
            while !records.is_empty() {
                let member = crew.iter_mut().min_by_key(|member| member.free_at).unwrap();
                let Some(index) = member.claim(&records, member.free_at) else {
                    member.free_at += SHORTEST_PAUSE;
                    continue;
                };
                let now = member.free_at + self.job_time;
                member.free_at = now;
                report.took = now - start;
                let record = &mut records[index];
                let job = Job {
                    record: Record {
                        shard: 0,
                        offset: record.offset,
                        time_us: record.offset,
                        payload: "job".into(),
                    },
                    attempts: record.failures + 1,
                    claimed_at: now,
                };
                if succeeds(member.id, record.offset, report.took) {
                    member.breaker.on_success(&job);
                    member.retries_at = None;
                    report.last_success = report.took;
                    records.remove(index);
                    continue;
                }
                let verdict = member.breaker.on_failure(now, &job);
                member.retries_at = Some(now + verdict.retry_pause);
                if member.breaker.is_open() {
                    member.free_at += PROBE_PAUSE;
                }
                let stream_delay = Duration::from_secs(record.failures.into());
                record.due = now + verdict.least_rest.max(stream_delay);
                record.failures += 1;
                if record.failures == ATTEMPTS {
                    report.dead.push(records.remove(index).offset);
                }
            }
            report.dead.sort_unstable();
            report
        }
    }

    #[test]
    fn a_minute_in_which_every_job_fails_buries_none() {
        let succeeds = |_, _, time| !seconds(1..61).contains(&time);
        for workers in [1, 8] {
            let report = Scene { workers, ..SCENE }.run(succeeds);
            assert!(report.dead.is_empty(), "{workers} workers: {report:?}");
            assert!(report.took < Duration::from_secs(125), "{report:?}");
        }
        let without_breaker = Scene {
            workers: 8,
            longest_pause: Duration::ZERO,
            ..SCENE
        };
        assert!(without_breaker.run(succeeds).dead.len() > 1000);
    }

    #[test]
    fn an_hour_in_which_every_job_fails_buries_none() {
        let scene = Scene { jobs: 200, ..SCENE };
        let report = scene.run(|_, _, time| !seconds(1..3601).contains(&time));
        assert!(report.dead.is_empty(), "{report:?}");
    }

    #[test]
    fn an_outage_that_returns_while_the_backlog_is_retried_buries_none() {
        let scene = Scene {
            jobs: 200,
            job_time: Duration::from_secs(1),
            ..SCENE
        };
        let report = scene.run(|_, _, time| {
            !seconds(2..300).contains(&time) && !seconds(360..1200).contains(&time)
        });
        assert!(report.dead.is_empty(), "{report:?}");
    }

    /// Other members have made the first attempts, so this one meets the outage only in retries.
    #[test]
    fn a_success_says_nothing_of_records_that_only_share_or_precede_its_time() {
        let now = Instant::now();
        let job = |shard, offset, time_us, attempts| Job {
            record: Record {
                shard,
                offset,
                time_us,
                payload: "job".into(),
            },
            attempts,
            claimed_at: now,
        };
        for (shard, time_us) in [(0, 7), (1, 1)] {
            let mut breaker = Breaker::new(SCENE.longest_pause);
            breaker.on_success(&job(0, 0, 7, 1));
            for offset in 1..=3 {
                breaker.on_failure(now, &job(shard, offset, time_us, 2));
            }
            assert!(breaker.is_open(), "shard {shard}");
        }
    }

    #[test]
    fn a_broken_worker_buries_nothing() {
        let scene = Scene {
            workers: 3,
            ..SCENE
        };
        let report = scene.run(|worker, _, _| worker > 0);
        assert!(report.dead.is_empty(), "{report:?}");
    }

    #[test]
    fn scattered_bad_records_become_dead_letters_without_delay() {
        let scene = Scene {
            workers: 2,
            jobs: 100,
            ..SCENE
        };
        let report = scene.run(|_, offset, _| offset % 10 != 3);
        assert_eq!(report.dead.len(), 10);
        assert!(report.took < Duration::from_secs(8), "{report:?}");
    }

    #[test]
    fn a_run_of_bad_records_holds_up_no_good_ones() {
        const BAD: u64 = 100;
        for (workers, good, job_ms) in [(1, 1000, 10), (1, 1000, 200), (8, 1000, 10), (1, 1, 200)] {
            let scene = Scene {
                workers,
                jobs: good,
                job_time: Duration::from_millis(job_ms),
                ..SCENE
            };
            let deadline = scene.run(|_, _, _| true).took + Duration::from_secs(120);
            let jobs = BAD + good;
            let report = Scene { jobs, ..scene }.run(|_, offset, _| offset >= BAD);
            assert_eq!(report.dead, Vec::from_iter(0..BAD));
            assert!(report.last_success <= deadline, "{report:?}");
            assert!(report.took <= deadline, "{report:?}");
        }
    }

    #[test]
    fn bad_records_without_a_good_one_after_them_become_dead_letters_too() {
        let report = Scene { jobs: 30, ..SCENE }.run(|_, offset, _| offset < 20);
        assert_eq!(report.dead, Vec::from_iter(20..30));
    }
}
