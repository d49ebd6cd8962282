//! End-to-end runs of `felix-bench`: the clusters it starts, its reports and its errors.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use felix_uring::cluster::{BrokerProgram, Cluster, ClusterSpec, ShardedSpec};
use serde_json::{json, Value};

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

/// Runs the tool, at most twice for each CPU at once: a run fails if it gets no answer in the time that it measures.
fn bench(args: &[&str]) -> Output {
    static RUNS: Mutex<usize> = Mutex::new(0);
    static ENDED: Condvar = Condvar::new();
    let most = 2 * std::thread::available_parallelism().map_or(1, usize::from);
    *ENDED
        .wait_while(RUNS.lock().unwrap(), |runs| *runs >= most)
        .unwrap() += 1;
    let output = Command::new(env!("CARGO_BIN_EXE_felix-bench"))
        .args(args)
        .output();
    *RUNS.lock().unwrap() -= 1;
    ENDED.notify_one();
    output.expect("the binary starts")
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
    serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap()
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

#[test]
fn a_forwarded_run_is_verified_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let more = "--payload-bytes 200 --batch 8 --connections 2 --in-flight 4 --queue-depth 64";
    let report = run_to_json(dir.path(), more);
    check_form(&report);
    assert_eq!(report["settings"]["queue_depth"], 64);
    assert_eq!(report["cluster"][1]["queue_depth"], 64);
    let of = |path: &str| report.pointer(path).and_then(Value::as_f64).unwrap_or(-1.0);
    assert!(of("/result/records") > 0.0, "{report}");
    assert!(of("/verify/checked") >= of("/result/records"));
    for count in ["missing", "duplicated", "reordered", "corrupt"] {
        assert_eq!(of(&format!("/verify/{count}")), 0.0, "{count}");
    }
    assert_eq!(report["brokers"][0]["role"], "ingress");
    assert_eq!(report["brokers"][1]["role"], "owner");
    // The forwarding broker stores nothing.
    assert_eq!(of("/brokers/0/appended_bytes"), 0.0);
    assert!(of("/brokers/1/appended_bytes") > 0.0);
    assert!(of("/brokers/1/fsyncs") > 0.0);
    assert!(of("/limits/ratio") > 0.0 && of("/limits/bound_mb_per_s") > 0.0);

    // The `compare` and `plot` commands accept the report.
    let path = dir.path().join("run.json");
    let path = path.to_str().unwrap();
    let compared = bench(&["compare", "--all", path, path]);
    assert!(compared.status.success(), "{}", text(&compared));
    assert!(text(&compared).contains("result.records_per_s"));
    let drawn = bench(&["plot", path]);
    assert!(drawn.status.success(), "{}", text(&drawn));
    let svg = std::fs::read_to_string(dir.path().join("run.svg")).unwrap();
    assert!(svg.starts_with("<svg") && svg.contains("polyline"));
}

#[test]
fn limits_sets_a_quic_hop_beside_bare_udp_and_the_cipher() {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("limits.json");
    let output = bench(&[
        "limits",
        "--duration=100ms",
        "--json",
        json.to_str().unwrap(),
    ]);
    assert!(output.status.success(), "{}", text(&output));
    let report: Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    let cost = |of| report[format!("{of}_cpu_s_per_gb")].as_f64().unwrap_or(0.0);
    for part in ["udp", "cipher", "quic"] {
        assert!(cost(part) > 0.0, "{report}");
    }
}

#[test]
fn the_mtu_bounds_the_packets_and_a_run_without_arguments_has_that_of_ethernet() {
    let output = bench(&[]);
    let said = text(&output);
    assert!(output.status.success(), "{said}");
    if said.contains("cannot make a network namespace") {
        assert_ne!(
            std::env::var("FELIX_NETNS").as_deref(),
            Ok("required"),
            "{said}"
        );
        assert_eq!(bench(&["--mtu", "1500"]).status.code(), Some(1));
        eprintln!("SKIPPED: this host allows no network namespace");
        return;
    }
    let sizes: Vec<u16> = said
        .split("packets of ")
        .skip(1)
        .map(|rest| rest.split(' ').next().unwrap().parse().unwrap())
        .collect();
    // 28 bytes of a packet are the headers of IP and UDP.
    let fits = |bytes| (1200..=1500 - 28).contains(bytes);
    assert!(!sizes.is_empty() && sizes.iter().all(fits), "{said}");
}

#[test]
fn two_broker_programs_run_in_turns() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (script, program) = (dir.path().join("script"), dir.path().join("baseline"));
    // The program to compare with is the same broker with `--spin-us 7`, which identifies its runs in the report.
    let bench = env!("CARGO_BIN_EXE_felix-bench");
    let lines = format!("#!/bin/sh\nshift\nexec '{bench}' broker \"$@\" --spin-us 7\n");
    std::fs::write(&script, lines).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    // Let `cp` create the executable. If this process wrote it, a child that another test forks could inherit the open
    // descriptor, and running the file would fail with ETXTBSY.
    assert!(Command::new("cp")
        .args([&script, &program])
        .status()
        .unwrap()
        .success());
    let report = command_to_json(&format!(
        "forward --rounds 2 --duration 1s --warmup 100ms --batch 4 --baseline-program {}",
        program.display()
    ));
    let pairs = report["pairs"].as_array().unwrap();
    let mut ratios = Vec::new();
    for pair in pairs {
        let runs = [&pair["measured"], &pair["baseline"]];
        let configs = runs.map(|run| run["cluster"][0]["config"].as_str().unwrap());
        assert_eq!(configs.map(|it| it.contains("spin-us = 7 ")), [false, true]);
        assert!(runs
            .iter()
            .all(|run| run["verify"]["checked"].as_u64() > Some(0)));
        let [measured, baseline] = runs.map(|run| run["result"]["records_per_s"].as_f64().unwrap());
        ratios.push(measured / baseline);
    }
    assert_eq!(ratios.len(), 2);
    let median = report["ratios"]["records_per_s"]["median"]
        .as_f64()
        .unwrap();
    assert!((median - (ratios[0] + ratios[1]) / 2.0).abs() < 1e-6);
}

#[test]
fn keys_spread_records_evenly_over_shards() {
    let dir = tempfile::tempdir().unwrap();
    let more = "--shards 8 --brokers 3 --batch 4 --payload-bytes 100 --in-flight 16 --no-probe --load-cores 3";
    let report = run_to_json(dir.path(), more);
    let per_shard: Vec<u64> = report["result"]["per_shard"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(Value::as_u64)
        .collect();
    assert_eq!(per_shard.len(), 8);
    let least = *per_shard.iter().min().unwrap();
    let most = *per_shard.iter().max().unwrap();
    // Each of the 4 connections publishes to the shards round-robin; allow it an imbalance of 4 batches of 4 records.
    // The run also reads the records back, which tests that 16 batches in flight to several leaders keep their order.
    assert!(most - least <= 4 * 4 * 4 && least > 0, "{per_shard:?}");
    let owners = report["brokers"].as_array().unwrap();
    for owner in &owners[1..] {
        assert!(owner["fsyncs"].as_u64().unwrap() > 0, "{owner}");
    }
}

#[test]
fn a_fixed_schedule_reports_what_was_offered() {
    let dir = tempfile::tempdir().unwrap();
    let more = "--rate 2000 --batch 2 --payload-bytes 100 --direct --no-probe --verify subscribe --load-cores 2";
    let report = run_to_json(dir.path(), more);
    let result = &report["result"];
    assert_eq!(result["offered_per_s"].as_f64(), Some(2000.0));
    // A busy host may send fewer records than were scheduled, but never more.
    let achieved = result["records_per_s"].as_f64().unwrap();
    assert!(achieved > 0.0 && achieved <= 2300.0, "{achieved}");
    let batches = result["latency_us"]["count"].as_u64().unwrap();
    assert!((1..=2000).contains(&batches), "{batches}");
    assert_eq!(report["workload"]["mode"], "direct");
    assert_eq!(report["verify"]["missing"].as_u64(), Some(0));
    // `--verify subscribe` reads back the warm-up's records too, so more records are checked than were measured.
    assert!(report["verify"]["checked"].as_u64().unwrap() > 2 * batches);
}

#[test]
fn mistakes_end_before_anything_starts() {
    let wrong = bench(&["forward", "--payload-bytes", "3"]);
    assert_eq!(wrong.status.code(), Some(2), "{}", text(&wrong));
    assert!(text(&wrong).contains("at least 28"), "{}", text(&wrong));
    let line = "forward --addr 127.0.0.1:9 --ca /nonexistent --token x";
    let none = bench(&line.split_whitespace().collect::<Vec<_>>());
    assert_eq!(none.status.code(), Some(1), "{}", text(&none));
    assert!(text(&none).contains("CA file"), "{}", text(&none));
    let odd = bench(&["append", "--shards", "0"]);
    assert_eq!(odd.status.code(), Some(2), "{}", text(&odd));
}

/// Runs `subscribe`, checks that every delivery was correct, and returns the report.
fn subscribe_to_json(more: &str) -> Value {
    let report = command_to_json(&format!("subscribe {more}"));
    for found in ["missing", "duplicated", "corrupt", "misplaced"] {
        assert_eq!(report["verify"][found], 0, "{report}");
    }
    report
}

#[test]
fn a_fan_out_checks_every_delivery_beside_a_bare_one() {
    let report = subscribe_to_json(
        "--subscribers 5 --payload-bytes 200 --batch 8 --rounds 1 --duration 1s --warmup 200ms \
         --lone-duration 500ms",
    );
    let of = |path: &str| report.pointer(path).and_then(Value::as_f64).unwrap_or(-1.0);
    assert!(of("/result/deliveries_per_s") > 0.0, "{report}");
    assert!(
        of("/verify/checked") >= of("/result/deliveries_per_s"),
        "{report}"
    );
    for path in [
        "/result/latency_us/p99",
        "/result/lone_us/p50",
        "/result/broker_cpu_us_per_delivery",
        "/limits/ratio",
        "/limits/cpu_ratio",
        "/limits/one_outstanding/ratio/median",
    ] {
        assert!(of(path) > 0.0, "{path}: {report}");
    }
}

#[test]
fn idle_connections_and_subscriptions_are_counted_and_still_there_at_the_end() {
    let report = subscribe_to_json("--idle-connections 21 --subscriptions 2100 --quiet 1s");
    // The run ends with one publish. Every subscription must get the record, although a core needs several turns of its
    // event loop to serve them all.
    assert_eq!(report["verify"]["checked"], 2100, "{report}");
    // So few connections can take less memory than the broker gives back meanwhile.
    let number = |key: &str| report[key].as_f64().unwrap();
    let growth = (number("rss_connected_bytes") - number("rss_start_bytes")).max(0.0);
    assert!(
        (number("bytes_per_connection") - growth / 21.0).abs() < 1.0,
        "{report}"
    );
    assert!(number("bytes_per_subscription") > 0.0, "{report}");
    assert!(
        report["rss_subscribed_bytes"].as_u64().unwrap() > 1 << 20,
        "{report}"
    );
}

#[test]
fn puts_are_compared_with_publishes_and_all_are_verified() {
    let report = command_to_json(
        "cache --beside-publishes --rounds 1 --connections 2 --in-flight 32 --duration 2s --warmup 100ms",
    );
    for kind in ["puts", "publishes", "conditional_puts"] {
        assert!(report[kind]["acknowledged"].as_u64() > Some(0), "{report}");
        assert!(
            report[kind]["per_s"]["median"].as_f64() > Some(0.0),
            "{report}"
        );
    }
    assert!(report["read_back"].as_u64() > Some(0), "{report}");
    assert!(report["ratio"]["median"].as_f64() > Some(0.0), "{report}");
}

#[test]
fn every_watcher_sees_every_change_of_its_key() {
    let report = command_to_json("cache --watchers 210 --keys 7 --changes-per-s 20 --duration 1s");
    assert_eq!(report["delivered"], 20 * 30, "{report}");
}

#[test]
fn idempotent_producers_store_what_is_acknowledged() {
    let report = command_to_json(
        "forward --direct --idempotent --shards 2 --batch 3 --rounds 2 --no-probe --duration 500ms --warmup 100ms",
    );
    assert!(report["result"]["records"].as_u64() > Some(0), "{report}");
}

#[test]
fn a_cache_is_watched_while_it_compacts() {
    let report = command_to_json(
        "cache --compaction --no-probe --duration 4s --warmup 0s --keys 16 --in-flight 16 --value-bytes 16KiB \
        --mix get=20,put=80 --read-back 10",
    );
    assert!(
        report["memory"]["copied_records"].as_u64() > Some(0),
        "{report}"
    );
    let effect = &report["compaction"];
    assert!(effect["during_us"]["count"].as_u64() > Some(0), "{report}");
    assert!(
        effect["otherwise_us"]["count"].as_u64() > Some(0),
        "{report}"
    );
}

#[test]
fn a_cache_run_checks_every_answer_and_comes_back_after_a_kill() {
    let report = command_to_json(
        "cache --duration 1s --warmup 100ms --keys 300 --in-flight 16 --probe-duration 200ms --reopen \
        --mix get=50,put=30,delete=10,add=10",
    );
    assert!(
        report["result"]["operations"].as_u64().unwrap() > 0,
        "{report}"
    );
    for found in ["wrong", "missing", "corrupt", "unjudged"] {
        assert_eq!(report["verify"][found], 0, "{report}");
    }
    // After the load, the run reads back the value and the counter of each of the 300 keys: 600 checked answers.
    assert!(
        report["verify"]["checked"].as_u64().unwrap() >= 600,
        "{report}"
    );
    assert!(report["recovery"]["first_answer_s"].is_number(), "{report}");
    // The report compares a get's latency with bare QUIC round trips: client to ingress, and ingress to leader.
    assert!(report["probe"]["ratio"].as_f64().unwrap() > 0.0, "{report}");
    assert!(
        report["probe"]["echo_peer_us"].as_f64().unwrap() > 0.0,
        "{report}"
    );
}

#[test]
fn small_publishes_run_beside_large_ones() {
    let report = command_to_json("beside --rounds 1 --duration 3s");
    assert_eq!(report["clean"], true, "{report}");
    // Count the small publishes that were measured, alone and beside the large batches. All must have been read back.
    let round = &report["rounds"][0];
    let mut measured = 0;
    for path in ["/alone_us/count", "/beside_us/count"] {
        let count = round.pointer(path).and_then(Value::as_u64);
        assert!(count > Some(0), "{path}: {report}");
        measured += count.unwrap_or(0);
    }
    // Only the first large batch (15 records) is certain to be stored: it is acknowledged before the small publishes
    // start. On a busy host it can be the only large batch that completes.
    assert!(
        report["checked"].as_u64() >= Some(measured + 15),
        "{report}"
    );
}

#[test]
fn a_killed_owner_s_waiters_are_released() {
    let report = command_to_json(
        "lose --rounds 2 --connections 2 --in-flight 16 --after 200ms -- --peer-idle-timeout-ms 2500",
    );
    assert_eq!(report["clean"], true, "{report}");
    let losses = report["losses"].as_array().unwrap();
    assert_eq!(losses.len(), 2, "{report}");
    for loss in losses {
        // `released` counts the batches that were in flight when the owner was killed: at most 2 connections x 16.
        let released = loss["released"].as_u64().unwrap();
        assert!((1..=32).contains(&released), "{report}");
        assert!(loss["release_ms"].as_f64() > Some(0.0), "{report}");
        assert!(loss["detected_ms"].as_f64() > Some(500.0), "{report}");
    }
    assert!(report["unknown"].as_u64() > Some(1), "{report}");
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn a_lagging_follower_catches_up_and_its_log_is_compared() {
    let report = command_to_json("replicate --behind 4MiB --rate 500 --duration 1s");
    assert!(
        report["behind_bytes"].as_u64().unwrap() >= 4 << 20,
        "{report}"
    );
    assert_eq!(report["copies"]["copies"], 2, "{report}");
    assert_eq!(report["copies"]["unequal"], 0, "{report}");
    for probe in ["disk_mb_per_s", "link_mb_per_s"] {
        assert!(report[probe].as_f64() > Some(0.0), "{report}");
    }
    for run in [0, 1] {
        assert!(
            report["latency_us"][run]["count"].as_u64().unwrap() > 0,
            "{report}"
        );
    }
}

#[test]
fn replicas_that_retention_trimmed_at_other_offsets_are_equal() {
    let report = command_to_json(
        "forward --brokers 3 --replicas 3 --shards 4 --ack quorum --verify none --no-probe --rounds 1 \
         --batch 16 --in-flight 4 --duration 3s --warmup 300ms -- --retention-bytes 1MiB",
    );
    assert_eq!(report["copies"]["copies"], 8, "{report}");
    assert_eq!(report["copies"]["unequal"], 0, "{report}");
}

/// Whether the follower and the late subscriber catch up before the load ends depends on the host's speed, so this
/// asserts only that the exit status agrees with the report.
#[test]
fn a_scene_with_retention_is_verified_as_it_goes_and_drawn() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let json = dir.path().join("run.json");
    let line = format!(
        "forward --direct --brokers 3 --replicas 3 --ack quorum --shards 5 --retention 64K,128K,1G --rate 500 \
         --batch 4 --cache-rate 100 --subscriber-behind 1s --follower-away 1s --no-probe --rounds 1 --duration 8s \
         --warmup 300ms --json {} -- --segment-bytes 12MiB --prewritten-segments 1",
        json.display()
    );
    let output = bench(&line.split_whitespace().collect::<Vec<_>>());
    let saved = std::fs::read_to_string(&json).unwrap_or_else(|_| panic!("{}", text(&output)));
    let report: Value = serde_json::from_str(&saved).unwrap();
    let of = |path: &str| report.pointer(path).and_then(Value::as_f64);
    assert!(of("/verify/checked") >= of("/result/records"), "{report}");
    assert_eq!(report["verify"]["findings"], json!([]));
    assert_eq!(report["copies"]["copies"], 10);
    assert_eq!(report["copies"]["unequal"], 0);
    for path in "cache/puts timeline/0/file_bytes timeline/0/memory_bytes/2 whole_run/records_per_s"
        .split(' ')
    {
        assert!(
            of(&format!("/sustained/{path}")) > Some(0.0),
            "{path}: {report}"
        );
    }
    let caught_up = |who| of(&format!("/sustained/{who}/caught_up_after_s")).is_some();
    let is_complete = caught_up("follower") && caught_up("late_subscriber");
    assert_eq!(output.status.success(), is_complete, "{}", text(&output));
    assert!(bench(&["plot", json.to_str().unwrap()]).status.success());
    let svg = std::fs::read_to_string(json.with_extension("svg")).unwrap();
    assert!(svg.contains("without prewritten") && !svg.contains("NaN"));
}

#[test]
fn replicated_shards_that_are_left_alone_say_nothing_to_each_other() {
    let report = command_to_json("idle --shards 200 --duration 2s");
    let brokers = report["brokers"].as_array().unwrap();
    let led: u64 = brokers
        .iter()
        .map(|b| b["shards_led"].as_u64().unwrap())
        .sum();
    assert_eq!((brokers.len(), led), (3, 200), "{report}");
    for broker in brokers {
        // Idle shards send no heartbeats. With one a second for each shard and follower, a broker would send about 25
        // KB in this run.
        let sent = broker["sent_bytes"].as_u64().unwrap();
        assert!(sent < 15_000, "{report}");
    }
}

/// Runs `felix-bench` with the arguments in `line`, and returns its exit status and output.
fn outcome(line: &str) -> (Option<i32>, String) {
    let output = bench(&line.split_whitespace().collect::<Vec<_>>());
    (output.status.code(), text(&output))
}

#[test]
fn what_cannot_work_or_has_no_effect_is_said_before_the_run() {
    for (line, code, said) in [
        (
            "forward --rounds 1000 --duration 7d",
            6,
            "this run needs at least",
        ),
        ("forward --broker-program /nonexistent", 1, "/nonexistent"),
        (
            "forward --duration 0 --stream x",
            2,
            "--stream has no effect without --addr",
        ),
        (
            "cache --duration 0 --rounds 9",
            2,
            "--rounds has no effect without --beside-publishes",
        ),
        ("subscribe --addr localhost", 2, "write HOST:PORT"),
    ] {
        let (status, text) = outcome(line);
        assert!(
            status == Some(code) && text.contains(said),
            "{line}: {status:?} {text}"
        );
    }
}

fn cluster_spec(dir: &Path, brokers: usize) -> ClusterSpec {
    let program = BrokerProgram {
        path: env!("CARGO_BIN_EXE_felix-bench").into(),
        args: vec!["broker".into()],
    };
    let mut spec = ClusterSpec::new(dir.join("cluster"), brokers, program);
    spec.extra_args = SERVE_FLAGS.map(String::from).into();
    spec
}

#[test]
fn a_protected_admin_port_is_asked_with_its_token_and_ca() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut cluster = Cluster::prepare(&cluster_spec(dir.path(), 1)).unwrap();
    let secret = dir.path().join("admin-token");
    std::fs::write(&secret, "0123456789abcdef\n").unwrap();
    let token = cluster.token(Duration::from_secs(3600)).unwrap();
    let ca = cluster.ca().display().to_string();
    let node = cluster.node_mut(0);
    node.set_flag("--admin-token-file", &secret);
    node.set_flag(
        "--admin-cert",
        node.data_dir().with_file_name("client-cert.pem"),
    );
    node.set_flag(
        "--admin-key",
        node.data_dir().with_file_name("client-key.pem"),
    );
    node.start().and_then(|()| node.wait_ready()).unwrap();
    let mut line = format!(
        "forward --direct --addr {} --ca {ca} --token {token} --admin localhost:{} --rate 100 --batch 1 --rounds 1 \
         --warmup 0 --duration 2s",
        node.client_addr(),
        node.admin_addr().port()
    );
    for (flag, value) in [
        ("--admin-ca", &*ca),
        ("--admin-token-file", secret.to_str().unwrap()),
    ] {
        let (status, said) = outcome(&line);
        assert!(status == Some(1) && said.contains(flag), "{said}");
        line += &format!(" {flag} {value}");
    }
    assert_eq!(command_to_json(&line)["workload"]["replicas"], 1);
}

/// The replicated shards that the first broker leads and has opened.
fn open_shards(cluster: &Cluster) -> f64 {
    let metrics = cluster.node(0).metrics().unwrap();
    let samples = metrics
        .lines()
        .filter(|line| line.starts_with("felix_replicated_shards_open"));
    samples
        .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
        .sum()
}

/// Two real runs would begin together only on a host that is not busy.
fn check_merge_with_a_twin(dir: &Path, mut report: Value) {
    let [first, twin, merged] =
        ["first", "twin", "merged"].map(|it| dir.join(it).display().to_string());
    std::fs::write(&first, report.to_string()).unwrap();
    report["mergeable"]["runs"][0] = "twin".into();
    std::fs::write(&twin, report.to_string()).unwrap();
    let output = bench(&["merge", &first, &twin, "--json", &merged]);
    assert!(output.status.success(), "{}", text(&output));
    let merged: Value = serde_json::from_slice(&std::fs::read(merged).unwrap()).unwrap();
    for (path, factor) in [
        ("/records_per_s", 2.0),
        ("/latency_us/count", 2.0),
        ("/latency_us/p50", 1.0),
    ] {
        let of = |it: &Value| it["result"].pointer(path).unwrap().as_f64().unwrap();
        assert_eq!(of(&merged), factor * of(&report), "{path}");
    }
}

#[test]
fn a_running_cluster_is_reported_as_it_is() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut spec = cluster_spec(dir.path(), 3);
    spec.queue_depth = Some(256);
    spec.streams = vec![ShardedSpec {
        replicas: 3,
        consistency: Some("quorum".into()),
        ..ShardedSpec::new("q", 2).led_by(&[0])
    }];
    spec.streams
        .push(ShardedSpec::new("spread", 3).led_by(&[0, 1, 2]));
    let cluster = Cluster::start(&spec).unwrap();
    let token = cluster.token(Duration::from_secs(3600)).unwrap();
    let [owner, other] =
        [0, 1].map(|node| format!("localhost:{}", cluster.node(node).client_addr().port()));
    let admins = [0, 1, 2]
        .map(|node| format!("localhost:{}", cluster.node(node).admin_addr().port()))
        .join(",");
    let common = format!(
        "--ca {} --token {token} --warmup 0 --duration 2s",
        cluster.ca().display()
    );
    let publish = format!("{common} --stream q --rounds 1 --batch 1");
    let workload = |report: &Value| {
        Value::from_iter(
            ["mode", "brokers", "replicas", "ack"].map(|key| report["workload"][key].clone()),
        )
    };
    let deadline = Instant::now() + Duration::from_secs(120);
    while open_shards(&cluster) < 2.0 {
        assert!(Instant::now() < deadline, "the shards do not open");
        std::thread::sleep(Duration::from_millis(50));
    }
    let (_, said) = outcome(&format!(
        "forward {publish} --addr {other} --queue-depth 64"
    ));
    for part in [
        "forward: ",
        "--queue-depth has no effect with --addr",
        "workload.replicas, workload.ack",
    ] {
        assert!(said.contains(part), "{part}: {said}");
    }

    let blind = command_to_json(&format!("forward {publish} --addr {owner} --replicas 2"));
    assert_eq!(workload(&blind), json!(["direct", 3, 0, "unknown"]));
    assert!(blind["settings"].get("replicas").is_none() && !blind.to_string().contains(&token));

    let asked = command_to_json(&format!(
        "forward {publish} --addr {owner},{other} --admin {admins} --mixed"
    ));
    assert_eq!(workload(&asked), json!(["mixed", 3, 3, "quorum"]));
    assert_eq!(
        [0, 1, 2].map(|node| &asked["brokers"][node]["role"]),
        ["owner", "ingress", "follower"]
    );
    assert_eq!(asked["cluster"][0]["queue_depth"], 256);

    assert!(asked["forwarded_share"].as_f64().is_some_and(|it| it < 1.0));

    let spread = format!("forward {common} --stream spread --rounds 1 --batch 1 --addr {owner},{other} --admin {admins}");
    let start_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 2;
    let spread = command_to_json(&format!("{spread} --start-at {start_s}"));
    assert!(spread["mergeable"]["rounds"][0]["started_s"].as_f64() >= Some(start_s as f64));
    check_merge_with_a_twin(dir.path(), spread.clone());
    assert_eq!(spread["forwarded_share"], 1.0);
    for core in (0..3).map(|it| &spread["bottleneck"]["cores"][it]) {
        assert!(
            ["busy", "disk_busy"]
                .iter()
                .all(|it| core[it].as_f64() > Some(0.0)),
            "{core}"
        );
    }

    // Two runs share the cluster. Neither may mistake the other's records, keys or counters for its own.
    for command in [
        format!("subscribe {publish} --subscribers 2 --lone-duration 100ms"),
        format!("cache {common} --keys 32 --in-flight 4"),
    ] {
        let run = || {
            let report = command_to_json(&format!("{command} --addr {other} --addr {owner}"));
            assert!(report["verify"]["checked"].as_u64() > Some(0), "{report}");
        };
        std::thread::scope(|scope| {
            scope.spawn(run);
            run();
        });
    }
    let (status, said) = outcome(&format!("forward {common} --addr {owner} --stream none"));
    assert!(
        status != Some(0) && said.contains("name one with --stream"),
        "{said}"
    );
}

#[test]
fn a_sweep_recommends_one_of_the_configurations_it_measured() {
    let report =
        command_to_json("sweep --cores 1 --queue-depths 64 --rates 200 --rounds 1 --warmup 0 --forwarded --replicas 2 --readers 9");
    assert!(report["shape"]
        .as_str()
        .unwrap()
        .contains("forward, replicas 2"));
    assert!(
        report["lagging"][0]["read_mb_per_s"].as_f64() > Some(0.0),
        "{report}"
    );
    assert_eq!(report["recommended"], "--cores 1 --queue-depth 64");
    let rate = report["curves"][0]["points"][0]["records_per_s"]["median"]
        .as_f64()
        .unwrap();
    assert!(rate > 0.0 && rate <= 201.0, "{report}");
}

#[test]
fn a_replay_runs_beside_publishers_and_many_shards_are_read_back_together() {
    let report = command_to_json(
        "forward --replay --no-probe --shards 20 --batch 2 --payload-bytes 100 --rounds 3 --duration 2s --warmup 100ms \
         --verify subscribe",
    );
    let of = |path: &str| report.pointer(path).and_then(Value::as_f64).unwrap_or(-1.0);
    assert!(of("/replay/publish_ratio/median") > 0.0, "{report}");
    assert!(of("/replay/replay_mb_per_s/median") > 0.0, "{report}");
    assert!(of("/verify/checked") >= of("/result/records"), "{report}");
}

#[test]
fn tail_latency_at_a_fixed_rate_is_compared_with_raw_writes() {
    let report = command_to_json(
        "forward --direct --rate 200 --batch 1 --rounds 1 --duration 500ms --warmup 100ms",
    );
    for stage in ["broker", "commit", "raw"] {
        let p99_us = report["tail"][format!("{stage}_p99_us")].as_f64();
        assert!(p99_us > Some(0.0), "{stage}: {report}");
    }
}

#[test]
#[ignore = "the tool needs a host that answers within 250 ms; run with --include-ignored"]
fn failover_reports_the_pause_of_every_operation() {
    if Command::new("etcd").arg("--version").output().is_err() {
        assert_ne!(std::env::var("FELIX_ETCD").as_deref(), Ok("required"));
        return eprintln!("SKIPPED: etcd is not on the path");
    }
    let report = command_to_json("failover --kills 1 --rate 100");
    let operations = "cache_put cache_get counter_add conditional_put commit state_get group_poll_ack subscribe_latest";
    for name in operations.split(' ') {
        let pause = &report["kills"][0]["operation_pause_s"][name];
        // `pause` is how long the operation stalled. A failover takes over 0.7 s, so a shorter pause would mean that
        // the killed broker did not lead the operation's shard.
        assert!(
            pause.as_f64().is_some_and(|it| it > 0.7),
            "{name}: {report}"
        );
        assert_eq!(&report["operation_pause_s"][name]["max"], pause);
    }
    assert_eq!(report["verify"]["missing"], 0);
}
