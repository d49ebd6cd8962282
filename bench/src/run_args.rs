//! Flags that several commands share.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_server::quic::SPIN_BUDGET;
use serde::Serialize;

use crate::place::WorkDir;
use crate::report::{started_brokers_line, write_json};
use crate::units::parse_duration;

/// A broker's default segment size, and so the least disk space that each core needs.
pub(crate) const SEGMENT_BYTES: u64 = 64 << 20;

/// The brokers' default `--spin-us`: how long an idle core busy-polls before it sleeps.
pub(crate) const BROKER_SPIN_US: u64 = SPIN_BUDGET.as_micros() as u64;

/// The flags for the brokers' data directory and the report file.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct OutputArgs {
    /// Directory for the brokers' data, on a file system with direct I/O
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Write the report to a file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

impl OutputArgs {
    /// Creates the directory for the brokers' data, and checks that it has room for one segment for each of `cores`
    /// cores.
    pub(crate) fn work_dir(&self, cores: usize) -> Result<WorkDir, CommandError> {
        let dir = WorkDir::for_logs(self.data_dir.as_deref(), cores, 128)?;
        dir.require_space(cores as u64 * SEGMENT_BYTES)?;
        Ok(dir)
    }

    /// Saves the report and prints `text`. Returns `Exit::Damaged` unless `is_clean`: no record was lost or wrong.
    pub(crate) fn finish(
        &self,
        out: &mut dyn Write,
        text: &str,
        report: &impl Serialize,
        is_clean: bool,
    ) -> Result<Exit, CommandError> {
        // Save first, so that a closed standard output does not lose the report.
        let saved = self.save(report);
        write!(out, "{text}").map_err(CommandError::failed)?;
        saved.map_err(failed)?;
        Ok(if is_clean { Exit::Done } else { Exit::Damaged })
    }

    /// [`Self::finish`] for a `text` that does not name the brokers.
    pub(crate) fn finish_with_brokers(
        &self,
        out: &mut dyn Write,
        text: &str,
        report: &impl Serialize,
        is_clean: bool,
    ) -> Result<Exit, CommandError> {
        let text = format!("{text}{}", started_brokers_line());
        self.finish(out, &text, report, is_clean)
    }

    /// Writes the report if a file was named for it.
    pub(crate) fn save(&self, report: &impl Serialize) -> anyhow::Result<()> {
        match &self.json {
            Some(path) => write_json(path, report),
            None => Ok(()),
        }
    }
}

/// Extra flags for the brokers.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ServeArgs {
    /// More flags for every broker started, after "--"
    #[arg(last = true, value_name = "SERVE FLAGS")]
    pub serve_flags: Vec<String>,
}

/// Converts an error into a `CommandError` whose message includes the whole chain of causes.
pub(crate) fn failed(error: anyhow::Error) -> CommandError {
    CommandError::failed(format!("{error:#}"))
}

/// The value of `--spin-us` in the brokers' flags, which a probe must use too for a fair comparison.
pub(crate) fn broker_spin_us(serve_flags: &[String]) -> u64 {
    let mut flags = serve_flags.iter();
    while let Some(flag) = flags.next() {
        let value = match flag.strip_prefix("--spin-us") {
            Some("") => flags.next().map(String::as_str),
            Some(rest) => rest.strip_prefix('='),
            None => continue,
        };
        let with_unit = |text| parse_duration(text).ok().map(|it| it.as_micros() as u64);
        return value
            .and_then(|text| text.parse().ok().or_else(|| with_unit(text)))
            .unwrap_or(0);
    }
    BROKER_SPIN_US
}
