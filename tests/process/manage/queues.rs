//! The queue settings of streams in `create`, `set`, `apply` and `list`.

use serde_json::{Value, json};

use super::{Operator, S0};
use crate::etcd::harness::start;

const JOBS: &str = "stream/t1/default/jobs";
const ALL: &str = "--keep-for billing,audit --max-backlog-bytes 1MiB --group-order shard \
    --group-retry-delays 2s,500ms --group-max-attempts 9 --group-visibility-timeout 1m";
const NONE: &str = "--keep-for= --max-backlog-bytes 0 --group-order none --group-retry-delays= \
    --group-max-attempts= --group-visibility-timeout=";

fn queue(operator: &Operator, name: &str) -> Value {
    let list = operator.json("list");
    let mut declared = list["declared"].as_array().unwrap().iter();
    declared.find(|row| row["name"] == name).unwrap()["queue"].clone()
}

#[test_host::needs(etcd)]
#[test]
fn each_setting_can_be_given_changed_and_removed() {
    let brokers = start(1, |_| {});
    let operator = Operator::of(&brokers);
    for (flags, says) in [
        ("--max-backlog-bytes 1MiB", "without keep_for"),
        ("--keep-for a,,b", "1 to 512 bytes"),
        ("--group-retry-delays 1s,13h", "0s to 12h"),
        ("--group-retry-delays 2s\t30s\t5m", "with commas"),
        ("--group-max-attempts 0", "1 to 1000000"),
        ("--group-visibility-timeout 30", "100ms to 12h"),
    ] {
        operator.is_refused(&format!("create {JOBS} {flags} --yes"), 2, says);
    }
    for name in ["cache/t1/default/c", "tenant/t2"] {
        let line = format!("create {name} --group-order shard --yes");
        operator.is_refused(&line, 2, "are for streams");
    }

    operator.change(&format!("create {JOBS} {ALL}"));
    operator.is_refused(&format!("create {JOBS} {ALL} --yes"), 0, "exists already");
    operator.is_refused(&format!("create {JOBS} --yes"), 2, "with other settings");
    operator.change(&format!("set {JOBS} --group-max-attempts 3"));
    let expected = json!({
        "keep_for": ["audit", "billing"], "max_backlog_bytes": 1 << 20, "group_order": "shard",
        "group_retry_delays_ms": [2000, 500], "group_max_attempts": 3, "group_visibility_timeout_ms": 60_000,
    });
    assert_eq!(queue(&operator, JOBS), expected);
    operator.change(&format!("remove {JOBS}"));
    operator.change(&format!("remove {JOBS} --undo"));
    assert_eq!(queue(&operator, JOBS), expected);

    let report = operator.json(&format!("set {JOBS} --keep-for billing --yes"));
    let warnings = report["warnings"].to_string();
    assert!(warnings.contains("audit") && !warnings.contains("billing"));
    brokers.wait_log(0, "in keep_for: in 300 s");
    operator.change(&format!("set {JOBS} {NONE}"));
    assert!(queue(&operator, JOBS).is_null());
}

#[test_host::needs(etcd)]
#[test]
fn a_file_adds_queues_and_warns_when_it_clears_them() {
    let brokers = start(1, |_| {});
    let operator = Operator::of(&brokers);
    operator.change(&format!("create {JOBS}"));
    let plain = operator.run("dump").stdout;
    let queues = plain.replace("[[stream]]\n", "[[stream]]\nkeep_for = ['g']\n");
    let file = brokers.cluster.dir().join("streams.toml");
    let apply = format!("apply {} --yes", file.display());
    std::fs::write(&file, &queues).unwrap();

    // Both streams change in one transaction.
    operator.json(&apply);
    for name in [S0, JOBS] {
        assert_eq!(queue(&operator, name)["keep_for"], json!(["g"]));
    }
    std::fs::write(&file, queues.replace("['g']", "[]")).unwrap();
    let warnings = operator.json(&apply)["warnings"].to_string();
    assert!(warnings.contains("no longer kept"), "{warnings}");
    assert!(queue(&operator, JOBS).is_null());
}
