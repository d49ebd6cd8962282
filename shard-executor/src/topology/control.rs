//! Keeping the data cores on their CPUs, and every other thread off them.
//!
//! A thread inherits the affinity of the thread that starts it, so a helper started by a data core
//! competes with that core unless it calls [`leave_data_cpus`].

use std::io;
use std::sync::OnceLock;

use super::sys::{may_run_outside, pin_current_thread, pin_thread};

static CONTROL_CPUS: OnceLock<Vec<usize>> = OnceLock::new();

/// Moves every thread of the process to `cpus`, and remembers them for [`leave_data_cpus`].
/// Call it once, before the data cores start.
///
/// # Errors
/// When the threads cannot be listed or the kernel refuses the CPUs.
pub fn use_control_cpus(cpus: &[usize]) -> io::Result<()> {
    pin_current_thread(cpus)?;
    CONTROL_CPUS.get_or_init(|| cpus.to_vec());
    for thread in threads()? {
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

fn control_cpus() -> Option<&'static [usize]> {
    CONTROL_CPUS.get().map(Vec::as_slice)
}

fn threads() -> io::Result<impl Iterator<Item = libc::pid_t>> {
    let tasks = std::fs::read_dir("/proc/self/task")?;
    Ok(tasks.filter_map(|task| task.ok()?.file_name().to_str()?.parse().ok()))
}

/// A thread that belongs on one CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PinnedThread {
    thread: libc::pid_t,
    cpu: usize,
}

impl PinnedThread {
    pub(crate) fn pin_current(cpu: usize) -> io::Result<Self> {
        pin_current_thread(&[cpu])?;
        // SAFETY: a system call without arguments.
        let thread = unsafe { libc::syscall(libc::SYS_gettid) } as libc::pid_t;
        Ok(Self { thread, cpu })
    }

    /// The CPU that the thread belongs on.
    pub fn cpu(&self) -> usize {
        self.cpu
    }
}

/// Puts the running `cores` back on their CPUs, and all other threads back on the control CPUs. Before Linux 6.2, any
/// change of cpusets resets the affinity of every thread; on any kernel, so does taking a thread's CPU away.
///
/// Returns the index of each core that had lost its pinning, and whether the kernel has pinned it again.
pub fn restore_affinity(cores: &[PinnedThread]) -> Vec<(usize, io::Result<()>)> {
    if let (Some(cpus), Ok(threads)) = (control_cpus(), threads()) {
        let helpers = threads.filter(|it| cores.iter().all(|core| core.thread != *it));
        for thread in helpers.filter(|it| may_run_outside(*it, cpus) && !is_ring_worker(*it)) {
            // If the cpuset has lost every control CPU, the helpers have to share the data CPUs.
            let _ = pin_thread(thread, cpus);
        }
    }
    let cores = cores.iter().enumerate();
    cores
        .filter(|(_, core)| may_run_outside(core.thread, &[core.cpu]))
        .map(|(index, core)| (index, pin_thread(core.thread, &[core.cpu])))
        .collect()
}

/// The kernel places the workers of io_uring itself.
fn is_ring_worker(thread: libc::pid_t) -> bool {
    std::fs::read(format!("/proc/self/task/{thread}/comm"))
        .is_ok_and(|name| name.starts_with(b"iou-"))
}
