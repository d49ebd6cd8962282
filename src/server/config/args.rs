//! The flags of `serve`, made from the table of settings.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches, value_parser};

use super::dirs::{DATA_DIR, join};
use super::settings::{Absent, Kind, SETTINGS, Setting, Unit};

/// The settings that `serve -h` shows, in this order. `--help` shows the others after them.
const COMMON: [&str; 16] = [
    "cores",
    "queue-depth",
    "node-id",
    DATA_DIR,
    "catalog",
    "client-listen",
    "internal-listen",
    "admin-listen",
    "client-cert",
    "client-key",
    "internal-tls-cert",
    "internal-tls-key",
    "internal-tls-ca",
    "zone",
    "retention-bytes",
    "retention-age-s",
];

/// The command line of `serve`. Values are kept as text, and validated together with those from the
/// environment and the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServeArgs {
    /// The configuration file.
    pub config: Option<PathBuf>,
    /// Validate the configuration, the catalog and the certificates, then exit.
    pub check_config: bool,
    /// Print the effective configuration, start nothing.
    pub print_config: bool,
    /// Settings given as flags, by name.
    pub given: BTreeMap<&'static str, String>,
}

impl ServeArgs {
    /// The same as giving `--name value`. False when there is no such setting.
    pub fn set(&mut self, name: &str, value: impl Into<String>) -> bool {
        let Some(setting) = Setting::find(name) else {
            return false;
        };
        self.given.insert(setting.name, value.into());
        true
    }

    fn take_settings(&mut self, matches: &ArgMatches) {
        self.config = matches.get_one::<PathBuf>("config").cloned();
        for setting in SETTINGS {
            if let Some(values) = matches.get_many::<String>(setting.name) {
                self.given
                    .insert(setting.name, join(values.cloned().collect()));
            }
        }
    }
}

/// The notes after a flag's help text: `[default: 1] [from 1 to 4] [env: FELIX_X]`.
fn notes(setting: &Setting) -> String {
    let mut notes = Vec::new();
    match setting.absent {
        Absent::Required(example) => notes.push(format!("required, for example {example}")),
        Absent::Unset => {}
        Absent::Default(value) => notes.push(format!("default: {value}")),
    }
    match setting.kind {
        Kind::Whole(min, max) => notes.push(format!("from {min} to {max}")),
        Kind::Choice(words) => notes.push(words.join(" or ")),
        Kind::Text | Kind::Path | Kind::Address | Kind::Switch | Kind::Cores => {}
    }
    notes.push(format!("env: {}", setting.variable()));
    format!("[{}]", notes.join("] ["))
}

fn value_name(setting: &Setting) -> &'static str {
    match setting.kind {
        Kind::Text => "NAME",
        Kind::Path => "PATH",
        Kind::Address => "ADDR:PORT",
        Kind::Whole(..) => match setting.unit() {
            Unit::Count => "N",
            Unit::Bytes => "SIZE",
            Unit::Time(_) => "TIME",
        },
        Kind::Switch => "BOOL",
        Kind::Choice(_) => "WORD",
        Kind::Cores => "LIST|N",
    }
}

pub(super) fn flag(setting: &'static Setting) -> Arg {
    let arg = Arg::new(setting.name)
        .long(setting.name)
        .value_name(value_name(setting))
        .help(format!("{} {}", setting.help, notes(setting)))
        .help_heading(setting.heading)
        .action(ArgAction::Set)
        .value_parser(value_parser!(String));
    match setting.kind {
        Kind::Path if setting.name == DATA_DIR => arg.action(ArgAction::Append),
        Kind::Switch => arg
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true"),
        Kind::Text
        | Kind::Path
        | Kind::Address
        | Kind::Whole(..)
        | Kind::Choice(_)
        | Kind::Cores => arg,
    }
}

pub(super) fn config_flag() -> Arg {
    Arg::new("config")
        .long("config")
        .value_name("FILE")
        .help("Configuration file (TOML; keys are the flags' names) [env: FELIX_CONFIG]")
        .value_parser(value_parser!(PathBuf))
}

impl Args for ServeArgs {
    fn augment_args(command: Command) -> Command {
        let check = Arg::new("check-config")
            .long("check-config")
            .help("Check the configuration, the catalog and the certificates, then exit")
            .action(ArgAction::SetTrue);
        let print = Arg::new("print-config")
            .long("print-config")
            .help("Print the effective configuration as TOML, then exit")
            .action(ArgAction::SetTrue);
        let common = COMMON.into_iter().filter_map(Setting::find);
        let others = SETTINGS.iter().filter(|it| !COMMON.contains(&it.name));
        command
            .args([config_flag(), check, print])
            .args(common.map(|it| flag(it).help_heading("Common settings (--help lists all)")))
            .args(others.map(|it| flag(it).hide_short_help(true)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        self.check_config = matches.get_flag("check-config");
        self.print_config = matches.get_flag("print-config");
        self.take_settings(matches);
        Ok(())
    }
}

/// The flags of `felix-uring check`: all settings of `serve`, of which the help shows only the most used.
#[derive(Debug, Default)]
pub struct HostArgs(pub ServeArgs);

impl Args for HostArgs {
    fn augment_args(command: Command) -> Command {
        let flags = SETTINGS.iter().map(|setting| {
            let is_usual = [DATA_DIR, "cores", "queue-depth"].contains(&setting.name);
            let flag = flag(setting).help_heading(None).hide(!is_usual);
            match setting.absent {
                Absent::Required(_) => flag.help(setting.help),
                Absent::Unset | Absent::Default(_) => flag,
            }
        });
        command.arg(config_flag()).args(flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for HostArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        self.0.take_settings(matches);
        Ok(())
    }
}
