//! Failover when a host is lost that runs both a broker and an etcd server.

use felix_uring_server::local_cluster::EtcdSpec;

use super::harness::{fails_over, start};
use crate::support::eventually;

#[test_host::needs(etcd)]
#[test]
fn a_member_that_hangs_is_left_before_requests_time_out() {
    let mut brokers = start(3, |spec| {
        fails_over(spec);
        spec.etcd = Some(EtcdSpec::new(3));
    });
    // All brokers use the first etcd server. Make it a Raft follower, so that its loss causes no election, whose length
    // is random.
    if brokers.etcd_leader() == 0 {
        let status = brokers.etcdctl("endpoint status");
        let next = status[1]["Status"]["header"]["member_id"].as_u64().unwrap();
        brokers.etcdctl(&format!("move-leader {next:x}"));
    }
    let member = brokers.etcd_mut().members[0].process().unwrap();
    member.signal(libc::SIGSTOP).unwrap();
    brokers.kill(0);
    for node in [1, 2] {
        eventually("the probe's verdict", || {
            brokers.log(node).contains("the member does not answer")
        });
    }
    eventually("another leader", || brokers.shard("s0").leader != 0);
}
