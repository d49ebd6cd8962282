//! The seam over glommio: executors, tasks, timers and readiness.
//!
//! glommio starts a core's thread and schedules its tasks, in one task queue. Waiting for
//! timers, descriptors and other threads is done here; glommio's own timers, files and sockets never
//! complete on a core. `docs/internals/decisions/0002-executor.md` gives the reasons.
//!
//! Invariants:
//! * [`spawn_core`] returns only when the executor runs, or with the reason why it does not.
//! * A core sleeps only while none of its tasks is ready, and an idle core wakes for no timer of this module.

mod alarm;
mod core;
mod error;
mod io_queue;
mod poller;
mod reactor;
mod read_ready;
mod ring;
mod task;
mod wake;

pub use self::alarm::Alarm;
pub use self::core::{CoreHandle, CoreSpec, spawn_core};
pub use self::error::{CoreError, StartError};
pub use self::io_queue::IoQueue;
pub use self::read_ready::{EventFd, ReadReady};
pub use self::task::{
    Task, TaskEnded, TaskHandle, sleep, sleep_until, spawn_local, time_asleep, yield_if_needed,
    yield_now,
};
