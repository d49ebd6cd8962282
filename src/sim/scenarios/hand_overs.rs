//! Hand-overs of a cache that takes long to load, because every read of a disk does. Broker 0 leads at first.

use bytes::Bytes;
use felix_uring_catalog::etcd::values::Intent;
use felix_uring_protocol::wire::client::blob::Blob;
use felix_uring_protocol::wire::client::{Answer, ToClient};
use serde_json::{Value, json};

use super::script::{CACHE, Setup};
use crate::catalog::node_index;
use crate::disk::SimLog;
use crate::workload::unmarked_record;
use crate::world::World;

scenarios! {
    a_successor_loads_a_cache_before_it_takes_over: Setup::etcd(3),
    a_returning_leader_loads_a_cache_first: Setup::etcd(3),
    a_successor_that_never_ends_its_load_takes_over: Setup::etcd(3),
    a_successor_without_memory_for_a_cache_takes_over: Setup::etcd(3),
    a_successor_that_is_rebuilt_to_a_lower_base_serves_every_key: Setup::etcd(3),
    a_stop_waits_briefly_for_a_load: Setup::etcd(3),
    a_stop_abandons_a_load: Setup::etcd(3),
}

const VALUE_BYTES: usize = 3_700;
/// With so many keys, a hand-over waits for the load.
pub(super) const LARGE: u64 = 100;

impl World {
    /// Sends a request to the cache's leader, and returns its answer and how many milliseconds that took.
    fn ask_cache(&mut self, mut request: Value) -> (Answer, u64) {
        let (leader, sent_us) = (self.leader(CACHE), self.env.now_us);
        let connection = self.connect(leader);
        let (_, conn) = connection.expect("the leader is up");
        request["request_id"] = 1.into();
        self.nodes[leader][0].send_json(&mut self.env, conn, CACHE, request);
        self.until(World::has_unclaimed_frames);
        let Some((_, ToClient::Answer(answer))) = self.take_unclaimed_frames().pop() else {
            panic!("a request to a cache gets something other than an answer");
        };
        self.disconnect(connection);
        (answer, (self.env.now_us - sent_us) / 1000)
    }

    pub(super) fn fill_cache(&mut self, keys: u64) {
        self.boot_all();
        for key in 0..keys {
            self.put_value(&key.to_string(), unmarked_record(key, VALUE_BYTES));
        }
        self.pass(1_000);
    }

    fn put_value(&mut self, key: &str, value: Bytes) {
        let put = json!({"type": "cache_put", "key": key, "value": Blob(value)});
        let (answer, _) = self.ask_cache(put);
        assert!(matches!(answer, Answer::CacheOk(_)), "{answer:?}");
    }

    fn get_value(&mut self, key: &str) -> (Option<Bytes>, u64) {
        match self.ask_cache(json!({"type": "cache_get", "key": key})) {
            (Answer::CacheValue(answer), took_ms) => (answer.value.map(|blob| blob.0), took_ms),
            (other, _) => panic!("a get fails: {other:?}"),
        }
    }

    fn cache_successor(&self) -> Option<usize> {
        self.env.state(CACHE).successor.as_ref().map(node_index)
    }

    /// Waits for the hand-over that has been asked for. Neither leader may keep a get waiting.
    fn check_cache_stays_available(&mut self) {
        self.until(|world| world.cache_successor().is_some());
        let (old, successor) = (self.leader(CACHE), self.cache_successor());
        let deadline_us = self.env.now_us + 40_000_000;
        let mut has_moved = false;
        while !has_moved {
            has_moved = self.leader(CACHE) != old;
            assert!(
                has_moved || self.cache_successor() == successor,
                "a load is begun anew elsewhere"
            );
            assert!(
                self.env.now_us < deadline_us,
                "I40: the hand-over does not end"
            );
            // A miss reads nothing from the disk. To open a shard may take one read, where a load takes many.
            let (_, took_ms) = self.get_value("missing");
            assert!(took_ms < 2_000, "a get waits for {took_ms} ms");
            self.pass(100);
        }
    }
}

/// The load takes longer than the planner gives other hand-overs.
fn a_successor_loads_a_cache_before_it_takes_over(world: &mut World) {
    world.fill_cache(LARGE);
    world.env.tenancy.read_delay_us = 1_500_000;
    world.env.set_intent(0, Intent::Draining);
    world.pass(2_000);
    let waits = world.env.etcd.view.waits().join("; ");
    assert!(
        waits.contains("to load the cache"),
        "the plan shows no load: {waits:?}"
    );
    // This reaches the successor after it has read the key's first value.
    let changed = unmarked_record(LARGE, 100);
    world.put_value("0", changed.clone());
    let began_us = world.env.now_us;
    world.check_cache_stays_available();
    let took_ms = (world.env.now_us - began_us) / 1000;
    assert!(took_ms > 10_000, "the load takes only {took_ms} ms");
    world.env.tenancy.read_delay_us = 0;
    assert_eq!(world.get_value("0").0, Some(changed));
    assert_eq!(
        world.get_value("2").0,
        Some(unmarked_record(2, VALUE_BYTES))
    );
}

fn a_returning_leader_loads_a_cache_first(world: &mut World) {
    world.fill_cache(LARGE);
    world.env.set_intent(0, Intent::Draining);
    world.until(|world| world.leader(CACHE) != 0 && world.env.is_redundant(CACHE));
    world.end_process(0);
    world.pass(1_000);
    world.boot(0);
    world.pass(5_000);
    world.env.tenancy.read_delay_us = 1_500_000;
    world.env.set_return_after_s(1);
    world.check_cache_stays_available();
    assert_eq!(world.leader(CACHE), 0);
}

fn a_successor_that_never_ends_its_load_takes_over(world: &mut World) {
    world.fill_cache(LARGE);
    world.env.tenancy.read_delay_us = 1_000_000_000;
    world.env.set_intent(0, Intent::Draining);
    assert!(!world.within(55_000, |world| world.leader(CACHE) != 0));
    world.get_value("missing");
    let has_moved = world.within(10_000, |world| world.leader(CACHE) != 0);
    assert!(has_moved, "I94: a load holds a drain forever");
}

/// The first read shows that the keys do not fit, and the hand-over waits for no second one.
fn a_successor_without_memory_for_a_cache_takes_over(world: &mut World) {
    world.fill_cache(LARGE);
    world.env.tenancy.cache_index_bytes = Some(100);
    for follower in [1, 2] {
        world.end_process(follower);
        world.boot(follower);
        world.pass(5_000);
    }
    world.env.tenancy.read_delay_us = 3_000_000;
    world.env.set_intent(0, Intent::Draining);
    let has_moved = world.within(5_000, |world| world.leader(CACHE) != 0);
    assert!(has_moved, "a successor loads more than it has memory for");
}

/// Broker 0 has compacted records that its next leader never had, and is named as the successor before it is rebuilt.
fn a_successor_that_is_rebuilt_to_a_lower_base_serves_every_key(world: &mut World) {
    world.fill_cache(2);
    world.kill(1);
    world.pass(15_000);
    for round in 0..10 {
        world.put_value("0", unmarked_record(100 + round, VALUE_BYTES));
    }
    world.until(|world| world.log(0, SimLog::Cache).base > 2);
    world.pass(2_000);
    let old_end = world.log(0, SimLog::Cache).tail();
    for node in [0, 2] {
        world.kill(node);
    }
    world.promote_with_loss(CACHE, 1);
    for node in [1, 2] {
        world.boot(node);
    }
    world.pass(15_000);
    for key in 2..old_end + 2 {
        world.put_value(&key.to_string(), unmarked_record(key, VALUE_BYTES));
    }
    world.boot(0);
    world.pass(200);
    world.env.set_goal(CACHE, &[0, 1, 2], true);
    world.until(|world| world.cache_successor() == Some(0));
    assert!(
        world.log(0, SimLog::Cache).base > 2,
        "it is rebuilt already"
    );
    let has_moved = world.within(60_000, |world| {
        world.leader(CACHE) == 0 && world.leads_openly(CACHE)
    });
    assert!(has_moved, "I40: the hand-over does not end");
    for key in 0..old_end + 2 {
        let (value, _) = world.get_value(&key.to_string());
        let is_kept = value == Some(unmarked_record(key, VALUE_BYTES));
        assert!(is_kept, "I44: key {key} is lost");
    }
}

fn a_stop_waits_briefly_for_a_load(world: &mut World) {
    world.fill_cache(LARGE);
    world.env.tenancy.read_delay_us = 20_000_000;
    world.env.begin_hand_over(0);
    assert!(!world.within(3_000, |world| world.leader(CACHE) != 0));
    let has_moved = world.within(2_000, |world| world.leader(CACHE) != 0);
    assert!(
        has_moved,
        "I90: a load turns an orderly stop into a failover"
    );
}

/// The new leader of a failover needs many reads, and nobody waits for them.
fn a_stop_abandons_a_load(world: &mut World) {
    world.fill_cache(LARGE);
    world.env.tenancy.read_delay_us = 4_000_000;
    world.kill(0);
    world.until(|world| world.leader(CACHE) != 0 && world.leads_openly(CACHE));
    let leader = world.leader(CACHE);
    world.pass(500);
    assert!(
        world.nodes[leader][0].unsettled().is_some(),
        "nothing is being loaded"
    );
    world.begin_drain(leader);
    let has_ended = world.within(5_000, |world| world.nodes[leader][0].is_finished());
    assert!(has_ended, "a stop waits for a load");
}
