//! Measures how busy a core and its disk are. The thread's CPU time would not tell, because it includes busy-polling.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use felix_uring_engine::metrics::MetricsHub;

use super::shared_cpu::SharedCpu;
use crate::quic::Pump;

/// The least time over which the percentage is taken.
const PERIOD: Duration = Duration::from_secs(1);

/// A core is busy whenever it neither sleeps nor polls in vain.
pub(super) struct CoreBusy {
    metrics: MetricsHub,
    core: usize,
    /// When the measurement began, less the time that the core had slept by then.
    origin: Instant,
    pub polled: Duration,
    /// The beginning of the current period, and the busy time until then.
    period: (Instant, Duration),
}

impl CoreBusy {
    pub(super) fn new(metrics: MetricsHub, core: usize, now: Instant, slept: Duration) -> Self {
        Self {
            metrics,
            core,
            origin: now - slept,
            polled: Duration::ZERO,
            period: (now, Duration::ZERO),
        }
    }

    pub(super) fn publish(&mut self, now: Instant, slept: Duration) {
        let busy = (now - self.origin).saturating_sub(slept + self.polled);
        let health = self.metrics.health(self.core);
        health.core_busy_us.set_total(busy.as_micros() as u64);
        let (began, before) = self.period;
        if now - began >= PERIOD {
            let share = busy.saturating_sub(before).div_duration_f64(now - began);
            health.core_busy_percent.set((100.0 * share).round() as u64);
            self.period = (now, busy);
        }
    }
}

/// Measures what a core's host and network have kept it from doing.
pub(super) struct Hindrances {
    sampled_at: Instant,
}

impl Hindrances {
    pub(super) fn new(now: Instant) -> Self {
        Self { sampled_at: now }
    }

    pub(super) fn publish(
        &mut self,
        of: &CoreBusy,
        now: Instant,
        pump: &mut Pump,
        cpu: &SharedCpu,
    ) {
        if now < self.sampled_at + Pump::NETWORK_SAMPLE_PERIOD {
            return;
        }
        let period = now - std::mem::replace(&mut self.sampled_at, now);
        let health = of.metrics.health(of.core);
        if let Some(waited) = cpu.waited() {
            health.core_cpu_wait_us.set_total(waited.as_micros() as u64);
        }
        let is_refusing = pump.is_refusing_clients(now);
        health.cores_refusing_clients.set(is_refusing.into());
        let network = pump.sample_network();
        health.link_sent_packets.add(network.sent_packets);
        health.link_lost_packets.add(network.lost_packets);
        health
            .link_rtt_us
            .set(network.longest_rtt.as_micros() as u64);
        health.udp_overflows.add(network.overflows);
        if network.is_congested() {
            health.link_congested_us.add(period.as_micros() as u64);
        }
    }
}

/// A core's disk is busy whenever a commit is in flight.
#[derive(Default)]
pub(super) struct DiskBusy {
    last_end_us: AtomicU64,
}

impl DiskBusy {
    /// The part of a commit's duration that no earlier commit has covered. Commits end in the order of their start.
    pub(super) fn on_commit(&self, end_us: u64, took_us: u64) -> u64 {
        took_us.min(end_us - self.last_end_us.swap(end_us, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_sleep_nor_polling_is_work() {
        let (metrics, now, ms) = (
            MetricsHub::with_cores(1),
            Instant::now(),
            Duration::from_millis,
        );
        let mut busy = CoreBusy::new(metrics.clone(), 0, now, ms(100));
        busy.polled = ms(200);
        for (at, slept, percent, total_us) in [(1000, 600, 30, 300_000), (3000, 800, 90, 2_100_000)]
        {
            busy.publish(now + ms(at), ms(slept));
            let health = metrics.health(0);
            assert_eq!(
                (health.core_busy_percent.get(), health.core_busy_us.get()),
                (percent, total_us)
            );
        }
    }

    #[test]
    fn overlapping_commits_count_once() {
        let disk = DiskBusy::default();
        assert_eq!(
            [500, 530, 900].map(|end| disk.on_commit(end, 100)),
            [100, 30, 100]
        );
    }
}
