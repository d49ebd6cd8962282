//! Tests what a rewrite adds to the latency of appends, in virtual time.
//!
//! The pacing, the weights and the sizes of steps, commits and segments are the product's. The device is a model that does
//! one operation at a time, in the order of arrival.

use std::collections::VecDeque;
use std::time::Duration;

use super::Rng;
use crate::config::StorageConfig;
use crate::disk_share::{upkeep_weight, DiskShare, Usage, FOREGROUND_WEIGHT, OPERATION_BYTES};
use crate::fair_queue::LATENCY_GOAL;
use crate::rewrite::STEP_BYTES;

const APPEND_BYTES: u64 = 16 << 10;
/// The appends of a run without a rewrite.
const APPENDS: usize = 10_000;

#[derive(Debug, Clone, Copy)]
struct Device {
    bytes_per_us: u64,
    flush_us: u64,
}

struct Commit {
    ends_us: u64,
    /// When each of its appends was due.
    appends: Vec<u64>,
}

struct Rewrite {
    share: DiskShare,
    left_bytes: u64,
    /// When the segment thread's step or wait ends.
    wakes_us: u64,
}

struct Run {
    config: StorageConfig,
    device: Device,
    /// The mean time between two appends.
    gap_us: u64,
    rng: Rng,
    now_us: u64,
    next_append_us: u64,
    /// When the device has done all that it was given.
    idle_us: u64,
    queued: VecDeque<u64>,
    commits: VecDeque<Commit>,
    foreground_cost: u64,
    rewrite: Option<Rewrite>,
    latencies_us: Vec<u64>,
}

impl Run {
    fn new(device: Device, gap_us: u64) -> Self {
        Self {
            config: StorageConfig::new("", 0, 1),
            device,
            gap_us,
            rng: Rng(1),
            now_us: 0,
            next_append_us: 0,
            idle_us: 0,
            queued: VecDeque::new(),
            commits: VecDeque::new(),
            foreground_cost: 0,
            rewrite: None,
            latencies_us: Vec::new(),
        }
    }

    fn foreground(&self) -> Usage {
        Usage {
            total_cost: self.foreground_cost,
            is_busy: !self.commits.is_empty(),
        }
    }

    /// Gives the device an operation, and returns when that ends.
    fn submit(&mut self, bytes: u64, flush_us: u64) -> u64 {
        self.idle_us = self.idle_us.max(self.now_us) + bytes / self.device.bytes_per_us + flush_us;
        self.idle_us
    }

    fn run_core(&mut self) {
        while self.next_append_us <= self.now_us {
            self.queued.push_back(self.next_append_us);
            self.next_append_us += self.rng.below(2 * self.gap_us + 1);
        }
        let ended = self
            .commits
            .partition_point(|commit| commit.ends_us <= self.now_us);
        for commit in self.commits.drain(..ended) {
            self.foreground_cost += commit.appends.len() as u64 * APPEND_BYTES + OPERATION_BYTES;
            let latencies_us = commit.appends.iter().map(|due_us| commit.ends_us - due_us);
            self.latencies_us.extend(latencies_us);
        }
        while !self.queued.is_empty() && self.commits.len() < self.config.commits_in_flight {
            let max_appends = self.config.commit_max_bytes / APPEND_BYTES as usize;
            let count = self.queued.len().min(max_appends);
            let ends_us = self.submit(count as u64 * APPEND_BYTES, self.device.flush_us);
            let appends = self.queued.drain(..count).collect();
            self.commits.push_back(Commit { ends_us, appends });
        }
    }

    fn run_segment_thread(&mut self) {
        let woken = self
            .rewrite
            .take_if(|rewrite| rewrite.wakes_us <= self.now_us);
        let Some(mut rewrite) = woken.filter(|rewrite| rewrite.left_bytes > 0) else {
            return;
        };
        let now = Duration::from_micros(self.now_us);
        if let Some(wait) = rewrite.share.poll_wait(self.foreground(), now) {
            rewrite.wakes_us = self.now_us + wait.as_micros() as u64;
        } else {
            let bytes = rewrite.left_bytes.min(STEP_BYTES as u64);
            rewrite.wakes_us = self.submit(bytes, 0);
            rewrite.share.charge(bytes, now);
            rewrite.left_bytes -= bytes;
        }
        self.rewrite = Some(rewrite);
    }

    /// Returns the p99 of the appends that became durable meanwhile.
    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> u64 {
        self.latencies_us.clear();
        while !is_done(self) {
            let commit = self.commits.front().map(|commit| commit.ends_us);
            let rewrite = self.rewrite.as_ref().map(|rewrite| rewrite.wakes_us);
            self.now_us = commit
                .into_iter()
                .chain(rewrite)
                .fold(self.next_append_us, u64::min);
            self.run_core();
            self.run_segment_thread();
            assert!(self.now_us < 60_000_000, "the work is never done");
        }
        self.latencies_us.sort_unstable();
        self.latencies_us[self.latencies_us.len() * 99 / 100]
    }

    fn p99_alone_us(&mut self) -> u64 {
        self.run_until(|run| run.latencies_us.len() >= APPENDS)
    }

    /// The rewrite reads a segment, writes half of it, and reads that back.
    fn p99_beside_rewrite_us(&mut self, owed_segments: u64) -> u64 {
        let segment_bytes = self.config.segment_bytes;
        let mut share = DiskShare::new(self.foreground());
        let weight = upkeep_weight(owed_segments * segment_bytes, segment_bytes);
        share.set_weights(weight, FOREGROUND_WEIGHT);
        self.rewrite = Some(Rewrite {
            share,
            left_bytes: 2 * segment_bytes,
            wakes_us: self.now_us,
        });
        self.run_until(|run| run.rewrite.is_none())
    }
}

/// Offers 0.6 of the device's capacity in an open loop. Returns the p99 without a rewrite, and during one.
fn p99s_us(device: Device, owed_segments: u64) -> (u64, u64) {
    let mut flood = Run::new(device, 1);
    flood.p99_alone_us();
    let gap_us = flood.now_us * 10 / 6 / flood.latencies_us.len() as u64;
    let mut run = Run::new(device, gap_us);
    let usual_us = run.p99_alone_us();
    let during_us = run.p99_beside_rewrite_us(owed_segments);
    println!("{device:?}, {owed_segments} segments owed: from {usual_us} to {during_us} us");
    (usual_us, during_us)
}

#[test]
fn a_rewrite_of_any_weight_keeps_the_p99_within_three_times() {
    for (bytes_per_us, flush_us) in [(125, 1000), (700, 200), (2000, 1000)] {
        let device = Device {
            bytes_per_us,
            flush_us,
        };
        for owed_segments in [0, 1, 2, 4] {
            let (usual_us, during_us) = p99s_us(device, owed_segments);
            assert!(during_us <= 3 * usual_us);
        }
    }
}

/// Here one step takes as long as several commits, so three times hold only while no space is owed.
#[test]
fn with_fast_flushes_an_urgent_rewrite_adds_less_than_the_latency_goal() {
    let device = Device {
        bytes_per_us: 2000,
        flush_us: 20,
    };
    let (usual_us, during_us) = p99s_us(device, 0);
    assert!(during_us <= 3 * usual_us);
    let (usual_us, during_us) = p99s_us(device, 4);
    assert!(Duration::from_micros(during_us - usual_us) < LATENCY_GOAL);
}
