//! Defaults, ranges, and values that contradict each other.

use std::time::Duration;

use felix_uring_server::config::{ServeArgs, load};

use super::{Site, assert_has, now_s};

#[test]
fn defaults_and_warnings_of_a_plain_broker() {
    let loaded = Site::new().load().expect("good");
    let config = &loaded.config;
    assert_eq!(config.node_id.as_str(), "broker-1");
    assert_eq!(
        config.client_listen,
        "127.0.0.1:5000".parse().expect("address")
    );
    assert_eq!(config.storage.segment_bytes, 64 << 20);
    assert_eq!(config.storage.sync, storage_uring::SyncMethod::ODsync);
    assert_eq!(config.executor.cores.to_string(), "1");
    assert_eq!(
        config.core.link_limits.request_timeout,
        Duration::from_secs(5)
    );
    assert!(config.peer_tls.is_none() && !loaded.peer_tls.is_authenticated());
    assert_eq!(loaded.catalog.catalog.nodes().len(), 2);
    assert_eq!(loaded.warnings.len(), 1, "{:?}", loaded.warnings);
    assert_has(
        &loaded.warnings[0],
        &["do not authenticate", "127.0.0.1:5001"],
    );
}

#[test]
fn values_alone_are_judged_by_kind_and_range() {
    let cases = [
        ("commits-in-flight", "5", "from 1 to 4"),
        ("commits-in-flight", "two", "from 1 to 4"),
        ("commits-in-flight", "-1", "from 1 to 4"),
        ("sync-method", "none", "odsync, fdatasync"),
        ("client-listen", "localhost", "IP address and a port"),
        ("client-listen", "", "must not be empty"),
        ("require-alpn", "yes", "true or false"),
        ("cores", "0", "1 to 256 cores"),
        ("cores", "3-1", "runs backwards"),
        ("node-id", "broker_1", "DNS name"),
        ("node-id", "10.0.0.1", "DNS name"),
        ("segment-bytes", "67108865", "multiple of 4096"),
        ("segment-bytes", "8388608", "from 11546624"),
        ("client-idle-timeout-ms", "5000", "from 6000"),
    ];
    for (key, value, rule) in cases {
        let mut site = Site::new();
        site.set(key, value);
        let faults = site.faults();
        let hit = faults
            .iter()
            .any(|fault| fault.starts_with(key) && fault.contains(rule));
        assert!(hit, "{key}={value}: {faults:#?}");
    }
    for (line, rule) in [
        ("queue-depth = \"256\"", "without quotes"),
        ("require-alpn = 1", "true or false"),
        ("node-id = 3", "text in quotes"),
        ("cores = [1]", "list of CPUs in quotes"),
        ("queue-depth = ", "not TOML"),
    ] {
        let mut site = Site::new();
        site.write_config(line);
        assert_has(&site.only_fault(), &["broker.toml:1", rule]);
    }
}

#[test]
fn required_settings_are_asked_for() {
    let errors = load(&ServeArgs::default(), &[], now_s()).expect_err("nothing is set");
    let text = errors.to_string();
    assert_has(&text, &["node-id", "--data-dir /var", "catalog = (unset)"]);
    assert_eq!(errors.0.len(), 3, "{text}");
    // A missing setting does not hide other mistakes.
    let mut site = Site::new();
    site.args.given.remove("node-id");
    site.args.given.remove("data-dir");
    site.set("peer-keep-alive-ms", "2000");
    site.set("client-cert", "/nowhere/cert.pem");
    site.set("client-key", "/nowhere/key.pem");
    std::fs::write(site.file("catalog.toml"), "x = 1\n").expect("written");
    let text = site.faults().join("\n");
    let parts = [
        "node-id",
        "data-dir",
        "peer-keep-alive-ms",
        "client-cert = /nowhere",
        "catalog.toml:1",
    ];
    assert_has(&text, &parts);
}

#[test]
fn values_that_are_wrong_together() {
    /// The settings to apply, the expected start of the error message, and a text that the message must contain.
    type Case = (
        &'static [(&'static str, &'static str)],
        &'static str,
        &'static str,
    );
    let cases: &[Case] = &[
        (
            &[("peer-keep-alive-ms", "2000")],
            "peer-keep-alive-ms = 2000",
            "lower it to 1999",
        ),
        (
            &[("peer-idle-timeout-ms", "2000")],
            "peer-keep-alive-ms = 1000",
            "raise peer-idle-timeout-ms above 2000",
        ),
        (
            &[("peer-receive-window-bytes", "67108864")],
            "peer-receive-window-bytes = 67108864",
            "67108876",
        ),
        (
            &[("client-receive-window-bytes", "16777216")],
            "client-receive-window-bytes",
            "16777228",
        ),
        (
            &[("peer-connection-window-bytes", "70000000")],
            "peer-connection-window-bytes",
            "peer-receive-window-bytes",
        ),
        (
            &[("internal-listen", "127.0.0.1:5000")],
            "internal-listen = 127.0.0.1:5000",
            "differ from client-listen",
        ),
        (
            &[("internal-listen", "0.0.0.0:5000")],
            "internal-listen",
            "differ from client-listen",
        ),
        (
            &[("admin-listen", "[::]:5001"), ("trusted-network", "true")],
            "admin-listen",
            "differ from internal-listen",
        ),
        (
            &[
                ("commit-max-bytes", "16777216"),
                ("segment-bytes", "16777216"),
            ],
            "commit-max-bytes",
            "raise segment-bytes to 33554432",
        ),
        (
            &[("reserve-bytes", "0")],
            "reserve-bytes",
            "raise it to 67108864",
        ),
        (
            &[("segment-bytes", "536870912"), ("reserve-bytes", "256MiB")],
            "reserve-bytes",
            "raise it to 536870912",
        ),
        (
            &[("commit-max-bytes", "32505856")],
            "max-queued-bytes",
            "97517568",
        ),
        (
            &[("peer-backoff-min-ms", "6000")],
            "peer-backoff-min-ms",
            "peer-backoff-max-ms = 5000",
        ),
        (
            &[("publish-answer-timeout-ms", "5100")],
            "publish-answer-timeout-ms",
            "5250",
        ),
        (
            &[("quorum-timeout-ms", "20000")],
            "publish-answer-timeout-ms",
            "20000",
        ),
    ];
    for (settings, key, rule) in cases {
        let mut site = Site::new();
        for (name, value) in *settings {
            site.set(name, value);
        }
        let fault = site.only_fault();
        assert!(fault.starts_with(key), "{fault}");
        assert_has(&fault, &[rule]);
    }
    let mut site = Site::new();
    for listener in ["client-listen", "internal-listen", "admin-listen"] {
        site.set(listener, "127.0.0.1:0");
    }
    site.load()
        .expect("the system chooses three different ports");
}

#[test]
fn the_default_reserve_holds_a_segment_for_each_core() {
    for (cores, segment, reserve_mib) in [
        ("1", "64MiB", 256),
        ("0-15", "64MiB", 1024),
        ("2", "1GiB", 2048),
    ] {
        let mut site = Site::new();
        site.set("cores", cores);
        site.set("segment-bytes", segment);
        let loaded = site.load().expect("works");
        assert_eq!(loaded.config.storage.reserve_bytes, reserve_mib << 20);
        let warnings = loaded.warnings.join("\n");
        assert!(!warnings.contains("reserve-bytes"), "{warnings}");
    }
}

#[test]
fn a_reserve_below_a_segment_a_core_is_warned_about() {
    let mut site = Site::new();
    site.set("cores", "2");
    let said = |site: &Site| {
        let warnings = site.load().expect("works").warnings;
        warnings.iter().any(|text| text.contains("reserve-bytes"))
    };
    site.set("reserve-bytes", "134217728");
    assert!(!said(&site), "one segment a core");
    site.set("reserve-bytes", "134217727");
    assert!(said(&site));
    let warnings = site.load().expect("works").warnings.join("\n");
    assert_has(&warnings, &["134217727", "raise it to 134217728"]);
}

#[test]
fn a_commit_delay_that_outlasts_requests_of_peers_is_warned_of() {
    let mut site = Site::new();
    site.set("peer-request-timeout-ms", "200");
    for (delay, is_warned) in [("199ms", false), ("200ms", true)] {
        site.set("commit-max-delay-us", delay);
        let warnings = site.load().expect("works").warnings.join("\n");
        assert_eq!(warnings.contains("commit-max-delay-us"), is_warned);
    }
}

#[test]
fn three_at_once_are_all_listed() {
    let mut site = Site::new();
    site.write_config("segmnet-bytes = 1\n");
    site.set("peer-keep-alive-ms", "10000");
    site.set("internal-listen", "127.0.0.1:5000");
    site.env("FELIX_SPINN_US", "1");
    std::fs::write(site.file("catalog.toml"), "x = 1\n").expect("written");
    let text = site.faults().join("\n");
    assert_has(
        &text,
        &[
            "segmnet-bytes",
            "peer-keep-alive-ms",
            "internal-listen",
            "FELIX_SPINN_US",
            "catalog.toml:1",
        ],
    );
}
