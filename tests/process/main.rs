//! Real broker processes under faults: what they answer, what they keep, how they end.

#[path = "../support/mod.rs"]
mod support;

mod backup;
mod clients;
mod etcd;
mod forwarding;
mod histories;
mod lifecycle;
mod manage;
mod peers;
mod released;
mod replication;
mod serving;
mod shares;
mod storage;
