//! The reasons for which a leader stops shipping to a follower, and their remedies.

felix_uring_protocol::named_enum! {
    /// Why shipping to a follower stopped.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub enum HaltReason {
        /// The follower's log differs from the leader's at a record that it may not truncate, such as a committed one.
        Diverged = "diverged",
        /// The follower's log is not empty, and needs records that the leader has trimmed.
        NeedsBootstrap = "needs_bootstrap",
        /// The follower knows a newer generation.
        Fenced = "fenced",
        /// The follower does not support the message kind or protocol version of the leader's request.
        Unsupported = "unsupported",
        /// The follower's catalog names another leader or replica set at the same generation.
        Unauthorized = "unauthorized",
        /// The follower's disk is full or has failed.
        Storage = "storage",
        /// The follower finds every resend of a batch malformed.
        Malformed = "malformed",
        /// The follower holds records that the leader lacks, so the leader stops serving the shard.
        LeaderBehind = "leader_behind",
        /// The follower follows another process with the leader's node id, so this leader stops serving the shard.
        DuplicateLeader = "duplicate_leader",
    }
    /// The reason's name as written in listings and metrics.
    pub const fn name;
}

impl HaltReason {
    /// Every reason, in the order of the metrics.
    pub const ALL: &'static [Self] = &Self::VARIANTS;

    /// Advice for the operator of a cluster whose catalog is a file.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Diverged | Self::NeedsBootstrap => {
                "it is rebuilt once a rebuild slot is free and a majority agrees with the leader; if it stays listed, compare the replicas with `felix-uring log dump`, and either name the right one leader or stop that broker and delete its replica with `felix-uring log delete`"
            }
            Self::Fenced => "a newer assignment exists: give every broker the same, newest catalog",
            Self::Unsupported => "upgrade that broker; shipping resumes when it reconnects",
            Self::Unauthorized => {
                "that broker's catalog names another leader or other replicas at this generation: give every broker the same catalog"
            }
            Self::Storage => {
                "if that broker's disk is full, free space: shipping resumes within seconds; if a write failed there (see its status), check the disk and restart it"
            }
            Self::Malformed => {
                "batches arrive damaged: check memory and versions of both brokers; shipping is tried again every 30 s"
            }
            Self::LeaderBehind => {
                "name the replica that holds the most leader, at the next generation, in every broker's catalog; this broker then catches up as a follower. Stop it first if one of the replicas runs a program that answers no status request. To discard those records instead, stop their brokers, run `felix-uring log delete` there, and restart this one"
            }
            Self::DuplicateLeader => {
                "two brokers run with this node id: stop this one, and do not start it again beside the other"
            }
        }
    }

    /// Advice for the operator of a cluster whose catalog is in etcd.
    pub const fn remedy_on_etcd(self) -> &'static str {
        match self {
            Self::Diverged | Self::NeedsBootstrap => {
                "it is rebuilt once a rebuild slot is free and etcd no longer lists it as in sync; if it stays listed, compare the replicas with `felix-uring log dump`, stop the broker with the wrong one and run `felix-uring log delete` there"
            }
            Self::Fenced | Self::Unauthorized => {
                "the two brokers know different assignments; if that lasts, check that both reach etcd: `felix-uring cluster status`"
            }
            Self::LeaderBehind => {
                "an in-sync replica takes over by itself; if `felix-uring cluster status` shows none, choose the replica that holds the most with `felix-uring cluster promote --accept-loss`"
            }
            Self::Unsupported | Self::Storage | Self::Malformed | Self::DuplicateLeader => {
                self.remedy()
            }
        }
    }

    /// Whether rebuilding the follower's replica would resolve the halt.
    pub(crate) const fn is_rebuildable(self) -> bool {
        matches!(self, Self::Diverged | Self::NeedsBootstrap)
    }
}
