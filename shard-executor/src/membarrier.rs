//! glommio registers the process for `membarrier` when its first executor starts.

const REGISTER_PRIVATE_EXPEDITED: libc::c_int = 1 << 4;

/// Call it before the first thread is spawned. The kernel then registers the process at once; with threads it
/// waits for an RCU grace period, which takes 10 to 25 ms.
pub fn register_membarrier() {
    // SAFETY: the call takes no pointer. If it fails, glommio tries again and has a fallback.
    unsafe { libc::syscall(libc::SYS_membarrier, REGISTER_PRIVATE_EXPEDITED, 0, 0) };
}
