//! The JSON documents that the admin listener makes of the shared state.

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::{Value, json};

use super::{Readiness, SharedState, lock};
use crate::shared::ProcessUsage;
use crate::shared::lag::FollowerLag;

impl SharedState {
    /// The body of `/replication/halted`: every halted replica.
    pub fn halted_replicas(&self) -> Value {
        let mut halted = Vec::new();
        for (index, slot) in self.cores.iter().enumerate() {
            if let Some(published) = lock(slot).as_ref() {
                let replicas = &published.snapshot.replication.halted;
                halted.extend(replicas.iter().map(|one| with_core(index, one)));
            }
        }
        Value::Array(halted)
    }

    /// The object `/status` answers with.
    pub fn status(&self) -> Value {
        let (state, reasons) = match self.readiness() {
            Readiness::Ready => ("ready", Vec::new()),
            Readiness::NotReady(reasons) if self.is_starting() => ("starting", reasons),
            Readiness::NotReady(reasons) => ("not_ready", reasons),
            Readiness::Draining => ("draining", Vec::new()),
        };
        let now = Instant::now();
        let mut followers = Vec::new();
        let (mut cores, mut peers, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        for (index, slot) in self.cores.iter().enumerate() {
            failures.extend(self.stall_of(index).map(|it| with_core(index, &it)));
            let slot = lock(slot);
            let Some(published) = slot.as_ref() else {
                cores.push(json!({ "core": index, "phase": "starting" }));
                continue;
            };
            let age_ms = now.saturating_duration_since(published.at).as_millis() as u64;
            let mut core = with_core(index, &published.snapshot);
            core["age_ms"] = json!(age_ms);
            self.add_load(index, &mut core);
            cores.push(core);
            followers.extend_from_slice(&published.followers);
            for peer in &published.snapshot.peers {
                peers.push(with_core(index, peer));
            }
            for failure in &published.snapshot.failures {
                failures.push(with_core(index, failure));
            }
        }
        followers.sort_by_key(FollowerLag::rank);
        let totals = self.metrics.totals();
        json!({
            "node_id": self.info.node_id,
            "version": self.info.version,
            "commit": felix_uring_protocol::version::commit(),
            "pid": std::process::id(),
            "uptime_s": self.started.elapsed().as_secs_f64(),
            "state": state,
            "reasons": reasons,
            "log_failures": self.log_failures(),
            "client_addr": self.info.client_addr,
            "internal_addr": self.info.internal_addr,
            "data_dir": self.info.data_dir,
            "data_dirs": self.data_dirs(),
            "process": ProcessUsage::read(),
            "storage": storage_summary(&totals),
            "catalog": self.catalog_status(),
            "failures": failures,
            "followers": followers,
            "peers": peers,
            "cores": cores,
            "latency": self.latency_summary(),
            "metrics": totals,
            "config": self.info.config,
        })
    }

    /// Adds to a core's status where it runs and how busy it is.
    fn add_load(&self, index: usize, core: &mut Value) {
        if self.metrics.core(index).is_none() {
            return;
        }
        let health = self.metrics.health(index);
        let cpu = self.cpus.get().and_then(|cpus| cpus.get(index));
        if let Some(cpu) = cpu.filter(|_| health.cores_unpinned.get() == 0) {
            core["cpu"] = json!(cpu);
        }
        core["shard_count"] = json!(health.core_shards.get());
        core["busy_percent"] = json!(health.core_busy_percent.get());
        core["busy_s"] = json!(health.core_busy_us.get() as f64 / 1e6);
        core["cpu_wait_s"] = json!(health.core_cpu_wait_us.get() as f64 / 1e6);
        core["congested_s"] = json!(health.link_congested_us.get() as f64 / 1e6);
        core["storage"]["busy_s"] = json!(health.storage_busy_us.get() as f64 / 1e6);
    }

    fn latency_summary(&self) -> Value {
        let of = |(key, h): (&'static str, crate::metrics::HistogramTotals)| {
            let value = json!({
                "count": h.count(),
                "sum_us": h.sum_us,
                "p50_below_us": h.quantile_bound_us(0.5),
                "p99_below_us": h.quantile_bound_us(0.99),
                "p999_below_us": h.quantile_bound_us(0.999),
            });
            (key.to_string(), value)
        };
        Value::Object(self.metrics.histograms().into_iter().map(of).collect())
    }
}

/// The fields of `value` behind the number of the core that published it.
fn with_core<T: serde::Serialize>(core: usize, value: &T) -> Value {
    let mut object = serde_json::Map::new();
    object.insert("core".into(), json!(core));

    if let Ok(Value::Object(fields)) = serde_json::to_value(value) {
        object.extend(fields);
    }
    Value::Object(object)
}

/// The storage's counters, under the names that the load tool reports.
fn storage_summary(totals: &BTreeMap<String, u64>) -> Value {
    let of = |key: &str| totals.get(key).copied().unwrap_or(0);
    let commits = of("storage_commits");
    let mean = if commits == 0 {
        0.0
    } else {
        of("storage_group_records_sum") as f64 / commits as f64
    };
    json!({
        "fsyncs": commits,
        "records": of("storage_records"),
        "appended_bytes": of("storage_appended_bytes"),
        "payload_bytes": of("storage_payload_bytes"),
        "commit_group_records_mean": mean,
        "flush_failures": of("storage_flush_failures"),
        "failed_logs": of("storage_failed_logs"),
        "queued_bytes": of("storage_queued_bytes"),
        "free_bytes": of("storage_free_bytes"),
    })
}
