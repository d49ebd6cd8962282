//! The catalog in a replicated key-value store, without I/O.
//!
//! A [`view::View`] is the store's content at one revision. Each broker runs a [`member::Member`], which watches the
//! store, registers the broker, stores changes to the state of the shards that the broker leads and, if elected, runs
//! the planner. Every write is a compare-and-swap on revisions, so a stale or repeated write does nothing.

mod balance;
mod deferred_quorum;
#[doc(hidden)]
pub mod disks;
#[doc(hidden)]
pub mod dormant;
pub mod export;
#[doc(hidden)]
pub mod health;
pub mod import;
pub mod key;
#[doc(hidden)]
pub mod later_fields;
pub mod member;
pub mod nesting;
pub mod notice;
pub mod placement;
#[doc(hidden)]
pub mod planned;
pub mod planner;
#[doc(hidden)]
pub mod rebalance;
pub mod remembered;
pub mod removal;
mod routes;
pub mod shard;
#[doc(hidden)]
pub mod slots;
pub mod store;
pub mod values;
pub mod view;
