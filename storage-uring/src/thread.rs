//! Threads that do a core's blocking work.

use std::thread::{Builder, JoinHandle};

use crate::error::StorageError;

/// Starts a thread that avoids the CPUs to which the cores are pinned.
pub(crate) fn spawn(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StorageError> {
    let thread = Builder::new().name(name.to_owned()).spawn(|| {
        #[cfg(feature = "runtime")]
        shard_executor::topology::leave_data_cpus();
        work();
    });
    thread.map_err(|error| StorageError::SegmentThread(error.to_string()))
}
