//! Collects every setting's unparsed value from, in order of precedence: flag, environment, file, default.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use felix_uring_catalog::{Faults, nearest};
use shard_executor::topology::CoreRequest;
use toml::de::{DeTable, DeValue};

use super::args::ServeArgs;
use super::dirs::{DATA_DIR, DEFAULT_DATA_DIR, join, split};
use super::error::{ConfigError, shown};
use super::home;
use super::settings::{Absent, Kind, SETTINGS, Setting, Unit};
use super::variables::misspelling_of;

/// Where a value comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The command line.
    Flag,
    /// A variable of the environment.
    Environment(String),
    /// A line of the configuration file.
    File(PathBuf, u32),
    /// The setting's default.
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag => f.write_str("from the command line"),
            Self::Environment(variable) => write!(f, "from {variable}"),
            Self::File(file, line) => write!(f, "from {}:{line}", file.display()),
            Self::Default => f.write_str("default"),
        }
    }
}

/// The text of one setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Found {
    pub text: String,
    pub origin: Origin,
}

/// The unparsed value of every setting that is given or has a default.
pub(super) type Values = BTreeMap<&'static str, Found>;

/// Builds the error for a setting whose value breaks `rule`, quoting the value and its origin.
pub(super) fn about(values: &Values, key: &str, rule: &str, remedy: &str) -> ConfigError {
    let found = values.get(key);
    ConfigError {
        key: key.to_string(),
        value: found.map_or_else(|| "(unset)".to_string(), |found| shown(&found.text)),
        origin: found.map_or_else(String::new, |found| found.origin.to_string()),
        rule: rule.to_string(),
        remedy: remedy.to_string(),
    }
}

/// The variable that injects disk faults, for tests of whole brokers. A release build ignores it
/// with a warning, like any unknown variable.
pub(crate) const FAULTS_VARIABLE: Option<&str> = if cfg!(debug_assertions) {
    Some("FELIX_STORAGE_FAULTS")
} else {
    None
};

/// Collects the text of all settings, and adds an error for each unknown key and misspelt variable.
pub(super) fn gather(
    args: &ServeArgs,
    environment: &[(String, String)],
    errors: &mut Vec<ConfigError>,
) -> Values {
    let mut values = Values::new();
    for setting in SETTINGS {
        if let Absent::Default(text) = setting.absent {
            let (text, origin) = (text.to_string(), Origin::Default);
            values.insert(setting.name, Found { text, origin });
        }
    }
    let variable = |name: &str| environment.iter().find(|(key, _)| key == name);
    let from_environment =
        variable("FELIX_CONFIG").map(|(_, value)| PathBuf::from(without_line_end(value)));
    if let Some(file) = args.config.clone().or(from_environment) {
        read_file(&or_other_name(file), &mut values, errors);
    }
    read_environment(environment, &mut values, errors);
    for (name, text) in &args.given {
        let (text, origin) = (text.clone(), Origin::Flag);
        values.insert(name, Found { text, origin });
    }
    if let Some(default) = values.get(DEFAULT_DATA_DIR).cloned() {
        values.entry(DATA_DIR).or_insert(default);
    }
    fit_default_reserve(&mut values);
    values
}

/// A warning for each setting about the catalog that a variable takes from the configuration file. The commands read the
/// same variables, so a shell may have them for another cluster.
pub fn overridden_catalog(args: &ServeArgs, environment: &[(String, String)]) -> Vec<String> {
    let mut others = environment.to_vec();
    others.retain(|(variable, _)| !variable.starts_with("FELIX_CATALOG"));
    let without = gather(args, &others, &mut Vec::new());
    let mut warnings = Vec::new();
    for (name, found) in gather(args, environment, &mut Vec::new()) {
        let (Origin::Environment(variable), Some(own)) = (&found.origin, without.get(name)) else {
            continue;
        };
        if matches!(own.origin, Origin::File(..)) && own.text != found.text {
            let origin = &own.origin;
            let own = shown(&own.text);
            let used = shown(&found.text);
            warnings.push(format!(
                "{variable} = {used} overrides {name} = {own} {origin}; unset the variable to use the file's value"
            ));
        }
    }
    warnings
}

/// Raises the default of `reserve-bytes` to a segment for each core. `None` if it was set, or if a value that it depends
/// on is invalid, which is reported elsewhere.
fn fit_default_reserve(values: &mut Values) -> Option<()> {
    const MOST_BYTES: u64 = 1 << 40;
    let number = |name| Setting::find(name)?.number(&values.get(name)?.text);
    let cores = match values.get("cores") {
        Some(found) => found.text.parse::<CoreRequest>().ok()?.count(),
        None => 1,
    };
    let wanted = number("segment-bytes")?.saturating_mul(cores as u64);
    let bytes = wanted.clamp(number("reserve-bytes")?.min(MOST_BYTES), MOST_BYTES);
    let reserve = values.get_mut("reserve-bytes")?;
    (reserve.origin == Origin::Default).then(|| reserve.text = bytes.to_string())
}

/// Falls back from a missing `broker.toml` to `felix-uring.toml` beside it, the name that older systemd units use.
fn or_other_name(file: PathBuf) -> PathBuf {
    let other = file.with_file_name("felix-uring.toml");
    match file.ends_with("broker.toml") && file.symlink_metadata().is_err() && other.exists() {
        true => other,
        false => file,
    }
}

/// A variable's value without the line ending that a file from Windows, or a secret, leaves on it. Earlier releases took
/// that for a part of the name, so a data directory that they made under such a name keeps it.
fn without_line_end(value: &str) -> &str {
    let trimmed = value.trim_end_matches(['\r', '\n']);
    let is_made = |dir: &String| home::expand(dir.as_ref()).is_some_and(|dir| dir.is_dir());
    if trimmed != value && split(value).last().is_some_and(is_made) {
        value
    } else {
        trimmed
    }
}

fn read_environment(
    environment: &[(String, String)],
    values: &mut Values,
    errors: &mut Vec<ConfigError>,
) {
    let variables: Vec<(String, &Setting)> = SETTINGS
        .iter()
        .map(|setting| (setting.variable(), setting))
        .collect();
    for (key, value) in environment {
        if let Some((_, setting)) = variables.iter().find(|(name, _)| name == key) {
            let (text, origin) = (
                without_line_end(value).to_owned(),
                Origin::Environment(key.clone()),
            );
            values.insert(setting.name, Found { text, origin });
            continue;
        }
        let Some(meant) = misspelling_of(key) else {
            continue;
        };
        errors.push(ConfigError {
            key: key.clone(),
            // The value is left out of the error, because an unknown variable could hold a secret.
            value: "(not shown)".to_string(),
            origin: "from the environment".to_string(),
            rule: "no setting has this variable".to_string(),
            remedy: format!("did you mean {meant}?"),
        });
    }
}

/// Whether the configuration file could not be read. Its settings are then unknown, so no other
/// check is meaningful.
pub(super) fn is_file_unread(errors: &[ConfigError]) -> bool {
    errors
        .iter()
        .any(|error| error.key == "config" && error.origin.is_empty())
}

fn file_error(file: &Path, rule: String, remedy: &str) -> ConfigError {
    ConfigError {
        key: "config".to_string(),
        value: file.display().to_string(),
        origin: String::new(),
        rule,
        remedy: remedy.to_string(),
    }
}

fn read_file(file: &Path, values: &mut Values, errors: &mut Vec<ConfigError>) {
    let text = match std::fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) => {
            let rule = format!("the configuration file cannot be read: {error}");
            errors.push(file_error(file, rule, "name a readable TOML file"));
            return;
        }
    };
    let lines = Faults::new(file, &text);
    let (document, syntax) = DeTable::parse_recoverable(&text);
    for error in &syntax {
        let (line, cause, remedy) = lines.syntax(&text, error);
        let mut error = file_error(file, format!("is {cause}"), &remedy);
        error.value = format!("{}:{line}", file.display());
        // One typo can cause several syntax errors on its line; report only the first.
        if errors.last().is_none_or(|last| last.value != error.value) {
            errors.push(error);
        }
    }
    if !syntax.is_empty() {
        return;
    }
    for (key, value) in document.get_ref() {
        let name: &str = key.get_ref();
        let line = lines.line_of(key.span().start);
        let origin = Origin::File(file.to_path_buf(), line);
        let Some(setting) = Setting::find(&name.replace('_', "-")) else {
            errors.push(unknown_key(name, value.get_ref(), &origin));
            continue;
        };
        if values
            .get(setting.name)
            .is_some_and(|found| found.origin != Origin::Default)
        {
            errors.push(about(
                values,
                setting.name,
                &format!("is also set as {name} on line {line}"),
                "keep one of them",
            ));
        }
        match value_text(setting, value.get_ref()) {
            Ok(text) => {
                values.insert(setting.name, Found { text, origin });
            }
            Err(remedy) => errors.push(ConfigError {
                key: name.to_string(),
                value: shown_value(value.get_ref()),
                origin: origin.to_string(),
                rule: format!("cannot be of type {}", value.get_ref().type_str()),
                remedy: remedy.to_string(),
            }),
        }
    }
}

fn unknown_key(name: &str, value: &DeValue, origin: &Origin) -> ConfigError {
    let dashed = name.replace('_', "-").to_ascii_lowercase();
    let known = Setting::all().map(|setting| setting.name);
    ConfigError {
        key: name.to_string(),
        value: shown_value(value),
        origin: origin.to_string(),
        rule: "no setting has this name".to_string(),
        remedy: match nearest(&dashed, known) {
            Some(near) => format!("did you mean {near}?"),
            None => "remove it; --help lists the settings".to_string(),
        },
    }
}

fn shown_value(value: &DeValue) -> String {
    match value {
        DeValue::String(text) => shown(text),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Float(_) | DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => {
            format!("({})", value.type_str())
        }
    }
}

/// Converts a TOML value to its command-line text. For a wrong type, the error tells the operator what to write.
fn value_text(setting: &Setting, value: &DeValue) -> Result<String, &'static str> {
    let has_unit = setting.unit() != Unit::Count;
    match (setting.kind, value) {
        (Kind::Whole(..) | Kind::Cores, DeValue::Integer(number)) => {
            let parsed = i128::from_str_radix(number.as_str(), number.radix());
            Ok(parsed.map_or_else(|_| number.to_string(), |number| number.to_string()))
        }
        (Kind::Path, DeValue::Array(items)) if setting.name == DATA_DIR => {
            let paths = items
                .iter()
                .map(|item| item.get_ref().as_str().map(str::to_owned));
            paths
                .collect::<Option<_>>()
                .map(join)
                .ok_or("write each path in quotes")
        }
        (Kind::Switch, DeValue::Boolean(flag)) => Ok(flag.to_string()),
        (
            Kind::Text | Kind::Path | Kind::Address | Kind::Choice(_) | Kind::Cores,
            DeValue::String(text),
        ) => Ok(text.to_string()),
        (Kind::Whole(..), DeValue::String(text)) if has_unit => Ok(text.to_string()),
        (Kind::Whole(..), _) if has_unit => {
            Err("write a whole number, or a number and its unit in quotes")
        }
        (Kind::Whole(..), _) => Err("write a whole number without quotes"),
        (Kind::Switch, _) => Err("write true or false without quotes"),
        (Kind::Cores, _) => Err("write a number, or a list of CPUs in quotes"),
        (Kind::Text | Kind::Path | Kind::Address | Kind::Choice(_), _) => {
            Err("write text in quotes")
        }
    }
}
