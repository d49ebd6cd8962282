//! Power cuts after every step of a *script* (a fixed series of appends and events), varying which sectors of the
//! writes in flight reach the disk. What is recovered must include all that was acknowledged, and nothing that was not
//! submitted.
//!
//! `FELIX_POWER_CUTS=100000` sets how many random choices of sectors are tried, at least.

use super::{Rng, SimOptions, count, payload};
use crate::sim::plain::Op;
use crate::sim::reuse::NewFiles;
use crate::sim::rig::{LEADERS, Rig};

/// Payload lengths on both sides of a sector (512 bytes), a block (4096) and the largest single write to the simulated
/// disk (8192).
const LENGTHS: [usize; 10] = [0, 1, 100, 511, 513, 3000, 4096, 9000, 12_000, 40];

/// Counts of the power cuts that were checked.
#[derive(Default)]
struct Cuts {
    boundaries: u64,
    states: u64,
    samples: u64,
    segments: u64,
    rewritten: u64,
}

/// Checks recovery from a power cut now, varying which writes in flight reach the disk: none, all, only one, all but
/// one, and `samples` random sets of their sectors.
fn cut_everywhere(rig: &Rig, rng: &mut Rng, samples: u64, cuts: &mut Cuts) {
    let mut check =
        |rig: &Rig, rng: &mut Rng, survives: &mut dyn FnMut(usize, usize, &mut Rng) -> bool| {
            let images = {
                let mut chosen = Rng(rng.next_u64());
                rig.sim
                    .cut_power(|at, sector| survives(at, sector, &mut chosen))
            };
            cuts.states += 1;
            rig.check_cut(images, rng)
        };
    check(rig, rng, &mut |_, _, _| false);
    check(rig, rng, &mut |_, _, _| true);
    for alone in 0..rig.sim.pending.len() {
        check(rig, rng, &mut |at, _, _| at == alone);
        check(rig, rng, &mut |at, _, _| at != alone);
        // The write stores only its first sector, or loses only that sector: a header without its body, and the
        // reverse.
        check(rig, rng, &mut |at, sector, _| at == alone && sector == 0);
        check(rig, rng, &mut |at, sector, _| at != alone || sector != 0);
    }
    if rig.sim.pending.is_empty() {
        return;
    }
    for sample in 0..samples {
        let keep = [1, 2, 4, 8, 15][sample as usize % 5];
        // Every other sample is of a device whose sectors have 4096 bytes.
        let together = [1, 8][sample as usize % 2];
        let mut is_kept = false;
        let recovered = check(rig, rng, &mut |_, sector, chosen| {
            if sector % together == 0 {
                is_kept = chosen.below(16) < keep;
            }
            is_kept
        });
        if sample % 8 == 0 {
            go_on(rig, recovered, rng);
        }
    }
    cuts.samples += samples;
    cuts.boundaries += 1;
}

/// Restarts from `recovered`, appends, and cuts the power again: the torn tail that the first recovery removed must not
/// come back.
fn go_on(rig: &Rig, recovered: super::Recovered, rng: &mut Rng) {
    let mut next = rig.next_run(recovered);
    for shard in 0..3 {
        next.append(shard, &[b"after".to_vec()]);
    }
    next.sim.pump();
    let images = next.sim.cut_power(|_, _| rng.below(2) == 0);
    next.check_cut(images, rng);
    next.restart(rng);
}

/// Trims the logs, runs a sweep and the segment rewrites that it requests, and then checks power cuts without waiting
/// for writes in flight.
fn rewrite(rig: &mut Rig, rng: &mut Rng, cuts: &mut Cuts) {
    for shard in 0..3 {
        let log = &rig.logs.entry(shard).or_default().submitted;
        let (base, tail) = (log.base, log.tail());
        // Each log keeps a different share of its records.
        let kept = (tail - base) / (8 >> shard);
        rig.control(shard, Op::Base(tail - kept));
    }
    rig.settle();
    rig.sim.machine.reclaim(0, rig.sim.now_us, usize::MAX);
    rig.sim.pump();
    cuts.rewritten += rig.sim.rewrite_waiting();
    cut_everywhere(rig, rng, 1, cuts);
}

/// Runs one step of the script on one of three logs: usually an append, otherwise an event that `step` selects.
fn scripted(rig: &mut Rig, rng: &mut Rng, step: u64) {
    let shard = rng.below(3) as u32;
    let log = &rig.logs.entry(shard).or_default().submitted;
    let (base, tail, accepted) = (log.base, log.tail(), log.accepted);
    let held = tail - base;
    match step % 16 {
        5 => rig.control(shard, Op::Truncate(tail - held.min(1 + rng.below(3)))),
        9 => rig.control(shard, Op::Base(base + held / 2)),
        7 => rig.control(shard, Op::Accept(accepted + step % 2)),
        11 => rig.control(shard, Op::Begin(accepted + 1, LEADERS[step as usize % 3])),
        13 if step.is_multiple_of(3) => rig.control(shard, Op::Place(tail + 10)),
        _ => {
            let batch: Vec<_> = (0..1 + rng.below(3))
                .map(|_| {
                    let len = LENGTHS[rng.below(LENGTHS.len() as u64) as usize];
                    payload(rng, len)
                })
                .collect();
            rig.append(shard, &batch);
        }
    }
}

fn run(options: SimOptions, seed: u64, steps: u64, samples: u64) -> Cuts {
    let mut rng = Rng(seed);
    let mut rig = Rig::new(options);
    // Five is prime to the number of configurations, so that each of them meets both kinds of files.
    if seed % 5 >= 2 {
        rig.sim.new_files = NewFiles::Reused;
    }
    let mut cuts = Cuts::default();
    let mut step = 0;
    while step < steps {
        if rng.below(5) < 2 {
            scripted(&mut rig, &mut rng, step);
            step += 1;
            if step % 8 == 0 {
                rewrite(&mut rig, &mut rng, &mut cuts);
            }
            continue;
        }
        if rng.below(3) == 0 {
            rig.sim.pump();
        } else {
            let finishable = rig.sim.finishable();
            if finishable.is_empty() {
                continue;
            }
            rig.finish(finishable[rng.below(finishable.len() as u64) as usize]);
        }
        cut_everywhere(&rig, &mut rng, samples, &mut cuts);
    }
    cuts.segments = rig.sim.next_segment;
    cuts
}

/// Runs the script with O_DSYNC and with fdatasync, and with one to four commit groups in flight.
#[test]
fn a_power_cut_after_any_step_keeps_acknowledged_records() {
    let wanted = count("FELIX_POWER_CUTS", 200);
    let ways = [
        (false, 2),
        (true, 2),
        (false, 4),
        (true, 4),
        (false, 1),
        (true, 1),
    ];
    // With `FELIX_POWER_CUTS` above 1000, use more configurations, more steps and more samples per step.
    let (ways, steps, samples) = match wanted > 1000 {
        true => (&ways[..], 64, 40),
        false => (&ways[..3], 24, 2),
    };
    let started = std::time::Instant::now();
    let mut all = Cuts::default();
    let mut seed = 1;
    while all.samples < wanted {
        for (flush, commits_in_flight) in ways {
            let options = SimOptions {
                flush: *flush,
                commits_in_flight: *commits_in_flight,
                ..SimOptions::default()
            };
            let cuts = run(options, seed, steps, samples);
            all.boundaries += cuts.boundaries;
            all.states += cuts.states;
            all.samples += cuts.samples;
            all.segments += cuts.segments;
            all.rewritten += cuts.rewritten;
            seed += 1;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    println!(
        "{} boundaries with writes in flight, {} states, of them {} sampled survivor sets, {} segments rewritten, in {seconds:.1} s",
        all.boundaries, all.states, all.samples, all.rewritten
    );
    assert!(all.rewritten > 0, "segments are rewritten between");
    assert!(all.boundaries > 50 && all.states > all.samples);
    assert!(all.segments > 4 * (seed - 1), "the script rolls segments");
}
