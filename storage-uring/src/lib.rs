//! O_DIRECT log storage with group commit across the shards of a core.
//!
//! Every core writes one *core log*: a sequence of pre-written segment files into which all shards of the
//! core append. A commit is one aligned, synced write, however many shards take part in it. The layouts are
//! in [`mod@format`] (and byte by byte in `docs/storage-format.md`), the decisions in [`machine`] (sans-IO),
//! start-up in [`recovery`], the device in `driver` (feature `runtime`).
//!
//! What this crate does not do: replicate, route, authorise. It stores records per log, in order, and says
//! when they are durable.

// Items that only the simulated device uses.
#![cfg_attr(all(feature = "broker-only", not(feature = "sim")), allow(dead_code))]

#[cfg(feature = "runtime")]
pub mod bench;
mod blocking;
pub mod config;
pub mod datadir;
pub mod dir_probe;
#[cfg(feature = "runtime")]
mod driver;
mod end_marker;
pub mod error;
pub mod faults;
pub mod format;
pub mod index;
pub mod machine;
#[cfg(test)]
mod model;
pub mod name;
pub mod offline;
pub mod recovery;
pub mod rewrite;
mod segment_index;
pub mod segment_pool;
#[cfg(any(feature = "sim", not(feature = "broker-only")))]
pub mod sim;
pub mod slab;
pub mod stats;
pub mod usage;
pub mod walk;

pub use config::{SegmentZeros, StorageConfig, SyncMethod};
pub use dir_probe::{probe, DirProbe, ProbeError};
#[cfg(feature = "runtime")]
pub use driver::Storage;
pub use error::{AppendError, CommitError, LogError, ReadError, StorageError};
pub use faults::{FaultEffect, FaultOp, FaultPlan, FaultRule};
pub use machine::{
    Completion, ControlEvent, HistoryEntry, LogRef, LogView, MachineStats, ReadBatch, ReserveUse,
    Retention, Stamp, Trim,
};
pub use name::{LogId, LogKind, LogName};
pub use recovery::{
    recover, recover_with, ProgressView, RecoveredSet, RecoveryProgress, RecoveryReport,
};
#[cfg(feature = "runtime")]
pub use shard_executor::Signal;
pub use stats::{ScrubStatus, StorageStats};
