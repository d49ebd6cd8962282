//! Real executors, and the lanes between them.

mod cores;
mod faults;
mod lost_wake;
mod mesh;
mod reactor;

/// The time limit of every wait. It only ends a hang.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(120);

/// Waits for the next item of an inbox, as a broker's core does.
async fn receive<T>(inbox: &mut shard_executor::Inbox<T>) -> T {
    std::future::poll_fn(|cx| inbox.poll_readable(cx)).await;
    inbox.try_recv().expect("the inbox is readable")
}
