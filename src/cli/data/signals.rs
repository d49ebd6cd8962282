//! SIGINT and SIGTERM, for commands that have something to finish.

use std::time::{Duration, Instant};

use signal_hook::iterator::Signals;

use super::{CommandError, Result};

/// Signals this close together count as one: `timeout` signals a process, and then its group.
const SAME_REQUEST: Duration = Duration::from_millis(200);

/// Calls `stop` with the first signal. The second one ends the process.
pub fn on_first(stop: impl FnOnce(i32) + Send + 'static) -> Result<()> {
    let mut signals = Signals::new([libc::SIGINT, libc::SIGTERM]).map_err(CommandError::failed)?;
    let watch = move || {
        if let Some(first) = signals.forever().next() {
            stop(first);
        }
        let first_at = Instant::now();
        if let Some(second) = signals
            .forever()
            .find(|_| first_at.elapsed() > SAME_REQUEST)
        {
            die_of(second);
        }
    };
    let thread = std::thread::Builder::new().name("signals".into());
    thread.spawn(watch).map(drop).map_err(CommandError::failed)
}

/// Ends the process as if `signal` had not been caught, which also ends a shell's loop around it.
pub fn die_of(signal: i32) {
    // This fails only for an unknown signal.
    let _ = signal_hook::low_level::emulate_default_handler(signal);
}
