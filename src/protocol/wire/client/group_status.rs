//! The extension with which an operator asks what a group and its members are doing in one shard.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::messages::message;

message! {
    /// Asks for a group's status. With `rewind_to`, it also asks what the shard's backlog would be if the
    /// group stood at that offset, and whether its followers allow that.
    extension scoped "felix-uring.group_status" GroupStatus {
        stream: String,
        shard: u32,
        group: String,
        rewind_to?: u64,
        request_id: u64,
    }
}

message! {
    /// The answer to [`GroupStatus`]. The shard's leader knows only of the polls since it loaded the group.
    #[derive(Default)]
    "felix-uring.group_status_view" GroupStatusView {
        oldest_claim?: Box<ClaimView>,
        next_retry?: RetryView,
        waiting_polls: u64,
        last_poll_ms_ago?: u64,
        last_connected_poll_ms_ago?: u64,
        backlog_bytes?: u64,
        max_backlog_bytes?: u64,
        rewind?: RewindView,
        rewind_refusal?: String,
        request_id: u64,
    }
}

/// The claim that has lasted longest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimView {
    pub offset: u64,
    pub attempts: u32,
    /// Extensions do not reset it, but a change of leader does.
    pub held_ms: u64,
    /// The `consumer` of its poll.
    pub member: Option<String>,
    /// Only a token that may manage the group is told the subject and the address of another subject's member.
    pub subject: Option<String>,
    pub address: Option<SocketAddr>,
    /// `None` if the claim was granted by an earlier leader, and has not been extended since.
    pub connected: Option<bool>,
}

/// The record whose delay ends first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryView {
    pub offset: u64,
    pub in_ms: u64,
}

/// The answer to `rewind_to`, if the stream keeps its records for the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RewindView {
    /// The leader is reading the records; ask again.
    Measuring,
    Unreadable,
    Fits,
    /// The backlog would be at its limit.
    Fills,
}
