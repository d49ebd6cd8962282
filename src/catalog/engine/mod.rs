//! The catalog in a replicated key-value store, without I/O.
//!
//! A [`view::View`] is the store's content at one revision. Each broker runs a [`member::Member`], which follows
//! it, registers the broker, stores what the broker's leaders propose and, when elected, plans.
//! Every write compares the revision it was decided on, so one that lands late or twice does nothing.

pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod key;
pub(crate) mod member;
pub(crate) mod nesting;
pub(crate) mod notice;
pub(crate) mod placement;
pub(crate) mod planner;
pub(crate) mod removal;
mod routes;
pub(crate) mod shard;
pub(crate) mod store;
pub(crate) mod values;
pub(crate) mod view;
