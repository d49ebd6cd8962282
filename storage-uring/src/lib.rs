//! O_DIRECT log storage with group commit across the shards of a core.
//!
//! Every core writes one *core log*: a sequence of preallocated segment files into which all shards of the core append.
//! A commit is one aligned, synced write, however many shards take part in it. The layouts are in [`mod@format`] (and
//! byte by byte in `docs/storage-format.md`), the commit and retention logic in [`machine`] (sans-IO), start-up in
//! [`recovery`], and the io_uring driver in `Storage` (feature `runtime`).
//!
//! The crate stores records per log, in order, and reports when they are durable. It does not replicate, route or
//! authorise.
//!
//! # Terms
//!
//! - A *log* is one shard's sequence of records. Its *base* is the log start offset, its *tail* the log end offset.
//! - A *group* is what one commit writes. It consists of *extents*, each with consecutive records or one event of one
//!   log.
//! - An *event* ([`ControlEvent`]) changes a log without appending. A *state extent* is a snapshot of the result of
//!   all earlier events.
//! - A *generation* is a leader epoch. A log rejects an *accept* or *begin* event of a generation below the accepted
//!   one.
//! - The *boot epoch* counts the starts of a data directory.
//! - The *sweep* looks for segments to free or rewrite that no trim has pointed to. The *scrub* rereads sealed segments
//!   to find damage.
//!
//! # Example
//!
//! Append a record, wait until it is durable, and read it back.
//!
//! ```
//! # #[cfg(feature = "runtime")] {
//! use shard_executor::rt::{spawn_core, CoreSpec};
//! use storage_uring::{recover, Append, LogKind, LogName, Storage, StorageConfig};
//!
//! // The file system must support O_DIRECT.
//! let dir = tempfile::tempdir_in(".").unwrap();
//! let config = StorageConfig {
//!     segment_bytes: 1 << 20,
//!     commit_max_bytes: 64 << 10,
//!     ..StorageConfig::new(dir.path(), 0, 1) // core 0 of 1
//! };
//! let recovered = recover(dir.path(), 1).unwrap();
//!
//! let core = spawn_core(CoreSpec::new(0), move || async move {
//!     let storage = Storage::open(config, recovered).await.unwrap();
//!     let name = LogName {
//!         kind: LogKind::Stream,
//!         tenant: "acme".into(),
//!         namespace: "prod".into(),
//!         name: "orders".into(),
//!         shard: 0,
//!     };
//!     let log = storage.open_log(&name).unwrap();
//!
//!     let (generation, time_us, token) = (1, 1_000, 7);
//!     let append = Append::new(log, generation, time_us, [b"hello".as_slice()], token);
//!     let offsets = storage.append(append).unwrap();
//!     storage.kick();
//!
//!     let mut completions = Vec::new();
//!     storage.poll_completions(&mut completions);
//!     while completions.is_empty() {
//!         storage.signal().wait_take().await;
//!         storage.poll_completions(&mut completions);
//!     }
//!     assert!(completions[0].result.is_ok());
//!
//!     let batch = storage.read(log, offsets.start, 4096).await.unwrap();
//!     assert_eq!(&batch.records[0][..], b"hello");
//!     storage.close().await.unwrap();
//! });
//! core.unwrap().join().unwrap();
//! # }
//! ```

#![warn(unreachable_pub, missing_docs)]
// Some parts of the machine and of recovery are used only by the driver.
#![cfg_attr(not(feature = "runtime"), allow(dead_code))]

pub mod atomic_file;
mod blocking;
pub mod config;
pub mod datadir;
mod disk_share;
#[cfg(feature = "runtime")]
mod driver;
mod end_marker;
pub mod error;
pub mod fair_queue;
pub mod faults;
pub mod file_lock;
pub mod format;
pub mod index;
mod known_damage;
pub mod machine;
#[cfg(test)]
mod model;
pub mod name;
pub mod offline;
pub mod offsets;
mod own_blocks;
pub mod recovery;
pub mod rewrite;
mod segment_index;
pub mod segment_pool;
pub mod sim;
pub mod slab;
pub mod stats;
mod survey;
mod thread;
pub mod usage;
pub mod walk;

pub use config::{SegmentZeros, StorageConfig, SyncMethod};
#[cfg(feature = "runtime")]
pub use driver::Storage;
pub use error::{AppendError, CommitError, LogError, ReadError, StorageError};
pub use faults::{FaultEffect, FaultOp, FaultPlan, FaultRule};
pub use machine::{
    Append, Completion, ControlEvent, HistoryEntry, LogRef, LogView, Loss, MachineStats, ReadBatch,
    RecentRecord, ReserveUse, Retention, Stamp, Trim,
};
pub use name::{LogId, LogKind, LogName};
pub use recovery::{
    ProgressView, RecoveredSet, RecoveryProgress, RecoveryReport, placement::Placement, recover,
    recover_with,
};
#[cfg(feature = "runtime")]
pub use shard_executor::Signal;
pub use stats::{QueueWaits, ScrubStatus, Shortage, StorageStats};
