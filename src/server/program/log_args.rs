//! Where the program's own messages go: standard error, as text or JSON, filtered.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};
use felix_uring_protocol::exit::CommandError;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use crate::config::{Config, ServeArgs};
use crate::logging::{Stderr, parse_filter};

/// The form of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

/// Flags every command takes.
#[derive(Debug, Clone, Args)]
pub struct LogArgs {
    /// What to log: a level, or levels by module
    #[arg(
        long = "log",
        env = "FELIX_LOG",
        global = true,
        default_value = "info",
        value_name = "FILTER",
        help_heading = "Logging"
    )]
    filter: String,
    /// How to write log lines, on standard error
    #[arg(
        long,
        env = "FELIX_LOG_FORMAT",
        global = true,
        value_enum,
        default_value_t = LogFormat::Text,
        value_name = "FORMAT",
        help_heading = "Logging"
    )]
    log_format: LogFormat,
}

/// Makes the logging flags and variables that were given override the broker's file.
pub(super) fn pass_given(matches: &ArgMatches, args: &mut ServeArgs) {
    for (id, key) in [("filter", "log"), ("log_format", "log-format")] {
        let raw = matches
            .get_raw(id)
            .and_then(Iterator::last)
            .unwrap_or_default();
        if matches.value_source(id) != Some(ValueSource::DefaultValue) && !raw.is_empty() {
            args.set(key, raw.to_string_lossy());
        }
    }
}

impl LogArgs {
    /// With what a broker's configuration says in their place.
    pub(super) fn or_of(&self, config: &Config) -> Self {
        let format = config
            .text("log-format")
            .and_then(|word| LogFormat::from_str(word, false).ok());
        Self {
            filter: config.text("log").unwrap_or(&self.filter).to_owned(),
            log_format: format.unwrap_or(self.log_format),
        }
    }

    /// Installs the subscriber; a second call in one process changes nothing.
    pub fn install(&self) -> Result<(), CommandError> {
        let mut filter = parse_filter(&self.filter).map_err(|error| {
            CommandError::usage(format!(
                "--log {:?} is not a filter: {error}; write a level (error, warn, info, debug, trace) or module=level pairs separated by commas",
                self.filter
            ))
        })?;
        // quinn-udp announces that it halts segmentation offload, a decision that is not its to take here.
        if !self.filter.contains("quinn_udp") {
            filter = filter.with_target("quinn_udp", LevelFilter::OFF);
        }
        let lines = tracing_subscriber::fmt::layer().with_writer(|| Stderr);
        let lines = match self.log_format {
            LogFormat::Text => lines.with_ansi(false).boxed(),
            LogFormat::Json => lines.json().boxed(),
        };
        let subscriber = tracing_subscriber::registry().with(lines).with(filter);
        // An error only says that a subscriber is installed already, by the program we run in.
        let _ = subscriber.try_init();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_filter_is_a_usage_error_with_a_remedy() {
        let args = LogArgs {
            filter: "felix_uring=loud".into(),
            log_format: LogFormat::Text,
        };
        let error = args.install().unwrap_err();
        assert_eq!(error.exit, felix_uring_protocol::exit::Exit::Usage);
        assert!(error.message.contains("module=level"), "{error}");
    }
}
