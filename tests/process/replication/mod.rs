//! Tests of replication between broker processes, with the catalog in a file.

pub mod caught_up;
mod companions;
mod cores;
pub mod damaged_replica;
mod defaults;
mod follower;
mod follower_faults;
mod follower_rules;
mod leader;
mod leader_disk;
mod lost_disk;
mod members;
mod narrow_link;
mod scripted_leader;
mod three_brokers;
