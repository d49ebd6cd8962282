//! A stream or cache that is removed and created again under the same name shares nothing with its predecessor.

use std::io::copy;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::undo::try_publish;
use super::{Operator, S0};
use crate::etcd::harness::{prepare, start};
use crate::support::brokers::Brokers;
use crate::support::cache_client::CACHE;
use crate::support::client::call;
use crate::support::eventually;
use crate::support::replica_set::{client, replicated};

const ALONE: &str = "stream/t1/default/alone";
const VALUES: &str = "cache/t1/default/first";

/// A TCP proxy between a broker and etcd. Holds its connections, or `None` while it is cut.
struct Relay(SocketAddr, Arc<Mutex<Option<Vec<TcpStream>>>>);

impl Relay {
    fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Self(
            listener.local_addr().unwrap(),
            Arc::new(Mutex::new(Some(Vec::new()))),
        );
        let open = Arc::clone(&relay.1);
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let mut open = open.lock().unwrap();
                let (Some(open), Ok(far)) = (open.as_mut(), TcpStream::connect(target)) else {
                    continue;
                };
                for ends in [[&near, &far], [&far, &near]] {
                    let [mut from, mut to] = ends.map(|it| it.try_clone().unwrap());
                    to.set_nodelay(true).unwrap();
                    std::thread::spawn(move || copy(&mut from, &mut to));
                }
                open.extend([near, far]);
            }
        });
        relay
    }

    fn cut(&self) {
        for stream in self.1.lock().unwrap().take().into_iter().flatten() {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    fn heal(&self) {
        *self.1.lock().unwrap() = Some(Vec::new());
    }
}

/// Sends a JSON request to node 0, and returns the answer.
fn ask(brokers: &Brokers, name: &str, request: Value) -> Value {
    Runtime::new().unwrap().block_on(async {
        let (_client, mut stream) = client(brokers, 0).await;
        call(&mut stream, name, request).await
    })
}

/// Sends a conditional put, and returns the new version if it was applied.
fn put_if(brokers: &Brokers, key: &str, condition: Value) -> Option<u64> {
    let put = json!({"type": "cache_put_if", "key": key, "value": "dg==", "condition": condition});
    let answer = ask(brokers, CACHE, put);
    answer["version"]
        .as_u64()
        .filter(|_| answer["applied"] == true)
}

#[test_host::needs(etcd)]
#[test]
fn a_removal_is_done_only_when_no_broker_can_acknowledge_writes() {
    let mut brokers = prepare(2, |spec| {
        let alone = |name, node| ShardedSpec::new(name, 1).led_by(&[node]);
        spec.streams = vec![alone("alone", 0), alone("kept", 0), alone("s0", 1)];
        spec.streams[0].shards = 5;
        spec.caches = vec![alone(CACHE, 0)];
        spec.extra_args.push("--catalog-lease-s=5".into());
        spec.cores_per_node = 2;
    });
    let relay = Relay::to(brokers.etcd().members[0].client_addr);
    let url = format!("etcd://{}", relay.0);
    brokers.cluster.node_mut(0).set_flag("--catalog", url);
    brokers.start_all();
    let operator = Operator::of(&brokers);

    // Node 0, cut off from etcd, learns from its peer that a stream or cache was removed, and stops serving only that
    // stream or cache.
    relay.cut();
    assert_eq!(try_publish(&brokers, "alone", "r"), Some(0));
    assert_eq!(put_if(&brokers, "a", "absent".into()), Some(0));
    operator.change(&format!("remove {ALONE} --now"));
    assert_eq!(try_publish(&brokers, "alone", "r"), None);
    operator.change(&format!("remove {VALUES}"));
    assert_eq!(put_if(&brokers, "b", "absent".into()), None);
    operator.change(&format!("create {ALONE} --replicas 1"));
    assert_eq!(try_publish(&brokers, "alone", "r"), None);
    assert_eq!(try_publish(&brokers, "kept", "r"), Some(0));
    relay.heal();
    eventually("the new stream", || {
        try_publish(&brokers, "alone", "r").is_some()
    });

    // A stream's removal stays pending while its leader is down: that broker might only be partitioned and still take
    // writes.
    brokers.kill(1);
    let waits = |line: &str| {
        let line = format!("{line} --yes --wait --timeout 1s");
        operator.is_refused(&line, 1, "not finished");
    };
    waits(&format!("remove {S0} --now"));
    waits(&format!("create {S0} --replicas 1"));
    assert!(
        operator.wait_attention("removal_pending")["detail"]
            .to_string()
            .contains("node-2")
    );
    operator.is_refused(&format!("status --shard {S0}/0"), 2, "there is no shard");
    for declared in operator.json("status")["declared"].as_array().unwrap() {
        let name = declared["name"].as_str().unwrap();
        operator.json(&format!("remove {name} --yes"));
    }
    waits("remove tenant/t1");
    operator.change(&format!("remove {S0} --accept-loss"));
    brokers.start_node(1);
    operator.wait_healthy();
}

#[test_host::needs(etcd)]
#[test]
fn offsets_and_versions_of_an_earlier_use_match_nothing() {
    let brokers = start(1, |spec| spec.caches = vec![replicated(CACHE, 1, "leader")]);
    let operator = Operator::of(&brokers);
    let fill = |count| {
        let (mut offset, mut version) = (None, None);
        for key in 0..count {
            eventually("a publish", || {
                offset = try_publish(&brokers, "s0", "r");
                offset.is_some()
            });
            eventually("a put", || {
                version = put_if(&brokers, &key.to_string(), "absent".into());
                version.is_some()
            });
        }
        (offset.unwrap(), version.unwrap())
    };
    let mut saved = fill(2);
    for _ in 0..2 {
        for name in [S0, VALUES] {
            operator.change(&format!("remove {name} --now"));
            operator.change(&format!("create {name} --replicas 1"));
        }
        let (offset, version) = std::mem::replace(&mut saved, fill(2));
        let resume = json!({"type": "subscribe", "start": {"offset": offset + 1}});
        assert_eq!(ask(&brokers, "s0", resume)["reason"], "too_old");
        let watch = json!({"type": "cache_watch", "prefix": "", "from_offset": version + 1});
        assert_eq!(ask(&brokers, CACHE, watch)["resnapshot"], true);
        assert_eq!(put_if(&brokers, "1", json!({"version": version})), None);
        let publish_at = |next: u64| {
            let request =
                json!({"type": "publish_if", "payloads": ["dg=="], "expected_offset": next});
            ask(&brokers, "s0", request)["type"].clone()
        };
        assert_eq!(publish_at(offset + 1), "publish_refused");
        assert_eq!(publish_at(saved.0 + 1), "publish_ok");
    }
}
