//! Replication of a shard's logs: the decisions of leaders and followers.
//!
//! A shard has several logs ([`ReplicaLogKey`]). Each is replicated separately and keeps the leader's
//! offsets. The state machines here take requests, answers, disk completions and the time, and return
//! actions. The broker and the simulator run the same machines.
//!
//! * [`types`]: keys, assignments, requests and answers, shared by both sides.
//! * `frames`: converts those requests and answers to and from wire messages.
//! * [`history`]: which leader wrote which part of a log.
//! * [`follower`]: one follower's replica of one log.
//! * [`leader`]: one shard that this broker leads: opening, shipping and the commit offset.
//!
//! Terms: the *generation* numbers a shard's assignments, like Raft's term. The *base* is the log start
//! offset, the *tail* the log end offset, and the *durable tail* one past the last synced record. A
//! range excludes its end.

pub mod follower;
pub mod frames;
pub mod history;
pub mod leader;
pub mod standing;
pub mod types;
pub mod violation;

pub use follower::{FollowerAction, FollowerLog, FollowerState};
pub use history::{History, HistoryEntry};
pub use types::{LogState, ReplicaLog, ReplicaLogKey, ReplicaView, ReplicateAnswer, ReplicateBody};
