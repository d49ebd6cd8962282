//! Tests that the files level off under a writer that never lets the append queue drain.
//!
//! In each tick, the device either completes one commit or does a step of a rewrite. Rewrites take turns with commits as
//! the segment thread does.

use std::time::Duration;

use super::{SEGMENT_BYTES, Sim, SimOptions};
use crate::disk_share::{DiskShare, FOREGROUND_WEIGHT, Usage, upkeep_weight};
use crate::machine::{Append, Retention};

const SHARDS: u32 = 256;
const RECORD: [u8; 1000] = [7; 1000];
const TICK_US: u64 = 1000;
const COMMIT_BYTES: u64 = 16 << 10;

struct Load {
    /// The byte limits, which the shards take in turn.
    limits: &'static [u64],
    /// What a rewrite reads or writes in a tick. Less than `COMMIT_BYTES` stands for a thread that lacks CPU time.
    step_bytes: u64,
    disk_bytes: u64,
}

#[derive(Debug)]
struct Outcome {
    /// The largest size of the files.
    file_bytes: u64,
    /// `file_bytes` divided by the size of the commit groups that the limits keep.
    overhead: f64,
    /// The share of the ticks in which a commit completed.
    rate: f64,
    holds: u64,
}

/// The rewrite that the device works on.
struct Job {
    share: DiskShare,
    left_bytes: u64,
}

struct Run {
    sim: Sim,
    load: Load,
    next_shard: u32,
    job: Option<Job>,
    upkeep_cost: u64,
    ticks: u64,
}

impl Run {
    fn new(load: Load) -> Self {
        let mut sim = Sim::new(SimOptions {
            max_transfer_bytes: 1 << 20,
            ..SimOptions::default()
        });
        (sim.keeps_shadows, sim.machine.step_entries) = (false, 1024);
        for (shard, &bytes) in (0..SHARDS).zip(load.limits.iter().cycle()) {
            let (log, age_us, below) = (sim.log(shard), 0, u64::MAX);
            let retention = Retention {
                bytes,
                age_us,
                below,
            };
            sim.machine.set_retention(log, retention);
        }
        Self {
            sim,
            load,
            next_shard: 0,
            job: None,
            upkeep_cost: 0,
            ticks: 0,
        }
    }

    fn fill_queue(&mut self) {
        loop {
            let (log, record) = (self.sim.logs[&self.next_shard], [&RECORD[..]].into_iter());
            let now_us = self.sim.now_us;
            let Ok(_) = self
                .sim
                .machine
                .append(Append::new(log, 1, now_us, record, 0), now_us)
            else {
                return;
            };
            self.next_shard = (self.next_shard + 1) % SHARDS;
        }
    }

    /// Does a step of the pending rewrite, if it is due.
    fn rewrite(&mut self) -> bool {
        let Some(plan) = self.sim.rewriting.front() else {
            return false;
        };
        let foreground = Usage {
            total_cost: self.sim.machine.stats().committed_bytes,
            is_busy: !self.sim.pending.is_empty(),
        };
        let job = self.job.get_or_insert_with(|| Job {
            share: DiskShare::new(foreground),
            left_bytes: plan.file_bytes + 2 * plan.expected_bytes,
        });
        let now = Duration::from_micros(self.sim.now_us);
        if job.share.poll_wait(foreground, now).is_some() {
            return false;
        }
        let weight = upkeep_weight(self.sim.machine.debt_bytes(), SEGMENT_BYTES);
        job.share.set_weights(weight, FOREGROUND_WEIGHT);
        job.share.charge(self.load.step_bytes, now);
        self.upkeep_cost += self.load.step_bytes;
        job.left_bytes = job.left_bytes.saturating_sub(self.load.step_bytes);
        if job.left_bytes == 0 {
            self.job = None;
            self.sim.rewrite_next();
        }
        true
    }

    /// The device alternates between commits and rewrites when both wait for it.
    fn tick(&mut self) {
        self.ticks += 1;
        let (tick, now_us) = (self.ticks, self.ticks * TICK_US);
        self.sim.now_us = now_us;
        self.fill_queue();
        let machine = &mut self.sim.machine;
        let free_bytes = self.load.disk_bytes.saturating_sub(machine.segment_bytes());
        machine.on_space(free_bytes < 16 * SEGMENT_BYTES, free_bytes);
        machine.reclaim_with(now_us, now_us, 4096, tick.is_multiple_of(200));
        machine.share_disk(self.upkeep_cost, now_us);
        self.sim.pump();
        if self.sim.free_next().is_some() {
            self.upkeep_cost += SEGMENT_BYTES;
        }
        let has_commit = !self.sim.pending.is_empty();
        let has_rewritten = (!has_commit || tick.is_multiple_of(2)) && self.rewrite();
        if has_commit && !has_rewritten {
            self.sim.finish(0);
            self.sim.completions.clear();
        }
    }

    /// Runs until `payload_bytes` more are durable.
    fn write(&mut self, payload_bytes: u64) -> Outcome {
        let (before, first_tick) = (self.sim.machine.stats().clone(), self.ticks);
        let mut file_bytes = 0;
        while self.sim.machine.stats().payload_bytes < before.payload_bytes + payload_bytes {
            self.tick();
            file_bytes = file_bytes.max(self.sim.machine.segment_bytes());
            assert!(self.ticks < 100_000, "commits starve");
        }
        let after = self.sim.machine.stats();
        let limits = self.load.limits.iter().cycle().take(SHARDS as usize);
        let kept_bytes = limits.sum::<u64>() * after.committed_bytes / after.payload_bytes;
        Outcome {
            file_bytes,
            holds: self.sim.machine.upkeep_holds(),
            overhead: file_bytes as f64 / kept_bytes as f64,
            rate: (after.commits - before.commits) as f64 / (self.ticks - first_tick) as f64,
        }
    }
}

/// Fills the log with the highest limit, and measures while its records are replaced.
fn sustain(limits: &'static [u64], step_bytes: u64, disk_bytes: u64) -> Outcome {
    let mut run = Run::new(Load {
        limits,
        step_bytes,
        disk_bytes,
    });
    let turnover_bytes = limits.iter().max().unwrap() * u64::from(SHARDS);
    run.write(turnover_bytes);
    let outcome = run.write(turnover_bytes * 3 / 2);
    println!("{limits:?}, steps of {step_bytes}: {outcome:?}");
    outcome
}

#[test]
fn a_single_retention_costs_nothing() {
    let outcome = sustain(&[100_000], COMMIT_BYTES, u64::MAX);
    assert!(outcome.overhead <= 1.25 && outcome.rate > 0.99 && outcome.holds == 0);
}

#[test]
fn retentions_that_differ_little_need_no_rewrites() {
    let outcome = sustain(&[80_000, 100_000, 120_000], COMMIT_BYTES, u64::MAX);
    assert!(outcome.overhead <= 2.0 && outcome.rate > 0.95);
}

#[test]
fn the_files_level_off_when_the_device_cannot_do_both() {
    let outcome = sustain(&[5_000, 15_000, 130_000], COMMIT_BYTES, u64::MAX);
    assert!(outcome.overhead <= 2.0 && outcome.rate > 0.3 && outcome.holds > 0);
}

#[test]
fn publishers_are_slowed_before_the_disk_is_full() {
    let disk_bytes = 25_000_000;
    let outcome = sustain(&[5_000, 15_000, 130_000], COMMIT_BYTES / 2, disk_bytes);
    assert!(outcome.file_bytes <= disk_bytes - 2 * SEGMENT_BYTES);
}
