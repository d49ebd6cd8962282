//! The `check` and `serve` commands warn alike when the settings need more memory or disk space than the host has.

use std::process::Command;

use serde_json::Value;

use super::{Running, serve};
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::{PATIENCE, eventually};

/// Runs a `felix-uring check` command. Returns its exit status, and the entry `name` of its JSON output.
fn checked(command: &mut Command, name: &str) -> (i32, Value) {
    let ran = run(command.arg("--json"), PATIENCE);
    let report: Value = serde_json::from_str(&ran.stdout).unwrap_or_else(|_| panic!("{ran:?}"));
    let mut checks = report["checks"].as_array().unwrap().iter();
    let found = checks.find(|check| check["name"] == name);
    (
        ran.code(),
        found
            .unwrap_or_else(|| panic!("no {name}: {ran:?}"))
            .clone(),
    )
}

#[test]
fn settings_beyond_the_host_draw_the_same_warnings_from_check_and_serve() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let file = brokers.file(0, "broker.toml");
    let text =
        "client-queued-bytes = '1TiB'\nclient-buffered-bytes = '1TiB'\nreserve-bytes = '1TiB'\n";
    std::fs::write(&file, text).unwrap();
    let dir = brokers.cluster.node(0).data_dir();
    let mut causes = Vec::new();
    for name in ["memory", "free-space"] {
        let mut check = felix(&["check", "--segment-bytes=12MiB", "--data-dir"]);
        let (code, check) = checked(check.arg(dir).env("FELIX_CONFIG", &file), name);
        assert_eq!(code, 0, "{check}");
        // A host with terabytes of memory or disk space may give no warning.
        if check["status"] == "warn" {
            causes.push(check["cause"].as_str().unwrap().to_owned());
        }
    }
    assert!(!causes.is_empty());
    let small = serve(&brokers);
    let mut command = felix(&["serve", "--segment-bytes=12MiB", "--config"]);
    command.arg(&file).envs(
        small
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    command.stderr(std::fs::File::create(brokers.cluster.node(0).log_path()).unwrap());
    let mut broker = Running(command.spawn().unwrap());
    eventually("a start with the warnings", || {
        assert_eq!(broker.0.try_wait().unwrap(), None, "the broker ended");
        let log = brokers.log(0);
        log.contains(" ready ") && causes.iter().all(|cause| log.contains(cause))
    });
}

#[test]
fn check_refuses_the_settings_that_serve_refuses() {
    let ran = run(felix(&["check"]).env("FELIX_SEGMENT_BYTES", "1"), PATIENCE);
    assert!(
        ran.code() == 2 && ran.stderr.contains("segment-bytes"),
        "{ran:?}"
    );
    let (code, check) = checked(
        &mut felix(&["check", "--oversubscribe", "--cores=257"]),
        "cores",
    );
    assert_eq!((code, &check["status"]), (6, &"fail".into()));
    let no_catalog = [
        "check",
        "--node-id=a",
        "--data-dir=.",
        "--catalog=/no/such/file",
    ];
    let (_, check) = checked(&mut felix(&no_catalog), "configuration");
    assert!(
        check["cause"].as_str().unwrap().contains("/no/such/file"),
        "{check}"
    );
}

#[test]
fn the_manual_gives_the_memory_that_check_needs() {
    let manual = include_str!("../../../docs/tuning.md");
    for cores in ["1", "4", "16", "64", "256"] {
        let (_, check) = checked(&mut felix(&["check", "--cores", cores]), "memory");
        let needed = check["needed"].as_str().unwrap().split(' ');
        let figures: Vec<&str> = needed.filter(|word| word.parse::<u64>().is_ok()).collect();
        let row = format!("| {cores} | {} MiB | {} MiB |", figures[0], figures[1]);
        assert!(manual.replace(',', "").contains(&row), "{row}");
    }
}
