//! The memory of the lanes follows their use. A program of its own, because it reads the size of the heap.
#![cfg(target_env = "gnu")]

use shard_executor::Mesh;

fn heap_bytes() -> usize {
    // SAFETY: reads the allocator's counters.
    let heap = unsafe { libc::mallinfo() };
    heap.uordblks as u32 as usize + heap.hblkhd as u32 as usize
}

#[test]
fn lanes_hold_memory_only_for_what_they_carry() {
    const CORES: usize = 64;
    const CAPACITY: usize = 4096;
    let before = heap_bytes();
    let mut ports = Mesh::<[u64; 12]>::new(CORES, CAPACITY);
    let unused = heap_bytes() - before;
    assert!(unused < CORES * CORES * 1024, "{unused} bytes");
    for port in &mut ports {
        (0..CAPACITY).for_each(|_| port.try_queue(0, [0; 12]).unwrap());
    }
    assert!(heap_bytes() - before > CORES * CAPACITY * 96);
    assert_eq!(ports[0].drain(usize::MAX, |_, _| {}), CORES * CAPACITY);
    let kept = heap_bytes() - before - unused;
    assert!(kept < CORES * 4096, "{kept} bytes");
}
