//! What lies below a record: for each seed a history of one core's storage, checked by `storage-uring`.
//!
//! It runs beside the seed's cluster, whose disks hold too little for segments to be freed or rewritten.

use storage_uring::sim::{run_history, HistoryCounts};

/// Runs the storage history of a seed: what happened, or the broken invariant as a report tells it.
pub fn run(seed: u64) -> Result<HistoryCounts, String> {
    run_history(seed).map_err(|broken| broken.to_string())
}
