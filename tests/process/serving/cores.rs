//! Where a broker's cores run, and what it reports about each.

use std::path::PathBuf;
use std::process::Command;

use felix_uring_server::local_cluster::ShardedSpec;
use shard_executor::topology::{allowed_cpus, parse_cpu_list};

use crate::support::brokers::{Brokers, FIRST, scratch, under_strace};
use crate::support::command::{felix, run};
use crate::support::replica_set::client;
use crate::support::{PATIENCE, eventually};

/// The name and CPUs of the thread whose directory in /proc is `task`.
fn affinity(task: PathBuf) -> Option<(String, Vec<usize>)> {
    let status = std::fs::read_to_string(task.join("status")).ok()?;
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
    let cpus = parse_cpu_list(field("Cpus_allowed_list:")?).ok()?;
    Some((field("Name:")?.trim().to_owned(), cpus))
}

#[test_host::needs(two_cpus)]
#[test]
fn threads_that_lose_their_affinity_get_it_back() {
    let cpus = allowed_cpus().unwrap();
    let brokers = Brokers::start(1);
    let pid = brokers.cluster.node(0).pid().unwrap();
    let threads = || {
        let tasks = std::fs::read_dir(format!("/proc/{pid}/task"))
            .unwrap()
            .flatten();
        tasks.filter_map(|task| Some((task.file_name(), affinity(task.path())?)))
    };
    let is_confined = |(name, own): &(String, Vec<usize>)| name.starts_with("iou-") || *own != cpus;
    assert!(threads().all(|(_, it)| is_confined(&it)));
    let all = Vec::from_iter(cpus.iter().map(usize::to_string)).join(",");
    for (thread, _) in threads() {
        run(
            Command::new("taskset").args(["-pc", &all]).arg(thread),
            PATIENCE,
        );
    }
    eventually("every thread is back", || {
        threads().all(|(_, it)| is_confined(&it))
    });
    brokers.wait_metric(0, "felix_core_repins_total", 1.0);
}

#[test_host::needs(strace)]
#[test]
fn further_cores_do_not_read_the_topology_again() {
    let reads = [1, 3].map(|cores| {
        let dir = scratch();
        let trace = dir.path().join("trace");
        let _brokers = Brokers::start_with(1, |spec| {
            spec.cores_per_node = cores;
            spec.extra_args.push("--oversubscribe".into());
            under_strace(spec, "-e trace=openat".split(' '), &trace);
        });
        std::fs::read_to_string(trace)
            .unwrap()
            .matches("/topology/")
            .count()
    });
    assert!(reads[0] > 0 && reads[1] == reads[0], "{reads:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_the_cpu_shards_connections_and_load_of_a_core() {
    let cpu = allowed_cpus().unwrap()[0];
    let brokers = Brokers::start_with(1, |spec| {
        spec.cpus = vec![vec![cpu]];
        // More shards than a status lists by name.
        spec.streams = vec![ShardedSpec::new(FIRST, 1), ShardedSpec::new("wide", 300)];
    });
    let (_client, mut stream) = client(&brokers, 0).await;
    stream.must_publish(FIRST, "record").await;
    let node = brokers.cluster.node(0);
    eventually("a fresh status", || {
        node.status().unwrap()["cores"][0]["client_connections"] == 1
    });
    let shards = &node.status().unwrap()["catalog"]["shards_led"];
    let page = run(
        &mut felix(&["status", &node.admin_addr().to_string()]),
        PATIENCE,
    )
    .stdout;
    assert!(
        page.contains(&format!("CPU {cpu}  busy "))
            && page.contains(&format!(" %  shards {shards}  clients 1")),
        "{page}"
    );
    let busy =
        ["core", "storage"].map(|it| brokers.metric(0, &format!("felix_{it}_busy_seconds_total")));
    let uptime = node.status().unwrap()["uptime_s"].as_f64().unwrap();
    assert!(busy.iter().all(|it| *it > 0.0 && *it < uptime), "{busy:?}");
}
