//! The runtime of a command that may block.

use tokio::runtime::{Builder, Handle};

/// Starts a thread for QUIC, so that connections stay alive while a pager or a prompt blocks the caller, who runs its
/// requests with [`Handle::block_on`].
pub fn start_quic_thread() -> std::io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name("quic".into());
    thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}
