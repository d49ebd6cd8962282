//! Flags, variables and the configuration file: their precedence, their syntax, and printing them.

use std::path::PathBuf;
use std::time::Duration;

use clap::{CommandFactory, Parser};
use felix_uring_server::config::{Config, SETTINGS, ServeArgs, reference};

use super::{Site, assert_has};

#[test]
fn flag_over_environment_over_file_over_default() {
    let mut site = Site::new();
    site.write_config(
        "queue-depth = 256\nspin-us = 10\nsegment-bytes = 0x2000000\ncores = \"0-1\"\n",
    );
    site.env("FELIX_SPIN_US", "20");
    site.env("FELIX_LANE_CAPACITY", "1_000");
    site.env("FELIX_LOG", "debug");
    site.env("UNRELATED", "x");
    site.set("lane-capacity", "2000");
    let config = site.load().expect("good").config;
    assert_eq!(config.executor.queue_depth, 256);
    assert_eq!(config.core.spin, Duration::from_micros(20));
    assert_eq!(config.executor.lane_capacity, 2000);
    assert_eq!(config.executor.preempt, Duration::from_millis(1));
    assert_eq!(config.storage.segment_bytes, 32 << 20);
    assert_eq!(config.executor.cores, "0-1".parse().unwrap());
    // An environment variable can also name the configuration file.
    let path = site
        .args
        .config
        .take()
        .expect("set above")
        .display()
        .to_string();
    site.env("FELIX_CONFIG", &path);
    assert_eq!(site.load().expect("good").config.executor.queue_depth, 256);
}

#[test]
fn a_variable_loses_its_line_ending_unless_a_data_directory_was_made_with_it() {
    let mut site = Site::new();
    site.write_config("node-id = \"broker-1\"\n");
    site.args = ServeArgs::default();
    for (variable, name) in [
        ("FELIX_CONFIG", "broker.toml"),
        ("FELIX_CATALOG", "catalog.toml"),
        ("FELIX_DATA_DIR", "data"),
    ] {
        site.env(variable, &format!("{}\r", site.file(name).display()));
    }
    assert_eq!(
        site.load().expect("good").config.data_dirs(),
        [site.file("data")]
    );
    std::fs::create_dir(site.file("data\r")).expect("made");
    assert_eq!(
        site.load().expect("good").config.data_dirs(),
        [site.file("data\r")]
    );
}

#[test]
fn misspelt_keys_and_variables_are_named_with_the_nearest() {
    let mut site = Site::new();
    site.write_config("\nsegmnet-bytes = 1\n");
    assert_has(
        &site.only_fault(),
        &[
            "segmnet-bytes = 1",
            "broker.toml:2",
            "did you mean segment-bytes?",
        ],
    );
    site.write_config("segment_bytes = 67108864\nsegment-bytes = 67108864");
    assert_has(&site.only_fault(), &["is also set as", "keep one"]);
    site.write_config("colour = \"red\"\n");
    assert_has(&site.only_fault(), &["colour = red", "--help"]);
    site.write_config("queue-depth = 256\n");
    site.env("FELIX_QUEUE_DEPHT", "1");
    let fault = site.only_fault();
    assert_has(
        &fault,
        &["FELIX_QUEUE_DEPHT", "did you mean FELIX_QUEUE_DEPTH?"],
    );
    site.environment.clear();
    site.env("FELIX_CLIENT_KEYS", "eyJhbGciOi.secret.secret");
    assert!(!site.only_fault().contains("secret"));
}

#[test]
fn the_printed_configuration_can_be_fed_back_in() {
    let mut site = Site::new();
    site.write_certificates();
    site.set("spin-us", "007");
    site.set("require-alpn", "true");
    site.set("cores", "1-1");
    site.env("FELIX_QUEUE_DEPTH", "512");
    let first = Config::resolve(&site.args, &site.environment).expect("good");
    let printed = first.print();
    let key = std::fs::read_to_string(site.file("key.pem")).expect("readable");
    assert!(!printed.contains(key.lines().nth(1).expect("a body")));
    site.write_config(&printed);
    site.args.given.clear();
    site.environment.clear();
    let second = Config::resolve(&site.args, &[]).expect("what was printed is good");
    let values = |text: &str| -> Vec<String> {
        let lines = text
            .lines()
            .map(|line| line.split(" # ").next().unwrap_or(""));
        lines.map(str::to_string).collect()
    };
    assert_eq!(values(&second.print()), values(&printed));
    assert_eq!(second.executor, first.executor);
    assert_eq!(format!("{:?}", second.core), format!("{:?}", first.core));
    assert_eq!(second.core.spin, Duration::from_micros(7));
    assert!(site.load().is_ok());
}

#[derive(Debug, Parser)]
struct Cli {
    #[command(flatten)]
    serve: ServeArgs,
}

#[test]
fn flags_and_help_come_from_the_same_table() {
    Cli::command().debug_assert();
    let cli = Cli::try_parse_from([
        "x",
        "--config",
        "a.toml",
        "--check-config",
        "--require-alpn",
        "--node-id",
        "b",
        "--spin-us=5",
    ])
    .expect("parses");
    assert_eq!(cli.serve.config, Some(PathBuf::from("a.toml")));
    assert!(cli.serve.check_config && !cli.serve.print_config);
    let given: Vec<(&str, &str)> = cli
        .serve
        .given
        .iter()
        .map(|(k, v)| (*k, v.as_str()))
        .collect();
    assert_eq!(
        given,
        [("node-id", "b"), ("require-alpn", "true"), ("spin-us", "5")]
    );
    assert!(Cli::try_parse_from(["x", "--spin", "5"]).is_err());
    let help = Cli::command().render_long_help().to_string();
    let reference = reference();
    for setting in SETTINGS {
        assert!(
            help.contains(&format!("--{}", setting.name)),
            "{}",
            setting.name
        );
        assert!(reference.contains(&format!("`{}`", setting.name)));
    }
    let flat = help.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_has(
        &flat,
        &["[default: 128] [from 32 to 32768] [env: FELIX_QUEUE_DEPTH]"],
    );
}

#[test]
fn sizes_and_times_have_units_wherever_they_are_given() {
    let mut site = Site::new();
    site.write_config("retention_bytes = '1GiB'\nrecent-bytes = '1 GB'\nretention-age_s = '7d'");
    site.env("FELIX_SPIN_US", "2ms");
    site.set("stall-ms", "1.5s");
    let printed = site.load().expect("good").config.print();
    assert_has(
        &printed,
        &[
            "retention-bytes = 1073741824 ",
            "recent-bytes = 1073741824 ",
            "age-s = 604800 ",
            "spin-us = 2000 ",
            "stall-ms = 1500 ",
        ],
    );
    // 500 ms must be refused: rounded down to 0 seconds, it would mean "keep forever".
    site.set("retention-age-s", "500ms");
    assert_has(&site.only_fault(), &["500ms", "whole number"]);
}

#[test]
fn one_slip_in_the_file_is_one_error() {
    let mut site = Site::new();
    site.args.given.remove("node-id");
    for (text, told) in [
        ("node-id = 3", "text in quotes"),
        ("node-id = 'broker-1'\nlog = 'a=loud'", "not a filter"),
        ("node-id = 'broker-1'\nlog = 'warning'", "not a level"),
        ("node-id = 'broker-1'\nlog_format = 'xml'", "text, json"),
    ] {
        site.write_config(text);
        assert_has(&site.only_fault(), &[told]);
    }
    site.args.given.clear();
    site.write_config("node-id = 'broker-1'\nrecent-bytes = 1 GB\n");
    assert_has(
        &site.only_fault(),
        &["broker.toml:2", "in quotes: \"1 GB\""],
    );
}

#[test]
fn data_directories_are_a_list_in_file_variable_and_flags() {
    let mut site = Site::new();
    site.args.given.remove("data-dir");
    let has = |site: &Site, value: &str| {
        assert_has(
            &site.load().expect("good").config.print(),
            &[&format!("data-dir = {value} #")],
        )
    };
    site.write_config("data_dir = ['/a', '/b,/c']");
    has(&site, r#"["/a", "/b,/c"]"#);
    site.env("FELIX_DATA_DIR", "/d, /e");
    has(&site, r#"["/d", "/e"]"#);
    site.args.given.extend(
        Cli::parse_from(["x", "--data-dir=/f", "--data-dir=/g"])
            .serve
            .given,
    );
    has(&site, r#"["/f", "/g"]"#);
    site.set("data-dir", "/h,i");
    has(&site, r#""/h,i""#);
    site.set("data-dir", "/a,/a/");
    assert_has(&site.only_fault(), &["twice"]);
}
