//! The command line as a user meets it: help, usage errors, exit statuses.

use clap::CommandFactory;
use felix_uring::cli::Cli;

use std::process::{Command, Output};

use felix_uring_server::config::SETTINGS;

pub fn felix(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_felix-uring"))
        .args(args)
        .output()
        .expect("the binary runs")
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn help_is_on_standard_output_with_examples_and_exit_statuses() {
    let out = felix(&["--help"]);
    assert_eq!(out.status.code(), Some(0));
    let help = text(&out.stdout);
    assert!(help.contains("Exit status:"), "{help}");
    assert!(help.contains("6  this host cannot run a broker"), "{help}");
    for command in [
        &["serve"][..],
        &["cluster", "up"],
        &["certs"],
        &["token"],
        &["check"],
        &["status"],
        &["log", "inspect"],
        &["log", "verify"],
        &["log", "dump"],
        &["log", "accept-loss"],
        &["log", "delete"],
        &["frame", "decode"],
        &["frame", "encode"],
    ] {
        let mut args = command.to_vec();
        args.push("--help");
        let out = felix(&args);
        assert_eq!(out.status.code(), Some(0), "{args:?}");
        let help = text(&out.stdout);
        assert!(help.contains("Examples:"), "{args:?}: {help}");
    }
}

/// The settings that `serve` lists for `help_flag`, in their order.
fn listed_settings(help_flag: &str) -> Vec<String> {
    let help = text(&felix(&["serve", help_flag]).stdout);
    let flags = help.lines().filter_map(|it| it.strip_prefix("      --"));
    flags
        .filter_map(|flag| flag.split([' ', '[']).next())
        .filter(|name| SETTINGS.iter().any(|it| it.name == *name))
        .map(String::from)
        .collect()
}

#[test]
fn the_short_help_and_the_manual_begin_with_the_same_few_settings() {
    let short = listed_settings("-h");
    assert_eq!(short[..2], ["cores", "queue-depth"]);
    assert!(short.len() < 20, "{short:?}");

    let manual = include_str!("../../docs/configuration.md");
    let head = manual.split("\n## ").nth(1).expect("a first section");
    let first_cells = head.lines().filter_map(|row| row.split('|').nth(1));
    let keys = first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    assert_eq!(keys.collect::<Vec<_>>(), short);
}

#[test]
fn the_long_help_lists_every_setting_once() {
    let mut listed = listed_settings("--help");
    let mut all: Vec<_> = SETTINGS.iter().map(|it| it.name).collect();
    listed.sort();
    all.sort_unstable();
    assert_eq!(listed, all);
}

#[test]
fn a_wrong_command_line_is_status_2_on_standard_error() {
    for args in [
        &["no-such-command"][..],
        &["token"],
        &["token", "--tenant", "t1", "--key-file", "/no/such/file"],
        &[
            "cluster",
            "up",
            "--nodes",
            "1",
            "--replicas",
            "3",
            "--dir",
            "/nonexistent/x",
        ],
        &["status", "not an address"],
        &["--log", "felix=shout", "status", "127.0.0.1:1"],
        &["certs", "--dir", "/nonexistent/x", "--node", "not_dns"],
    ] {
        let out = felix(args);
        assert_eq!(
            out.status.code(),
            Some(2),
            "{args:?}: {}",
            text(&out.stderr)
        );
        assert!(out.stdout.is_empty(), "{args:?}");
        assert!(!out.stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn a_broker_that_is_not_there_is_status_3() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    drop(listener);
    let out = felix(&["status", &addr]);
    assert_eq!(out.status.code(), Some(3), "{}", text(&out.stderr));
    assert!(text(&out.stderr).contains("cannot be reached"));
}

#[test]
fn a_host_that_cannot_run_it_is_status_6() {
    let fine = felix(&["check", "--json"]);
    let report: serde_json::Value = serde_json::from_slice(&fine.stdout).unwrap();
    let expected = if report["ok"] == true { 0 } else { 6 };
    assert_eq!(fine.status.code(), Some(expected), "{report}");

    // procfs does not support O_DIRECT, so it is unfit as a data directory on every host.
    let unfit = felix(&["check", "--data-dir", "/proc/self"]);
    assert_eq!(unfit.status.code(), Some(6), "{}", text(&unfit.stdout));
}

/// Every command that does something, with its path.
fn leaves(command: &clap::Command, path: &str, out: &mut Vec<(String, clap::Command)>) {
    let mut any = false;
    for sub in command.get_subcommands() {
        any = true;
        leaves(sub, &format!("{path} {}", sub.get_name()), out);
    }
    if !any {
        out.push((path.to_string(), command.clone()));
    }
}

#[test]
fn the_definitions_are_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn every_command_has_examples_that_name_it() {
    let mut all = Vec::new();
    leaves(&Cli::command(), "felix-uring", &mut all);
    assert!(all.len() >= 2, "{}", all.len());
    for (path, command) in all {
        let help = command
            .get_after_help()
            .or(command.get_after_long_help())
            .map(ToString::to_string)
            .unwrap_or_default();
        assert!(help.contains("Example"), "{path} has no examples");
        assert!(help.contains(&path), "the examples of {path} do not use it");
    }
}

#[test]
fn every_flag_has_help() {
    let mut all = Vec::new();
    leaves(&Cli::command(), "felix-uring", &mut all);
    for (path, command) in all {
        for arg in command.get_arguments() {
            assert!(
                arg.get_help().is_some(),
                "{path}: {} has no help",
                arg.get_id()
            );
        }
    }
}
