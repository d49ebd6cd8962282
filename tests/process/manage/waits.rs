//! Whatever waits says for what: a drain, a move, and a broker that is held back from leading.

use super::{Operator, S0};
use crate::etcd::harness::start;
use crate::support::eventually;

#[test_host::needs(etcd)]
#[test]
fn a_blocked_drain_and_a_broker_that_does_not_lead_give_their_reasons() {
    let brokers = start(3, |_| {});
    let operator = Operator::of(&brokers);
    operator.change("drain node-1");
    let blocked = "drain node-2 --yes --wait --timeout 1s";
    operator.is_refused(blocked, 1, "shards wait for");
    eventually("the obstacle in the plan", || {
        operator.run("plan").stdout.contains("node-1 is drained")
    });

    operator.change("undrain node-2");
    operator.change("undrain node-1");
    eventually("the reason in the status", || {
        let status = operator.run("status").stdout;
        status.contains("node-1 is held back from leading") && status.contains("--return-after 0s")
    });
}

#[test_host::needs(etcd)]
#[test]
fn a_move_names_the_replica_that_it_waits_for() {
    let mut brokers = start(3, |spec| {
        spec.extra_args.push("--suspect-after-ms=60000".into());
        spec.extra_args.push("--catalog-lease-s=60".into());
    });
    let operator = Operator::of(&brokers);
    let planner = operator.json("status")["planner"].take();
    let paused = if planner == "node-2" { 2 } else { 1 };
    brokers.cluster.node_mut(paused).sigstop().unwrap();
    let paused = super::node(paused);
    // The hand-over itself needs no answer of the successor, but the shard then waits for it to lead.
    let line = format!("move {S0}/0 --leader {paused} --yes --wait --timeout 8s");
    operator.is_refused(&line, 1, &format!("1 shard waits for {paused} to"));
}
