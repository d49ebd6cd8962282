//! The manual, the help and the service unit agree with the program.

use std::path::{Path, PathBuf};

use clap::{CommandFactory, Parser};
use felix_uring::cli::{Cli, Exit};
use felix_uring_engine::metrics;
use felix_uring_server::config;

const MARK: &str =
    "<!-- generated from the code: UPDATE_DOCS=1 cargo test --test commands cli_docs -->\n";

fn in_project(path: impl AsRef<Path>) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(in_project(path)).expect("a text file")
}

/// The Markdown and Rust files at or below `path`.
fn texts_below(path: PathBuf) -> Vec<PathBuf> {
    match std::fs::read_dir(&path) {
        Ok(entries) => entries
            .flat_map(|entry| texts_below(entry.unwrap().path()))
            .collect(),
        Err(_) if path.extension().is_some_and(|e| e == "md" || e == "rs") => vec![path],
        Err(_) => Vec::new(),
    }
}

/// Asserts that the text after `MARK` in `page` equals `wanted`. With `UPDATE_DOCS=1`, writes it there instead.
fn assert_ends_with_table(page: &str, wanted: &str) {
    let text = read(page);
    let (before, table) = text.split_once(MARK).expect("the page has the mark");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        // Replace the page by a rename, since other tests are reading it.
        let fresh = in_project(page).with_extension("new");
        std::fs::write(&fresh, format!("{before}{MARK}{wanted}")).expect("writable");
        std::fs::rename(fresh, in_project(page)).expect("writable");
        return;
    }
    assert!(
        table == wanted,
        "{page}: run UPDATE_DOCS=1 cargo test --test commands cli_docs"
    );
}

#[test]
fn every_metric_is_in_the_manual() {
    assert_ends_with_table("docs/metrics.md", &metrics::reference());
}

#[test]
fn every_setting_is_in_the_manual() {
    assert_ends_with_table("docs/configuration.md", &config::reference());
}

#[test]
fn every_exit_status_is_in_the_manual() {
    let text = read("docs/operations.md");
    for exit in [
        Exit::Done,
        Exit::Failed,
        Exit::Usage,
        Exit::Unreachable,
        Exit::Refused,
        Exit::Damaged,
        Exit::HostUnfit,
    ] {
        assert!(
            text.contains(&format!("\n| {} | ", exit.code())),
            "{exit:?}"
        );
    }
}

#[test]
fn metrics_the_manual_speaks_of_exist() {
    let known = read("docs/metrics.md");
    let prose = read("docs/operations.md") + &read("docs/tuning.md") + &known;
    for word in prose.split(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
        if word.starts_with("felix_") {
            assert!(known.contains(&format!("\n| `{word}` |")), "{word}");
        }
    }
}

#[test]
fn alerts_and_dashboard_use_metrics_that_exist() {
    use felix_uring_server::admin::{AdminServer, NodeInfo, SharedState, get};
    let state = SharedState::new(NodeInfo::default(), metrics::MetricsHub::with_cores(1));
    let server = AdminServer::start(([127, 0, 0, 1], 0).into(), state).unwrap();
    let served = get(
        server.local_addr(),
        "/metrics",
        std::time::Duration::from_secs(30),
    )
    .unwrap()
    .body;
    let is_gap = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    for file in ["tuning/alerts.yml", "tuning/dashboard.json"] {
        let text = read(file);
        let names: Vec<_> = text
            .split(is_gap)
            .filter(|word| word.starts_with("felix_") || word.starts_with("process_"))
            .collect();
        assert!(names.len() > 15, "{file}");
        for name in names {
            assert!(
                served.split(is_gap).any(|word| word == name),
                "{file}: {name}"
            );
        }
    }
}

/// The words of a command line, up to the first pipe, redirection or other shell syntax.
fn words(line: &str) -> Vec<&str> {
    let command = line.split(['|', '>', '<', '#', ';', '&', '`']).next();
    command.unwrap_or_default().split_whitespace().collect()
}

fn examples(command: &clap::Command) -> String {
    let own = command.get_after_help().or(command.get_after_long_help());
    let own = own.map(ToString::to_string).unwrap_or_default();
    own + "\n" + &command.get_subcommands().map(examples).collect::<String>()
}

#[test]
fn the_command_lines_of_the_unit_and_the_help_parse() {
    let unit = read("tuning/felix-uring.service");
    let mut lines: Vec<&str> = unit
        .lines()
        .filter(|line| line.starts_with("Exec"))
        .collect();
    assert_eq!(lines.len(), 2);
    let help = examples(&Cli::command()).replace("\\\n", "");
    lines.extend(
        help.split(['\n', '|'])
            .filter(|line| line.trim().starts_with("felix-uring ")),
    );
    assert!(lines.len() > 20, "{lines:?}");
    for line in lines {
        if let Err(error) = Cli::try_parse_from(words(line)) {
            panic!("{line}\n{error}");
        }
    }
}

/// The first subcommand or flag in `words` that `command` lacks. Values are not checked: they may be placeholders.
fn unknown_word<'a>(mut command: &clap::Command, words: &[&'a str]) -> Option<&'a str> {
    for word in words {
        if let Some(flag) = word.strip_prefix("--").filter(|flag| !flag.contains('{')) {
            let name = flag
                .split(|c: char| !c.is_alphanumeric() && c != '-')
                .next();
            if !command.get_arguments().any(|arg| arg.get_long() == name) {
                return Some(word);
            }
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if command.has_subcommands()
            && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
        {
            return Some(word);
        }
    }
    None
}

#[test]
fn commands_quoted_in_the_manual_and_in_messages_exist() {
    let mut command = Cli::command();
    command.build();
    let places = ["README.md", "docs", "src", "storage-uring/src"];
    let mut checked = 0;
    for file in places.into_iter().map(in_project).flat_map(texts_below) {
        let text = read(&file).replace("\\\n", "");
        let blocks = text.split("```").skip(1).step_by(2).flat_map(str::lines);
        let in_blocks = blocks.filter_map(|line| {
            let (program, rest) = line.trim().split_once(' ')?;
            program.ends_with("felix-uring").then_some(rest)
        });
        for line in text.split("`felix-uring ").skip(1).chain(in_blocks) {
            // Skip `felix-uring identity VERSION`: it is the first line of a data directory's identity file, not a
            // command.
            if line.starts_with("identity VERSION") {
                continue;
            }
            let words = words(line);
            assert_eq!(unknown_word(&command, &words), None, "{file:?}: {words:?}");
            checked += 1;
        }
    }
    assert!(checked > 20, "{checked}");
}
