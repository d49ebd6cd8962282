//! Disks that hang, on etcd and with the default timeouts. Broker 0 leads at first.

use felix_uring_catalog::etcd::values::Intent;
use felix_uring_protocol::ids::ShardKind;

use super::script::{CACHE, STREAM, Setup};
use super::traffic::{Ask, Traffic};
use crate::catalog::{Acknowledge, node_index};
use crate::disk::SimLog::Stream;
use crate::world::World;

scenarios! {
    the_disk_of_a_leader_hangs: Setup::etcd(3),
    the_disk_of_an_idle_leader_hangs: Setup::etcd(3) => |it| hangs(it, 0, true),
    the_disk_of_an_idle_follower_hangs: Setup::etcd(3) => |it| hangs(it, 1, true),
    the_leader_of_two_replicas_hangs: pair() => |it| hangs(it, 0, false),
    the_follower_of_two_replicas_hangs: pair() => |it| hangs(it, 1, false),
    the_successor_of_a_drained_leader_hangs: Setup::etcd(3),
    a_promoted_replica_hangs: Setup { replicas: 5, ..Setup::etcd(5) },
    all_disks_stall_again_and_again: Setup::etcd(3),
    writes_that_wait_for_a_hung_disk_are_answered: TwoTenants,
    a_subscriber_passes_the_writes_that_wait_for_the_disk: TwoTenants,
}

/// Three brokers, and a second tenant for whose sake the writes of the first wait outside the append queue.
struct TwoTenants;

impl TwoTenants {
    fn world(self, seed: u64, is_shown: bool) -> World {
        let shards = [
            (ShardKind::Stream, 0),
            (ShardKind::Cache, 0),
            (ShardKind::Stream, 1),
        ];
        let mut world = Setup::etcd(3).stopped(seed, is_shown, &shards);
        world.env.tenancy.holds_writes = true;
        world.env.start_etcd();
        world
    }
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

/// Hangs the leader's disk and publishes three records. The first goes to the disk, and the others wait behind it.
fn hold_writes(world: &mut World) -> (Traffic<'_>, [usize; 3]) {
    begin(world);
    world.hang(0, STREAM);
    let mut traffic = Traffic::new(world);
    // One after the other, or they would share an append.
    let publishers = [(); 3].map(|()| {
        let publisher = traffic.add_paced(0, STREAM, Ask::Publish, 60_000_000);
        traffic.run(33);
        publisher
    });
    assert!(traffic.world.counted("deferred_writes") >= 2);
    (traffic, publishers)
}

fn writes_that_wait_for_a_hung_disk_are_answered(world: &mut World) {
    let (mut traffic, publishers) = hold_writes(world);
    traffic.run(7_500);
    let it = traffic.tally(&publishers);
    assert_eq!(it.served + it.refused, 3, "I73: writes still wait");
    traffic.world.thaw(0);
}

fn a_subscriber_passes_the_writes_that_wait_for_the_disk(world: &mut World) {
    let (mut traffic, _) = hold_writes(world);
    let subscriber = [traffic.add(0, STREAM, Ask::Subscribe, 1)];
    traffic.run(500);
    let served = traffic.tally(&subscriber).served;
    assert_eq!(served, 3, "I80: a subscriber waits behind writes");
    traffic.world.thaw(0);
}
