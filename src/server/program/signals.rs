//! SIGINT and SIGTERM, for commands that have something to finish.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use felix_uring_protocol::exit::CommandError;
use signal_hook::iterator::Signals;

/// Signals this close together count as one: `timeout` signals a process, and then its group.
const SAME_REQUEST: Duration = Duration::from_millis(200);

const SIGNALS: [i32; 2] = [libc::SIGINT, libc::SIGTERM];

/// True until the command handles the signals itself.
static IS_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(true.into()));

/// The kernel does not let a signal end the first process of a container, which has to exit by itself.
fn is_first_process() -> bool {
    std::process::id() == 1
}

/// What a shell reports for a process that `signal` has ended.
fn status_of(signal: i32) -> i32 {
    128 + signal
}

/// Makes the signals end the first process of a container like any other, until [`on_first`] is called.
pub fn end_first_process() -> Result<(), CommandError> {
    for signal in SIGNALS.into_iter().filter(|_| is_first_process()) {
        let condition = Arc::clone(&IS_UNHANDLED);
        signal_hook::flag::register_conditional_shutdown(signal, status_of(signal), condition)
            .map_err(CommandError::failed)?;
    }
    Ok(())
}

/// Calls `stop` with the first signal. The second one ends the process.
pub fn on_first(stop: impl FnOnce(i32) + Send + 'static) -> Result<(), CommandError> {
    let mut signals = Signals::new(SIGNALS).map_err(CommandError::failed)?;
    IS_UNHANDLED.store(false, Ordering::SeqCst);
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
    if is_first_process() {
        signal_hook::low_level::exit(status_of(signal));
    }
    // This fails only for an unknown signal.
    let _ = signal_hook::low_level::emulate_default_handler(signal);
}
