//! What slows or pauses a shard ends with its cause (I98), and does not begin where it could not end.
//!
//! A script measures a burst, causes some trouble, and lets the cluster be nearly idle for a while. The same burst must
//! then be served as fast as before. That finds a limit which has stayed behind, whichever machine keeps it.

use felix_uring_catalog::etcd::values::Intent;
use felix_uring_protocol::ids::ShardKind;

use super::script::{CACHE, STREAM, Setup};
use super::traffic::{Ask, Traffic};
use crate::catalog::Acknowledge;
use crate::random::Choices;
use crate::world::World;

scenarios! {
    a_burst_follows_a_lag_beside_a_drained_broker: Cluster::LEADER,
    a_far_follower_holds_no_writer_beside_a_drained_broker: Cluster::LEADER,
    a_burst_follows_drawn_faults: Cluster { acknowledge: None, is_on_etcd: true },
    a_burst_follows_drawn_faults_with_a_file: Cluster { acknowledge: None, is_on_etcd: false } => a_burst_follows_drawn_faults,
    a_slower_link_begins_no_swap_without_etcd: Cluster::QUORUM,
    a_stall_begins_no_swap_without_etcd: Cluster::QUORUM,
    a_follower_with_hiccups_stays_out_ever_longer: Cluster::QUORUM,
    a_raised_rate_of_moves_holds_at_once: Setup::etcd(4),
}

const BROKERS: usize = 3;
const BURST_MS: u64 = 400;
const BURST_WINDOW: usize = 4;
/// Outlasts the longest fault, and the failover, the new connections and the catch-up that follow it.
const CALM_MS: u64 = 25_000;
const FOR_EVER_US: u64 = 1 << 40;

/// Three brokers with a stream and a cache, which broker 0 leads.
struct Cluster {
    /// `None` if the seed decides.
    acknowledge: Option<Acknowledge>,
    is_on_etcd: bool,
}

impl Cluster {
    const LEADER: Self = Self {
        acknowledge: Some(Acknowledge::Leader),
        is_on_etcd: true,
    };
    const QUORUM: Self = Self {
        acknowledge: Some(Acknowledge::Quorum),
        is_on_etcd: true,
    };

    fn world(self, seed: u64, is_shown: bool) -> World {
        let drawn = *Choices::new(seed, 111).pick(&[Acknowledge::Leader, Acknowledge::Quorum]);
        let setup = Setup {
            acknowledge: self.acknowledge.unwrap_or(drawn),
            is_on_etcd: self.is_on_etcd,
            ..Setup::quorum(BROKERS)
        };
        let shards = [(ShardKind::Stream, 0), (ShardKind::Cache, 0)];
        let mut world = setup.stopped(seed, is_shown, &shards);
        world.env.tenancy.has_wide_limits = true;
        if self.is_on_etcd {
            world.env.start_etcd();
        }
        world
    }
}

/// How many writes of a burst were served.
#[derive(Debug)]
struct Burst {
    ask: Ask,
    is_forwarded: bool,
    served: u64,
}

impl World {
    fn trickle(&mut self, ms: u64) {
        self.write_every(500, ms);
    }

    /// Writes to both shards for `ms`.
    fn write_every(&mut self, gap_ms: u64, ms: u64) {
        for _ in 0..ms.div_ceil(gap_ms) {
            let leader = self.leader(STREAM);
            if self.is_up(leader) {
                self.send_publish(leader);
                self.send_update(leader, "trickle");
            }
            self.pass(gap_ms);
        }
    }

    /// Sends a burst of publishes and one of puts, each directly and through another broker.
    fn bursts(&mut self) -> Vec<Burst> {
        let mut traffic = Traffic::new(self);
        let mut bursts = Vec::new();
        for (shard, ask) in [(STREAM, Ask::Publish), (CACHE, Ask::Put)] {
            for is_forwarded in [false, true] {
                let broker = (traffic.world.leader(shard) + usize::from(is_forwarded)) % BROKERS;
                let client = traffic.add(broker, shard, ask, BURST_WINDOW);
                traffic.run(BURST_MS);
                bursts.push(Burst {
                    ask,
                    is_forwarded,
                    served: traffic.tally(&[client]).served,
                });
                traffic.finish();
            }
        }
        bursts
    }

    /// I98: nothing holds a shard any more, and bursts are served at two thirds of their `usual` rate or more.
    fn check_recovery(&mut self, usual: &[Burst]) {
        for (burst, usual) in self.bursts().iter().zip(usual) {
            let Burst { ask, served, .. } = burst;
            let route = if burst.is_forwarded {
                "forwarded"
            } else {
                "direct"
            };
            assert!(
                served * 3 >= usual.served * 2,
                "I98: a {route} burst ({ask:?}) gets {served} answers, and got {} before",
                usual.served
            );
        }
        self.pass(5_000);
        if let Some((_, seen)) = self.restraint() {
            panic!("I98: {seen}");
        }
    }

    /// Drains a broker, and leaves it running.
    fn leave_drained(&mut self, node: usize) {
        self.env.set_intent(node, Intent::Draining);
        self.until(|world| world.is_drained(node));
    }

    /// The in-sync replica of the stream, and its other follower.
    fn listed_and_spare(&self) -> (usize, usize) {
        let listed = self.in_sync_of(STREAM)[0];
        (listed, BROKERS - listed - self.leader(STREAM))
    }

    fn stop_etcd(&mut self) {
        self.env.etcd.down_until_us = FOR_EVER_US;
        self.until(|world| world.member(0).trouble().is_some());
        self.pass(200);
    }

    fn check_publishes_go_on(&mut self, what: &str) {
        self.pass(3_000);
        let acknowledged = self.publish(0, 10);
        assert!(
            acknowledged >= 5,
            "I98: without etcd, {what} stops a shard whose in-sync replica is well"
        );
    }
}

fn a_burst_follows_a_lag_beside_a_drained_broker(world: &mut World) {
    world.boot_all();
    let usual = world.bursts();
    world.leave_drained(2);
    world.pause(1, 700_000);
    world.write_every(100, 1_000);
    world.trickle(10_000);
    world.check_recovery(&usual);
}

/// The follower is near, but a limit that went by its rate would never let that rate rise.
fn a_far_follower_holds_no_writer_beside_a_drained_broker(world: &mut World) {
    world.boot_all();
    world.leave_drained(2);
    world.env.edit_links_of(1, |link| link.delay_us = 150_000);
    world.pause(1, 900_000);
    let mut traffic = Traffic::new(world);
    let client = traffic.add(0, STREAM, Ask::Publish, 64);
    traffic.set_rate(client, 100.0);
    traffic.run(6_000);
    traffic.reset();
    traffic.run(2_000);
    let tally = traffic.tally(&[client]);
    assert!(
        tally.served >= 150 && tally.refused == 0,
        "I98: of 200 publishes, a follower that keeps up lets {tally:?} pass"
    );
}

/// The script that random seeds run.
fn a_burst_follows_drawn_faults(world: &mut World) {
    let mut choices = world.draw_choices();
    world.boot_all();
    let usual = world.bursts();
    let is_on_etcd = world.env.etcd.is_on;
    if is_on_etcd && choices.chance(600) {
        world.leave_drained(choices.index(BROKERS));
    }
    for _ in 0..choices.between(1, 6) {
        match choices.below(8) {
            0 if is_on_etcd => {
                world.env.etcd.down_until_us = world.env.now_us + choices.below(6_000_000);
            }
            // A follower lags, but not for so long that it counts as gone.
            1..=3 => {
                let follower = (world.leader(STREAM) + 1 + choices.index(2)) % BROKERS;
                world.pause(follower, choices.between(400_000, 1_000_000));
            }
            _ => world.strike(),
        }
        world.write_every(100, choices.between(500, 2_000));
    }
    world.trickle(CALM_MS);
    world.check_recovery(&usual);
}

/// A swap that etcd cannot store makes commits wait for both followers.
fn a_slower_link_begins_no_swap_without_etcd(world: &mut World) {
    world.boot_all();
    let (listed, spare) = world.listed_and_spare();
    world.stop_etcd();
    (world.env).edit_links_of(listed, |link| link.delay_us = 10_000);
    world.trickle(9_000);
    world.kill(spare);
    world.check_publishes_go_on("a swap for speed");

    world.env.etcd.down_until_us = 0;
    world.boot(spare);
    world.trickle(CALM_MS);
    assert_eq!(
        world.in_sync_of(STREAM),
        [spare],
        "I98: the swap does not follow once etcd is back"
    );
}

fn a_stall_begins_no_swap_without_etcd(world: &mut World) {
    world.boot_all();
    let (listed, spare) = world.listed_and_spare();
    world.stop_etcd();
    world.pause(listed, 800_000);
    world.trickle(2_000);
    world.kill(spare);
    world.check_publishes_go_on("a swap for a stall");
}

fn a_follower_with_hiccups_stays_out_ever_longer(world: &mut World) {
    world.boot_all();
    let (near, far) = world.listed_and_spare();
    (world.env).edit_links_of(far, |link| link.delay_us = 10_000);
    world.trickle(6_000);
    let mut returns = 0;
    for _ in 0..10 {
        returns += usize::from(world.in_sync_of(STREAM) == [near]);
        world.pause(near, 400_000);
        world.trickle(13_000);
    }
    assert!(
        (2..=3).contains(&returns),
        "I96: a follower is in sync at {returns} of its 10 hiccups"
    );
    world.pass(300_000);
    assert_eq!(
        world.in_sync_of(STREAM),
        [near],
        "I98: a probation does not end"
    );
}

fn a_raised_rate_of_moves_holds_at_once(world: &mut World) {
    world.env.set_move_rate(1);
    world.boot_all();
    let mut traffic = Traffic::new(world);
    traffic.record_bytes = Some(1_000);
    traffic.add(0, STREAM, Ask::Publish, 1);
    traffic.run(1_000);
    traffic.finish();
    world.env.set_goal(STREAM, &[0, 1, 3], false);
    let has_moved = |world: &World| world.env.state(STREAM).goal.is_none();
    assert!(!world.within(3_000, has_moved), "the copy is not slowed");
    world.env.set_move_rate(1 << 20);
    assert!(
        world.within(5_000, has_moved),
        "I98: a move keeps to a rate that was raised"
    );
}
