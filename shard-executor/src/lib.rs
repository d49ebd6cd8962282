//! One pinned executor a core, and the bounded lanes between them.
//!
//! Duty: start and stop the executors ([`rt`]), move items between cores ([`mesh`]) and from
//! control threads to cores ([`mod@inbox`]), place threads on CPUs ([`topology`]), and notice cores that
//! stop turning ([`stall`]) or panic ([`panic_exit`]).
//!
//! It does not know what the items mean, opens no socket and no log. All use of glommio sits
//! behind [`rt`], so that its bugs and its replacement stay local.
//!
//! Invariants:
//! * A lane belongs to one ordered pair of cores: items on it arrive in the order sent.
//! * No queue here is unbounded; a full one hands the item back to the sender.
//! * A sleeping receiver is always woken after [`mesh::MeshPort::flush_wakes`]; no wake can fall
//!   between its last look at the lanes and its going to sleep.
//!
//! # Example
//!
//! Core 0 sends a message to core 1, which sleeps until it arrives.
//!
//! ```
//! use shard_executor::rt::{spawn_core, CoreSpec};
//! use shard_executor::Mesh;
//!
//! // Two cores, and room for 16 messages on each lane.
//! let mut ports = Mesh::<u64>::new(2, 16);
//! let (mut first, mut second) = (ports.remove(0), ports.remove(0));
//!
//! let core = spawn_core(CoreSpec::new(1), move || async move {
//!     let mut received = Vec::new();
//!     while received.is_empty() {
//!         std::future::poll_fn(|cx| second.poll_readable(cx)).await;
//!         second.drain(16, |from, message| received.push((from, message)));
//!     }
//!     received
//! });
//!
//! assert!(first.try_queue(1, 42).is_ok());
//! first.flush_wakes();
//! assert_eq!(core.unwrap().join().unwrap(), [(0, 42)]);
//! ```

#![warn(unreachable_pub, missing_docs)]

mod doorbell;
pub mod inbox;
mod lane;
mod membarrier;
pub mod memlock;
pub mod mesh;
pub mod panic_exit;
pub mod rt;
pub mod signal;
mod small_pages;
pub mod stall;
pub mod topology;

pub use inbox::{Inbox, InboxFull, InboxSender, inbox};
pub use membarrier::register_membarrier;
pub use mesh::{LaneFull, Mesh, MeshPort};
pub use panic_exit::install_panic_exit;
pub use signal::Signal;
pub use small_pages::SmallIoPages;
pub use stall::{Heartbeat, StallMonitor};
