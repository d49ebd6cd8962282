//! A command that visits many small shards does not pay a round trip for each.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::{Value, json};

use crate::backup::peer_settings;
use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, scratch};
use crate::support::command::{felix, run};
use crate::support::lockstep::Lockstep;
use crate::support::replica_set::replicated;

const SHARDS: u32 = 96;
const WIDE: &str = "stream/t1/default/wide";
/// Of 40, a few are left for handshakes and for etcd.
const MAX_ROUND_TRIPS: u32 = 34;

/// The first broker leads all shards.
fn start(replicas: u16) -> Brokers {
    let brokers = Brokers::start_with(replicas.into(), |spec| {
        spec.streams = vec![ShardedSpec {
            shards: SHARDS,
            ..replicated("wide", replicas, "quorum").led_by(&[0])
        }];
    });
    if replicas > 1 {
        brokers.wait_metric(0, "felix_replicated_shards_open", SHARDS.into());
    }
    brokers
}

fn shell(brokers: &Brokers, addr: std::net::SocketAddr, line: &str) -> Command {
    let mut command = felix(&Vec::from_iter(line.split(' ')));
    command
        .args([WIDE, "--server-name", "localhost", "--addr"])
        .arg(addr.to_string())
        .env("FELIX_CA_FILE", brokers.cluster.ca())
        .env("FELIX_AUTH_TOKEN", brokers.token());
    command
}

/// Publishes each record to its shard. Returns the lines that `consume` then prints, if the shards ascend.
fn publish(brokers: &Brokers, records: impl Iterator<Item = (u32, String)>) -> String {
    let (mut input, mut lines) = (String::new(), String::new());
    for (shard, payload) in records {
        input += &format!("{}\n", json!({"shard": shard, "payload": payload}));
        lines += &format!("{payload}\n");
    }
    let path = brokers.cluster.dir().join("input");
    fs::write(&path, input).unwrap();
    let addr = brokers.cluster.node(0).client_addr();
    let mut command = shell(brokers, addr, "publish --from-json");
    let ran = run(command.stdin(fs::File::open(path).unwrap()), PATIENCE);
    assert_eq!(ran.code(), 0, "{ran:?}");
    lines
}

fn publish_one_each(brokers: &Brokers) -> String {
    let record = |shard| (shard, format!("record-{shard:02}"));
    publish(brokers, (0..SHARDS).map(record))
}

fn sorted(text: &str) -> Vec<&str> {
    let mut lines = Vec::from_iter(text.lines());
    lines.sort_unstable();
    lines
}

#[tokio::test]
async fn consumers_read_many_shards_in_few_round_trips() {
    let brokers = start(1);
    let lines = publish_one_each(&brokers);
    let lockstep = Arc::new(Lockstep::default());
    let proxy = lockstep.client_port(&brokers, 0);
    brokers.edit_catalog(|catalog| catalog["node"][0]["client"] = proxy.to_string().into());
    brokers.wait_reloads(0, 1.0);
    let mut counts = Vec::new();
    for line in [
        "consume",
        "consume --last 1",
        "consume --follow --count 96",
        "consume --group g",
    ] {
        let (count, printed) = lockstep.count(&mut shell(&brokers, proxy, line)).await;
        if line.contains("--follow") || line.contains("--group") {
            assert_eq!(sorted(&printed), sorted(&lines), "{line}");
        } else {
            assert_eq!(printed, lines, "{line}");
        }
        counts.push((line, count));
    }
    assert_few(&counts);
}

#[test]
fn shards_that_fit_no_page_are_printed_whole_and_in_their_turn() {
    let brokers = start(1);
    let records = (0..SHARDS).flat_map(|shard| {
        let (count, bytes) = match shard {
            3 => (1, 2 << 20),
            40 => (4, 200_000),
            41 => (1500, 1),
            50..60 => (0, 0),
            _ => (2, 1),
        };
        (0..count).map(move |n| (shard, format!("{shard}/{n}{}", ".".repeat(bytes))))
    });
    let lines = publish(&brokers, records);
    let addr = brokers.cluster.node(0).client_addr();
    let ran = run(&mut shell(&brokers, addr, "consume"), PATIENCE);
    assert!(ran.code() == 0 && ran.stdout == lines, "{}", ran.stderr);
}

#[tokio::test]
async fn many_shards_are_verified_saved_and_restored_in_few_round_trips() {
    let brokers = start(2);
    publish_one_each(&brokers);
    let lockstep = Arc::new(Lockstep::default());
    let mut catalog = fs::read_to_string(brokers.cluster.catalog()).unwrap();
    for node in 0..2 {
        let own = brokers.cluster.node(node).internal_addr();
        let proxy = lockstep.internal_port(&brokers, node);
        catalog = catalog.replace(&format!("\"{own}\""), &format!("\"{proxy}\""));
    }
    let path = brokers.cluster.catalog().with_extension("proxied");
    fs::write(&path, catalog).unwrap();
    let dir = scratch();
    let restore = format!("backup restore backups {WIDE} --as {WIDE}2 --yes");
    let mut counts = Vec::new();
    for (line, field, expected) in [
        ("cluster verify", "records", json!(SHARDS)),
        ("backup create backups", "whole", json!(true)),
        ("backup create backups", "written_bytes", json!(0)),
        (&restore, "outcome", json!("staged")),
    ] {
        let mut command = felix(&Vec::from_iter(line.split(' ')));
        command.arg("--json").current_dir(dir.path());
        command.envs(peer_settings(&brokers));
        let (count, report) = lockstep.count(command.env("FELIX_CATALOG", &path)).await;
        assert_eq!(report.parse::<Value>().unwrap()[field], expected, "{line}");
        counts.push((line, count));
    }
    assert_few(&counts);
}

#[track_caller]
fn assert_few(counts: &[(&str, u32)]) {
    println!("round trips: {counts:?}");
    let is_few = |(_, count): &(&str, u32)| (1..=MAX_ROUND_TRIPS).contains(count);
    assert!(counts.iter().all(is_few), "{counts:?}");
}

#[test]
fn dumps_of_kcat_and_rpk_are_imported_with_a_warning_for_each_kind_of_loss() {
    let brokers = start(1);
    let lines = [
        json!({"topic": "a", "value": "of rpk", "headers": []}),
        json!({"topic": "a", "payload": "of kcat", "ts": 1, "headers": ["trace", "7"]}),
        json!({"topic": "a", "payload": null, "ts": 2}),
        json!({"topic": "a", "value": null, "timestamp": 3, "headers": [{"key": "trace"}]}),
    ];
    let path = brokers.cluster.dir().join("input");
    fs::write(&path, lines.map(|line| format!("{line}\n")).concat()).unwrap();
    let addr = brokers.cluster.node(0).client_addr();
    let mut command = shell(&brokers, addr, "publish --from-json");
    let ran = run(command.stdin(fs::File::open(path).unwrap()), PATIENCE);
    assert_eq!(ran.code(), 0, "{ran:?}");
    for warning in ["2 has headers", "2 has a time", "3 is a tombstone"] {
        assert!(ran.stderr.contains(warning), "{ran:?}");
    }
    assert_eq!(ran.stderr.matches("warning").count(), 3, "{ran:?}");
    let consumed = run(&mut shell(&brokers, addr, "consume"), PATIENCE);
    assert_eq!(consumed.stdout, "of rpk\nof kcat\n\n\n");
}
