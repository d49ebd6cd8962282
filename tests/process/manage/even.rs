//! Leaders and cores stay even while brokers go away, return and get more cores.

use felix_uring_server::local_cluster::{CACHE, STREAM};

use super::Operator;
use crate::etcd::harness::prepare_with_default_limits;
use crate::etcd::load::Load;
use crate::support::brokers::Brokers;
use crate::support::eventually;
use crate::support::replica_set::replicated;

/// With the five other shards, each broker leads four shards.
const CREATE: &str = "create stream/t1/default/wide --shards 7 --replicas 3 --consistency quorum";

fn shards_by_core(brokers: &Brokers, node: usize) -> Vec<u64> {
    let status = brokers.status(node);
    let cores = status["cores"].as_array().unwrap().iter();
    cores
        .map(|core| core["shard_count"].as_u64().unwrap_or(0))
        .collect()
}

#[test_host::needs(etcd)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn leaders_spread_and_return_and_a_rebalance_and_a_restart_fill_new_cores() {
    let mut brokers = prepare_with_default_limits(3, |spec| {
        let led_by = |name, node| replicated(name, 3, "quorum").led_by(&[node]);
        spec.streams.push(led_by(STREAM, 0));
        spec.caches.push(led_by(CACHE, 1));
    });
    brokers.start_all();
    let operator = Operator::of(&brokers);
    operator.change("set cluster --return-after 1s");
    operator.change(CREATE);
    assert_eq!(operator.column("leads"), [4; 3]);
    let load = Load::start(&brokers);
    let wait_leads = |leads: [u64; 3]| {
        eventually(&format!("leaders {leads:?}"), || {
            operator.column("leads") == leads
        });
    };
    let restart = |brokers: &mut Brokers, node| {
        brokers.stop(node);
        brokers.cluster.node_mut(node).set_flag("--cores", "4");
        brokers.start_node(node);
        brokers.wait_in_sync();
    };

    operator.change("drain node-1");
    wait_leads([0, 6, 6]);
    (0..3).for_each(|node| restart(&mut brokers, node));
    wait_leads([4; 3]);

    brokers.stop(2);
    let plan = operator.json("rebalance --dry-run");
    assert!(plan["change"].as_str().unwrap().contains("other cores"));
    operator.change("rebalance");
    assert_eq!(operator.column("leads"), [6, 6, 0]);
    brokers.start_node(2);
    operator.wait_healthy();
    operator.is_refused("status", 0, "a rebalance has chosen: node-1, node-2\n");
    (0..2).for_each(|node| restart(&mut brokers, node));
    assert!(!operator.run("status").stdout.contains("restart in turn"));
    for node in 0..3 {
        eventually("even cores", || shards_by_core(&brokers, node) == [3; 4]);
    }
    wait_leads([4; 3]);
    load.verify(&mut brokers);
}
