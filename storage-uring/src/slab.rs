//! Aligned memory for building commit groups and for disk reads.
//!
//! A slab is one 4096-aligned allocation. Its single writer fills it front to back and splits off each part as a
//! *draft*, which is still writable. *Freezing* a draft makes it a *region*, which is immutable and shared. So the same
//! bytes are written to disk and served to readers, and a payload is copied only once. A slab goes back to its pool
//! when the last region is gone.
//!
//! Invariants: frozen bytes are never written again while any region of the slab exists; there is at most one writer of
//! a slab.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::collections::VecDeque;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::format::ALIGN;

/// A slab whose size is a multiple of this uses huge pages if the system has them. Handing a group of 1 MiB to the
/// kernel then pins one page instead of 256.
const HUGE_PAGE: usize = 2 << 20;

/// How many new slabs a pool keeps ready, with their pages already faulted in, while it finds none to reuse.
const PREPARED_SLABS: usize = 2;

/// A pool prepares new slabs in advance only once it holds this many filled ones. That saves memory on an idle broker.
const SLABS_BEFORE_PREPARING: usize = 3;

/// Slabs of huge pages made by this process so far.
static MADE: AtomicU64 = AtomicU64::new(0);

/// How many huge-page slabs this process has mapped. They bypass the allocator, so allocation tests count them here;
/// in a steady state the number does not grow.
pub fn huge_slabs_made() -> u64 {
    MADE.load(Ordering::Relaxed)
}

struct Slab {
    start: NonNull<u8>,
    len: usize,
}

// SAFETY: the slab owns its memory. Bytes that a `SlabWriter` or `Draft` can write never overlap those of a shared
// `Region`.
unsafe impl Send for Slab {}
// SAFETY: as for `Send`; regions only hand out shared slices of frozen bytes.
unsafe impl Sync for Slab {}

impl Slab {
    fn is_huge(len: usize) -> bool {
        len.is_multiple_of(HUGE_PAGE)
    }

    fn layout(len: usize) -> Layout {
        match Layout::from_size_align(len, ALIGN) {
            Ok(layout) => layout,
            Err(_) => panic!("a slab of {len} bytes cannot be laid out"),
        }
    }

    fn new(len: usize) -> Self {
        let len = len.max(ALIGN).next_multiple_of(ALIGN);
        let layout = Self::layout(len);
        let raw = if Self::is_huge(len) {
            MADE.fetch_add(1, Ordering::Relaxed);
            Self::on_huge_pages(len)
        } else {
            // SAFETY: the layout has a non-zero size.
            unsafe { alloc_zeroed(layout) }
        };
        let Some(start) = NonNull::new(raw) else {
            handle_alloc_error(layout)
        };
        Self { start, len }
    }

    /// Zeroed memory that lies on huge pages where the system has some. Null when there is no memory.
    fn on_huge_pages(len: usize) -> *mut u8 {
        let (access, flags) = (
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
        );
        let mapped = len + HUGE_PAGE;
        // SAFETY: a new anonymous mapping touches nothing that exists.
        let raw = unsafe { libc::mmap(std::ptr::null_mut(), mapped, access, flags, -1, 0) };
        if raw == libc::MAP_FAILED {
            return std::ptr::null_mut();
        }
        let raw = raw.cast::<u8>();
        let before = raw.align_offset(HUGE_PAGE);
        // SAFETY: `before` is below `HUGE_PAGE`, and the mapping is `len + HUGE_PAGE` bytes long.
        let start = unsafe { raw.add(before) };
        // SAFETY: the padding before `start` and after `start + len` is whole pages of the mapping that nothing points
        // into. `MADV_HUGEPAGE` changes no contents, and a system without huge pages uses small ones.
        unsafe {
            if before > 0 {
                libc::munmap(raw.cast(), before);
            }
            if before < HUGE_PAGE {
                libc::munmap(start.add(len).cast(), HUGE_PAGE - before);
            }
            libc::madvise(start.cast(), len, libc::MADV_HUGEPAGE);
        }
        start
    }
}

impl Drop for Slab {
    fn drop(&mut self) {
        if Self::is_huge(self.len) {
            // SAFETY: mapped in `new` with this length, and no reference to the slab is left.
            unsafe { libc::munmap(self.start.as_ptr().cast(), self.len) };
            return;
        }
        // SAFETY: allocated in `new` with the same layout.
        unsafe { dealloc(self.start.as_ptr(), Self::layout(self.len)) }
    }
}

/// Frozen, shared bytes of a slab.
#[derive(Clone)]
pub struct Region {
    slab: Arc<Slab>,
    start: usize,
    len: usize,
}

impl Region {
    /// Bytes in the region.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the region holds no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// A part of this region.
    pub fn part(&self, at: usize, len: usize) -> Region {
        assert!(at + len <= self.len, "INV: a part lies within its region");
        Region {
            slab: Arc::clone(&self.slab),
            start: self.start + at,
            len,
        }
    }

    /// Address of the first byte; stays valid while the region (or a clone) lives.
    pub fn as_ptr(&self) -> *const u8 {
        self.as_ref().as_ptr()
    }
}

impl AsRef<[u8]> for Region {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: [start, start+len) was frozen by the writer and is never written while this Arc lives.
        unsafe { std::slice::from_raw_parts(self.slab.start.as_ptr().add(self.start), self.len) }
    }
}

impl std::fmt::Debug for Region {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Region({} bytes)", self.len)
    }
}

/// The exclusive right to fill a slab.
pub struct SlabWriter {
    slab: Arc<Slab>,
    used: usize,
}

impl SlabWriter {
    /// A writer over a fresh slab of at least `len` bytes.
    pub fn new(len: usize) -> Self {
        Self {
            slab: Arc::new(Slab::new(len)),
            used: 0,
        }
    }

    /// The number of bytes not yet split off as drafts.
    pub fn room(&self) -> usize {
        self.slab.len - self.used
    }

    /// The bytes not yet split off as drafts. In a reused slab they still hold old data.
    pub fn tail(&mut self) -> &mut [u8] {
        // SAFETY: no region covers [used, len), and `&mut self` makes this the only slice of it.
        unsafe {
            std::slice::from_raw_parts_mut(
                self.slab.start.as_ptr().add(self.used),
                self.slab.len - self.used,
            )
        }
    }

    /// Splits off the first `len` unused bytes as a draft, which is still writable.
    pub fn split(&mut self, len: usize) -> Draft {
        assert!(
            len <= self.room(),
            "INV: only bytes of the slab are split off"
        );
        let draft = Draft(Region {
            slab: Arc::clone(&self.slab),
            start: self.used,
            len,
        });
        self.used += len;
        draft
    }
}

/// The exclusive right to a part of a slab, until it is frozen.
pub struct Draft(Region);

impl Draft {
    /// The draft's bytes, for writing.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        let Region { slab, start, len } = &self.0;
        // SAFETY: a draft's range is split off its writer once and not shared before `freeze` consumes it.
        unsafe { std::slice::from_raw_parts_mut(slab.start.as_ptr().add(*start), *len) }
    }

    /// Number of bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Makes the bytes immutable and shareable.
    pub fn freeze(self) -> Region {
        self.0
    }
}

/// A slab whose pages the kernel has not provided yet. The first write to a huge page waits while the kernel finds and
/// zeroes it, which takes milliseconds on a virtual machine.
pub(crate) struct Unfaulted {
    slab: Arc<Slab>,
    /// The NUMA node of the core that will write to the slab.
    node: usize,
}

/// The NUMA node of the CPU that the calling thread runs on.
fn current_node() -> usize {
    let (mut cpu, mut node) = (0_u32, 0_u32);
    // SAFETY: both pointers are to live values, and the third argument is unused.
    unsafe { libc::syscall(libc::SYS_getcpu, &raw mut cpu, &raw mut node, 0_usize) };
    node as usize
}

impl Unfaulted {
    /// Asks for pages on the core's node. By default they lie on the node of the thread that faults them in.
    fn prefer_node(&self) -> bool {
        const BITS: usize = libc::c_ulong::BITS as usize;
        let mut mask: Vec<libc::c_ulong> = vec![0; self.node / BITS];
        mask.push(1 << (self.node % BITS));
        let (start, len) = (self.slab.start.as_ptr(), self.slab.len);
        let (mode, bits) = (libc::MPOL_PREFERRED as usize, mask.len() * BITS + 1);
        // SAFETY: the range is a live mapping, whose contents do not change. The kernel reads `bits - 1` bits of `mask`.
        unsafe {
            libc::syscall(
                libc::SYS_mbind,
                start,
                len,
                mode,
                mask.as_ptr(),
                bits,
                0_u32,
            ) == 0
        }
    }

    /// Faults the pages in, which blocks. A kernel before 5.14 refuses; the first write then faults them in.
    pub(crate) fn fault_in(self) {
        // Containers may forbid `mbind`. One slow first write is then better than far memory for good.
        if !self.prefer_node() && current_node() != self.node {
            return;
        }
        // SAFETY: the mapping lives as long as `self`. `MADV_POPULATE_WRITE` changes no contents, so a writer may use
        // the slab meanwhile.
        unsafe {
            libc::madvise(
                self.slab.start.as_ptr().cast(),
                self.slab.len,
                libc::MADV_POPULATE_WRITE,
            )
        };
    }
}

/// Slabs of one size, reused once nobody reads them any more.
pub(crate) struct SlabPool {
    slab_bytes: usize,
    keep: usize,
    retired: VecDeque<Arc<Slab>>,
    /// New slabs, faulted in ahead, for when no idle one is left.
    prepared: VecDeque<Arc<Slab>>,
    /// The last `take` found no idle slab, although the pool held at least `SLABS_BEFORE_PREPARING` filled ones.
    is_growing: bool,
}

impl SlabPool {
    /// A pool of slabs of `slab_bytes`, which keeps at most `keep` of them for reuse.
    pub(crate) fn new(slab_bytes: usize, keep: usize) -> Self {
        Self {
            slab_bytes: slab_bytes.next_multiple_of(ALIGN),
            keep: keep.max(1),
            retired: VecDeque::new(),
            prepared: VecDeque::new(),
            is_growing: false,
        }
    }

    /// Size of the slabs in the pool.
    pub(crate) fn slab_bytes(&self) -> usize {
        self.slab_bytes
    }

    /// A writer over an *idle* slab (one that no region refers to any more), or else over a new one.
    pub(crate) fn take(&mut self) -> SlabWriter {
        // Oldest first; a slab pinned by a slow reader moves to the back and is checked again later.
        for _ in 0..self.retired.len().min(8) {
            let Some(mut slab) = self.retired.pop_front() else {
                break;
            };
            if Arc::get_mut(&mut slab).is_some() {
                self.is_growing = false;
                return SlabWriter { slab, used: 0 };
            }
            self.retired.push_back(slab);
        }
        self.is_growing = self.retired.len() >= SLABS_BEFORE_PREPARING;
        match self.prepared.pop_front() {
            Some(slab) => SlabWriter { slab, used: 0 },
            None => SlabWriter::new(self.slab_bytes),
        }
    }

    /// While the pool grows: a slab that it will hand out soon, for another thread to fault in.
    pub(crate) fn poll_unfaulted(&mut self) -> Option<Unfaulted> {
        let is_wanted = self.is_growing && self.prepared.len() < PREPARED_SLABS;
        (is_wanted && Slab::is_huge(self.slab_bytes)).then(|| {
            let slab = Arc::new(Slab::new(self.slab_bytes));
            self.prepared.push_back(Arc::clone(&slab));
            Unfaulted {
                slab,
                node: current_node(),
            }
        })
    }

    /// Returns a filled slab to the pool; it is reused when its regions are gone.
    pub(crate) fn retire(&mut self, writer: SlabWriter) {
        if writer.slab.len != self.slab_bytes {
            return;
        }
        if self.retired.len() == self.keep {
            self.retired.pop_front();
        }
        self.retired.push_back(writer.slab);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slabs_of_huge_pages_are_zeroed_aligned_and_writable_to_their_end() {
        for pages in [1, 3] {
            let len = pages * HUGE_PAGE;
            let mut writers: Vec<SlabWriter> = (0..3).map(|_| SlabWriter::new(len)).collect();
            for writer in &mut writers {
                let bytes = writer.tail();
                assert_eq!(bytes.as_ptr() as usize % HUGE_PAGE, 0);
                assert!(bytes.len() == len && bytes.iter().all(|byte| *byte == 0));
                bytes.fill(1);
            }
            let regions: Vec<Region> = writers.iter_mut().map(|w| w.split(len).freeze()).collect();
            drop(writers);
            assert!(regions.iter().all(|r| r.as_ref().iter().all(|b| *b == 1)));
        }
    }

    #[test]
    fn slabs_come_back_only_when_their_regions_are_gone() {
        let mut pool = SlabPool::new(8192, 4);
        let mut writer = pool.take();
        writer.tail()[..3].copy_from_slice(b"abc");
        let region = writer.split(4096).freeze();
        let address = region.as_ptr();
        assert_eq!(address as usize % ALIGN, 0);
        pool.retire(writer);
        let mut other = pool.take();
        assert_ne!(
            other.split(1).freeze().as_ptr(),
            address,
            "a slab in use is not handed out"
        );
        assert_eq!(&region.as_ref()[..3], b"abc");
        drop(region);
        let mut again = pool.take();
        assert_eq!(again.split(1).freeze().as_ptr(), address);
    }

    #[test_host::needs(numa)]
    #[test]
    fn another_thread_faults_a_slab_in_on_the_node_of_its_core() {
        let mut pool = SlabPool::new(HUGE_PAGE, 4);
        pool.is_growing = true;
        let [probe, slab] = [(); 2].map(|()| pool.poll_unfaulted().unwrap());
        assert!(probe.prefer_node());
        let (start, node) = (slab.slab.start.as_ptr() as usize, slab.node);
        std::thread::spawn(|| slab.fault_in()).join().unwrap();
        let maps = std::fs::read_to_string("/proc/self/numa_maps").unwrap();
        let mappings = maps.lines().filter_map(|line| line.split_once(' '));
        let below = mappings.take_while(|it| usize::from_str_radix(it.0, 16).unwrap() <= start);
        let policy = below.last().unwrap().1;
        assert!(policy.starts_with(&format!("prefer:{node}")), "{policy}");
    }
}
