//! Wrappers of system calls. All load generators wait for their sockets with [`wait`], so that waiting costs each the
//! same.

use std::os::fd::AsRawFd;
use std::time::Instant;

pub(crate) fn readable(socket: &impl AsRawFd) -> libc::pollfd {
    libc::pollfd {
        fd: socket.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    }
}

/// Keeps the kernel from delaying the calling thread's timeouts, which an open loop would count as latency.
pub(crate) fn use_exact_timeouts() {
    // SAFETY: the call takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1 as libc::c_ulong) };
}

/// Blocks until a socket is ready, or `until`. It may return early.
pub(crate) fn wait(sockets: &mut [libc::pollfd], until: Instant) {
    let left = until.saturating_duration_since(Instant::now());
    let timeout = libc::timespec {
        tv_sec: left.as_secs() as _,
        tv_nsec: left.subsec_nanos().into(),
    };
    // SAFETY: the pointer and length are those of a slice, and the timeout outlives the call.
    unsafe {
        libc::ppoll(
            sockets.as_mut_ptr(),
            sockets.len() as _,
            &timeout,
            std::ptr::null(),
        )
    };
}

/// The result of a system call that returns 0 on success and otherwise sets `errno`.
pub(crate) fn os_result(status: impl Into<i64>) -> std::io::Result<()> {
    match status.into() {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
