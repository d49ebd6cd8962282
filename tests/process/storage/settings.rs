//! Tests of storage with various retention settings, core counts, io_uring depths, permissions and open-file limits.

use std::os::unix::fs::PermissionsExt;

use felix_uring_server::local_cluster::{ClusterSpec, NodeSite, ShardedSpec};

use super::{log, publish, restart_with, segments, stop};
use crate::support::brokers::{Brokers, FIRST};
use crate::support::eventually;
use crate::support::replica_set::client;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_expire_on_an_idle_broker() {
    let mut brokers = Brokers::start(1);
    publish(&brokers, 0..25).await;
    let old = segments(&brokers, 0, 0).remove(0);
    restart_with(&mut brokers, |spec| {
        spec.extra_args.push("--retention-age-s=1".into())
    });
    eventually("the deletion", || !old.exists());
    publish(&brokers, 25..30).await;
    eventually("an empty log", || {
        log(&brokers, "inspect", 0)
            .stdout
            .contains("offsets 30..30")
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_frees_the_segments_of_another_number_of_cores() {
    let names = ["a", "b", "c", "d", "e", "f"];
    let with_cores = |cores| {
        move |spec: &mut ClusterSpec| {
            spec.cores_per_node = cores;
            spec.streams = names.map(|name| ShardedSpec::new(name, 1)).to_vec();
            spec.extra_args.push("--retention-bytes=1000".into());
        }
    };
    let mut brokers = Brokers::start_with(1, with_cores(1));
    let mut old = Vec::<std::path::PathBuf>::new();
    for cores in [2, 1, 1] {
        let (_client, mut stream) = client(&brokers, 0).await;
        for name in names {
            stream.must_publish(name, [7; 2000]).await;
        }
        eventually("the deletions", || old.iter().all(|file| !file.exists()));
        old = [0, 1]
            .into_iter()
            .flat_map(|core| segments(&brokers, 0, core))
            .collect();
        restart_with(&mut brokers, with_cores(cores));
    }
    stop(&mut brokers);
    log(&brokers, "verify", 0);
    assert_eq!(
        log(&brokers, "dump --payload none", 0)
            .stdout
            .matches("/0 2 2000")
            .count(),
        names.len()
    );
}

#[test]
fn the_queue_depth_reaches_the_storage_ring() {
    let brokers = Brokers::start_with(1, |spec| spec.queue_depth = Some(64));
    eventually("the queue depth", || {
        brokers.status(0)["cores"][0]["storage"]["queue_depth"] == 64
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_parent_of_the_data_directory_need_not_be_readable() {
    let mut brokers = Brokers::prepare_with(1, |spec| {
        // SAFETY: a system call without arguments.
        if unsafe { libc::geteuid() } == 0 {
            let launcher = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]
                .map(Into::into)
                .to_vec();
            spec.sites = vec![NodeSite {
                ip: [127, 0, 0, 1].into(),
                launcher,
            }];
        }
    });
    let parent = brokers.file(0, "");
    let set_mode =
        |mode| std::fs::set_permissions(&parent, PermissionsExt::from_mode(mode)).expect("set");
    set_mode(0o311);
    brokers.start_node(0);
    set_mode(0o700);
    publish(&brokers, 0..1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shortage_of_descriptors_is_logged_once() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args.push("--segment-bytes=16777216".into())
    });
    let (_client, mut stream) = client(&brokers, 0).await;
    stream.must_publish(FIRST, "first").await;
    let pid = brokers.cluster.node(0).pid().unwrap();
    let limited = std::process::Command::new("prlimit")
        .args([&format!("--pid={pid}"), "--nofile=8:"])
        .status();
    assert!(limited.unwrap().success());
    // Publish more than one segment holds, so that the broker has to open another segment file.
    for _ in 0..40 {
        stream.publish(FIRST, vec![7; 500_000]).await;
    }
    eventually("the warning", || {
        brokers.log(0).contains("for another segment")
    });
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    let log = brokers.log(0);
    assert_eq!(log.matches("no file descriptor for another").count(), 1);
    assert!(!log.contains("space for"));
}
