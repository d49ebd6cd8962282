//! The last steps of an orderly stop, with requests in transit and with other brokers that stop too.

use felix_uring_protocol::ids::ShardKind;

use super::script::{STREAM, Setup};
use super::traffic::{Ask, Traffic};
use crate::world::World;

scenarios! {
    a_stop_answers_the_forwards_in_transit: Defaults(Setup::quorum(3)),
    a_stop_refuses_forwards_that_would_outlast_it: Defaults(Setup { replicas: 1, ..Setup::etcd(3) }),
    brokers_that_stop_together_commit_what_they_have_accepted: Defaults(Setup::etcd(3)),
    a_stop_waits_for_no_majority_that_has_gone: Defaults(Setup::etcd(3)),
}

/// A cluster with a real broker's timeouts.
struct Defaults(Setup);

impl Defaults {
    fn world(self, seed: u64, is_shown: bool) -> World {
        let shards = [(ShardKind::Stream, 0), (ShardKind::Cache, 0)];
        let mut world = self.0.stopped(seed, is_shown, &shards);
        world.env.tenancy.has_scaled_limits = true;
        if self.0.is_on_etcd {
            world.env.start_etcd();
        }
        world.boot_all();
        world
    }
}

impl Traffic<'_> {
    /// Runs until the broker has drained, for at most `ms`, and ends its process.
    #[track_caller]
    fn end_within(&mut self, node: usize, ms: u64) {
        let deadline_us = self.world.env.now_us + ms * 1000;
        while !self.world.nodes[node][0].is_finished() {
            let unfinished = self.world.nodes[node][0].unfinished();
            assert!(
                self.world.env.now_us < deadline_us,
                "I93: a stop takes over {ms} ms, and has {unfinished:?}"
            );
            self.run(1);
        }
        self.world.kill(node);
    }
}

/// With a catalog file, the stopping broker owns its shards to the end.
fn a_stop_answers_the_forwards_in_transit(world: &mut World) {
    world
        .env
        .all_links()
        .for_each(|link| link.delay_us = 10_000);
    let mut traffic = Traffic::new(world);
    let publisher = traffic.add(1, STREAM, Ask::Publish, 4096);
    traffic.set_rate(publisher, 200.0);
    traffic.run(1_000);
    traffic.world.begin_drain(0);
    traffic.end_within(0, 500);
    traffic.finish();
    let tally = traffic.tally(&[publisher]);
    assert!(tally.served > 0 && tally.unknown == 0, "I93: {tally:?}");
}

/// The publisher offers three times what the link to the owner carries.
fn a_stop_refuses_forwards_that_would_outlast_it(world: &mut World) {
    world
        .env
        .all_links()
        .for_each(|link| link.bytes_per_s = Some(40_000));
    let mut traffic = Traffic::new(world);
    traffic.record_bytes = Some(3_700);
    traffic.world.env.begin_hand_over(1);
    traffic.run(4_000);
    let publisher = traffic.add(1, STREAM, Ask::Publish, 4096);
    traffic.set_rate(publisher, 30.0);
    traffic.run(3_000);
    traffic.world.begin_drain(1);
    traffic.pause(publisher);
    traffic.end_within(1, 3_000);
    let tally = traffic.tally(&[publisher]);
    assert!(tally.served > 0 && tally.unknown == 0, "I93: {tally:?}");
}

fn brokers_that_stop_together_commit_what_they_have_accepted(world: &mut World) {
    world
        .env
        .all_links()
        .for_each(|link| link.delay_us = 10_000);
    let mut traffic = Traffic::new(world);
    let publishers = [0, 1].map(|node| traffic.add(node, STREAM, Ask::Publish, 64));
    for client in publishers {
        traffic.set_rate(client, 200.0);
    }
    traffic.run(500);
    (0..3).for_each(|node| traffic.world.env.begin_hand_over(node));
    traffic.run(100);
    for node in 0..3 {
        traffic.world.begin_drain(node);
    }
    publishers
        .into_iter()
        .for_each(|client| traffic.pause(client));
    // Each waits 1.5 s for the next burst of the paused publishers.
    for node in [2, 1, 0] {
        traffic.end_within(node, 2_000);
    }
    let tally = traffic.tally(&publishers);
    assert!(tally.served > 0 && tally.unknown == 0, "I93: {tally:?}");
}

/// The write of the group's claims would wait for the whole `quorum-timeout-ms`.
fn a_stop_waits_for_no_majority_that_has_gone(world: &mut World) {
    assert_eq!(world.publish(0, 1), 1);
    // Otherwise the stop would also wait for the publisher's next burst.
    Traffic::new(world).run(1_500);
    assert_eq!(world.poll(1), 1);
    world.end_process(1);
    world.end_process(2);
    world.begin_drain(0);
    Traffic::new(world).end_within(0, 2_500);
    world.boot_all();
    assert_eq!(world.poll(1), 0, "a claim has ended in a restart");
}
