//! Tests of the admin port's health checks and metrics, and of the CPUs that a broker's threads run on.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;

use felix_uring_server::local_cluster::EtcdSpec;
use shard_executor::topology::{allowed_cpus, parse_cpu_list};

use super::fetch;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::Client;
use crate::support::eventually;

#[test]
fn health_is_answered_beside_idle_connections() {
    let brokers = Brokers::start(1);
    let addr = brokers.cluster.node(0).admin_addr();
    let mut idle = Vec::new();
    for count in [3, 23, 100, 200] {
        idle.resize_with(count, || TcpStream::connect(addr).unwrap());
        assert_eq!(fetch(&brokers, "/live").0, 200, "beside {count}");
        // The answer has not waited for the broker to give the idle connections up.
        let newest = idle.last().unwrap();
        newest.set_nonblocking(true).unwrap();
        let unanswered = newest.peek(&mut [0]).map_err(|error| error.kind());
        assert_eq!(
            unanswered,
            Err(std::io::ErrorKind::WouldBlock),
            "beside {count}"
        );
    }
}

#[tokio::test]
async fn the_totals_of_storage_include_every_acknowledged_record() {
    let brokers = Brokers::start(1);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    for acknowledged in 1..=5 {
        stream.must_publish(FIRST, [7; 100]).await;
        let totals = ["records", "payload_bytes"]
            .map(|name| brokers.metric(0, &format!("felix_storage_{name}_total")));
        assert_eq!(totals, [acknowledged, acknowledged * 100].map(f64::from));
    }
}

#[test]
fn head_is_answered_like_get_without_a_body() {
    let brokers = Brokers::start(1);
    let mut stream = TcpStream::connect(brokers.cluster.node(0).admin_addr()).unwrap();
    stream.write_all(b"HEAD /live HTTP/1.1\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 200") && answer.ends_with("\r\n\r\n"),
        "{answer}"
    );
}

#[test]
fn the_manual_lists_exactly_the_metrics_that_are_served() {
    let (_, text) = fetch(&Brokers::start(1), "/metrics");
    let names = |text: &str, prefix: &str| -> BTreeSet<String> {
        let rests = text.lines().filter_map(|line| line.strip_prefix(prefix));
        rests
            .filter_map(|rest| rest.split([' ', '`']).next().map(String::from))
            .collect()
    };
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/metrics.md"));
    let differing = &names(&text, "# TYPE ") ^ &names(&manual.unwrap(), "| `");
    assert!(differing.is_empty(), "{differing:?}");
}

#[derive(Debug)]
struct Thread {
    id: i32,
    name: String,
    cpus: Vec<usize>,
}

/// The threads of the first broker, oldest first, without the kernel's io_uring workers.
fn threads(brokers: &Brokers) -> Vec<Thread> {
    let pid = brokers.cluster.node(0).pid().unwrap();
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let threads = tasks.filter_map(|task| {
        let status = std::fs::read_to_string(task.ok()?.path().join("status")).ok()?;
        let field = |name| {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap()
                .trim()
        };
        Some(Thread {
            id: field("Pid:").parse().unwrap(),
            name: field("Name:").to_owned(),
            cpus: parse_cpu_list(field("Cpus_allowed_list:")).unwrap(),
        })
    });
    threads
        .filter(|thread| !thread.name.starts_with("iou-"))
        .collect()
}

#[test_host::needs(two_cpus)]
#[test]
fn only_the_data_core_runs_on_its_cpu() {
    assert_data_core_is_alone(None);
}

#[test_host::needs(etcd, two_cpus)]
#[test]
fn no_thread_for_etcd_runs_on_a_data_cpu() {
    assert_data_core_is_alone(Some(EtcdSpec::new(1)));
}

fn assert_data_core_is_alone(etcd: Option<EtcdSpec>) {
    let [_, .., cpu] = allowed_cpus().unwrap()[..] else {
        panic!("this test needs two CPUs");
    };
    let brokers = Brokers::start_with(1, |spec| {
        spec.cpus = vec![vec![cpu as _]];
        spec.etcd = etcd;
    });
    eventually("one thread on the data CPU", || {
        let mut there = threads(&brokers);
        there.retain(|thread| thread.cpus.contains(&cpu));
        matches!(&there[..], [core] if core.name.starts_with("core0"))
    });
}

#[test_host::needs(two_cpus)]
#[test]
fn a_pinned_local_broker_stays_off_its_neighbours_cpu() {
    let [own, .., other] = allowed_cpus().unwrap()[..] else {
        panic!("this test needs two CPUs");
    };
    let brokers = Brokers::start_with(2, |spec| spec.cpus = vec![vec![own], vec![other]]);
    let mut there = threads(&brokers);
    there.retain(|thread| thread.cpus.contains(&other));
    assert!(there.is_empty(), "{there:?}");
}

#[test]
fn a_stuck_core_is_the_reason_for_not_being_ready() {
    let brokers = Brokers::start_with(1, |spec| spec.cores_per_node = 2);
    eventually("both cores report", || {
        !fetch(&brokers, "/status").1.contains("\"starting\"")
    });
    let core = threads(&brokers)
        .into_iter()
        .find(|thread| thread.name.starts_with("core1"))
        .unwrap();
    // Stop the core's thread with ptrace. The kernel resumes it when the tracing thread ends.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
                // SAFETY: the target is a thread of this test's child process, and neither ptrace request takes a
                // pointer.
                assert_eq!(unsafe { libc::ptrace(request, core.id, 0usize, 0usize) }, 0);
            }
            eventually("not ready", || {
                let (status, body) = fetch(&brokers, "/ready");
                status == 503 && body.contains("core 1 has been stuck")
            });
            assert_eq!(fetch(&brokers, "/live").0, 200);
        });
    });
    eventually("ready again", || fetch(&brokers, "/ready").0 == 200);
}
