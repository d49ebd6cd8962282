//! The counters of a `quorum` cache outlive their leader, with a catalog file (I49).

use super::script::{CACHE, Setup};
use crate::core::CoreInput;
use crate::disk::SimLog::{Cache, Counters};
use crate::operator::Replacement;
use crate::world::World;

scenarios! {
    an_addition_waits_for_a_majority: Setup::quorum(3),
    an_addition_needs_only_a_majority: Setup::quorum(3),
    values_do_not_overtake_counters: Setup::quorum(3),
    counters_do_not_commit_before_earlier_values: Setup::quorum(3),
    a_leader_that_lacks_counters_stays_closed: Setup::quorum(3),
    a_cache_with_idle_counters_moves_there_and_back: Setup { replicas: 2, ..Setup::quorum(3) },
}

/// The places of the two writes among the extra requests of a cache.
const PUT: usize = 0;
const ADD: usize = 1;

fn write(world: &mut World, which: usize) {
    let request = world.extra_requests(CACHE).remove(which);
    world.input(world.leader(CACHE), CoreInput::Request(request));
    world.pass(100);
}

/// The checker compares the next leader with what was acknowledged.
fn replace_leader(world: &mut World) {
    world.kill(0);
    world.stop_tampering();
    let replacement = Replacement {
        shard: CACHE,
        old: 0,
    };
    world.promote(replacement, Some(&[1, 2]));
    assert_ne!(world.leader(CACHE), 0);
    world.until(|world| world.leads_openly(CACHE));
}

fn an_addition_waits_for_a_majority(world: &mut World) {
    world.until_open();
    world.starve(1, Counters);
    world.starve(2, Counters);
    write(world, ADD);
    replace_leader(world);
}

fn an_addition_needs_only_a_majority(world: &mut World) {
    world.until_open();
    world.kill(2);
    for which in [ADD, PUT, ADD] {
        write(world, which);
    }
    assert_eq!(world.env.judge.promises.additions.len(), 2);
}

fn values_do_not_overtake_counters(world: &mut World) {
    world.until_open();
    world.starve(1, Counters);
    write(world, ADD);
    world.starve(2, Cache);
    write(world, PUT);
    replace_leader(world);
}

fn counters_do_not_commit_before_earlier_values(world: &mut World) {
    world.until_open();
    world.starve(2, Cache);
    write(world, PUT);
    world.starve(1, Counters);
    write(world, ADD);
    replace_leader(world);
}

fn a_leader_that_lacks_counters_stays_closed(world: &mut World) {
    world.until_open();
    world.starve(1, Counters);
    write(world, ADD);
    world.kill(0);
    world.stop_tampering();
    world.reassign(1);
    assert!(!world.within(3_000, |world| world.leads_openly(CACHE)));
    world.reassign(2);
    world.until_open();
}

/// A former leader has a newer generation than its follower in a log that it has not written to.
fn a_cache_with_idle_counters_moves_there_and_back(world: &mut World) {
    world.until_open();
    write(world, ADD);
    for leader in [1, 0, 1] {
        world.reassign(leader);
        world.until_open();
    }
    write(world, ADD);
    assert_eq!(world.env.judge.promises.additions.len(), 2);
}
