//! Runs of `group`.

use std::time::Duration;

use felix_uring_server::local_cluster::{Cluster, ShardedSpec};
use serde_json::Value;

use crate::running_cluster::cluster_spec;
use crate::{command_to_json, outcome};

fn assert_finished_once(report: &Value, records: u64) {
    let phases = report["phases"].as_array().unwrap();
    assert_eq!(phases.len(), 2, "{report}");
    for phase in phases {
        assert_eq!(phase["finished"], records, "{report}");
        for count in ["unfinished", "repeats", "corrupt", "pending"] {
            assert_eq!(phase[count], 0, "{report}");
        }
    }
}

#[test]
fn replicated_shards_with_fewer_workers_finish_every_record() {
    let report =
        command_to_json("group --replicas 3 --ack quorum --shards 5 --workers 2 --records 1003");
    assert_finished_once(&report, 1003);
}

#[test]
fn a_running_cluster_needs_a_named_stream_and_its_old_records_are_skipped() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut spec = cluster_spec(dir.path(), 2);
    spec.streams = vec![ShardedSpec::new("scratch", 2).led_by(&[0, 1])];
    let cluster = Cluster::start(&spec).unwrap();
    let line = format!(
        "group --addr {} --ca {} --token {} --records 500 --workers 3",
        cluster.node(0).client_addr(),
        cluster.ca().display(),
        cluster.token(Duration::from_secs(3600)).unwrap()
    );
    let (status, said) = outcome(&line);
    assert!(status == Some(2) && said.contains("--stream"), "{said}");
    for _ in 0..2 {
        assert_finished_once(&command_to_json(&format!("{line} --stream scratch")), 500);
    }
}
