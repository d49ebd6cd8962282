//! Where a broker's cores run, and what it reports about each.

use std::path::PathBuf;
use std::process::Command;

use shard_executor::topology::{allowed_cpus, parse_cpu_list};

use super::eventually;
use crate::support::brokers::{has_strace, scratch, under_strace, Brokers};
use crate::support::command::run;
use crate::support::PATIENCE;

/// The name and CPUs of the thread whose directory in /proc is `task`.
fn affinity(task: PathBuf) -> Option<(String, Vec<usize>)> {
    let status = std::fs::read_to_string(task.join("status")).ok()?;
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
    let cpus = parse_cpu_list(field("Cpus_allowed_list:")?).ok()?;
    Some((field("Name:")?.trim().to_owned(), cpus))
}

#[test]
fn threads_that_lose_their_affinity_get_it_back() {
    let cpus = allowed_cpus().unwrap();
    if cpus.len() < 2 {
        return eprintln!("SKIPPED: needs two CPUs");
    }
    let brokers = Brokers::start(1);
    let pid = brokers.cluster.node(0).pid().unwrap();
    let threads = || {
        let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
        tasks.filter_map(|task| Some((task.file_name(), affinity(task.path())?)))
    };
    let is_confined = |(name, own): &(String, Vec<usize>)| name.starts_with("iou-") || *own != cpus;
    assert!(threads().all(|(_, it)| is_confined(&it)));
    let all = Vec::from_iter(cpus.iter().map(usize::to_string)).join(",");
    for (thread, _) in threads() {
        run(Command::new("taskset").args(["-pc", &all]).arg(thread), PATIENCE);
    }
    eventually("every thread is back", || threads().all(|(_, it)| is_confined(&it)));
    brokers.wait_metric(0, "felix_core_repins_total", 1.0);
}

#[test]
fn further_cores_do_not_read_the_topology_again() {
    if !has_strace() {
        return;
    }
    let reads = [1, 3].map(|cores| {
        let dir = scratch();
        let trace = dir.path().join("trace");
        let _brokers = Brokers::start_with(1, |spec| {
            spec.cores_per_node = cores;
            spec.extra_args.push("--oversubscribe".into());
            under_strace(spec, "-e trace=openat".split(' '), &trace);
        });
        std::fs::read_to_string(trace).unwrap().matches("/topology/").count()
    });
    assert!(reads[0] > 0 && reads[1] == reads[0], "{reads:?}");
}
