//! The single-threaded tokio runtime of the clients that use quinn.

use anyhow::{Context, Result};
use futures_util::future::LocalBoxFuture;

/// Runs `future`, which may call `spawn_local`, on a new current-thread tokio runtime.
pub(crate) fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let mut output = None;
    run(Box::pin(async { output = Some(future.await) }))?;
    output.expect("the future has run to its end")
}

/// Takes a trait object, so that tokio's scheduler is compiled once and not for each caller.
fn run(future: LocalBoxFuture<'_, ()>) -> Result<()> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?
        .block_on(tokio::task::LocalSet::new().run_until(future));
    Ok(())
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
