//! Keeps the cores on their CPUs while the broker runs, and reports those that the kernel does not let back.

use std::io;
use std::time::{Duration, Instant};

use felix_uring_engine::metrics::MetricsHub;
use shard_executor::topology::{PinnedThread, restore_affinity};

const PERIOD: Duration = Duration::from_secs(2);

pub(super) struct PinWatch {
    /// In the order of the cores.
    cores: Vec<PinnedThread>,
    next_check: Instant,
}

impl PinWatch {
    pub(super) fn new(cores: Vec<PinnedThread>, now: Instant) -> Self {
        Self {
            cores,
            next_check: now + PERIOD,
        }
    }

    pub(super) fn poll(&mut self, now: Instant, metrics: &MetricsHub) {
        if now >= self.next_check {
            self.next_check = now + PERIOD;
            let cpus = self.cores.iter().map(PinnedThread::cpu);
            report(cpus, &restore_affinity(&self.cores), metrics);
        }
    }
}

fn report(
    cpus: impl Iterator<Item = usize>,
    lost: &[(usize, io::Result<()>)],
    metrics: &MetricsHub,
) {
    for (core, cpu) in cpus.enumerate() {
        let health = metrics.health(core);
        let outcome = lost.iter().find(|it| it.0 == core).map(|it| &it.1);
        match outcome {
            Some(Ok(())) => {
                health.core_repins.inc();
                tracing::warn!(
                    core,
                    cpu,
                    "a core had lost its pinning, and is pinned again"
                );
            }
            Some(Err(error)) if health.cores_unpinned.get() == 0 => tracing::error!(
                core, cpu, %error,
                "a core has lost its CPU; give the CPU back to the broker's cpuset, or restart with other cores"
            ),
            Some(Err(_)) | None => {}
        }
        health
            .cores_unpinned
            .set(matches!(outcome, Some(Err(_))).into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_is_a_problem_for_as_long_as_its_cpu_is_refused() {
        let metrics = MetricsHub::with_cores(2);
        let problems_after = |lost: &[_]| {
            report(4..6, lost, &metrics);
            let status = crate::admin::BrokerStatus {
                state: "ready".into(),
                metrics: metrics.totals(),
                ..Default::default()
            };
            crate::admin::health::own_problems(&status).len()
        };
        let refused = io::Error::from_raw_os_error(libc::EINVAL);
        assert_eq!(problems_after(&[(1, Err(refused))]), 1);
        assert_eq!(problems_after(&[(1, Ok(()))]), 0);
    }
}
