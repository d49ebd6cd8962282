//! The single-threaded tokio runtime of the clients that use quinn.

use anyhow::{Context, Result};

/// Runs `future`, which may call `spawn_local`, on a new current-thread tokio runtime.
pub(crate) fn block_on<T>(future: impl std::future::Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?
        .block_on(tokio::task::LocalSet::new().run_until(future))
}

/// Like [`block_on`], on a new thread that is pinned to `cpu`, so that the caller stays unpinned.
pub(crate) fn block_on_cpu<T: Send>(
    cpu: usize,
    work: impl AsyncFnOnce() -> Result<T> + Send,
) -> Result<T> {
    let pinned = || {
        shard_executor::topology::pin_current_thread(&[cpu])?;
        block_on(work())
    };
    std::thread::scope(|scope| scope.spawn(pinned).join())
        .map_err(|_| anyhow::anyhow!("the load generator panicked"))?
}
