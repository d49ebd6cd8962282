//! Runs real broker processes under faults, and checks their answers, stored data and exit statuses.

#[path = "../support/mod.rs"]
mod support;

mod backup;
mod chaos;
mod clients;
mod etcd;
mod forwarding;
mod lifecycle;
mod manage;
mod peers;
mod queue_guards;
mod queues;
mod released;
mod replication;
mod round_trips;
mod serving;
mod shares;
mod storage;
mod verify;
