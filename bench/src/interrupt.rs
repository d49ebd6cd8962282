//! SIGINT and SIGTERM in a run on a running cluster: the first ends the load, and the run is still reported.

use std::sync::OnceLock;

use felix_uring_cli::{signals, CommandError};

/// Why a run ended early, for its report.
pub(crate) const INTERRUPTED: &str = "it was interrupted";

static SIGNAL: OnceLock<i32> = OnceLock::new();

/// Catches the first signal from here on. The second one ends the process.
pub(crate) fn watch() -> Result<(), CommandError> {
    signals::on_first(|signal| {
        SIGNAL.get_or_init(|| signal);
    })
}

/// The signal that was caught.
pub(crate) fn signal() -> Option<i32> {
    SIGNAL.get().copied()
}
