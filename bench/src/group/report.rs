//! The report of the `group` command, as JSON and as text.

use serde::Serialize;

use super::args::{Phase, Workload};
use crate::meter::LatencySummary;
use crate::report::{Host, percentiles};
use crate::units::{count, micros};

const SCHEMA: &str = "felix-bench-group/1";

#[derive(Debug, Serialize)]
pub(crate) struct GroupReport {
    schema: &'static str,
    workload: Workload,
    shards: u32,
    pub replicas: u64,
    pub consistency: String,
    pub phases: Vec<PhaseResult>,
    pub host: Host,
}

#[derive(Debug, Serialize)]
pub(crate) struct PhaseResult {
    pub phase: Phase,
    /// Records whose ack was answered.
    pub finished: u64,
    pub unfinished: u64,
    /// Records that retention deleted before a worker had finished them.
    pub trimmed: u64,
    /// Deliveries of a record after its first. A failover may cause some.
    pub repeats: u64,
    /// Records that came back changed, or from another shard.
    pub corrupt: u64,
    /// Records that the server counted as handed out or due again, after the last ack.
    pub pending: u64,
    pub seconds: f64,
    pub records_per_s: f64,
    /// Of the polls that returned records.
    pub poll_us: LatencySummary,
    /// From the answer to a poll until all of its acks are answered.
    pub acks_us: LatencySummary,
    /// In the live phase it includes the publishes.
    pub server_cpu_s: f64,
    pub client_cpu_s: f64,
}

impl PhaseResult {
    /// The repeat of a finished record may be pending for a good reason.
    pub(crate) fn is_clean(&self) -> bool {
        self.unfinished == 0 && self.corrupt == 0 && (self.pending == 0 || self.repeats > 0)
    }

    fn render(&self) -> String {
        let title = match self.phase {
            Phase::Backlog => "backlog",
            Phase::Live => "live",
        };
        let (rate, seconds) = (count(self.records_per_s), micros(self.seconds * 1e6));
        let mut out = format!("\n{title:<13} {rate} records/s for {seconds}\n");
        out += &format!("  poll        {}\n", percentiles(&self.poll_us));
        out += &format!("  its acks    {}\n", percentiles(&self.acks_us));
        let each_us = |cpu_s: f64| cpu_s * 1e6 / self.finished.max(1) as f64;
        out += &format!(
            "  CPU         {:.2} us a record in the load",
            each_us(self.client_cpu_s)
        );
        if self.server_cpu_s > 0.0 {
            out += &format!(", {:.2} us in the brokers", each_us(self.server_cpu_s));
        }
        let (finished, repeats) = (self.finished, self.repeats);
        out += &format!("\n  verified    {finished} records finished, {repeats} delivered again\n");
        if self.trimmed > 0 {
            out += &format!(
                "  NOT VERIFIED  {} records: retention trimmed them before they were finished; keep more, or lower --records\n",
                self.trimmed
            );
        }
        if !self.is_clean() {
            out += &format!(
                "  FAILED      {} never finished, {} damaged, {} still pending in the broker\n",
                self.unfinished, self.corrupt, self.pending
            );
        }
        out
    }
}

impl GroupReport {
    pub(super) fn new(workload: Workload, shards: u32, phases: Vec<PhaseResult>) -> Self {
        Self {
            schema: SCHEMA,
            workload,
            shards,
            replicas: 0,
            consistency: String::new(),
            phases,
            host: Host::default(),
        }
    }

    pub(super) fn render(&self) -> String {
        let Workload {
            payload_bytes,
            workers,
            batch,
            ..
        } = self.workload;
        let mut out = format!(
            "group         workers {workers}, each poll for {batch} records of {payload_bytes} bytes\n\
             stream        shards {}",
            self.shards
        );
        if self.replicas > 0 {
            out += &format!(", replicas {}, {}", self.replicas, self.consistency);
        }
        out.push('\n');
        out.extend(self.phases.iter().map(PhaseResult::render));
        out
    }
}
