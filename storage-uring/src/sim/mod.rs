//! Deterministic simulation of one core's storage: the real commit machine and recovery over a model device.
//!
//! A seed generates a *history* for a few logs of one core: appends, events, reads, writes that finish in any order,
//! torn sectors, full disks, failed syncs, power cuts, restarts, segments rewritten and freed. [`run_history`] compares
//! the logs with a reference model at each step, and names the invariant that is broken.
//!
//! * [`device`]: the machine over a device in memory.
//! * [`recovered`]: recovery over images of segments, complete or interrupted.
//! * [`plain`]: the reference model of what a log must hold.
//! * [`rig`], `checks`, `synced`: drive the three modules above together, and check the invariants.
//! * [`history`]: the random operations. [`violation`]: the report of a failed check.
//!
//! It opens no files and runs neither the io_uring driver nor its threads. A running broker uses none of it.

mod checks;
mod damage;
pub mod device;
pub mod history;
mod losses;
pub mod plain;
pub mod recovered;
mod repairs;
pub mod reuse;
pub mod rig;
mod synced;
pub mod violation;

pub use history::{HistoryCounts, run_history};
pub use violation::Violation;

use crate::format::DataUuid;
use crate::name::{LogKind, LogName};

/// The uuid of the simulated data directory.
pub const UUID: DataUuid = [0x17; 16];
/// Length of a new segment.
pub const SEGMENT_BYTES: u64 = 64 * 1024;

/// A small deterministic generator (splitmix64).
pub struct Rng(pub u64);

impl Rng {
    /// The next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `n`; 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        self.next_u64() % n.max(1)
    }
}

/// Name of the log of a shard.
pub fn name(shard: u32) -> LogName {
    LogName {
        kind: LogKind::Stream,
        tenant: "t".into(),
        namespace: "n".into(),
        name: "s".into(),
        shard,
    }
}

/// A random payload, unique in practice.
pub fn payload(rng: &mut Rng, len: usize) -> Vec<u8> {
    let mut bytes = vec![0u8; len];
    for chunk in bytes.chunks_mut(8) {
        let random = rng.next_u64().to_le_bytes();
        chunk.copy_from_slice(&random[..chunk.len()]);
    }
    bytes
}
