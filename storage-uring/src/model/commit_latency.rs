//! Tests what a rewrite adds to the latency of appends, in virtual time.
//!
//! The pacing, the weights and the sizes of steps, transfers, commits and segments are the product's. The device is a model that does
//! one operation at a time, in the order of arrival.

use std::collections::VecDeque;
use std::time::Duration;

use super::Rng;
use crate::config::StorageConfig;
use crate::disk_share::{
    Commits, DiskShare, FOREGROUND_WEIGHT, MAX_TRANSFER_BYTES, OPERATION_BYTES, Usage,
    upkeep_weight,
};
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
    /// What is left of the current step.
    step_bytes: u64,
    transfer_bytes: u64,
    /// When the segment thread's transfer or wait ends.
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
    /// The commits since the last rewrite began.
    recent: Commits,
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
            recent: Commits::default(),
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
            self.recent.count += 1;
            self.recent.bytes += count as u64 * APPEND_BYTES;
            self.recent.time_us += ends_us - self.now_us;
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
        if rewrite.step_bytes == 0 {
            match rewrite.share.poll_wait(self.foreground(), now) {
                Some(wait) => rewrite.wakes_us = self.now_us + wait.as_micros() as u64,
                None => rewrite.step_bytes = rewrite.left_bytes.min(STEP_BYTES as u64),
            }
        }
        let bytes = rewrite.step_bytes.min(rewrite.transfer_bytes);
        if bytes > 0 {
            rewrite.wakes_us = self.submit(bytes, 0);
            rewrite.share.charge(bytes, now);
            rewrite.step_bytes -= bytes;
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
            assert!(self.now_us < 600_000_000, "the work is never done");
        }
        self.latencies_us.sort_unstable();
        self.latencies_us[self.latencies_us.len() * 99 / 100]
    }

    fn p99_alone_us(&mut self) -> u64 {
        self.run_until(|run| run.latencies_us.len() >= APPENDS)
    }

    /// The rewrite reads a segment, writes half of it, and reads that back.
    fn p99_beside_rewrite_us(&mut self, owed_segments: u64, transfer_bytes: usize) -> u64 {
        self.recent = Commits::default();
        let segment_bytes = self.config.segment_bytes;
        let mut share = DiskShare::new(self.foreground());
        let weight = upkeep_weight(owed_segments * segment_bytes, segment_bytes);
        share.set_weights(weight, FOREGROUND_WEIGHT);
        self.rewrite = Some(Rewrite {
            share,
            left_bytes: 2 * segment_bytes,
            step_bytes: 0,
            transfer_bytes: transfer_bytes as u64,
            wakes_us: self.now_us,
        });
        self.run_until(|run| run.rewrite.is_none())
    }
}

/// From a network volume to an NVMe drive whose cache needs no flush.
fn devices() -> [Device; 9] {
    let speeds = [
        (125, 1000),
        (700, 200),
        (2000, 1000),
        (500, 100),
        (500, 20),
        (1000, 20),
        (2000, 20),
        (2000, 100),
        (6000, 20),
    ];
    speeds.map(|(bytes_per_us, flush_us)| Device {
        bytes_per_us,
        flush_us,
    })
}

/// Offers 0.6 of the device's capacity in an open loop.
fn under_load(device: Device) -> Run {
    let mut flood = Run::new(device, 1);
    flood.p99_alone_us();
    Run::new(
        device,
        flood.now_us * 10 / 6 / flood.latencies_us.len() as u64,
    )
}

#[test]
fn a_rewrite_of_any_weight_keeps_the_p99_within_three_times() {
    for device in devices() {
        let mut run = under_load(device);
        let usual_us = run.p99_alone_us();
        // A rewrite makes commits larger, and so the transfers of the next one.
        for owed_segments in [0, 1, 2, 4, 4, 4] {
            let during_us = run.p99_beside_rewrite_us(owed_segments, run.recent.transfer_bytes());
            println!(
                "{device:?}, {owed_segments} segments owed: from {usual_us} to {during_us} us"
            );
            assert!(during_us <= 3 * usual_us);
        }
    }
}

#[test]
fn short_transfers_leave_urgent_rewrites_over_half_of_their_speed() {
    for device in devices() {
        let time_us = |transfer_bytes: fn(Commits) -> usize| {
            let mut run = under_load(device);
            run.p99_alone_us();
            let start_us = run.now_us;
            for _ in 0..4 {
                run.p99_beside_rewrite_us(4, transfer_bytes(run.recent));
            }
            run.now_us - start_us
        };
        let short_us = time_us(Commits::transfer_bytes);
        let long_us = time_us(|_| MAX_TRANSFER_BYTES);
        println!("{device:?}: {short_us} us instead of {long_us}");
        assert!(short_us < 2 * long_us);
    }
}
