//! Runs of `cache`.

use crate::command_to_json;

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
