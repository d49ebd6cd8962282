//! Answers status requests, and detects a second process that leads under the same node id.

use super::{FollowerLog, FollowerRequest, OwedAnswer};
use crate::proto::replication::types::ReplicateAnswer;

impl FollowerLog {
    pub(super) fn decide_status(&mut self, request: &FollowerRequest, confirm: bool) {
        if confirm {
            self.confirmed = Some((request.generation, request.connection));
            if self.match_mark() == Some(self.at.tail) {
                // The log matches the leader's, so add the leader's generation to its history. When a later leader
                // compares logs, this one then counts as newer than any that ends in an older generation, as with
                // Raft's no-op entry.
                self.begin_if_first(request);
            }
        }
        let answer = ReplicateAnswer::Status(self.at.status());
        self.owe(request, OwedAnswer::Fixed(answer));
    }

    /// Whether a status request with `confirm` has asserted leadership of `request`'s generation on a newer connection.
    /// A leader abandons its connection before it redials, so refusing `request` affects only a duplicate process.
    pub(super) fn is_displaced(&self, request: &FollowerRequest) -> bool {
        self.confirmed.is_some_and(|(generation, connection)| {
            generation == request.generation && request.connection < connection
        })
    }
}
