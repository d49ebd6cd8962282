//! End-to-end runs of `felix-bench`: the clusters it starts, its reports and its errors.
//!
//! A run fails if it gets no answer in the time that it measures, so these tests need a release build of the tool, which
//! `FELIX_TEST_BENCH` names. `.ci/run runs` builds and runs them.

mod cache;
mod connections;
mod disturbed;
mod forward;
mod group;
mod replication;
mod running_cluster;
mod stall;
mod subscribe;
#[path = "../../../tests/support/udp_relay.rs"]
pub mod udp_relay;
mod usage;

use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

/// Flags of `serve`: timeouts that a starved host does not trip, and less than the 384 MiB of zeros that a broker writes
/// at its start by default.
const SERVE_FLAGS: [&str; 7] = [
    "--segment-bytes=32MiB",
    "--prewritten-segments=1",
    "--auth-timeout-ms=120000",
    "--peer-connect-timeout-ms=60000",
    "--peer-request-timeout-ms=60000",
    "--publish-answer-timeout-ms=120000",
    "--quorum-timeout-ms=60000",
];

fn program() -> String {
    std::env::var("FELIX_TEST_BENCH").unwrap_or(env!("CARGO_BIN_EXE_felix-bench").into())
}

fn bench(args: &[&str]) -> Output {
    let output = Command::new(program()).args(args).output();
    output.expect("the binary starts")
}

/// Waits until a condition holds.
fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !holds() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn text(output: &Output) -> String {
    format!(
        "{}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

fn run_to_json(dir: &Path, more: &str) -> Value {
    let json = dir.join("run.json");
    let line = format!("forward --duration 2s --warmup 300ms --rounds 1 {more} --json");
    let mut args: Vec<&str> = line.split_whitespace().collect();
    args.extend([json.to_str().unwrap(), "--"]);
    args.extend(SERVE_FLAGS);
    let output = bench(&args);
    assert!(output.status.success(), "{args:?}: {}", text(&output));
    serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap()
}

/// The report of a run that must succeed. Flags after "--" are for the brokers.
fn command_to_json(line: &str) -> Value {
    command_to_json_and_text(line).0
}

/// [`command_to_json`], with all that the run has printed.
fn command_to_json_and_text(line: &str) -> (Value, String) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let json = dir.path().join("run.json");
    let (line, serve) = line.split_once(" -- ").unwrap_or((line, ""));
    let mut args: Vec<&str> = line.split_whitespace().collect();
    args.extend(["--json", json.to_str().unwrap(), "--"]);
    args.extend(serve.split_whitespace());
    let takes_no_flags = ["idle", "replicate"].contains(&args[0]) || line.contains("--addr");
    if takes_no_flags {
        args.pop();
    } else {
        args.extend(SERVE_FLAGS);
    }
    let output = bench(&args);
    assert!(output.status.success(), "{args:?}: {}", text(&output));
    let report = serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    (report, text(&output))
}

/// Checks that every field that scripts rely on exists and has the right type.
fn check_form(report: &Value) {
    let numbers = "/workload/payload_bytes /workload/batch /workload/connections \
        /workload/in_flight /workload/brokers /workload/replicas /workload/shards \
        /workload/duration_s /result/records /result/bytes /result/records_per_s /result/mb_per_s \
        /result/failed /result/unknown /result/latency_us/p50 /result/latency_us/p90 \
        /result/latency_us/p99 /result/latency_us/p999 /result/latency_us/p9999 \
        /result/latency_us/max /result/latency_us/count /verify/checked /verify/missing \
        /verify/duplicated /verify/reordered /verify/corrupt /brokers/0/cpu_s \
        /brokers/0/max_rss_bytes /brokers/1/fsyncs /brokers/1/appended_bytes \
        /brokers/1/commit_group_records_mean";
    for path in numbers.split_whitespace() {
        let value = report.pointer(path);
        assert!(value.is_some_and(Value::is_number), "{path}: {value:?}");
    }
    let texts = "/schema /workload/mode /workload/durability /brokers/0/node_id /brokers/0/role \
        /host/cpu";
    for path in texts.split_whitespace() {
        let value = report.pointer(path);
        assert!(value.is_some_and(Value::is_string), "{path}: {value:?}");
    }
    let present = "/workload/rate /limits/disk_append_mb_per_s /limits/quic_cpu_s_per_gb \
        /limits/bound_mb_per_s /limits/ratio";
    for path in present.split_whitespace() {
        assert!(report.pointer(path).is_some(), "{path}");
    }
}

/// Runs `felix-bench` with the arguments in `line`, and returns its exit status and output.
fn outcome(line: &str) -> (Option<i32>, String) {
    let output = bench(&line.split_whitespace().collect::<Vec<_>>());
    (output.status.code(), text(&output))
}
