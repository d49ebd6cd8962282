//! Tests the on-disk format: for each seed, `storage-uring` runs random operations on one core's logs and checks them
//! against a reference model.
//!
//! This is separate from the seed's cluster simulation, whose disks hold too little for segments to be freed or
//! rewritten.

use storage_uring::sim::{HistoryCounts, run_history};

/// Runs the storage history of a seed. Returns statistics of the run, or the text of the broken invariant.
pub(crate) fn run(seed: u64) -> Result<HistoryCounts, String> {
    run_history(seed).map_err(|broken| broken.to_string())
}
