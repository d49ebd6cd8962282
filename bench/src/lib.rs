//! felix-bench: the load tool of felix-uring.
//!
//! It publishes as a client does, measures latency without hiding stalls, verifies every acknowledged record, and
//! compares the results with *probes*: the same disk and network work without a broker.
//!
//! * [`schedule`], [`meter`], [`record`], [`verify`]: pure; when a batch is due, what is measured, what a
//!   record is, and whether the log holds what was acknowledged.
//! * [`client`]: the load loop on one core, and the reader.
//! * [`relay`], [`transport`], [`disk`]: the machine without a broker.
//! * [`forward`], [`lose`], [`replicate`], [`idle`], [`cache`], [`subscribe`], [`limits`], [`append`], [`compare`],
//!   [`plot`]: the commands.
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

pub mod append;
pub mod cache;
mod chart;
pub mod cli;
pub mod client;
pub mod compare;
pub mod cpu;
pub mod disk;
mod failover;
pub mod forward;
pub mod idle;
mod invocation;
pub mod limits;
mod loopback;
pub mod lose;
pub mod meter;
mod peers;
pub mod place;
pub mod plot;
mod poll;
pub mod record;
pub mod relay;
mod remote;
pub mod replicate;
pub mod report;
pub mod run_args;
pub mod schedule;
pub mod subscribe;
mod sweep;
mod tenants;
pub mod transport;
pub mod units;
pub mod verify;

/// The transport measurements over another QUIC driver.
pub mod quic {
    pub mod tokio_side;
}
