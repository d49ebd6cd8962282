//! A broker does not join beside a running broker that is older than 0.8.0.

use serde_json::json;

use super::harness::start;
use crate::support::eventually;

#[test_host::needs(etcd)]
#[test]
fn an_old_broker_keeps_a_new_one_out_only_while_it_runs() {
    let mut brokers = start(1, |_| {});
    eventually("the broker has registered", || {
        brokers.etcd().keys().unwrap().contains_key("node/node-1")
    });
    let keys = brokers.etcd().keys().unwrap();
    brokers.stop(0);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let node = json!({
        "v": 1, "client": address, "internal": address, "weight": 1, "intent": "active",
        "features": ["in-sync-replicas", "work-queues"],
    });
    let mut cluster = keys["cluster"].clone();
    cluster["needs"] = json!(["in-sync-replicas"]);
    brokers.etcdctl(&format!("put /felix-uring/cluster {cluster}"));
    brokers.etcdctl(&format!("put /felix-uring/node/old {node}"));
    let id = &keys["node/node-1"]["storage"];
    let live = json!({"v": 1, "storage": id, "process": id, "started_s": 0, "stopping": false, "suspects": {}});
    brokers.etcdctl(&format!("put /felix-uring/live/old {live}"));
    let broker = brokers.cluster.node_mut(0);
    broker.start().unwrap();
    assert!(broker.wait_ready().is_err());
    let log = brokers.log(0);
    assert!(
        log.contains("beside old") && log.contains("to 0.8.0"),
        "{log}"
    );

    brokers.etcdctl("del /felix-uring/live/old");
    brokers.start_all();
    eventually("the cluster needs the feature of 0.8.0", || {
        let keys = brokers.etcd().keys().unwrap();
        keys["cluster"]["needs"] == json!(["in-sync-replicas", "deferred-quorum"])
    });
}
