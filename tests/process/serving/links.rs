//! Links over IPv4, IPv6 and DNS names, and how `/status` and the log report an unreachable peer.

use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::{Duration, Instant};

use felix_uring_server::local_cluster::NodeSite;
use serde_json::Value;

use super::{Running, serve};
use crate::support::brokers::{Brokers, FIRST, SECOND, scratch};
use crate::support::client::Client;
use crate::support::netns::Net;
use crate::support::{PATIENCE, eventually};

async fn forward(brokers: &Brokers, ingress: usize, stream: &str) {
    let client = Client::connect(brokers, ingress).await;
    client
        .stream(&brokers.token())
        .await
        .publish_until_taken(stream)
        .await;
}

/// Publishes until the first broker's link has failed `failures` times, and returns the link's `/status` entry.
async fn link_after_failures(brokers: &Brokers, failures: u64) -> Value {
    let client = Client::connect(brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    let deadline = Instant::now() + PATIENCE;
    loop {
        stream.publish(SECOND, b"x").await;
        let link = brokers.status(0)["peers"][0].clone();
        if link["failures_in_a_row"].as_u64() >= Some(failures) {
            return link;
        }
        assert!(Instant::now() < deadline, "{link}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_stays_down_has_one_reason_and_one_line() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        let hasty = ["--peer-connect-timeout-ms=50", "--peer-backoff-max-ms=50"];
        spec.extra_args.extend(hasty.map(String::from));
    });
    let _silent = UdpSocket::bind(brokers.cluster.node(1).internal_addr()).unwrap();
    brokers.start_node(0);
    let link = link_after_failures(&brokers, 8).await;
    assert_eq!(
        link["last_error"].to_string().matches("timed_out").count(),
        1,
        "{link}"
    );
    assert_eq!(
        brokers
            .wait_log(0, "peer=node-2")
            .matches("peer=node-2")
            .count(),
        1
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_peer_is_shown_as_refused_with_both_names_and_waits_as_configured() {
    let mut brokers = Brokers::prepare_with(3, |spec| {
        spec.extra_args
            .push("--peer-refused-backoff-ms=3600000".into());
    });
    let [second, third] = [1, 2].map(|node| brokers.cluster.node(node).internal_addr());
    brokers.set_internal_addr("node-2", third);
    brokers.set_internal_addr("node-3", second);
    brokers.start_node(2);
    brokers.start_node(0);
    let link = link_after_failures(&brokers, 1).await;
    assert_eq!(link["state"], "refused", "{link}");
    let error = link["last_error"].to_string();
    assert!(
        error.contains("node-2") && error.contains("node-3"),
        "{error}"
    );
    assert!(link["retry_in_ms"].as_u64() > Some(1_500_000), "{link}");
}

#[test_host::needs(ipv6)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ipv4_broker_and_an_ipv6_broker_reach_each_other() {
    let mut brokers = Brokers::prepare_with(2, |_| {});
    let ipv6 = (
        Ipv6Addr::LOCALHOST,
        brokers.cluster.node(0).internal_addr().port(),
    )
        .into();
    brokers.set_internal_addr("node-1", ipv6);
    let _first = Running::ready(
        &brokers,
        serve(&brokers).arg(format!("--internal-listen={ipv6}")),
    );
    brokers.start_node(1);
    forward(&brokers, 0, SECOND).await;
    forward(&brokers, 1, FIRST).await;
}

#[test_host::needs(ipv6, netns)]
#[test]
fn a_listener_on_every_ipv6_address_reaches_an_ipv4_peer() {
    let net = Net::of(1);
    net.block_on(async {
        // Both brokers run in the network namespace of this thread.
        let thread = std::fs::canonicalize("/proc/thread-self").unwrap();
        let site = NodeSite {
            ip: Ipv4Addr::LOCALHOST.into(),
            launcher: vec![
                "nsenter".into(),
                format!("--net={}/ns/net", thread.display()).into(),
            ],
        };
        let mut brokers = Brokers::prepare_with(2, |spec| spec.sites = vec![site; 2]);
        let port = brokers.cluster.node(0).internal_addr().port();
        let _first = Running::ready(
            &brokers,
            serve(&brokers).arg(format!("--internal-listen=[::]:{port}")),
        );
        brokers.start_node(1);
        forward(&brokers, 0, SECOND).await;
        forward(&brokers, 1, FIRST).await;
    });
}

#[test_host::needs(netns)]
#[test]
fn mtu_probes_are_not_send_errors() {
    let net = Net::of(2);
    net.block_on(async {
        let brokers = Brokers::start_in(&net, 2, |_| {});
        forward(&brokers, 0, SECOND).await;
        eventually("a probe that is too large", || {
            let status = brokers.status(0);
            ["udp_oversize", "udp_send_errors"]
                .iter()
                .any(|key| status["metrics"][key].as_u64() > Some(0))
        });
        assert_eq!(brokers.metric(0, "felix_udp_send_errors_total"), 0.0);
    });
}

#[test_host::needs(userns)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_is_looked_up_again_and_each_of_its_addresses_is_tried() {
    // Give the first broker a private `/etc`, so that it resolves names only from the test's `hosts` file.
    let etc = scratch();
    let write = |name: &str, text: &str| std::fs::write(etc.path().join(name), text).unwrap();
    write("nsswitch.conf", "hosts: files\n");
    write("host.conf", "multi on\n");
    write("hosts", "127.0.0.2 owner.test\n");
    let script = r#"mount --bind "$0" /etc && exec "$@""#;
    let launcher = [
        "unshare",
        "-Urm",
        "sh",
        "-c",
        script,
        etc.path().to_str().unwrap(),
    ];
    let mut brokers = Brokers::prepare_with(2, |spec| {
        let site = |host, launcher| NodeSite {
            ip: Ipv4Addr::new(127, 0, 0, host).into(),
            launcher,
        };
        spec.sites = vec![
            site(1, launcher.map(Into::into).to_vec()),
            site(3, Vec::new()),
        ];
        spec.extra_args
            .extend(["--peer-connect-timeout-ms=500", "--io-memory-bytes=65536"].map(String::from));
    });
    let port = brokers.cluster.node(1).internal_addr().port();
    let _silent = UdpSocket::bind(("127.0.0.2", port)).unwrap();
    brokers.start_node(1);
    brokers.edit_catalog(|catalog| {
        catalog["node"][1]["internal"] = format!("owner.test:{port}").into()
    });
    brokers.start_node(0);
    link_after_failures(&brokers, 1).await;
    write("hosts", "127.0.0.2 owner.test\n127.0.0.3 owner.test\n");
    forward(&brokers, 0, SECOND).await;
}
