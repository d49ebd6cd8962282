//! Tests of real brokers whose catalog is on real etcd servers.

mod applications;
mod clients;
mod credentials;
mod directories;
mod failover;
mod floor;
pub mod harness;
mod hosts;
mod linger;
pub mod load;
mod open;
mod outages;
mod stops;
mod up;
