//! Read-only accessors of `ShardLeader`, for its driver, the `/status` endpoint and tests.

use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::{FollowerIdx, HaltedReplica, ShardLeader, ShippedLog};
use crate::replication::leader::cursor::{Cursor, CursorPhase};
use crate::replication::leader::opening::OpeningPhase;
use crate::replication::types::is_main;

impl ShardLeader {
    pub fn generation(&self) -> Generation {
        self.spec.generation
    }

    pub fn followers(&self) -> &[NodeId] {
        &self.spec.followers
    }

    /// Whether writes wait for a majority.
    pub fn is_quorum(&self) -> bool {
        self.spec.is_quorum
    }

    pub fn opening(&self) -> OpeningPhase {
        match self.opening.phase() {
            OpeningPhase::Recording if self.is_verifying() => OpeningPhase::Probing,
            phase => phase,
        }
    }

    /// Whether the shard has opened for writes and has not been fenced.
    pub fn is_open(&self) -> bool {
        self.opening.is_open()
    }

    /// The commit offset of the main log; `None` until the leader has established one in this generation.
    pub fn commit_offset(&self) -> Option<u64> {
        self.commit_offset.get()
    }

    /// The offset below which every possible next leader holds `log`. Compaction may trim old records
    /// once their rewritten copies lie below it.
    ///
    /// For the main log this is the commit offset, because a new leader must hold that log's committed records. For a
    /// companion log it is the lowest offset acknowledged by the followers that are not halted. A follower with a
    /// temporary disk failure counts too, because it may resume and be promoted.
    pub fn replicated_offset(&self, log: ReplicaLog) -> u64 {
        let Some(at) = self.logs.iter().position(|shipped| shipped.log == log) else {
            return 0;
        };
        if at == 0 {
            return self.commit_offset.get().unwrap_or(0);
        }
        let shipped = &self.logs[at];
        let shipped_to = shipped.cursors.iter().filter(|c| c.is_shipped_to());
        let answered = shipped_to.map(|cursor| cursor.position().unwrap_or(0));
        answered.fold(shipped.synced, u64::min)
    }

    /// The offset at which this generation begins in the main log.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// The progress of `follower` in `log`, for `/status` and tests.
    pub fn cursor(&self, follower: FollowerIdx, log: ReplicaLog) -> Option<&Cursor> {
        let shipped = self.logs.iter().find(|shipped| shipped.log == log)?;
        shipped.cursors.get(usize::from(follower.0))
    }

    /// The largest number of records that any follower lacks in any of the shard's logs. Halted followers are not
    /// counted, nor are records that linger.
    pub fn lag(&self) -> u64 {
        let of_log = |shipped: &ShippedLog| {
            let cursors = (0..).map(FollowerIdx).zip(&shipped.cursors);
            let counted = cursors.filter(|(_, cursor)| cursor.halted().is_none());
            let lags = counted.map(|(follower, cursor)| {
                let due_end = shipped.synced - self.lingering_in(follower, shipped.log);
                due_end.saturating_sub(cursor.position().unwrap_or(shipped.base))
            });
            lags.max()
        };
        self.logs.iter().filter_map(of_log).max().unwrap_or(0)
    }

    /// [`Self::lingering`] for any of the shard's logs.
    pub fn lingering_in(&self, follower: FollowerIdx, log: ReplicaLog) -> u64 {
        if is_main(log) {
            self.lingering(follower)
        } else {
            0
        }
    }

    /// The replicas that the leader has stopped shipping to.
    pub fn halted(&self) -> impl Iterator<Item = HaltedReplica> + '_ {
        let disputed = self.dispute().map(|dispute| HaltedReplica {
            follower: dispute.follower.clone(),
            log: dispute.log,
            generation: self.spec.generation,
            position: dispute.theirs,
            reason: dispute.reason,
        });
        let halted = self.logs.iter().flat_map(move |shipped| {
            let pairs = self.spec.followers.iter().zip(&shipped.cursors);
            pairs.filter_map(move |(follower, cursor)| {
                Some(HaltedReplica {
                    follower: follower.clone(),
                    log: shipped.log,
                    generation: self.spec.generation,
                    position: cursor.position(),
                    reason: cursor.halted()?,
                })
            })
        });
        disputed.into_iter().chain(halted)
    }

    /// How many follower logs are being rebuilt.
    pub fn rebuilding(&self) -> usize {
        let cursors = self.logs.iter().flat_map(|shipped| &shipped.cursors);
        cursors
            .filter(|cursor| cursor.phase() == CursorPhase::Rebuilding)
            .count()
    }
}
