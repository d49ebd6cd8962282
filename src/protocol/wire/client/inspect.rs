//! An operator's questions to one broker, and its answers. They may name any tenant.

use serde::{Deserialize, Serialize};

use super::messages::message;
use super::requests::OwnedKind;

/// Declares a part of a message. Absent options are written as null.
macro_rules! part {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $field:ident: $ty:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct $name { $($(#[$about])* pub $field: $ty,)* }
    };
}

part! {
    /// One broker's view of one shard.
    ShardInspection {
        node_id: String,
        /// Of the stream or cache; 0 if it is unknown.
        shards: u32,
        /// `leader`, `follower` or `none`.
        role: String,
        /// `unassigned`, `opening`, `fencing`, `active`, `draining`, `closed` or `failed`.
        phase: String,
        /// Whether this broker takes writes for it.
        serving: bool,
        /// Why not, in a word and in a sentence.
        reason: Option<String>,
        detail: Option<String>,
        generation: Option<u64>,
        assignment: Option<InspectedAssignment>,
        /// One past the last record of this broker's replica.
        tail: Option<u64>,
        /// The commit offset, from the leader of a `quorum` shard.
        committed: Option<u64>,
        accepted_generation: Option<u64>,
        /// The followers, from a leader.
        replicas: Vec<InspectedReplica>,
    }
}

part! {
    /// Who holds a shard.
    InspectedAssignment {
        generation: u64,
        leader: String,
        /// Without the leader.
        replicas: Vec<String>,
        draining: bool,
        successor: Option<String>,
    }
}

part! {
    /// A follower as its leader sees it.
    InspectedReplica {
        node_id: String,
        /// `follower`, or `learner` while it joins.
        role: String,
        next_offset: Option<u64>,
        /// In records.
        lag: Option<u64>,
        /// `shipping`, `stalled`, `copying`, `rebuilding`, `halted` or `fencing`.
        state: String,
        halted: Option<String>,
    }
}

part! {
    /// Each field that is set narrows a list of subscriptions.
    SubscriptionFilter {
        tenant_id: Option<String>,
        namespace: Option<String>,
        stream: Option<String>,
        shard: Option<u32>,
        principal: Option<String>,
        /// Only those that have dropped records.
        dropping: bool,
    }
}

part! {
    /// A subscription's place in the list.
    #[derive(PartialOrd, Ord)]
    SubscriptionCursor {
        tenant_id: String,
        namespace: String,
        stream: String,
        shard: u32,
        subscriber_id: u64,
    }
}

part! {
    /// One subscription to a stream.
    InspectedSubscription {
        #[serde(flatten)]
        place: SubscriptionCursor,
        /// As its client knows it.
        subscription_id: u64,
        connection: u64,
        peer: String,
        principal: Option<String>,
        policy: String,
        /// Batches queued for it, and the most there may be.
        depth: u64,
        capacity: u64,
        dropped: u64,
        /// The next offset it is sent.
        position: u64,
        /// The shard's next offset.
        tail: u64,
        age_ms: u64,
    }
}

message! {
    /// Asks for this broker's view of a shard.
    "shard_inspect" ShardInspect {
        tenant_id: String,
        namespace: String,
        name: String,
        kind: OwnedKind,
        shard: u32,
        request_id: u64,
    }
}

message! {
    /// The answer to `shard_inspect`.
    "shard_inspect_info" ShardInspectInfo {
        view: Box<ShardInspection>,
        request_id: u64,
    }
}

message! {
    /// Asks for this broker's subscriptions after the cursor: 100 unless it says, and 1,000 at most.
    "subscriptions_list" SubscriptionsList {
        #[serde(default)]
        filter: Box<SubscriptionFilter>,
        limit?: u32,
        cursor?: SubscriptionCursor,
        request_id: u64,
    }
}

message! {
    /// The answer to `subscriptions_list`; the last page has no cursor.
    "subscriptions_list_info" SubscriptionsListInfo {
        node_id: String,
        subscriptions: Vec<InspectedSubscription>,
        next_cursor?: SubscriptionCursor,
        request_id: u64,
    }
}
