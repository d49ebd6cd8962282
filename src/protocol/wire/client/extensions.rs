//! This broker's own requests and their answers. Each request travels as the body of an `extension` of its name.

use serde::{Deserialize, Serialize};

use super::blob::Blob;
use super::messages::{GroupNack, GroupPoll, TrimBefore, message};

message! {
    /// A [`TrimBefore`] that needs no `expected_offset`. An operator could never name the tail of a busy shard.
    extension scoped "felix-uring.trim" Trim {
        stream: String,
        shard: u32,
        before: u64,
        expected_offset?: u64,
        headers?: Blob,
        request_id: u64,
    }
}

impl From<TrimBefore> for Trim {
    fn from(trim: TrimBefore) -> Self {
        Self {
            tenant_id: trim.tenant_id,
            namespace: trim.namespace,
            stream: trim.stream,
            shard: trim.shard,
            before: trim.before,
            expected_offset: trim.expected_offset,
            headers: trim.headers,
            request_id: trim.request_id,
        }
    }
}

/// A stream or cache that shares segments with a trimmed shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskHolder {
    /// `None` for the sum of those that are not listed, or that the token may not read.
    pub name: Option<String>,
    pub bytes: u64,
}

message! {
    /// Asks for a shard's consumer groups whose names sort after `after`.
    extension scoped "felix-uring.group_list" GroupList {
        stream: String,
        shard: u32,
        after~: String,
        request_id: u64,
    }
}

message! {
    /// Some groups in order, and the `after` for the next ones.
    "felix-uring.groups" GroupPage {
        groups: Vec<ListedGroup>,
        next?: String,
        request_id: u64,
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedGroup {
    pub group: String,
    /// The readable offsets from its position on, and `redriven`.
    pub lag: u64,
    pub dead_letters: u64,
    /// The unfinished redriven records below its position.
    pub redriven: u64,
    /// The records that were deleted before it had finished them.
    pub lost: u64,
}

message! {
    /// Gives back a claimed record on which the member has not worked. Unlike a
    /// nack, this does not count as a delivery.
    extension scoped "felix-uring.group_release" GroupRelease {
        stream: String,
        shard: u32,
        group: String,
        offset: u64,
        attempts: u32,
        request_id: u64,
    }
}

impl GroupRelease {
    /// Releases the claim that `nack` names.
    pub fn in_place_of(nack: GroupNack) -> Self {
        Self {
            tenant_id: nack.tenant_id,
            namespace: nack.namespace,
            stream: nack.stream,
            shard: nack.shard,
            group: nack.group,
            offset: nack.offset,
            attempts: nack.attempts,
            request_id: nack.request_id,
        }
    }
}

message! {
    /// Acknowledges several records, as a `group_ack` for each would in ascending order.
    extension scoped "felix-uring.group_ack_all" GroupAckAll {
        stream: String,
        shard: u32,
        group: String,
        offsets: Vec<u64>,
        request_id: u64,
    }
}

message! {
    /// The answer to [`GroupAckAll`]. `refused` has the offsets whose claims had ended; all others are acknowledged.
    "felix-uring.group_acked" GroupAcked {
        refused: Vec<u64>,
        request_id: u64,
    }
}

message! {
    /// Finishes a record without delivering it. `group_discard` does that only
    /// for a dead letter, so that a late one cannot remove a record that was redriven meanwhile.
    extension scoped "felix-uring.group_skip" GroupSkip {
        stream: String,
        shard: u32,
        group: String,
        offset: u64,
        request_id: u64,
    }
}

message! {
    /// Claims the available record that has failed least often, without waiting.
    /// Unless `may_retry` is set, that must be one which has never failed, and has more than one attempt. The answer is
    /// that of a poll.
    extension scoped "felix-uring.group_probe" GroupProbe {
        stream: String,
        shard: u32,
        group: String,
        may_retry~: bool,
        visibility_ms~: u64,
        request_id: u64,
    }
}

impl GroupProbe {
    /// Probes the group that `poll` names.
    pub fn in_place_of(poll: GroupPoll, may_retry: bool) -> Self {
        Self {
            tenant_id: poll.tenant_id,
            namespace: poll.namespace,
            stream: poll.stream,
            shard: poll.shard,
            group: poll.group,
            may_retry,
            visibility_ms: poll.visibility_ms,
            request_id: poll.request_id,
        }
    }
}

message! {
    /// Asks for the settings of a group, which its stream may override. Without
    /// a `stream`, the answer has only the broker's default duration of a claim.
    extension "felix-uring.group_defaults" GroupDefaults {
        namespace~: String,
        stream~: String,
        group~: String,
        request_id: u64,
    }
}

message! {
    /// The answer to [`GroupDefaults`].
    #[derive(Default)]
    "felix-uring.group_defaults_view" GroupDefaultsView {
        visibility_ms: u64,
        max_attempts?: u32,
        retry_delays_ms~: Vec<u64>,
        ordered~: bool,
        kept~: bool,
        request_id: u64,
    }
}

message! {
    /// Asks any broker for the time by which it ages records.
    extension "felix-uring.clock" ClockRequest {
        request_id: u64,
    }
}

message! {
    /// The broker's steady clock, in microseconds since 1970.
    "felix-uring.time" ClockReading {
        now_micros: u64,
        request_id: u64,
    }
}

message! {
    /// Asks where a shard begins.
    extension scoped "felix-uring.log_start" LogStart {
        stream: String,
        shard: u32,
        request_id: u64,
    }
}

message! {
    /// The first offset that can be read, and a time from which on no record has been deleted.
    "felix-uring.log_start_view" LogStartView {
        offset: u64,
        complete_from_micros: u64,
        request_id: u64,
    }
}
