//! The catalog in a replicated key-value store, without I/O.
//!
//! A [`view::View`] is the store's content at one revision. Each broker runs a [`member::Member`], which follows
//! it, registers the broker, stores what the broker's leaders propose and, when elected, plans.
//! Every write compares the revision it was decided on, so one that lands late or twice does nothing.

#[doc(hidden)]
pub mod disks;
#[doc(hidden)]
pub mod dormant;
#[cfg(feature = "runtime")]
pub mod etcd;
pub mod export;
#[doc(hidden)]
pub mod health;
pub mod import;
pub mod key;
pub mod member;
pub mod nesting;
pub mod notice;
pub mod placement;
pub mod planner;
#[doc(hidden)]
pub mod rebalance;
pub mod remembered;
pub mod removal;
mod routes;
pub mod shard;
pub mod store;
pub mod values;
pub mod view;
