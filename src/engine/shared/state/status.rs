//! The JSON documents that the admin listener makes of the shared state.

use std::collections::BTreeMap;
use std::time::Instant;

use super::{Published, Readiness, SharedState};
use crate::shared::lag::FollowerLag;
use crate::shared::status::{
    BrokerStatus, CoreReport, CoreStatus, FollowerStatus, Latency, OfCore, StorageTotals,
};
use crate::shared::{HaltedSnapshot, ProcessUsage};

impl SharedState {
    /// The body of `/replication/halted`: every halted replica.
    pub fn halted_replicas(&self) -> Vec<OfCore<HaltedSnapshot>> {
        let mut halted = Vec::new();
        for (index, slot) in self.cores.iter().enumerate() {
            if let Some(published) = slot.lock().as_ref() {
                let replicas = &published.snapshot.replication.halted;
                halted.extend(of_core(index, replicas));
            }
        }
        halted
    }

    /// What the engine knows of `/status`.
    pub fn status(&self) -> BrokerStatus {
        let (state, reasons) = match self.readiness() {
            Readiness::Ready => ("ready", Vec::new()),
            Readiness::NotReady(reasons) if self.is_starting() => ("starting", reasons),
            Readiness::NotReady(reasons) => ("not_ready", reasons),
            Readiness::Draining => ("draining", Vec::new()),
        };
        let mut followers = Vec::new();
        let (mut cores, mut peers, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        for (index, slot) in self.cores.iter().enumerate() {
            failures.extend(of_core(index, self.stall_of(index).as_slice()));
            let slot = slot.lock();
            let phase = slot
                .as_ref()
                .map_or("starting", |published| &published.snapshot.phase);
            cores.push(CoreStatus {
                core: index,
                phase: phase.to_owned(),
                report: slot
                    .as_ref()
                    .map(|published| self.core_report(index, published)),
            });
            if let Some(published) = slot.as_ref() {
                followers.extend_from_slice(&published.followers);
                peers.extend(of_core(index, &published.snapshot.peers));
                failures.extend(of_core(index, &published.snapshot.failures));
            }
        }
        followers.sort_by_key(FollowerLag::rank);
        let metrics = self.metrics.totals();
        BrokerStatus {
            node_id: self.info.node_id.clone(),
            version: self.info.version.clone(),
            commit: felix_uring_protocol::version::commit().to_owned(),
            pid: std::process::id(),
            uptime_s: self.started.elapsed().as_secs_f64(),
            state: state.to_owned(),
            reasons,
            log_failures: self.log_failures(),
            client_addr: self.info.client_addr.clone(),
            internal_addr: self.info.internal_addr.clone(),
            data_dir: self.info.data_dir.clone(),
            data_dirs: self.data_dirs(),
            process: ProcessUsage::read(),
            storage: storage_totals(&metrics),
            catalog: self.catalog_status(),
            failures,
            followers: followers.iter().map(follower_status).collect(),
            peers,
            cores,
            latency: self.latencies(),
            metrics,
            config: self.info.config.clone(),
            ..BrokerStatus::default()
        }
    }

    /// A core's snapshot, with where it runs and how busy it is.
    fn core_report(&self, index: usize, published: &Published) -> CoreReport {
        let seconds = |micros: u64| micros as f64 / 1e6;
        let health = self.metrics.health(index);
        let mut snapshot = published.snapshot.clone();
        let cpu = self.cpus.get().and_then(|cpus| cpus.get(index));
        if let Some(cpu) = cpu.filter(|_| health.cores_unpinned.get() == 0) {
            snapshot.cpu = Some(*cpu as u32);
        }
        snapshot.storage.busy_s = seconds(health.storage_busy_us.get());
        CoreReport {
            age_ms: Instant::now()
                .saturating_duration_since(published.at)
                .as_millis() as u64,
            shard_count: health.core_shards.get(),
            busy_percent: health.core_busy_percent.get(),
            busy_s: seconds(health.core_busy_us.get()),
            cpu_wait_s: seconds(health.core_cpu_wait_us.get()),
            congested_s: seconds(health.link_congested_us.get()),
            snapshot,
        }
    }

    fn latencies(&self) -> BTreeMap<String, Latency> {
        let histograms = self.metrics.histograms().into_iter();
        histograms
            .map(|(name, histogram)| {
                let latency = Latency {
                    count: histogram.count(),
                    sum_us: histogram.sum_us,
                    p50_below_us: histogram.quantile_bound_us(0.5),
                    p99_below_us: histogram.quantile_bound_us(0.99),
                    p999_below_us: histogram.quantile_bound_us(0.999),
                };
                (name.to_owned(), latency)
            })
            .collect()
    }
}

fn of_core<T: Clone>(core: usize, items: &[T]) -> impl Iterator<Item = OfCore<T>> {
    items.iter().cloned().map(move |item| OfCore { core, item })
}

fn follower_status(follower: &FollowerLag) -> FollowerStatus {
    FollowerStatus {
        shard: format!("{:#}", follower.shard),
        node: follower.node.to_string(),
        state: follower.state,
        offset: follower.offset,
        lag_records: follower.lag_records,
    }
}

fn storage_totals(metrics: &BTreeMap<String, u64>) -> StorageTotals {
    let of = |name: &str| metrics.get(name).copied().unwrap_or(0);
    let commits = of("storage_commits");
    let mean = if commits == 0 {
        0.0
    } else {
        of("storage_group_records_sum") as f64 / commits as f64
    };
    StorageTotals {
        fsyncs: commits,
        records: of("storage_records"),
        appended_bytes: of("storage_appended_bytes"),
        payload_bytes: of("storage_payload_bytes"),
        commit_group_records_mean: mean,
        flush_failures: of("storage_flush_failures"),
        failed_logs: of("storage_failed_logs"),
        queued_bytes: of("storage_queued_bytes"),
        free_bytes: of("storage_free_bytes"),
    }
}
