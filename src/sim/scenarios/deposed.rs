//! A leader loses its shard or its generation while it has work to do, with a catalog file.

use std::num::NonZeroU64;

use felix_uring_machines::cache::Operation;

use super::script::{CACHE, STREAM, Setup};
use crate::core::CoreInput;
use crate::disk::SimLog::{self, Cache, Counters, Stream};
use crate::operator::Replacement;
use crate::world::World;

scenarios! {
    a_leader_is_deposed_before_a_commit: Setup::quorum(3),
    a_leader_is_deposed_between_a_sync_and_its_completions: Setup::quorum(3),
    a_leader_is_deposed_while_it_reads_a_value: Setup::quorum(3),
    a_leader_returns_to_a_key_that_lost_its_ttl: Setup::quorum(3),
    a_ttl_ends_between_two_generations: Setup::quorum(3),
    a_leader_dies_during_a_move_to_a_lagging_replica: Setup::quorum(3),
    a_leader_commits_after_its_successor_was_chosen: Setup::quorum(3),
    a_leader_restarts_without_its_logs: Setup::quorum(3),
    a_shard_moves_to_a_broker_that_forwards_to_it: Setup::quorum(3),
    a_move_waits_for_the_main_log: Setup::leader(3) => |world| move_while_lagging(world, Cache),
    a_move_waits_for_a_companion_log: Setup::leader(3) => |world| move_while_lagging(world, Counters),
}

fn starve_followers(world: &mut World, log: SimLog) {
    (1..3).for_each(|node| world.starve(node, log));
}

/// The write in flight makes broker 0 keep the cache's index, which is stale from then on.
fn depose_during_a_put(world: &mut World) {
    world.hang(0, CACHE);
    world.update(0, "other");
    world.reassign(1);
    world.stop_tampering();
    world.thaw(0);
    world.until_open();
}

fn a_leader_is_deposed_before_a_commit(world: &mut World) {
    world.until_open();
    starve_followers(world, Stream);
    world.publish(0, 1);
    assert_eq!(world.log(0, Stream).tail(), 1);
    world.reassign_shard(STREAM, 1, vec![0, 1, 2]);
    world.pass(500);
    assert_eq!(world.env.judge.indeterminate, 1);
}

fn a_leader_is_deposed_between_a_sync_and_its_completions(world: &mut World) {
    world.until_open();
    world.update(0, "first");
    world.pass(2_000);
    world.hang(0, CACHE);
    // One turn takes both updates, so one sync covers them.
    world.nodes[0][0].keep_busy_until(world.env.now_us + 1_000);
    world.send_update(0, "a");
    world.update(0, "b");
    world.nodes[0][0].keep_busy_until(world.env.now_us + 10_000);
    world.thaw(0);
    world.pass(5);
    assert_eq!(world.log(0, Cache).tail(), 3);
    let version = world.env.catalog.assign(CACHE, 1, vec![0, 1, 2]);
    world.input(0, CoreInput::View(version));
    world.pass(100);
    assert_eq!(world.env.judge.indeterminate, 4);
}

/// Sends a get to broker 0. Returns whether its value has to come from the disk.
fn get_reads_the_disk(world: &mut World, key: &str) -> bool {
    world.cache_op(0, key, Operation::Get);
    world.nodes[0][0].journal.pending_reads() > 0
}

/// The value is never committed, so the get must fail.
fn a_leader_is_deposed_while_it_reads_a_value(world: &mut World) {
    // Each start draws at random whether values fit in memory.
    let evicts_values = (0..30).any(|start| {
        let key = format!("k{start}");
        world.kill(0);
        world.boot(0);
        world.until_open();
        world.update(0, &key);
        world.pass(1_000);
        get_reads_the_disk(world, &key)
    });
    assert!(evicts_values);
    world.pass(100);
    starve_followers(world, Cache);
    world.update(0, "lost");
    assert!(get_reads_the_disk(world, "lost"));
    let reads = world.nodes[0][0].suspend_reads();
    world.hang(0, CACHE);
    world.update(0, "other");
    // Only broker 0 hears of it, so no successor truncates the value before it is read.
    let version = world.env.catalog.assign(CACHE, 1, vec![0, 1, 2]);
    world.input(0, CoreInput::View(version));
    world.thaw(0);
    world.pass(100);
    world.nodes[0][0].journal.resume_reads(reads);
    world.pass(1_000);
    assert_eq!(world.env.judge.refused, 1);
}

fn a_leader_returns_to_a_key_that_lost_its_ttl(world: &mut World) {
    world.until_open();
    let (value, ttl_ms) = ("brief".into(), NonZeroU64::new(2_000));
    world.cache_op(0, "k", Operation::Put { value, ttl_ms });
    world.pass(100);
    depose_during_a_put(world);
    world.update(1, "k");
    world.until_caught_up(0, Cache);
    world.reassign(0);
    world.until_open();
    let expiries = world.counted("expiries");
    world.pass(10_000);
    assert_eq!(world.counted("expiries"), expiries);
}

fn a_ttl_ends_between_two_generations(world: &mut World) {
    world.until_open();
    let (value, ttl_ms) = ("brief".into(), NonZeroU64::new(2_000));
    world.cache_op(0, "k", Operation::Put { value, ttl_ms });
    world.pass(100);
    (1..3).for_each(|node| world.hang(node, CACHE));
    world.reassign(0);
    world.pass(8_000);
    assert_eq!(
        world.counted("expiries"),
        0,
        "I37: a closed shard expires a key"
    );
    (1..3).for_each(|node| world.thaw(node));
    world.until(|it| it.counted("expiries") == 1);
}

fn a_leader_dies_during_a_move_to_a_lagging_replica(world: &mut World) {
    let shard = STREAM;
    world.until_open();
    world.starve(2, Stream);
    assert_eq!(world.publish(0, 1), 1);
    // The operator draws the successor.
    while world.env.catalog.current(shard).replicas.contains(&1) {
        world.moves.clear();
        world.reassign_shard(shard, 0, vec![0, 1, 2]);
        world.begin_move(shard);
    }
    world.kill(0);
    world.promote(Replacement { shard, old: 0 }, Some(&[2]));
    assert_eq!(world.leader(shard), 0);
    world.promote(Replacement { shard, old: 0 }, Some(&[1, 2]));
    assert_eq!(world.leader(shard), 1);
}

fn a_leader_commits_after_its_successor_was_chosen(world: &mut World) {
    world.until_open();
    world.starve(1, Stream);
    assert_eq!(world.publish(0, 2), 2);
    world.reassign(1);
    let opens = world.within(5_000, |it| it.leads_openly(STREAM));
    assert!(!opens, "I32: a leader opens without committed records");
}

fn a_leader_restarts_without_its_logs(world: &mut World) {
    world.until_open();
    assert_eq!(world.publish(0, 2), 2);
    world.kill(0);
    world.replace_logs(STREAM, 0, vec![Default::default(); 3]);
    world.boot(0);
    let opens = world.within(5_000, |it| it.leads_openly(STREAM));
    assert!(!opens, "I32: a leader opens without committed records");
}

/// The new leader hears of it last, so its forwards wait for a retry when it opens. Later publishes stay behind them (I39).
fn a_shard_moves_to_a_broker_that_forwards_to_it(world: &mut World) {
    world.until_open();
    for (round, lag_ms) in [0, 2, 5, 10, 20, 40, 80, 160].into_iter().enumerate() {
        let leader = (round + 1) % 3;
        assert_eq!(world.publish(leader, 1), 1);
        world.pass(100);
        let version = world.env.catalog.assign(STREAM, leader, vec![0, 1, 2]);
        for other in (0..3).filter(|node| *node != leader) {
            world.input(other, CoreInput::View(version));
        }
        world.send_publish(leader);
        world.pass(lag_ms);
        world.input(leader, CoreInput::View(version));
        world.until(|it| it.leads_openly(STREAM));
        world.send_publish(leader);
        world.pass(2_000);
    }
}

fn move_while_lagging(world: &mut World, log: SimLog) {
    let poll_move = |world: &mut World| {
        world.pass(5_000);
        // The operator takes steps only while faults are on.
        world.env.may_inject = true;
        world.move_on(CACHE);
        world.env.may_inject = false;
    };
    world.until_open();
    starve_followers(world, log);
    world.update(0, "k");
    world.begin_move(CACHE);
    world.until_open();
    // A generation has a commit offset once it has a record of its own.
    world.update(0, "k");
    poll_move(world);
    assert_eq!(world.leader(CACHE), 0);
    world.stop_tampering();
    poll_move(world);
    assert_ne!(world.leader(CACHE), 0);
}
