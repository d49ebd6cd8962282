//! The system calls of glommio's bundled liburing, with a submission repeated after `EAGAIN`.
//!
//! glommio 0.9 asserts that the timer it submits before sleeping was taken, so one failed allocation
//! in the kernel would end the process. It has no hook there, but its liburing makes every call through
//! these four functions of one object file, which the linker leaves out when all four are defined here.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::time::Duration;

/// A shortage that outlasts a second is passed on.
const RETRIES: u32 = 1000;
const PAUSE: Duration = Duration::from_millis(1);
/// Size of the kernel's signal set.
const SIGSET_BYTES: c_int = 8;

#[no_mangle]
unsafe extern "C" fn __sys_io_uring_enter2(
    fd: c_int,
    to_submit: c_uint,
    min_complete: c_uint,
    flags: c_uint,
    arg: *mut c_void,
    size: c_int,
) -> c_int {
    let mut retries = if to_submit > 0 { RETRIES } else { 0 };
    loop {
        // SAFETY: liburing's own arguments, passed on unchanged.
        let result = unsafe {
            libc::syscall(
                libc::SYS_io_uring_enter,
                fd,
                to_submit,
                min_complete,
                flags,
                arg,
                c_long::from(size),
            )
        };
        if result >= 0
            || retries == 0
            || std::io::Error::last_os_error().raw_os_error() != Some(libc::EAGAIN)
        {
            return result as c_int;
        }
        retries -= 1;
        std::thread::sleep(PAUSE);
    }
}

#[no_mangle]
unsafe extern "C" fn __sys_io_uring_enter(
    fd: c_int,
    to_submit: c_uint,
    min_complete: c_uint,
    flags: c_uint,
    signals: *mut c_void,
) -> c_int {
    // SAFETY: liburing's own arguments; `signals` is null or a signal set.
    unsafe { __sys_io_uring_enter2(fd, to_submit, min_complete, flags, signals, SIGSET_BYTES) }
}

#[no_mangle]
unsafe extern "C" fn __sys_io_uring_setup(entries: c_uint, params: *mut c_void) -> c_int {
    // SAFETY: liburing's own arguments, passed on unchanged.
    unsafe { libc::syscall(libc::SYS_io_uring_setup, entries, params) as c_int }
}

#[no_mangle]
unsafe extern "C" fn __sys_io_uring_register(
    fd: c_int,
    opcode: c_uint,
    arg: *const c_void,
    count: c_uint,
) -> c_int {
    // SAFETY: liburing's own arguments, passed on unchanged.
    unsafe { libc::syscall(libc::SYS_io_uring_register, fd, opcode, arg, count) as c_int }
}
