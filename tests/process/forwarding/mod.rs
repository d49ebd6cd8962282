//! Requests that one broker forwards to a shard's owner.

mod batching;
mod link_order;
mod network;
mod outcomes;
mod ownership;
mod runs;
