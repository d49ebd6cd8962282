//! How much lockable memory the executors need.
//!
//! Duty: the arithmetic, and reading the limit; judging is the caller's. Each executor has three small rings and
//! registers the same I/O memory with each of them; the reactor adds one ring. Registered memory is
//! charged to the user on every kernel; the rings themselves on kernels before 5.12 and again on
//! recent ones, so they are always counted here.

/// What glommio refuses to start below, whatever is asked of it and even for root.
pub const EXECUTOR_MINIMUM_BYTES: u64 = 512 * 1024;

/// I/O memory of one executor: the least that glommio registers. No record passes through it.
pub(crate) const IO_MEMORY_BYTES: usize = 64 * 1024;

/// Submission entries of each of glommio's rings, which carry only its own timers.
pub(crate) const GLOMMIO_RING_DEPTH: usize = 8;

const RINGS_PER_EXECUTOR: u64 = 3;

/// Bytes that `executors` cores of one process lock, as an upper bound, when the ring of their reactor has
/// `ring_depth` entries.
pub fn required_bytes(executors: usize, ring_depth: usize) -> u64 {
    // SAFETY: the call takes no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let per_executor = executor_bytes(ring_depth, u64::try_from(page_bytes).unwrap_or(4096));
    (per_executor * executors as u64).max(EXECUTOR_MINIMUM_BYTES)
}

fn executor_bytes(ring_depth: usize, page_bytes: u64) -> u64 {
    let glommio_ring = IO_MEMORY_BYTES as u64 + ring_bytes(GLOMMIO_RING_DEPTH, page_bytes);
    RINGS_PER_EXECUTOR * glommio_ring + ring_bytes(ring_depth, page_bytes)
}

/// The soft limit on locked memory of this process; `None` when there is none (or it cannot be
/// read, which leaves the refusal to the kernel).
pub fn limit_bytes() -> Option<u64> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: `limit` is live for the call.
    let result = unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &raw mut limit) };
    (result == 0 && limit.rlim_cur != libc::RLIM_INFINITY).then_some(limit.rlim_cur)
}

/// Submission entries of 64 B, an index of 4 B each, and twice as many completions of 16 B.
fn ring_bytes(ring_depth: usize, page_bytes: u64) -> u64 {
    let page_up = |bytes: u64| bytes.next_multiple_of(page_bytes);
    let entries = (ring_depth.max(1) as u64).next_power_of_two();
    page_up(entries * 64) + page_up(512 + entries * (4 + 2 * 16))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thirty_two_cores_fit_in_the_usual_8_mib_unless_their_rings_are_deep() {
        assert!(32 * executor_bytes(128, 4096) <= 8 << 20);
        assert!(32 * executor_bytes(4096, 4096) > 8 << 20);
    }

    #[test]
    fn larger_pages_take_more() {
        let kib = [4, 16, 64].map(|page_kib| executor_bytes(128, page_kib << 10) >> 10);
        assert_eq!(kib, [232, 320, 704]);
    }

    #[test]
    fn never_below_the_executors_own_minimum() {
        assert_eq!(required_bytes(0, 1), EXECUTOR_MINIMUM_BYTES);
        assert_eq!(required_bytes(1, 1), EXECUTOR_MINIMUM_BYTES);
        assert!(required_bytes(1, 4096) > EXECUTOR_MINIMUM_BYTES);
    }
}
