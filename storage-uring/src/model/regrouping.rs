//! Regrouping segments by log: when it happens, what a power cut leaves, and damage in the new files.

use super::log_state::World;
use super::reclaim::sweep;
use super::rewriting::{check_rewriting, is_rewritten, rewritten};
use super::rewritten_damage::check_damaged;
use super::{Rng, SimOptions, payload, recover};
use crate::format::piece_order::PieceOrder;
use crate::machine::ControlEvent;
use crate::name::LogId;
use crate::rewrite::RewriteFault;

const SHARDS: u32 = 12;
/// A log with one record, in the first segment.
const SPARSE: u32 = SHARDS + 1;
const DELAY_US: u64 = 1000;

/// Full segments in which tiny records and events of many logs alternate.
fn interleaved(rng: &mut Rng) -> World {
    let mut world = World::new(SimOptions::default());
    world.append(SPARSE, &[payload(&mut Rng(1), 20)]);
    for round in 0..160 {
        for shard in 0..SHARDS {
            world.append(shard, &[payload(rng, 20)]);
        }
        let shard = rng.below(SHARDS.into()) as u32;
        let tail = world.log(shard).1.newest().tail();
        match round % 8 {
            0 => world.control(shard, ControlEvent::Truncate(tail - 1)),
            4 => world.control(shard, ControlEvent::Accept(round)),
            _ => {}
        }
        match round % 3 {
            2 => world.sim.settle(),
            // Leave the commit group open for the next pass over the shards, and add a tiny record of an extra log in
            // between.
            _ => world.append(SHARDS, &[payload(rng, 1)]),
        }
    }
    world.sim.settle();
    world.collect();
    world
}

/// Runs sweeps at time `wall_us`, and carries out the rewrites that they request. Returns the number of rewrites.
fn regroup(world: &mut World, wall_us: u64) -> usize {
    let mut done = 0;
    for _ in 0..3 {
        sweep(world, wall_us);
        loop {
            world.sim.pump();
            check_rewriting(world);
            let Some(plan) = world.sim.rewriting.pop_front() else {
                break;
            };
            let (file, totals) = rewritten(&world.sim.durable, &plan).expect("is whole");
            assert_eq!(PieceOrder::of_header(&file), PieceOrder::ByLog);
            assert_ne!(file.len() as u64, plan.file_bytes);
            world.sim.durable.insert(plan.segment, file);
            let machine = &mut world.sim.machine;
            machine.on_segment_rewritten(plan.segment, &totals);
            done += 1;
        }
    }
    done
}

#[test]
fn a_sealed_segment_is_regrouped_once_and_only_after_the_delay() {
    let mut rng = Rng(90);
    let mut world = interleaved(&mut rng);
    assert_eq!(regroup(&mut world, 10 * DELAY_US), 0, "it is off at first");
    world.sim.machine.regroup_after(Some(DELAY_US));
    assert_eq!(regroup(&mut world, DELAY_US / 2), 0);
    let sealed = world.sim.machine.segment_count() - 1;
    assert!(sealed > 1);
    assert_eq!(regroup(&mut world, 2 * DELAY_US), sealed);
    world.check(&recover(world.sim.durable.clone()));
    world.restart(SimOptions::default(), &mut rng, 16, 2);
    world.sim.machine.regroup_after(Some(DELAY_US));
    assert_eq!(regroup(&mut world, 2 * DELAY_US), 0, "a start knows them");
}

fn id_of(world: &mut World, shard: u32) -> LogId {
    let log = world.log(shard).0;
    world.sim.machine.log_state(log).id
}

/// Tells the machine that the device has read all of the first segment for a reader of `log` that used `used_bytes`.
fn read_segment(world: &mut World, log: LogId, used_bytes: u64) {
    let bytes = world.sim.durable[&1].len() as u64;
    world.sim.machine.on_device_read((0, 1), bytes);
    world.sim.machine.on_read_used(log, (0, 1), used_bytes, 0);
}

#[test]
fn a_reader_of_a_small_part_neither_demands_regrouping_nor_waits_for_it() {
    let mut world = interleaved(&mut Rng(94));
    world.sim.machine.regroup_after(Some(DELAY_US));
    let [reading, later] = [SPARSE, 0].map(|shard| id_of(&mut world, shard));
    read_segment(&mut world, reading, 100);
    read_segment(&mut world, reading, 100);
    assert!(!world.sim.machine.has_read_demand());
    read_segment(&mut world, later, 100);
    assert!(!world.sim.machine.awaits_regrouping(reading, (0, 1), 0));
    assert!(world.sim.machine.awaits_regrouping(later, (0, 1), 0));
}

#[test]
fn a_young_segment_is_regrouped_only_if_its_readers_waste_the_disk() {
    let mut world = interleaved(&mut Rng(94));
    let log = id_of(&mut world, 0);
    read_segment(&mut world, log, 100);
    assert!(!world.sim.machine.has_read_demand(), "it is off at first");
    world.sim.machine.regroup_after(Some(DELAY_US));
    read_segment(&mut world, log, u32::MAX.into());
    assert_eq!(regroup(&mut world, DELAY_US / 2), 0);

    read_segment(&mut world, log, 100);
    let is_awaited =
        |world: &World, now_us| world.sim.machine.awaits_regrouping(log, (0, 1), now_us);
    assert!(is_awaited(&world, 0));
    assert!(!is_awaited(&world, 6_000_000), "readers do not wait long");
    assert_eq!(regroup(&mut world, DELAY_US / 2), 1);
    assert!(!is_awaited(&world, 0));
    read_segment(&mut world, log, 100);
    assert!(!world.sim.machine.has_read_demand(), "once is enough");
    world.check(&recover(world.sim.durable.clone()));
}

#[test]
fn a_full_disk_neither_regroups_nor_waits_for_it() {
    let mut world = interleaved(&mut Rng(91));
    world.sim.machine.regroup_after(Some(0));
    (0..3).for_each(|_| sweep(&mut world, 10));
    world.sim.pump();
    let plan = world.sim.rewriting.pop_front().expect("one is due");
    assert!(!world.sim.machine.may_give_back());
    world.sim.machine.on_no_space();
    let no_room = Some(RewriteFault::NoRoom);
    world.sim.machine.on_rewrite_failed(plan.segment, no_room);
    assert_eq!(regroup(&mut world, 10), 0);
}

#[test]
fn a_new_file_is_never_as_long_as_the_one_it_replaces() {
    let mut world = interleaved(&mut Rng(92));
    world.sim.machine.regroup_after(Some(0));
    sweep(&mut world, 10);
    world.sim.pump();
    let mut plan = world.sim.rewriting.pop_front().expect("one is due");
    let (file, _) = rewritten(&world.sim.durable, &plan).expect("is whole");
    plan.file_bytes = file.len() as u64;
    let (longer, _) = rewritten(&world.sim.durable, &plan).expect("is whole");
    assert_eq!(longer.len(), file.len() + 4096);
    world.sim.durable.insert(plan.segment, longer);
    world.check(&recover(world.sim.durable.clone()));
}

#[test]
fn damage_in_a_regrouped_segment_refuses_logs_and_serves_nothing_wrong() {
    let mut rng = Rng(93);
    let mut world = interleaved(&mut rng);
    world.sim.machine.regroup_after(Some(0));
    assert!(regroup(&mut world, 10) > 1);
    let mut refused = 0;
    for round in 0..120 {
        let mut images = world.sim.durable.clone();
        let files = images.values_mut().filter(|image| is_rewritten(image));
        let image = files.take(1 + round % 3).last().expect("some");
        let at = rng.below(image.len() as u64) as usize;
        let end = (at + 1 + rng.below(9000) as usize).min(image.len());
        match round % 4 {
            0 => image[at] ^= 1 << rng.below(8),
            1 => image[at..end].fill(0),
            2 => image[at..end].fill(0xff),
            _ => image.truncate(at),
        }
        refused += check_damaged(&world, &recover(images));
    }
    assert!(refused > 100, "{refused} refused");
}
