//! Warns of command-line flags that have no effect, and records the other flags for the benchmark's JSON report.

use std::sync::OnceLock;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use serde_json::{Map, Value};

static SETTINGS: OnceLock<Map<String, Value>> = OnceLock::new();

/// `(flag, is_given, ignored)`: the flags in `ignored` have no effect with `flag` (if `is_given` is true) or without it
/// (if false).
const IGNORED: [(&str, bool, &str); 11] = [
    (
        "addr",
        true,
        "brokers cores_per_broker queue_depth shards replicas ack durability catalog data_dir \
        keep_data broker_program serve_flags probe_duration no_probe cores queue_depths readers",
    ),
    (
        "addr",
        false,
        "ca token token_file admin tenant namespace stream server_name p99 no_verify",
    ),
    (
        "beside_publishes",
        true,
        "mix keys theta compaction read_back probe_duration",
    ),
    ("beside_publishes", false, "rounds"),
    (
        "idle_connections",
        true,
        "subscribers batch in_flight rounds duration warmup lone_duration",
    ),
    ("idle_connections", false, "idle_streams quiet"),
    (
        "watchers",
        true,
        "mix theta in_flight connections warmup read_back probe_duration no_probe",
    ),
    ("watchers", false, "changes_per_s"),
    ("no_probe", true, "probe_duration"),
    ("admin", false, "admin_ca admin_token_file"),
    ("rates", true, "loads"),
];

/// The value of each flag that has an effect, including defaults but not the secret `--token`.
pub(crate) fn settings() -> Option<&'static Map<String, Value>> {
    SETTINGS.get()
}

/// Records the settings of a command, and warns of given flags that have no effect.
pub(crate) fn record(command: &Command, matches: &ArgMatches) {
    let is_given = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
    let exists = |id: &str| command.get_arguments().any(|arg| arg.get_id() == id);
    let mut settings = Map::new();
    for arg in command.get_arguments() {
        let id = arg.get_id().as_str();
        let rule = IGNORED.iter().find(|(cause, given, ignored)| {
            exists(cause) && is_given(*cause) == *given && ignored.split(' ').any(|it| it == id)
        });
        // Unlike `sweep`, `forward` replays on a running cluster too.
        match rule.filter(|_| id != "readers" || !exists("replay")) {
            Some((cause, given, _)) if is_given(id) => eprintln!(
                "felix-bench: warning: --{} has no effect {} --{}",
                arg.get_long().unwrap_or(" SERVE FLAGS"),
                if *given { "with" } else { "without" },
                cause.replace('_', "-"),
            ),
            None if id != "token" => {
                let mut values = matches.get_raw(id).into_iter().flatten().map(|raw| {
                    let text = raw.to_string_lossy();
                    serde_json::from_str(&text).unwrap_or(Value::from(text))
                });
                let value = match arg.get_action() {
                    clap::ArgAction::Append => values.collect(),
                    _ => values.next().unwrap_or_default(),
                };
                settings.insert(id.into(), value);
            }
            _ => {}
        }
    }
    SETTINGS.get_or_init(|| settings);
}
