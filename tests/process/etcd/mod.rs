//! Real brokers with their catalog on real members of etcd.

mod applications;
mod chaos;
mod clients;
mod credentials;
mod directories;
mod failover;
pub mod harness;
mod hosts;
pub mod load;
mod outages;
mod up;
