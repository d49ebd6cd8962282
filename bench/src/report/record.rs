//! Writes benchmark results (*reports*) to JSON files, and reads them.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use felix_uring_protocol::exit::CommandError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::host::{commit, utc_now};
use super::{BrokerFacts, started_brokers};

#[derive(Serialize)]
struct WithSettings<R, S> {
    #[serde(flatten)]
    report: R,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    cluster: Vec<BrokerFacts>,
    settings: S,
}

/// Writes a report as JSON, atomically. The command's flags are added as `settings`, and the brokers that it has
/// started as `cluster`, unless the report has that field.
pub(crate) fn write_json(path: &Path, report: &impl Serialize) -> Result<()> {
    let fields = serde_json::to_value(report)?;
    let mut text = match crate::invocation::settings() {
        Some(settings) if fields.is_object() => {
            let cluster = match fields.get("cluster") {
                Some(_) => Vec::new(),
                None => started_brokers(),
            };
            serde_json::to_string_pretty(&WithSettings {
                report,
                cluster,
                settings,
            })?
        }
        _ => serde_json::to_string_pretty(report)?,
    };
    text.push('\n');
    if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
        std::fs::create_dir_all(parent).with_context(|| format!("{}", parent.display()))?;
    }
    storage_uring::atomic_file::replace(path, text.as_bytes())
        .with_context(|| format!("{} cannot be written", path.display()))
}

/// Reads a report that the user has named. If the file holds something else, the error is its name and `complaint`.
pub(crate) fn read_json<T: DeserializeOwned>(
    path: &Path,
    complaint: &str,
) -> Result<T, CommandError> {
    let name = path.display();
    let text = std::fs::read_to_string(path)
        .map_err(|error| CommandError::usage(format!("{name}: {error}")))?;
    serde_json::from_str(&text)
        .map_err(|error| CommandError::usage(format!("{name} {complaint}: {error}")))
}

/// The directory in which `--record` keeps reports: `bench/runs/DATE-HOST-COMMIT`.
pub(crate) fn record_dir() -> PathBuf {
    let day: String = utc_now().chars().take(10).collect();
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let commit = match commit() {
        none if none.is_empty() => "unknown".to_string(),
        commit => commit,
    };
    let runs = Path::new(env!("CARGO_MANIFEST_DIR")).join("runs");
    // On a host without the source tree, keep the reports below the current directory.
    let runs = match runs.parent().is_some_and(Path::is_dir) {
        true => runs,
        false => PathBuf::from("bench/runs"),
    };
    runs.join(format!("{day}-{}-{commit}", host.trim()))
}
