//! Requests that only a leader serves, sent to the successor during a hand-over. Broker 0 leads at first.

use felix_uring_protocol::wire::client::{Answer, ToClient};
use serde_json::{Value, json};

use super::hand_overs::LARGE;
use super::script::{CACHE, STREAM, Setup};
use crate::catalog::node_index;
use crate::world::World;

scenarios! {
    a_successor_that_lags_sends_no_client_back: Setup::etcd(3),
    a_slow_hand_over_delays_redirects_only_once: Setup::etcd(3),
}

impl World {
    /// Begins a hand-over of `shard` to broker 1.
    fn name_successor(&mut self, shard: usize) {
        self.env.set_goal(shard, &[1, 0, 2], true);
        self.until(|world| world.env.state(shard).successor.as_ref().map(node_index) == Some(1));
    }

    /// Sends each request to broker 1 on a connection of its own, and returns the first frame that each gets.
    fn ask_successor(&mut self, shard: usize, requests: &[Value]) -> Vec<ToClient> {
        let mut connections = Vec::new();
        for request in requests {
            let (at, conn) = self.connect(1).expect("broker 1 is up");
            self.nodes[1][0].send_json(&mut self.env, conn, shard, request.clone());
            connections.push((at, conn));
        }
        let mut frames = Vec::new();
        let mut firsts = Vec::new();
        for &(at, conn) in &connections {
            while !frames.iter().any(|(to, _)| *to == conn) {
                self.until(World::has_unclaimed_frames);
                frames.extend(self.take_unclaimed_frames());
            }
            let first = frames.iter().find(|(to, _)| *to == conn);
            firsts.extend(first.map(|(_, frame)| frame.clone()));
            self.disconnect(Some((at, conn)));
        }
        firsts
    }
}

fn watch() -> Value {
    json!({"type": "cache_watch", "key": "0", "request_id": 1})
}

fn stream_requests() -> Vec<Value> {
    let mut requests = vec![
        json!({"type": "subscribe"}),
        json!({"type": "stream_read", "from": 0}),
        json!({"type": "state_get", "entity_key": "YQ==", "key": "a"}),
        json!({"type": "group_poll", "group": "late", "max_records": 1}),
        json!({"type": "group_describe", "group": "late"}),
        json!({"type": "group_dead_letters", "group": "late"}),
    ];
    for request in &mut requests {
        request["shard"] = 0.into();
        request["request_id"] = 1.into();
    }
    requests
}

/// The old leader already names broker 1, so a client that broker 1 sent back would give up.
fn a_successor_that_lags_sends_no_client_back(world: &mut World) {
    world.boot_all();
    for (shard, requests) in [(STREAM, stream_requests()), (CACHE, vec![watch()])] {
        world.name_successor(shard);
        world.env.delay_watch(1, 200);
        world.until(|world| world.leader(shard) == 1);
        world.pass(20);
        for (request, frame) in requests.iter().zip(world.ask_successor(shard, &requests)) {
            let has_failed = matches!(
                frame,
                ToClient::Answer(Answer::NotLeader(_) | Answer::ErrorAnswer(_))
            );
            assert!(
                !has_failed,
                "the new leader answers {request} with {frame:?}"
            );
        }
        world.pass(1_000);
    }
}

fn a_slow_hand_over_delays_redirects_only_once(world: &mut World) {
    world.fill_cache(LARGE);
    world.env.tenancy.read_delay_us = 1_500_000;
    world.name_successor(CACHE);
    world.pass(100);
    for limit_ms in [600, 50] {
        let sent_us = world.env.now_us;
        let frames = world.ask_successor(CACHE, &[watch()]);
        let took_ms = (world.env.now_us - sent_us) / 1000;
        assert!(
            matches!(frames[..], [ToClient::Answer(Answer::NotLeader(_))]),
            "a successor that is still loading answers {frames:?}"
        );
        assert!(took_ms < limit_ms, "a redirect takes {took_ms} ms");
    }
}
