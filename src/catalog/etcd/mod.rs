//! The catalog in a replicated key-value store, without I/O.
//!
//! A [`view::View`] is the store's content at one revision. Each broker runs a [`member::Member`], which watches the
//! store, registers the broker, stores changes to the state of the shards that the broker leads and, if elected, runs
//! the planner. Every write is a compare-and-swap on revisions, so a stale or repeated write does nothing.

mod balance;
mod deferred_quorum;
pub mod disks;
pub mod dormant;
pub mod export;
mod features;
pub mod health;
pub mod import;
pub mod key;
pub mod member;
pub mod nesting;
pub mod notice;
pub mod placement;
pub mod planned;
pub mod planner;
pub mod rebalance;
pub mod remembered;
pub mod removal;
mod routes;
pub mod shard;
pub mod slots;
pub mod store;
pub mod values;
pub mod view;
