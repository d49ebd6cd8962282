//! Finds out whether other threads compete for a core's CPU. Busy-polling would then take their time, and the core
//! is often waiting for one of them: a client, a follower or the disk's worker.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_millis(100);
/// The CPU is shared if the thread ran for less than this many times as long as it waited for the CPU.
const RUN_TO_WAIT: u64 = 3;

pub(super) struct SharedCpu {
    /// `None` on a kernel without scheduler statistics, where the CPU counts as the core's own.
    schedstat: Option<File>,
    /// Nanoseconds on the CPU and in its run queue, at the last reading.
    totals: [u64; 2],
    next_reading: Instant,
    is_shared: bool,
}

impl SharedCpu {
    pub(super) fn of_this_thread(now: Instant) -> Self {
        Self::new(File::open("/proc/thread-self/schedstat").ok(), now)
    }

    fn new(schedstat: Option<File>, now: Instant) -> Self {
        Self {
            schedstat,
            totals: [0; 2],
            next_reading: now,
            is_shared: false,
        }
    }

    /// Whether the CPU was shared in the last period.
    pub(super) fn is_shared(&mut self, now: Instant) -> bool {
        if now >= self.next_reading {
            self.next_reading = now + PERIOD;
            let totals = self.read().unwrap_or(self.totals);
            let [ran, waited] = [0, 1].map(|at| totals[at].saturating_sub(self.totals[at]));
            self.totals = totals;
            self.is_shared = ran / RUN_TO_WAIT < waited;
        }
        self.is_shared
    }

    /// How long the thread has waited for a CPU since it started.
    pub(super) fn waited(&self) -> Option<Duration> {
        self.read().map(|[_, waited]| Duration::from_nanos(waited))
    }

    fn read(&self) -> Option<[u64; 2]> {
        let mut line = [0; 64];
        let len = self.schedstat.as_ref()?.read_at(&mut line, 0).ok()?;
        let mut fields = std::str::from_utf8(&line[..len]).ok()?.split(' ');
        Some([fields.next()?.parse().ok()?, fields.next()?.parse().ok()?])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_is_shared_only_while_the_thread_waits_for_it() {
        let (file, mut now) = (tempfile::tempfile().unwrap(), Instant::now());
        let mut cpu = SharedCpu::new(file.try_clone().ok(), now);
        for (line, is_shared) in [
            ("0 0 0\n", false),
            ("1000 100 5\n", false),
            ("1500 2000 9\n", true),
            ("2500 2100 12\n", false),
            ("unknown\n", false),
        ] {
            file.write_all_at(line.as_bytes(), 0).unwrap();
            assert_eq!(cpu.is_shared(now), is_shared, "{line}");
            assert_eq!(cpu.is_shared(now + PERIOD / 2), is_shared, "{line}");
            now += PERIOD;
        }
        assert!(!SharedCpu::new(None, now).is_shared(now));
    }
}
