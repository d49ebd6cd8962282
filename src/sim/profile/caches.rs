//! The scenes of a cache: clients of its leader send gets or puts, each in flight on a QUIC stream of its own.

use bytes::Bytes;
use felix_uring_engine::event_loop::EventLoop;
use felix_uring_engine::transport::StreamId;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::{Answer, Blob, HEADER_BYTES};
use serde_json::json;

use super::clients::{RECORD_BYTES, authenticate};
use super::cluster::{Cluster, End, leader_of};
use super::host::bi_stream;
use super::workers::in_usual_order;
use super::{Input, MAX_STEPS, Scene, Turn, Work, step_serves};
use crate::catalog::shard_id;
use crate::core::scoped;

/// Returns the number of requests in the counted rounds.
pub(super) fn run(scene: &Scene) -> u64 {
    let mut cluster = Cluster::start(scene);
    let mut streams = Vec::new();
    for _ in 0..scene.connections {
        let end = cluster.connect_client(leader_of(0), 0);
        streams.extend((0..scene.in_flight).map(|number| (end, bi_stream(number))));
    }
    let auth = authenticate("user");
    exchange(&mut cluster, &streams, |_| auth.clone(), EventLoop::turn);
    for _ in 0..scene.warm_up_rounds {
        exchange(
            &mut cluster,
            &streams,
            |key| request(Work::Puts, key),
            EventLoop::turn,
        );
    }
    for _ in 0..scene.rounds {
        exchange(
            &mut cluster,
            &streams,
            |key| request(scene.work, key),
            step_serves,
        );
    }
    (scene.rounds * streams.len()) as u64
}

fn request(work: Work, key: usize) -> Bytes {
    let mut message = json!({"key": format!("key-{key}"), "request_id": key + 1});
    let mut kind = "cache_get";
    if work == Work::Puts {
        kind = "cache_put";
        message["value"] = json!(Blob(vec![7; RECORD_BYTES].into()));
    }
    in_usual_order(&scoped(&shard_id(ShardKind::Cache, 0), kind, message))
}

/// Sends one request on each stream, and runs until all have succeeded.
fn exchange(
    cluster: &mut Cluster,
    streams: &[(End, StreamId)],
    request: impl Fn(usize) -> Bytes,
    turn: Turn,
) {
    for (key, (end, stream)) in streams.iter().enumerate() {
        cluster.send(*end, *stream, &request(key));
    }
    let mut unanswered = streams.len();
    for _ in 0..MAX_STEPS {
        cluster.step(Input::Both, turn);
        for frame in std::mem::take(&mut cluster.to_clients).into_values() {
            match Answer::decode(&frame[HEADER_BYTES..]) {
                Ok(Answer::AuthOk(_) | Answer::CacheOk(_)) => {}
                Ok(Answer::CacheValue(found)) if found.value.is_some() => {}
                other => panic!("a request fails without a fault: {other:?}"),
            }
            unanswered -= 1;
        }
        if unanswered == 0 && cluster.is_quiet() {
            return;
        }
    }
    panic!("{unanswered} requests get no answer");
}
