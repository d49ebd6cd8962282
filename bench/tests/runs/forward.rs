//! Runs of `forward` on its own clusters, and of the probes and sweeps around it.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use serde_json::{Value, json};

use crate::{
    SERVE_FLAGS, bench, check_form, command_to_json, command_to_json_and_text, eventually,
    run_to_json, text,
};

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
    let (_, closed) = std::io::pipe().unwrap();
    let mut into_head = std::process::Command::new(crate::program());
    into_head.args(["compare", path, path]).stdout(closed);
    let cut_off = into_head.output().unwrap();
    assert!(cut_off.status.success(), "{}", text(&cut_off));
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

#[test_host::needs(userns)]
#[test]
fn the_mtu_bounds_the_packets_and_a_run_without_arguments_has_that_of_ethernet() {
    let output = bench(&[]);
    let said = text(&output);
    assert!(output.status.success(), "{said}");
    let sizes: Vec<u16> = said
        .split("packets of ")
        .skip(1)
        .map(|rest| rest.split(' ').next().unwrap().parse().unwrap())
        .collect();
    // 28 bytes of a packet are the headers of IP and UDP.
    let fits = |bytes| (1200..=1500 - 28).contains(bytes);
    assert!(!sizes.is_empty() && sizes.iter().all(fits), "{said}");
}

/// Writes a broker program that runs the shell commands `before`, and then this build's broker with more `flags`.
fn write_broker_program(program: &std::path::Path, before: &str, flags: &str) {
    use std::os::unix::fs::PermissionsExt;
    let script = program.with_extension("sh");
    let bench = crate::program();
    let lines = format!("#!/bin/sh\n{before}\nshift\nexec '{bench}' broker \"$@\" {flags}\n");
    std::fs::write(&script, lines).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    // Let `cp` create the executable. If this process wrote it, a child that another test forks could inherit the open
    // descriptor, and running the file would fail with ETXTBSY.
    let copied = Command::new("cp").arg(script).arg(program).status();
    assert!(copied.unwrap().success());
}

#[test]
fn in_whole_runs_only_one_cluster_is_up_at_a_time() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = dir.path().join("broker");
    let count_running = r#"echo $$ >> "$0.pids"
        for pid in $(cat "$0.pids"); do [ -d /proc/$pid ] && echo; done | wc -l >> "$0.counts""#;
    write_broker_program(&program, count_running, "");
    command_to_json(&format!(
        "forward --rounds 1 --duration 1s --warmup 100ms --batch 4 --whole-runs --broker-program {0} --baseline-program {0}",
        program.display()
    ));
    let counts = std::fs::read_to_string(program.with_extension("counts")).unwrap();
    assert_eq!(counts.lines().max(), Some("2"));
}

#[test]
fn two_broker_programs_run_in_turns() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = dir.path().join("baseline");
    // The program to compare with is the same broker with `--spin-us 7`, which identifies its runs in the report.
    write_broker_program(&program, "", "--spin-us 7");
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
        assert!(
            runs.iter()
                .all(|run| run["verify"]["checked"].as_u64() > Some(0))
        );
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
fn refused_records_do_not_count_for_their_shard() {
    // The reserve makes any disk of less than 1 TiB count as full.
    let (_, said) = crate::outcome(&format!(
        "forward --direct --brokers 1 --shards 2 --rounds 1 --duration 1s --warmup 0 --rate 200 --batch 1 --no-probe \
         -- --reserve-bytes=1024GiB {}",
        crate::SERVE_FLAGS.join(" ")
    ));
    let is_all_refused = said.contains("verification  0 records checked");
    assert_eq!(said.contains("per shard     0 0"), is_all_refused, "{said}");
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
    // Six standard deviations on either side, for batches of 4 records.
    let tolerance = 12 * (4 * most).isqrt();
    // The run also reads the records back, which tests that 16 batches in flight to several leaders keep their order.
    assert!(most - least <= tolerance && least > 0, "{per_shard:?}");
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
fn idempotent_producers_store_what_is_acknowledged() {
    let report = command_to_json(
        "forward --direct --idempotent --shards 2 --batch 3 --rounds 2 --no-probe --duration 500ms --warmup 100ms",
    );
    assert!(report["result"]["records"].as_u64() > Some(0), "{report}");
}

#[test]
fn small_publishes_run_beside_large_ones() {
    let report = command_to_json("beside --rounds 1 --duration 3s --equal-priority");
    assert_eq!(report["clean"], true, "{report}");
    // A busy host may answer nothing within the measured time, so count all that was acknowledged. Every load sends at
    // least one batch and waits for its answer.
    let mut acknowledged = 0;
    for load in ["alone_records", "beside_records", "large_records"] {
        let records = report["rounds"][0][load].as_u64().unwrap();
        assert!(records > 0, "{load}: {report}");
        acknowledged += records;
    }
    assert!(report["checked"].as_u64() >= Some(acknowledged), "{report}");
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
fn a_sweep_recommends_what_it_measured_unless_the_load_held_that_back() {
    let (report, printed) = command_to_json_and_text(
        "sweep --cores 1 --queue-depths 64 --rates 200 --rounds 1 --warmup 0 --forwarded --replicas 2 --readers 9",
    );
    assert!(
        report["shape"]
            .as_str()
            .unwrap()
            .contains("forward, replicas 2")
    );
    assert!(
        report["lagging"][0]["read_mb_per_s"].as_f64() > Some(0.0),
        "{report}"
    );
    let row = &report["saturated"][0];
    let limit = row["limit"].as_str().unwrap();
    let has_tried_wider = printed.rfind("gains too little") > printed.rfind("widened to");
    let untrue = if has_tried_wider {
        "raise --in-flight"
    } else {
        "gained little"
    };
    assert!(!limit.contains(untrue), "{printed}");
    let is_understated = row["load_shares_cpu"] == true || row["load_is_limit"] == true;
    let (recommended, caveat) = if is_understated {
        ("", "understated")
    } else {
        ("--cores 1 --queue-depth 64", "the range ended here")
    };
    assert_eq!(report["recommended"], recommended);
    assert!(
        report["caveat"].as_str().unwrap().contains(caveat),
        "{report}"
    );
    assert!(report["range"].as_str().unwrap().contains("ends at 1"));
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
    // The relay gets the same schedule: 100 records in the round before the brokers', and as many after it.
    let relayed = report["limits"]["relay_latency_us"]["count"]
        .as_u64()
        .unwrap();
    assert!(relayed <= 200, "{relayed}");
}

#[test]
fn an_interrupted_run_deletes_its_data() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut tool = Command::new(crate::program())
        .args(
            "forward --direct --rate 100 --rounds 1 --duration 2m --no-probe --data-dir".split(' '),
        )
        .arg(dir.path())
        .arg("--")
        .args(SERVE_FLAGS)
        .spawn()
        .unwrap();
    let has_data = || {
        let mut entries = dir.path().read_dir().unwrap().flatten();
        entries.any(|entry| {
            entry
                .file_name()
                .to_string_lossy()
                .starts_with("felix-bench-")
        })
    };
    eventually("the run's directory", has_data);
    // SAFETY: the call takes no pointers.
    unsafe { libc::kill(tool.id() as i32, libc::SIGTERM) };
    assert_eq!(tool.wait().unwrap().signal(), Some(libc::SIGTERM));
    assert!(!has_data());
}
