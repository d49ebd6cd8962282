//! SIGINT and SIGTERM: the first ends the load. A run on a running cluster is then still reported, and one on the tool's
//! own brokers deletes its data.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use felix_uring_protocol::exit::CommandError;
use felix_uring_server::program::signals;

/// Why a run ended early, for its report.
pub(crate) const INTERRUPTED: &str = "it was interrupted";

static SIGNAL: OnceLock<i32> = OnceLock::new();

/// Catches the first signal from here on. The second one ends the process.
pub(crate) fn watch() -> Result<(), CommandError> {
    static IS_WATCHING: AtomicBool = AtomicBool::new(false);
    if IS_WATCHING.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    signals::on_first(|signal| {
        SIGNAL.get_or_init(|| signal);
    })
}

/// Fails once a signal has been caught.
pub(crate) fn check() -> Result<(), CommandError> {
    match signal() {
        Some(_) => Err(CommandError::failed(INTERRUPTED)),
        None => Ok(()),
    }
}

/// The signal that was caught.
pub(crate) fn signal() -> Option<i32> {
    SIGNAL.get().copied()
}
