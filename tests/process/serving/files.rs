//! Tests logging settings from a configuration file, a token that ends in a newline, consumer group settings, and huge
//! invalid catalog files.

use std::process::Command;

use super::{Running, serve};
use crate::support::PATIENCE;
use crate::support::brokers::{BROKER, Brokers, FIRST, SECOND, scratch};
use crate::support::client::Client;
use crate::support::command::run;
use crate::support::group_client::GroupClient;

#[test]
fn the_file_sets_up_logging_unless_a_flag_or_variable_does() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let file = brokers.file(0, "broker.toml");
    std::fs::write(&file, "log = 'off'\nlog_format = 'json'").unwrap();
    let log_of = |command: &mut Command| {
        Running::ready(&brokers, command.env("FELIX_CONFIG", &file)).stop_in_order();
        brokers.log(0)
    };
    assert_eq!(log_of(&mut serve(&brokers)), "");
    assert!(log_of(serve(&brokers).env("FELIX_LOG", "info")).contains(r#""message":"ready""#));
    assert!(log_of(serve(&brokers).args(["--log=info", "--log-format=text"])).contains(": ready"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_may_end_in_a_newline_and_groups_follow_their_settings() {
    let flags = [
        "--group-visibility-timeout-ms=0.1s",
        "--group-max-attempts=2",
    ];
    let brokers = Brokers::start_with(2, |spec| spec.extra_args.extend(flags.map(String::from)));
    let client = Client::connect(&brokers, 0).await;
    let mut publisher = client.stream(&(brokers.token() + "\r\n")).await;
    publisher.publish_until_taken(SECOND).await;
    publisher.must_publish(FIRST, b"r0").await;
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    for attempt in 1..=2 {
        assert_eq!(member.poll(1, 10_000).await, [(0, attempt)]);
    }
    brokers.wait_metric(0, "felix_group_dead_letters_total", 1.0);
}

#[test]
fn a_huge_wrong_catalog_is_refused_in_little_memory() {
    let dir = scratch();
    let file = dir.path().join("catalog.toml");
    let stream = "[[stream]]\ntenant = 't1'\nnamespace = 'default'\nname = 'events'\n";
    for (part, told) in [
        (stream.repeat(1_000_001), "at most 1000000 shards"),
        (format!("{stream}#{:200}\n", ""), "first 50 errors"),
        (format!("[[node]] #{:200}\n", ""), "over 1024 nodes"),
        (format!("a line of a log{:200}\n", ""), "first 50 errors"),
    ] {
        std::fs::write(&file, part.repeat(10_000_000usize.div_ceil(part.len()))).unwrap();
        let limited = [
            "-c",
            "ulimit -d 200000; exec \"$0\" catalog show \"$1\"",
            BROKER,
        ];
        let ran = run(Command::new("sh").args(limited).arg(&file), PATIENCE);
        assert!(ran.code() == 2 && ran.stderr.contains(told), "{ran:?}");
        assert!(ran.stderr.lines().count() <= 51);
    }
}
