//! The health commands and gauges agree, and a `cluster` command reports "done" only once clients see its effect.

use felix_uring::wire::client::PublishOutcome;
use tokio::runtime::Runtime;

use super::{Operator, S0, node};
use crate::etcd::harness::start;
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{client, replicated};
use crate::support::{PATIENCE, eventually};

/// Whether `status --check`, `cluster status --check` and each broker's `felix_problems` gauge report a healthy
/// cluster.
fn verdicts(brokers: &Brokers) -> Vec<bool> {
    let nodes = brokers.cluster.nodes();
    let admins = nodes.iter().map(|it| it.admin_addr().to_string());
    let mut found = vec![
        run(felix(&["status", "--check"]).args(admins), PATIENCE).code() == 0,
        Operator::of(brokers).run("status --check").code() == 0,
    ];
    found.extend((0..nodes.len()).map(|it| brokers.metric(it, "felix_problems") == 0.0));
    found
}

pub(super) fn publish(brokers: &Brokers, name: &str, bytes: usize, count: usize) {
    Runtime::new().unwrap().block_on(async {
        let (_client, mut stream) = client(brokers, 0).await;
        for _ in 0..count {
            let outcome = stream.publish(name, vec![0; bytes]).await;
            assert!(
                matches!(outcome, PublishOutcome::Accepted { .. }),
                "{outcome:?}"
            );
        }
    });
}

#[test_host::needs(etcd)]
#[test]
fn status_finds_every_broker_in_etcd_and_shows_equal_catalogs_alike() {
    let mut brokers = start(2, |_| {});
    let url = brokers.etcd().url();
    let status = |catalog: &str| run(felix(&["status"]).env("FELIX_CATALOG", catalog), PATIENCE);
    let ran = status(&url);
    let count = |start: &str| {
        ran.stdout
            .lines()
            .filter(|it| it.starts_with(start))
            .count()
    };
    let counts = ["node ", "clients ", "catalog     2 nodes"].map(count);
    assert_eq!((ran.code(), counts), (0, [2; 3]), "{ran:?}");

    brokers.kill(1);
    assert_eq!(status(&url).code(), 3);
    let ran = status("catalog.toml");
    assert!(
        ran.code() == 2 && ran.stderr.contains("a catalog file has no admin"),
        "{ran:?}"
    );
}

#[test]
fn status_says_how_to_reach_the_brokers_without_etcd() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("etcd://{}/felix-uring/test", silent.local_addr().unwrap());
    let ran = run(felix(&["status"]).env("FELIX_CATALOG", url), PATIENCE);
    assert!(
        ran.code() == 3 && ran.stderr.contains("name the brokers' admin addresses"),
        "{ran:?}"
    );
}

#[test_host::needs(etcd)]
#[test]
fn a_shard_without_a_leader_fails_every_check() {
    let mut brokers = start(2, |spec| spec.streams = vec![replicated("s0", 1, "leader")]);
    eventually("health", || verdicts(&brokers) == [true; 4]);
    brokers.stop(0);
    std::fs::remove_dir_all(brokers.cluster.node(0).data_dir()).unwrap();
    brokers.start_node(0);
    let cause = r#"felix_cluster_problems{cause="no_live_in_sync_replica"} 1"#;
    eventually("the gauge", || {
        let metrics = felix_uring_server::admin::get(
            brokers.cluster.node(1).admin_addr(),
            "/metrics",
            PATIENCE,
        );
        let all = brokers.metric(1, "felix_problems");
        metrics.unwrap().body.contains(cause) && all == 1.0
    });
    assert_eq!(verdicts(&brokers), [false; 4]);
    Operator::of(&brokers).change(&format!("promote {S0}/0 --to {} --accept-loss", node(0)));
    eventually("health", || verdicts(&brokers) == [true; 4]);
}

#[test_host::needs(etcd)]
#[test]
fn a_check_fails_for_ports_that_it_cannot_reach() {
    // The broker advertises ports that take packets and never answer.
    let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let admin = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let brokers = start(1, |spec| {
        spec.extra_args.extend([
            format!("--client-advertise={}", client.local_addr().unwrap()),
            format!("--admin-advertise={}", admin.local_addr().unwrap()),
        ])
    });
    let operator = Operator::of(&brokers);
    let asked = format!("--admin {}", brokers.cluster.node(0).admin_addr());
    operator.is_refused(
        &format!("status --check {asked}"),
        1,
        "the client port of node-1",
    );
    operator.is_refused(
        "status --check --skip-client-ports",
        1,
        "no broker could be asked",
    );
    operator.json(&format!("status --wait --skip-client-ports {asked}"));
    operator.json("status --check --skip-client-ports --skip-admin-ports");
}

#[test_host::needs(etcd)]
#[test]
fn a_wait_ends_if_the_given_authority_or_name_fits_no_broker() {
    let brokers = start(1, |_| {});
    let other = brokers.cluster.dir().join("other");
    let mut certs = felix(&["certs", "--node=node-1", "--dir"]);
    assert_eq!(run(certs.arg(&other), PATIENCE).code(), 0);
    let admin = brokers.cluster.node(0).admin_addr().to_string();
    let catalog = brokers.etcd().url();
    let foreigners = [
        ("FELIX_CA_FILE", other.join("ca.pem")),
        ("FELIX_SERVER_NAME", "other.example".into()),
    ];
    // All at once, because each first waits for the brokers to reload their certificates.
    std::thread::scope(|scope| {
        for foreign in &foreigners {
            for mut wait in [
                felix(&["status", "--wait", &admin]),
                felix(&["cluster", "status", "--wait", "--catalog", &catalog]),
            ] {
                scope.spawn(move || {
                    let ran = run(wait.env(foreign.0, &foreign.1), PATIENCE);
                    assert_eq!(ran.code(), 1, "{ran:?}");
                    assert!(ran.stderr.contains("fits none of the brokers"), "{ran:?}");
                    assert!(ran.stdout.contains(foreign.0), "{ran:?}");
                });
            }
        }
    });
}

#[test_host::needs(etcd)]
#[test]
fn a_second_drain_names_its_danger_and_does_not_end() {
    let brokers = start(3, |_| {});
    let operator = Operator::of(&brokers);
    operator.change("drain node-1");
    operator.is_refused(
        "drain node-2 --dry-run",
        0,
        "has no majority without node-2 and node-1",
    );
    operator.is_refused("drain node-2 --yes --wait --timeout 4s", 1, "not finished");
    operator.change("undrain node-1");
    operator.change("drain node-2");
}

#[test_host::needs(etcd)]
#[test]
fn a_move_that_the_planner_gives_up_fails_its_command() {
    let brokers = start(4, |_| {});
    publish(&brokers, "s0", 1 << 20, 8);
    let (operator, replicas) = (Operator::of(&brokers), brokers.shard("s0").replicas);
    operator.change("set cluster --move-bytes-per-second 100KB --move-timeout 2s");
    let free = (0..4).find(|it| !replicas.contains(it)).unwrap();
    let line = format!(
        "move {S0}/0 --from {} --to {} --yes --wait",
        node(replicas[2]),
        node(free)
    );
    operator.is_refused(&line, 1, "has given these moves up");
    // The target of the abandoned move deletes its partial replica.
    eventually("the deletion", || brokers.durable_offset(free, "s0") == 0);
    let line = format!("move {S0}/0 --leader {} --dry-run", node(replicas[1]));
    operator.is_refused(
        &line,
        0,
        &format!("{S0}/0: leader node-1 -> {}", node(replicas[1])),
    );
}

#[test_host::needs(etcd)]
#[test]
fn a_wait_ends_only_when_every_broker_serves_the_change() {
    let brokers = start(3, |_| {});
    let operator = Operator::of(&brokers);
    let before = brokers.catalog_status(0)["streams"].as_u64().unwrap();
    for number in 0..4 {
        operator.change(&format!("create stream/t1/default/new{number}"));
        let led: u64 = (0..3)
            .map(|it| brokers.catalog_status(it)["streams"].as_u64().unwrap())
            .sum();
        assert_eq!(led, 3 * (before + 1 + number));
        publish(&brokers, &format!("new{number}"), 1, 1);
    }
}

#[test_host::needs(etcd)]
#[test]
fn the_list_shows_keys_retention_and_sizes_and_lag_has_a_gauge() {
    let brokers = start(1, |_| {});
    let (operator, create) = (
        Operator::of(&brokers),
        "create stream/t1/default/a --retention-age 2h",
    );
    operator.change(create);
    operator.change(create);
    operator.is_refused(
        &format!("{create} --shards 2 --yes"),
        2,
        "with other settings",
    );
    publish(&brokers, "a", 1 << 20, 3);
    let list = operator.json("list");
    assert_eq!(list["tenants"][0]["key_ids"][0], "k1");
    let stream = &list["declared"].as_array().unwrap()[0];
    assert_eq!(
        (&stream["name"], &stream["retention_age_s"]),
        (&"stream/t1/default/a".into(), &7200.into())
    );
    assert_eq!(stream["stored_bytes"].as_u64().unwrap() >> 20, 3);
    operator.is_refused("list", 0, "2h");
    Runtime::new().unwrap().block_on(async {
        let mut group = GroupClient::connect(&brokers, 0, "a").await;
        group.try_poll(1, 30_000).await.unwrap();
        group.ack(0).await.unwrap();
    });
    eventually("the lag", || {
        brokers.metric(0, "felix_group_lag_records") == 2.0
    });
}
