//! Handles the requests that move a log's base: bootstrap, trim and rebuild.

use storage_uring::offsets::Offsets;

use super::{
    Change, DiskWork, FollowerLog, FollowerNote, FollowerRequest, LogHealth, Matched, OwedAnswer,
    Stage,
};
use crate::outcome::PeerCode;
use crate::replication::types::ReplicateAnswer;

impl FollowerLog {
    pub(super) fn decide_bootstrap(&mut self, request: FollowerRequest, base: u64) {
        let is_there = self.at.base == base;
        if self.at.base == self.at.tail {
            // An empty log has no records to lose, so it may restart at any `base`.
            if is_there && self.at.history.is_empty() {
                // The leader has no records below `base` either, so the logs match.
                self.match_from(&request, base);
                return self.owe_ok(&request, base);
            }
            return self.wait(request, Stage::AwaitQuiet(Change::Bootstrap { base }));
        }
        if is_there {
            let match_offset = self
                .matched
                .as_ref()
                .and_then(|matched| matched.match_offset);
            let known =
                match_offset.map_or(base, |match_offset| match_offset.min(self.at.durable_tail));
            return self.owe_ok(&request, known.max(base));
        }
        let detail = "this replica holds records that start at another offset";
        self.refuse(&request, PeerCode::LogConflict, detail);
    }

    /// Whether a stream reaches `base` only with records that are being written. A trim waits for them: its refusal would
    /// make the leader rebuild a sound replica.
    pub(super) fn is_syncing_up_to(&self, base: u64) -> bool {
        let is_unsynced = self.at.durable_tail < base && base <= self.at.tail;
        !self.takes_base && is_unsynced && !self.pending.is_empty()
    }

    /// Handles the notice that the leader has trimmed its log to `base`.
    ///
    /// A compacted log that matches the leader's up to `base` is trimmed too; the leader sends the notice only once
    /// this follower holds the live values that compaction appended again. A main log that does not match that far
    /// drops its records below `base`, which can no longer be compared, and keeps the rest; refusing the notice would
    /// lead to a rebuild, which discards committed records.
    ///
    /// A stream keeps matched or committed records until this broker's own retention would trim them too, so a leader
    /// that trims too much cannot make this follower lose records.
    pub(super) fn decide_trim(&mut self, request: &FollowerRequest, base: u64) {
        let is_matched = self.match_offset() >= Some(base);
        let is_held = self.at.base < base && base <= self.at.durable_tail;
        if !self.takes_base && is_held && (is_matched || base <= self.trusted_commit()) {
            if !is_matched {
                self.match_from(request, base);
            }
            self.released = Some((request.generation, base));
            return self.owe(request, OwedAnswer::Matched);
        }
        let may = match is_matched {
            true => self.takes_base && base <= self.at.durable_tail,
            false => !self.is_companion && base < self.at.durable_tail,
        };
        if !may || base <= self.at.base {
            return self.refuse(request, PeerCode::LogConflict, "nothing to trim to there");
        }
        let (generation, records) = (request.generation, base - self.at.base);
        if is_matched {
            self.note(FollowerNote::Shortened { base, records });
        }
        self.start(DiskWork::RaiseBase { generation, base });
        if !is_matched {
            self.match_from(request, base);
        }
        self.owe(request, OwedAnswer::Matched);
    }

    /// No replica has a good copy of the `lost` records. Trims this stream past those that the leader has trimmed, and
    /// returns the new base. Otherwise it would stay damaged until its own retention got there, which may be never, and
    /// only a leader can accept a loss. The sound records after them stay, in case the leader has trimmed too much.
    pub fn on_lost(&mut self, lost: &Offsets) -> Option<u64> {
        if self.health != LogHealth::Open || self.resync.is_some() {
            return None;
        }
        let trimmable = self.at.base..self.released_below().min(self.at.durable_tail);
        let base = lost.within(trimmable).last()?.end;
        let generation = self.at.accepted;
        self.start(DiskWork::RaiseBase { generation, base });
        Some(base)
    }

    /// Handles a rebuild request by discarding the log. Refuses if `base` is below the commit offset and this leader
    /// has sent a record that conflicts with a committed one.
    pub(super) fn decide_rebuild(&mut self, request: FollowerRequest, base: u64) {
        if base < self.at.commit && self.below_commit == Some(request.generation) {
            let detail = "a record that a majority holds disagrees with this leader";
            return self.refuse(&request, PeerCode::LogConflict, detail);
        }
        self.wait(request, Stage::AwaitQuiet(Change::Rebuild { base }));
    }

    /// Applies `change` once no disk work is pending, if the sender is still the authorised leader.
    pub(super) fn make_change(&mut self, request: FollowerRequest, change: Change) {
        if let Err((code, detail)) = self.still_allowed(&request) {
            return self.refuse(&request, code, detail);
        }
        match change {
            Change::Truncate { at } => self.drop_suffix(request, at),
            Change::Bootstrap { base } => {
                self.passes(self.check_bootstrap());
                self.place(&request, base);
                self.note(FollowerNote::Bootstrapped { base });
            }
            Change::Rebuild { base } => {
                let records = self.at.tail - self.at.base;
                self.place(&request, base);
                self.note(FollowerNote::Rebuilt { base, records });
            }
        }
    }

    fn place(&mut self, request: &FollowerRequest, base: u64) {
        let generation = request.generation;
        self.start(DiskWork::Place { generation, base });
        self.released = None;
        if self.health == LogHealth::Broken {
            // Storage accepts no other work for a damaged log before `Place`, so the generation is
            // persisted only now.
            self.health = LogHealth::Open;
            if generation == self.at.accepted {
                // `accept` would not write this generation, because it equals `at.accepted`. But for a damaged log,
                // `at.accepted` may come from the shard's other logs and not be stored in this one.
                self.start(DiskWork::Accept { generation });
            }
            self.accept(request);
        }
        self.match_from(request, base);
        self.owe_ok(request, base);
    }

    fn match_from(&mut self, request: &FollowerRequest, match_offset: u64) {
        self.matched = Some(Matched {
            generation: request.generation,
            match_offset: Some(match_offset),
            connection: Some(request.connection),
        });
    }

    pub(super) fn owe_ok(&mut self, request: &FollowerRequest, durable_offset: u64) {
        let answer = ReplicateAnswer::Ok { durable_offset };
        self.owe(request, OwedAnswer::Fixed(answer));
    }
}
