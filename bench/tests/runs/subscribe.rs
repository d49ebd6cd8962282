//! Runs of `subscribe`.

use serde_json::Value;

use crate::command_to_json;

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
