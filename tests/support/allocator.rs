//! The system's allocator, wrapped to count each thread's allocations.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static COUNT: Cell<u64> = const { Cell::new(0) };
    static LARGEST_BYTES: Cell<usize> = const { Cell::new(0) };
}

struct Observed;

#[global_allocator]
static ALLOCATOR: Observed = Observed;

fn note(bytes: usize) {
    COUNT.set(COUNT.get() + 1);
    LARGEST_BYTES.set(LARGEST_BYTES.get().max(bytes));
}

// SAFETY: every request goes to `System` unchanged; noting a number in a const-initialised
// thread local neither allocates nor unwinds.
unsafe impl GlobalAlloc for Observed {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(layout.size());
        // SAFETY: `System.alloc` has the same contract as this method, which the caller upholds.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note(layout.size());
        // SAFETY: `System.alloc_zeroed` has the same contract as this method, which the caller upholds.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`, and `ptr` came from `System`.
        unsafe { System.dealloc(ptr, layout) }
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        note(new_size);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`, and `ptr` came from `System`.
        unsafe { System.realloc(ptr, layout, new_size) }
    }
}

/// How many allocations `work` makes on this thread.
pub fn allocations(work: impl FnOnce()) -> u64 {
    let before = COUNT.get();
    work();
    COUNT.get() - before
}

/// The largest single allocation that `work` asks for on this thread.
pub fn largest_allocation<T>(work: impl FnOnce() -> T) -> (usize, T) {
    LARGEST_BYTES.set(0);
    let result = work();
    (LARGEST_BYTES.get(), result)
}
