//! Tests that an open-loop run's latency percentiles reveal a broker that is suspended half of the time.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;

fn stat_fields(pid: u32) -> Vec<String> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let behind_name = stat.rsplit(')').next().unwrap_or_default();
    behind_name.split_whitespace().map(str::to_string).collect()
}

/// A process whose parent is `parent` and whose command line has these words.
fn child_of(parent: u32, words: &str) -> Option<u32> {
    for entry in std::fs::read_dir("/proc").ok()?.flatten() {
        let name = entry.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if stat_fields(pid).get(1) == Some(&parent.to_string()) && line.contains(words) {
            return Some(pid);
        }
    }
    None
}

fn signal(pid: u32, signal: i32) {
    // SAFETY: kill has no memory effects. The pid is that of a grandchild of this test, which may just have ended.
    unsafe { libc::kill(pid as i32, signal) };
}

fn start(json: &Path) -> Child {
    let line = "forward --direct --no-probe --rounds 1 --rate 1000 --batch 1 --payload-bytes 100 \
                --warmup 500ms --duration 3s --in-flight 1024 --json";
    Command::new(crate::program())
        .args(line.split_whitespace())
        .arg(json)
        .args(["--", "--segment-bytes=12MiB", "--prewritten-segments=1"])
        .stdout(Stdio::null())
        .spawn()
        .expect("the binary starts")
}

#[test]
fn a_frozen_broker_is_not_hidden() {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("run.json");
    let mut run = start(&json);
    // Freeze the owner throughout, since the test cannot tell when the measurement begins.
    let status = loop {
        if let Some(status) = run.try_wait().unwrap() {
            break status;
        }
        if let Some(owner) = child_of(run.id(), "broker --node-id node-2") {
            signal(owner, libc::SIGSTOP);
            std::thread::sleep(Duration::from_millis(500));
            signal(owner, libc::SIGCONT);
        }
        std::thread::sleep(Duration::from_millis(500));
    };
    let report: Value = serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    assert!(status.success(), "{report:#}");
    let result = &report["result"];
    let us = |name: &str| result["latency_us"][name].as_f64().unwrap();
    // Three in ten batches wait over 200 ms for the thaw, and a slow host only adds to that.
    assert!(us("p90") > 200_000.0, "{result:#}");
    assert!(us("max") > 450_000.0, "{result:#}");
    assert_eq!(result["offered_per_s"].as_f64(), Some(1000.0));
    assert_eq!(report["verify"]["missing"].as_u64(), Some(0));
}
