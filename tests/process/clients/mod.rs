//! What clients see: the protocol, subscriptions, caches, groups and quotas.

mod baseline;
mod cache;
mod conditional;
mod groups;
mod input;
mod keys;
mod protocol;
mod quotas;
mod reclaim;
pub(crate) mod shell;
mod subscriptions;
mod trim;
