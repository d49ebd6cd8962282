//! Answers status requests, and detects a second process that leads under the same node id.

use super::{FollowerLog, FollowerRequest, OwedAnswer};
use crate::proto::replication::types::ReplicateAnswer;

impl FollowerLog {
    pub(super) fn decide_status(&mut self, request: &FollowerRequest, confirm: bool) {
        if confirm {
            self.confirmed = Some((request.generation, request.connection));
            if self.match_mark() == Some(self.at.tail) {
                // The generation history entry serves as Raft's no-op entry without using an offset: this log now
                // counts as more up to date than any that ends in an older generation.
                self.begin_if_first(request);
            }
        }
        let answer = ReplicateAnswer::Status(self.at.status());
        self.owe(request, OwedAnswer::Fixed(answer));
    }

    /// Whether a status request with `confirm` set has come at this generation on a later connection than `request`,
    /// which is then refused. A leader redials only after abandoning its connection, so only a second process can read
    /// that refusal.
    pub(super) fn is_displaced(&self, request: &FollowerRequest) -> bool {
        self.confirmed.is_some_and(|(generation, connection)| {
            generation == request.generation && request.connection < connection
        })
    }
}
