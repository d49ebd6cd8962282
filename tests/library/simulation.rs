//! Runs simulated clusters, seed by seed. The long tests run a hundred seeds, or `SIM_SEEDS`. For many, use `cargo run
//! --release --bin sim -- --seeds 10000`.

use std::collections::BTreeMap;

use felix_uring::sim::check::readings::ReadingCounts;
use felix_uring::sim::seeds::kept_seeds;
use felix_uring::sim::{keep_panics_for_reports, run_etcd_seed, run_scenario, run_seed};
use storage_uring::sim::HistoryCounts;

const SEEDS: u64 = 100;

fn seeds() -> u64 {
    let asked = std::env::var("SIM_SEEDS").ok();
    asked.and_then(|text| text.parse().ok()).unwrap_or(SEEDS)
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn histories_of_producers_locks_commits_and_watches_hold() {
    keep_panics_for_reports();
    for name in ["histories_on_etcd", "histories_on_a_file"] {
        for seed in 1..=seeds() / 10 {
            let report = run_scenario(name, seed, false).unwrap();
            assert_eq!(report.failure, None, "{name}, seed {seed}");
            assert!(report.readings["writes_stored"] > 50, "{name}, seed {seed}");
        }
    }
}

/// Checks that every seed passes, and that together they cover the intended faults and operations.
#[test]
#[ignore = "long; run with --include-ignored"]
fn simulated_clusters_keep_their_invariants() {
    keep_panics_for_reports();
    let kept = kept_seeds().unwrap();
    let mut failures = Vec::new();
    let mut faults: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut acked, mut cached, mut refused, mut unknown) = (0, 0, 0, 0);
    let (mut quorum, mut truncations, mut bootstraps, mut rebuilds) = (0, 0, 0, 0);
    let mut to_refuse = 0;
    let mut readings = ReadingCounts::new();
    let mut storage = HistoryCounts::default();
    for seed in kept.iter().map(|kept| kept.seed).chain(0..seeds()) {
        let report = run_seed(seed, false);
        if let Some(failure) = report.failure {
            failures.push(format!("seed {seed}: {failure}"));
        }
        for (fault, count) in report.faults {
            *faults.entry(fault.name()).or_default() += count;
        }
        acked += report.acked_records;
        cached += report.acked_cache_writes;
        refused += report.refused;
        unknown += report.indeterminate;
        quorum += report.acked_quorum;
        truncations += report.replication.truncations;
        bootstraps += report.replication.bootstraps;
        rebuilds += report.replication.rebuilds;
        to_refuse += report.replication.refused_requests;
        storage += report.storage;
        for (what, count) in report.readings {
            *readings.entry(what).or_default() += count;
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for (what, count) in [
        ("acked", acked),
        ("cached", cached),
        ("refused", refused),
        ("unknown", unknown),
        ("acked by a majority", quorum),
        ("requests copies have to refuse", to_refuse),
    ] {
        assert!(count > 100, "{what}: {count}: the workload does not work");
    }
    for (what, count) in [
        ("truncations", truncations),
        ("bootstraps", bootstraps),
        ("rebuilds", rebuilds),
    ] {
        assert!(count > 0, "no {what}: repair is not exercised");
    }
    for (what, count) in [
        ("power cuts", storage.power_cuts),
        ("restarts", storage.restarts),
        ("events", storage.events),
        ("full disks", storage.full_disks),
        ("failed syncs", storage.failed_syncs),
        ("rewritten segments", storage.rewritten_segments),
        ("freed segments", storage.freed_segments),
        ("flipped bits", storage.flipped_bits),
    ] {
        assert!(count > 20, "{what}: {count}: the histories are too tame");
    }
    for must in [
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
    ] {
        assert!(readings.get(must) > Some(&0), "{must}: {readings:?}");
    }
    for must in [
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
    ] {
        assert!(faults.contains_key(must), "{must} was never injected");
    }
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn clusters_on_etcd_keep_their_invariants() {
    keep_panics_for_reports();
    let mut seen = std::collections::BTreeSet::new();
    let kept = kept_seeds().unwrap();
    for seed in kept.iter().map(|kept| kept.seed).chain(0..seeds()) {
        let report = run_etcd_seed(seed, false);
        assert_eq!(report.failure, None, "seed {seed}");
        assert!(
            seed >= 5 || report == run_etcd_seed(seed, false),
            "seed {seed} does not repeat"
        );
        seen.extend(report.faults.keys().map(|fault| fault.name()));
        seen.extend(
            report
                .readings
                .iter()
                .filter(|it| *it.1 > 0)
                .map(|it| *it.0),
        );
    }
    let expected =
        "promotions handovers replica_changes groups_taken_over disk_lost second_planner \
        late_store_request store_answer_lost store_outage silent_watch orderly_stop accepted_losses \
        changes_of_cores outage_drills";
    for must in expected.split(' ') {
        assert!(seen.contains(must), "no {must}");
    }
}

/// Seeds 8 and 11 have several tenants and a revocation, and in 11 work takes time.
#[test]
fn seeds_with_tenants_defer_writes_and_refuse_revoked_tokens() {
    keep_panics_for_reports();
    let mut readings = ReadingCounts::new();
    for seed in 8..=11 {
        let report = run_seed(seed, false);
        assert_eq!(report.failure, None, "seed {seed}");
        assert!(seed < 11 || report == run_seed(seed, false), "no replay");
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

#[test]
fn an_earlier_name_selects_the_same_scenario() {
    let report = run_scenario("n45_two_planners", 0, false);
    assert!(report.is_some());
    assert_eq!(report, run_scenario("two_planners_promote_once", 0, false));
}
