//! What the cores, the thread that watches the disks, and those who report its findings share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use felix_uring_protocol::stall::DiskPace;

/// The writes that one thread has begun and ended. Only that thread counts, so it needs no atomic addition.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct WriteCounts {
    begun: AtomicU64,
    ended: AtomicU64,
}

fn count(cell: &AtomicU64, step: i64) {
    let next = cell.load(Ordering::Relaxed).wrapping_add_signed(step);
    cell.store(next, Ordering::Release);
}

impl WriteCounts {
    /// Call it before anything that may block on the disk.
    pub fn begin(&self) {
        count(&self.begun, 1);
    }

    /// The oldest write has succeeded or failed.
    pub fn end(&self) {
        count(&self.ended, 1);
    }

    /// The newest write was refused before it reached the disk.
    pub(crate) fn cancel(&self) {
        count(&self.begun, -1);
    }

    /// The begun and the ended writes.
    pub fn get(&self) -> (u64, u64) {
        let ended = self.ended.load(Ordering::Acquire);
        (self.begun.load(Ordering::Acquire), ended)
    }
}

/// One core's writes, and the latest verdict on its disk.
#[derive(Debug, Default)]
pub struct CorePace {
    pub writes: Arc<WriteCounts>,
    verdict: Mutex<(DiskPace, Duration)>,
}

impl CorePace {
    pub fn publish(&self, pace: DiskPace, oldest_write: Duration) {
        *self.verdict.lock() = (pace, oldest_write);
    }

    pub fn pace(&self) -> DiskPace {
        self.verdict.lock().0
    }

    pub fn is_stalled(&self) -> bool {
        self.pace() == DiskPace::Stalled
    }

    /// The age of the oldest unfinished write to the core's disk.
    pub fn oldest_write(&self) -> Duration {
        self.verdict.lock().1
    }
}
