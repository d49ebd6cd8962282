//! Keeping every thread that is not a data core off the data CPUs.
//!
//! A thread inherits the affinity of the thread that starts it, so a helper started by a data core
//! competes with that core unless it calls [`leave_data_cpus`].

use std::io;
use std::sync::OnceLock;

use super::sys::{pin_current_thread, pin_thread};

static CONTROL_CPUS: OnceLock<Vec<usize>> = OnceLock::new();

/// Moves every thread of the process to `cpus`, and remembers them for [`leave_data_cpus`].
/// Call it once, before the data cores start.
///
/// # Errors
/// When the threads cannot be listed or the kernel refuses the CPUs.
pub fn use_control_cpus(cpus: &[usize]) -> io::Result<()> {
    pin_current_thread(cpus)?;
    CONTROL_CPUS.get_or_init(|| cpus.to_vec());
    for task in std::fs::read_dir("/proc/self/task")? {
        let Ok(thread) = task?.file_name().to_string_lossy().parse() else {
            continue;
        };
        // The CPUs are valid, so a refusal means a thread that has ended or belongs to the kernel.
        let _ = pin_thread(thread, cpus);
    }
    Ok(())
}

/// Moves the calling thread to the control CPUs. Does nothing before [`use_control_cpus`].
pub fn leave_data_cpus() {
    if let Some(Err(error)) = control_cpus().map(pin_current_thread) {
        tracing::warn!(%error, "a helper thread stays on a data CPU");
    }
}

pub(crate) fn control_cpus() -> Option<&'static [usize]> {
    CONTROL_CPUS.get().map(Vec::as_slice)
}
