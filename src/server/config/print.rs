//! Prints the effective configuration as a valid configuration file, and the manual's table of settings.

use std::fmt::Write;

use super::dirs::{DATA_DIR, DEFAULT_DATA_DIR, join, split};
use super::error::shown;
use super::model::Config;

use super::settings::{Absent, Kind, SETTINGS, Setting, Unit};

impl Config {
    /// The effective configuration as TOML, noting where each value was set. It shows the paths of secret keys, never
    /// the keys.
    pub fn print(&self) -> String {
        let mut text = String::new();
        let mut heading = "";
        for setting in Setting::all() {
            if setting.heading != heading {
                heading = setting.heading;
                let gap = if text.is_empty() { "" } else { "\n" };
                let _ = writeln!(text, "{gap}# {heading}");
            }
            let Some(found) = self.values.get(setting.name) else {
                let _ = writeln!(text, "# {} is unset", setting.name);
                continue;
            };
            let value = match setting.kind {
                // Print the parsed number: the given text may have a unit or leading zeros, which TOML does not allow.
                Kind::Whole(..) => setting
                    .number(&found.text)
                    .map_or_else(|| shown(&found.text), |number| number.to_string()),
                Kind::Path if setting.name == DATA_DIR && !self.more_data_dirs.is_empty() => {
                    join(split(&found.text))
                }
                Kind::Switch => found.text.trim().to_string(),
                Kind::Text | Kind::Path | Kind::Address | Kind::Choice(_) | Kind::Cores => {
                    toml::Value::String(shown(&found.text)).to_string()
                }
            };
            let is_fallback =
                setting.name == DATA_DIR && self.values.get(DEFAULT_DATA_DIR) == Some(found);
            let origin = if is_fallback {
                format!("from {DEFAULT_DATA_DIR}")
            } else {
                found.origin.to_string().replace(char::is_control, " ")
            };
            let _ = writeln!(text, "{} = {value} # {origin}", setting.name);
        }
        text
    }
}

/// The reference of all settings as a Markdown table, for the manual.
pub fn reference() -> String {
    let mut text = String::new();
    let mut heading = "";
    for setting in SETTINGS {
        if setting.heading != heading {
            heading = setting.heading;
            let gap = if text.is_empty() { "" } else { "\n" };
            let _ = writeln!(
                text,
                "{gap}### {heading}\n\n| Key | Default | Range | Meaning |\n|---|---|---|---|"
            );
        }
        let readable = |number: u64| match setting.unit() {
            Unit::Bytes if number > 0 => {
                let step = (number.trailing_zeros() as usize / 10).min(5);
                format!(
                    "{}{}",
                    number >> (10 * step),
                    ["", "KiB", "MiB", "GiB", "TiB", "PiB"][step]
                )
            }
            Unit::Bytes | Unit::Count | Unit::Time(_) => number.to_string(),
        };
        let default = match setting.absent {
            Absent::Required(_) => "required",
            Absent::Unset => "unset",
            Absent::Default(value) => &value.parse().map_or(value.to_owned(), readable),
        };
        let range = match setting.kind {
            Kind::Whole(min, max) => format!("{} to {}", readable(min), readable(max)),
            Kind::Choice(words) => words.join(", "),
            Kind::Text | Kind::Path | Kind::Address | Kind::Switch | Kind::Cores => String::new(),
        };
        let (name, help) = (setting.name, setting.help);
        let _ = writeln!(text, "| `{name}` | {default} | {range} | {help} |");
    }
    text
}
