//! felix-bench: the load tool of felix-uring.
//!
//! It publishes as a client does, measures latency from when a batch was due, verifies every acknowledged record, and
//! compares the results with *probes*: the same disk and network work without a broker.
//!
//! * [`schedule`], [`meter`], [`record`] and [`verify`] do no I/O. They decide when a batch is due, measure latency,
//!   make checkable records, and check that the log holds what was acknowledged.
//! * [`client`] publishes and reads records back, [`report`] describes a run, and [`cli`] runs the program.
//!
//! # Example
//!
//! Two records are acknowledged, but the log holds only the first.
//!
//! ```
//! use felix_bench::record::RecordMaker;
//! use felix_bench::verify::{Ledger, ShardCheck};
//!
//! let (run, writer, shard) = (77, 0, 0);
//! let mut ledger = Ledger::new(run, 2, 1); // batches of two records, one shard
//! ledger.on_sent(writer, shard, 0);
//! ledger.on_acked(writer, shard, 0, Some(0));
//!
//! let mut record = bytes::BytesMut::new();
//! RecordMaker::new(run, 64).put(&mut record, writer, shard, 0);
//! let mut check = ShardCheck::new(&ledger, shard, false);
//! check.on_record(0, &record);
//! assert_eq!(check.finish().missing, 1);
//! ```

#![warn(unreachable_pub, missing_docs)]

mod admin;
#[doc(hidden)]
pub mod append;
#[doc(hidden)]
pub mod cache;
mod chart;
pub mod cli;
pub mod client;
#[doc(hidden)]
pub mod compare;
#[doc(hidden)]
pub mod cpu;
#[doc(hidden)]
pub mod disk;
mod failover;
#[doc(hidden)]
pub mod forward;
mod group;
#[doc(hidden)]
pub mod idle;
mod interrupt;
mod invocation;
#[doc(hidden)]
pub mod limits;
mod loopback;
#[doc(hidden)]
pub mod lose;
mod merge;
pub mod meter;
mod peers;
#[doc(hidden)]
pub mod place;
#[doc(hidden)]
pub mod plot;
pub mod record;
#[doc(hidden)]
pub mod relay;
mod remote;
#[doc(hidden)]
pub mod replicate;
pub mod report;
#[doc(hidden)]
pub mod run_args;
pub mod schedule;
mod shell_names;
mod short_help;
mod storage;
#[doc(hidden)]
pub mod subscribe;
mod sweep;
mod sys;
mod tenants;
#[doc(hidden)]
pub mod transport;
#[doc(hidden)]
pub mod units;
pub mod verify;

/// The transport benchmarks over tokio and quinn, for comparison with the broker's QUIC driver.
#[doc(hidden)]
pub mod quic {
    pub mod tokio_side;
}
