//! Keeps the memory that glommio registers with its rings out of huge pages.
//!
//! glommio takes that memory from the heap. If it lies in a transparent huge page, the kernel charges the whole page as
//! locked memory, once for each of three rings: 6 MiB a core instead of the 192 KiB that [`crate::memlock`] counts.

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::memlock::IO_MEMORY_BYTES;

/// The alignment of glommio's I/O memory.
const IO_MEMORY_ALIGN: usize = 4096;

static STARTING_EXECUTORS: AtomicUsize = AtomicUsize::new(0);

/// Marks the time in which an executor allocates its I/O memory. Later buffers of that size cost no system call.
pub(crate) struct ExecutorStart(());

impl ExecutorStart {
    pub(crate) fn begin() -> Self {
        STARTING_EXECUTORS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for ExecutorStart {
    fn drop(&mut self) {
        STARTING_EXECUTORS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Wraps a program's global allocator, and puts the executors' I/O memory on small pages.
#[derive(Debug)]
pub struct SmallIoPages<A>(A);

impl<A: GlobalAlloc> SmallIoPages<A> {
    /// All memory still comes from `allocator`.
    pub const fn new(allocator: A) -> Self {
        Self(allocator)
    }

    /// # Safety
    /// That of [`GlobalAlloc::alloc`].
    #[cold]
    unsafe fn alloc_io_memory(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract.
        let memory = unsafe { self.0.alloc(layout) };
        if !memory.is_null() && STARTING_EXECUTORS.load(Ordering::Relaxed) > 0 {
            // The first advice prevents a new huge page, and the second unmaps one that is there.
            for advice in [libc::MADV_NOHUGEPAGE, libc::MADV_DONTNEED] {
                // SAFETY: the block is ours and has no content yet. Its length is whole pages, and the kernel refuses a
                // start that is not on a page boundary, so no neighbour is touched.
                unsafe { libc::madvise(memory.cast(), layout.size(), advice) };
            }
        }
        memory
    }
}

// SAFETY: every request goes to the wrapped allocator unchanged, under the contract that the caller upholds.
unsafe impl<A: GlobalAlloc> GlobalAlloc for SmallIoPages<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() == IO_MEMORY_ALIGN && layout.size() == IO_MEMORY_BYTES {
            return unsafe { self.alloc_io_memory(layout) };
        }
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        unsafe { self.0.dealloc(memory, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        unsafe { self.0.realloc(memory, layout, new_size) }
    }
}
