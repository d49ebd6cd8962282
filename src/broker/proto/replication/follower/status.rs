//! Answers status requests, and detects a second process that leads under the same node id.

use super::{FollowerLog, FollowerRequest, OwedAnswer};
use crate::proto::replication::types::ReplicateAnswer;

impl FollowerLog {
    pub(super) fn decide_status(&mut self, request: &FollowerRequest, confirm: bool) {
        if confirm {
            self.confirmed = Some((request.generation, request.connection));
            if self.match_mark() == Some(self.at.tail) {
                // The history entry serves as Raft's no-op entry without using an offset: from now
                // on this log outranks every suffix of an older leader.
                self.begin_if_first(request);
            }
        }
        let answer = ReplicateAnswer::Status(self.at.status());
        self.owe(request, OwedAnswer::Fixed(answer));
    }

    /// Whether the leader of this generation has confirmed itself on a later connection than the
    /// request's. A leader redials only after abandoning its connection, so only a second process
    /// can read the refusal.
    pub(super) fn is_displaced(&self, request: &FollowerRequest) -> bool {
        self.confirmed.is_some_and(|(generation, connection)| {
            generation == request.generation && request.connection < connection
        })
    }
}
