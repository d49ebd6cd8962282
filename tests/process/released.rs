//! Every flag, environment variable, metric and status field of an earlier release must still exist. They are listed in
//! `tests/fixtures/interfaces.txt`. The names of the load tool and the simulator are checked in their own tests.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::CommandFactory;
use felix_uring::cli::Cli;
use felix_uring_server::config::SETTINGS;
use serde_json::Value;

use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::command::run;
use crate::support::replica_set::replicated;

/// The rest of each line of `interfaces.txt` that starts with `prefix`.
fn released(prefix: &str) -> BTreeSet<String> {
    let lines = include_str!("../fixtures/interfaces.txt").lines();
    let names: BTreeSet<_> = lines
        .filter_map(|line| line.strip_prefix(prefix).map(String::from))
        .collect();
    assert!(names.len() > 10, "{prefix}");
    names
}

#[track_caller]
fn assert_none_gone(released: BTreeSet<String>, today: impl IntoIterator<Item = String>) {
    let gone = &released - &today.into_iter().collect();
    assert!(gone.is_empty(), "gone: {gone:#?}");
}

/// Every command and flag, written like `cluster up --nodes`, including aliases and hidden flags.
fn flags(command: &clap::Command) -> Vec<String> {
    let mut found = Vec::new();
    for arg in command.get_arguments() {
        let aliases = arg.get_all_aliases().unwrap_or_default();
        let names = aliases.into_iter().chain(arg.get_long());
        found.extend(names.map(|name| format!("--{name}")));
    }
    for sub in command.get_subcommands() {
        for name in sub.get_all_aliases().chain([sub.get_name()]) {
            found.extend(flags(sub).iter().map(|flag| format!("{name} {flag}")));
        }
    }
    found
}

#[test]
fn released_flags_exist() {
    let mut command = Cli::command();
    command.build();
    assert_none_gone(released("flag felix-uring "), flags(&command));
}

#[test]
fn released_variables_exist() {
    let mut wanted = released("variable ");
    // This variable belongs to the load tool.
    wanted.remove("FELIX_TOKEN");
    let command = Cli::command();
    let commands = command.get_subcommands().chain([&command]);
    let of_flags = commands
        .flat_map(clap::Command::get_arguments)
        .filter_map(|arg| arg.get_env());
    let mut today: Vec<String> = of_flags.map(|it| it.to_string_lossy().into()).collect();
    today.extend(SETTINGS.iter().map(|setting| setting.variable()));
    let mut serve = crate::support::command::felix(&["serve", "--check-config"]);
    let ran = run(serve.env("FELIX_CONFIG", "/no/such/broker.toml"), PATIENCE);
    if ran.text().contains("/no/such/broker.toml") {
        today.push("FELIX_CONFIG".into());
    }
    assert_none_gone(wanted, today);
}

/// Adds the path of every field in `value`, such as `.cores[].core`, to `fields`. `at` is the path of `value`.
fn add_fields(at: &str, value: &Value, fields: &mut BTreeSet<String>) {
    for (key, value) in value.as_object().into_iter().flatten() {
        let path = format!("{at}.{key}");
        add_fields(&path, value, fields);
        fields.insert(path);
    }
    for item in value.as_array().into_iter().flatten() {
        add_fields(&format!("{at}[]"), item, fields);
    }
}

#[test]
fn released_metrics_and_status_fields_exist() {
    let brokers = Brokers::start_with(3, |spec| {
        spec.streams = vec![replicated("replicated", 3, "quorum")];
    });
    let metrics = brokers.cluster.node(0).metrics().unwrap();
    let names = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    assert_none_gone(released("metric "), names.map(String::from));

    // Some fields appear only once the brokers are connected and the shard is open.
    let (wanted, mut fields) = (released("status "), BTreeSet::new());
    let deadline = Instant::now() + PATIENCE;
    while !wanted.is_subset(&fields) && Instant::now() < deadline {
        for node in brokers.cluster.nodes() {
            add_fields("", &node.status().unwrap(), &mut fields);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_none_gone(wanted, fields);
}
