//! Runs with replicas, and with brokers that are killed.

use std::process::Command;

use crate::command_to_json;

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

#[test]
fn replicated_shards_that_are_left_alone_say_nothing_to_each_other() {
    let report = command_to_json("idle --shards 200 --duration 2s");
    let brokers = report["brokers"].as_array().unwrap();
    let led: u64 = brokers
        .iter()
        .map(|b| b["shards_led"].as_u64().unwrap())
        .sum();
    assert_eq!((brokers.len(), led), (3, 200), "{report}");
    assert_eq!(report["cluster"][2]["queue_depth"], 128, "{report}");
    for broker in brokers {
        // Idle shards send no heartbeats. With one a second for each shard and follower, a broker would send about 25
        // KB in this run.
        let sent = broker["sent_bytes"].as_u64().unwrap();
        assert!(sent < 15_000, "{report}");
    }
}

#[test_host::needs(etcd)]
#[test]
#[ignore = "the tool needs a host that answers within 250 ms; run with --include-ignored"]
fn failover_reports_the_pause_of_every_operation() {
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
