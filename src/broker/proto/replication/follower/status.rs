//! Answers status requests, and detects a second process that leads under the same node id.

use super::{FollowerLog, FollowerRequest, OwedAnswer};
use crate::proto::replication::types::ReplicateAnswer;

impl FollowerLog {
    pub(super) fn decide_status(&mut self, request: &FollowerRequest, confirm: bool) {
        if confirm {
            self.confirmed = Some((request.generation, request.connection));
            if self.match_mark() == Some(self.at.tail) {
                // The log matches the leader's, so add the leader's generation to its history. Like Raft's no-op entry,
                // but without using an offset, this ranks the log above any that ends in an older generation.
                self.begin_if_first(request);
            }
        }
        let answer = ReplicateAnswer::Status(self.at.status());
        self.owe(request, OwedAnswer::Fixed(answer));
    }

    /// Whether `request` must be refused because a later connection has claimed its generation (with `confirm`). A
    /// leader abandons its connection before it redials, so only a duplicate process can receive that refusal.
    pub(super) fn is_displaced(&self, request: &FollowerRequest) -> bool {
        self.confirmed.is_some_and(|(generation, connection)| {
            generation == request.generation && request.connection < connection
        })
    }
}
