//! Wrappers of system calls. The QUIC and the TCP load generator both block in [`wait`], so that their overhead is
//! comparable.

use std::os::fd::AsRawFd;
use std::time::Instant;

pub(crate) fn readable(socket: &impl AsRawFd) -> libc::pollfd {
    libc::pollfd {
        fd: socket.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    }
}

/// Minimises this thread's timer slack. Late wake-ups would delay an open loop's sends, and count as latency.
pub(crate) fn use_exact_timeouts() {
    // SAFETY: the call takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1 as libc::c_ulong) };
}

/// Blocks until a socket is ready or the deadline `until` has passed. May return early.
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
