//! Runs simulated clusters, seed by seed.
//!
//! The long tests run the program `sim`, or the build that `FELIX_TEST_SIM` names, on a hundred seeds or `SIM_SEEDS`.
//! The first of them is 0 or `SIM_START`.

use std::io::Write;
use std::process::Command;

use felix_uring_sim::ReadingCounts;
use felix_uring_sim::seeds::kept_seeds;
use felix_uring_sim::{keep_panics_for_reports, run_seed};
use serde_json::Value;

/// The arguments that choose the seeds of a long test.
fn seeds() -> String {
    let start = std::env::var("SIM_START").unwrap_or("0".into());
    let count = std::env::var("SIM_SEEDS").unwrap_or("100".into());
    format!("--start {start} --seeds {count}")
}

/// Returns the totals of a run in which every seed has passed.
fn simulate(arguments: &str) -> Value {
    let program = std::env::var_os("FELIX_TEST_SIM").unwrap_or(env!("CARGO_BIN_EXE_sim").into());
    let ran = Command::new(program)
        .args(arguments.split(' '))
        .output()
        .unwrap();
    let output = String::from_utf8(ran.stdout).unwrap();
    assert!(
        ran.status.success(),
        "sim {arguments}: {}\n{output}",
        ran.status
    );
    serde_json::from_str(&output).unwrap()
}

#[track_caller]
fn assert_counts_above(least: u64, counts: &Value, names: &[&str]) {
    for name in names {
        assert!(
            counts[name].as_u64() > Some(least),
            "the seeds have too few {name}: {counts}"
        );
    }
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn histories_of_producers_locks_commits_and_watches_hold() {
    for name in ["histories_on_etcd", "histories_on_a_file"] {
        for seed in 1..=10 {
            let totals = simulate(&format!("--scenario {name} --start {seed} --seeds 1"));
            assert_counts_above(50, &totals["readings"], &["writes_stored"]);
        }
    }
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn operated_queues_keep_their_promises() {
    for name in [
        "a_queue_is_operated_on_etcd",
        "a_queue_is_operated_with_a_file",
    ] {
        let totals = simulate(&format!("--no-kept --scenario {name} --seeds 30"));
        let readings = [
            "seeks_back",
            "seeks_forward",
            "groups_deleted",
            "jobs_skipped",
            "jobs_discarded",
            "jobs_redriven",
            "joins_to_queues",
            "resends_to_queues",
            "checked_backlog_refusals",
            "claims_through_changes",
        ];
        assert_counts_above(0, &totals["readings"], &readings);
    }
}

/// Checks that every seed passes, and that together they cover the intended faults and operations.
#[test]
#[ignore = "long; run with --include-ignored"]
fn simulated_clusters_keep_their_invariants() {
    let totals = simulate(&seeds());
    let outcomes = [
        "acked_records",
        "acked_cache_writes",
        "acked_quorum_records",
        "refused",
        "indeterminate",
    ];
    assert_counts_above(100, &totals, &outcomes);
    assert_counts_above(100, &totals["replication"], &["refused_requests"]);
    let repairs = ["truncations", "bootstraps", "rebuilds"];
    assert_counts_above(0, &totals["replication"], &repairs);
    let storage = [
        "power_cuts",
        "restarts",
        "events",
        "full_disks",
        "failed_syncs",
        "rewritten_segments",
        "freed_segments",
        "flipped_bits",
    ];
    assert_counts_above(20, &totals["storage"], &storage);
    let readings = [
        "compactions",
        "heads_given_up_by_followers",
        "copies",
        "expiries",
        "trims_by_age",
        "starts_with_a_wrong_clock",
        "brokers_with_other_defaults",
        "openings_of_compacted_logs",
        "first_records",
        "groups_taken_over",
        "groups_drained",
        "group_deliveries",
        "group_redeliveries",
        "group_positions",
        "handovers",
        "leaders_refused",
        "subscriptions",
        "subscriber_deliveries",
        "subscriptions_ended_moved",
        "runs_with_unequal_links",
        "starts_with_extreme_settings",
        "runs_with_an_extreme_linger",
        "changes_of_queue_settings",
        "trims_of_kept_streams",
        "backlog_refusals",
        "ordered_batches",
        "records_taken_back",
        "delayed_retries",
        "moves_of_groups",
    ];
    assert_counts_above(0, &totals["readings"], &readings);
    let faults = [
        "drop_connection",
        "reset_mid_frame",
        "one_way_cut",
        "two_way_cut",
        "stall",
        "crash",
        "crash_at_write",
        "crash_at_sync",
        "failed_sync",
        "short_write",
        "full_disk",
        "full_lane",
        "pause",
        "shard_moved",
        "stale_view",
        "unknown_kind",
        "damaged_batch",
        "late_duplicate",
        "contradiction",
        "false_conflict",
        "false_refusal",
        "false_redirect",
        "old_file",
        "move_begun",
        "move_switched",
        "leader_isolated",
        "leader_replaced",
        "generation_raised",
        "raised_base",
        "damaged_copy",
        "wrong_file",
        "disk_lost",
        "disk_restored",
        "careless_promotion",
    ];
    assert_counts_above(0, &totals["faults_by_kind"], &faults);
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn clusters_on_etcd_keep_their_invariants() {
    for kept in kept_seeds().unwrap() {
        simulate(&format!("--catalog etcd --start {} --seeds 1", kept.seed));
    }
    simulate("--catalog etcd --seeds 5 --check-determinism");
    let totals = simulate(&format!("--catalog etcd {}", seeds()));
    let readings = [
        "promotions",
        "handovers",
        "replica_changes",
        "groups_taken_over",
        "accepted_losses",
        "changes_of_cores",
        "outage_drills",
    ];
    assert_counts_above(0, &totals["readings"], &readings);
    let faults = [
        "disk_lost",
        "second_planner",
        "late_store_request",
        "store_answer_lost",
        "store_outage",
        "silent_watch",
        "orderly_stop",
    ];
    assert_counts_above(0, &totals["faults_by_kind"], &faults);
}

#[test]
fn released_flags_exist() {
    let help = Command::new(env!("CARGO_BIN_EXE_sim"))
        .arg("--help")
        .output();
    let help = String::from_utf8(help.unwrap().stdout).unwrap();
    let released = include_str!("../../../tests/fixtures/interfaces.txt").lines();
    let flags = Vec::from_iter(released.filter_map(|line| line.strip_prefix("flag sim ")));
    assert!(flags.len() > 10);
    for flag in flags {
        assert!(help.split_whitespace().any(|word| word == flag), "{flag}");
    }
}

#[test]
fn a_closed_pipe_ends_the_program_quietly_and_without_a_verdict() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    // A child of another test may hold the reader until it has started its program.
    while (&writer).write(b"\n").is_ok() {}
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    let ran = sim
        .args(["--no-kept", "--seeds=0"])
        .stdout(writer)
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&ran.stderr), "");
    assert_eq!(ran.status.code(), Some(2));
}

/// Among these seeds are some with several tenants, with a revocation, and in which work takes time.
#[test]
fn seeds_with_tenants_defer_writes_and_refuse_revoked_tokens() {
    keep_panics_for_reports();
    let mut readings = ReadingCounts::new();
    for seed in 4..=7 {
        let report = run_seed(seed, false);
        assert_eq!(report.failure, None, "seed {seed}");
        assert!(seed < 7 || report == run_seed(seed, false), "no replay");
        for (what, count) in report.readings {
            *readings.entry(what).or_default() += count;
        }
    }
    for must in ["work_us", "deferred_writes", "revoked_requests"] {
        assert!(readings.get(must) > Some(&0), "{must}: {readings:?}");
    }
}

/// Two runs of a seed must be identical, or a failure could not be replayed.
#[test]
fn a_seed_repeats_to_the_byte() {
    keep_panics_for_reports();
    let mut hashes = std::collections::BTreeSet::new();
    for seed in 0..5 {
        let report = run_seed(seed, false);
        assert_eq!(report, run_seed(seed, false), "seed {seed}");
        assert_eq!(report.failure, None, "seed {seed}");
        hashes.insert(report.trace_hash);
    }
    assert_eq!(hashes.len(), 5, "different seeds, different runs");
}
