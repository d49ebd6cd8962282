//! felix-bench: the load tool of felix-uring.
//!
//! It publishes as a client does, measures latency from when a batch was due, verifies every acknowledged record, and
//! compares the results with *probes*: the same disk and network work without a broker.
//!
//! * `schedule`, `meter`, `record` and `verify` do no I/O. They decide when a batch is due, measure latency, make
//!   checkable records, and check that the log holds what was acknowledged.
//! * `client` publishes and reads records back, `report` describes a run, and [`cli`] runs the program.
//! * `load`, `cluster` and `publishing` are the base on which the commands start brokers, publish and verify.
//!
//! `docs/internals/architecture.md` lists the modules in the order in which they may import each other.

#![warn(unreachable_pub, missing_docs)]

mod admin;
mod append;
mod baseline;
mod beside;
mod broker;
mod cache;
mod cache_client;
mod chart;
pub mod cli;
mod client;
mod cluster;
mod compare;
mod cpu;
mod disk;
mod failover;
mod forward;
mod group;
mod idle;
mod interrupt;
mod invocation;
mod limits;
mod load;
mod loopback;
mod lose;
mod merge;
mod meter;
mod metrics;
mod net;
mod peers;
mod place;
mod plot;
mod publishing;
mod quic;
mod record;
mod relay;
mod relay_frames;
mod remote;
mod replicate;
mod report;
mod run_args;
mod runtime;
mod schedule;
mod shell_names;
mod short_help;
mod storage;
mod subscribe;
mod sweep;
mod sys;
mod tenants;
mod transport;
mod units;
mod verify;
mod wait;
