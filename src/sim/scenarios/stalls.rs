//! Disks that hang, on etcd and with the default timeouts. Broker 0 leads at first.

use super::script::{Setup, CACHE, STREAM};
use crate::catalog::{node_index, Acknowledge};
use crate::disk::SimLog::Stream;
use crate::world::World;
use felix_uring_protocol::catalog::engine::values::Intent;

scenarios! {
    the_disk_of_a_leader_hangs: Setup::etcd(3),
    the_disk_of_an_idle_leader_hangs: Setup::etcd(3) => |it| hangs(it, 0, true),
    the_disk_of_an_idle_follower_hangs: Setup::etcd(3) => |it| hangs(it, 1, true),
    the_leader_of_two_replicas_hangs: pair() => |it| hangs(it, 0, false),
    the_follower_of_two_replicas_hangs: pair() => |it| hangs(it, 1, false),
    the_successor_of_a_drained_leader_hangs: Setup::etcd(3),
    a_promoted_replica_hangs: Setup { replicas: 5, ..Setup::etcd(5) },
    all_disks_stall_again_and_again: Setup::etcd(3),
}

fn pair() -> Setup {
    Setup {
        replicas: 2,
        acknowledge: Acknowledge::Leader,
        ..Setup::etcd(3)
    }
}

/// Starts the cluster, and returns the first in-sync replica.
fn begin(world: &mut World) -> usize {
    world.boot_all();
    assert_eq!(world.publish(0, 3), 3);
    node_index(&world.env.state(STREAM).in_sync[0].node)
}

fn hangs(world: &mut World, node: usize, is_idle: bool) {
    begin(world);
    world.hang(node, STREAM);
    world.check_writes_resume(STREAM, node, is_idle);
}

fn the_disk_of_a_leader_hangs(world: &mut World) {
    begin(world);
    world.hang(0, STREAM);
    world.publish(0, 1);
    world.update(0, "key");
    world.pass(6_500);
    assert_eq!(world.env.judge.indeterminate, 3, "I73: writes still wait");
    assert!(world.write_for(STREAM, 1_000) && world.write_for(CACHE, 2_000));
    world.env.set_goal(STREAM, &[0, 1, 2], true);
    world.until(|it| it.env.state(STREAM).goal.is_none());
    assert_ne!(world.leader(STREAM), 0);
    world.thaw(0);
    world.until_caught_up(0, Stream);
    world.until(|it| it.env.etcd.view.attention().is_empty());
    world.env.set_goal(STREAM, &[0, 1, 2], true);
    world.until(|it| it.leader(STREAM) == 0);
    assert!(world.write_for(STREAM, 1_000));
}

fn the_successor_of_a_drained_leader_hangs(world: &mut World) {
    let successor = begin(world);
    world.hang(successor, STREAM);
    world.env.set_intent(0, Intent::Draining);
    world.check_writes_resume(STREAM, successor, true);
    world.until(|it| it.leader(STREAM) == 3 - successor);
}

fn a_promoted_replica_hangs(world: &mut World) {
    let first = begin(world);
    world.kill(0);
    world.until(|it| it.leader(STREAM) == first);
    world.hang(first, STREAM);
    world.check_writes_resume(STREAM, first, false);
}

fn all_disks_stall_again_and_again(world: &mut World) {
    begin(world);
    (0..3).for_each(|_| world.check_common_stall(STREAM));
    assert!(world.write_for(STREAM, 5_000));
}
