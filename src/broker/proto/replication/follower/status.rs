//! What a follower tells its leader of its log, and which process of that leader it follows.

use super::{FollowerLog, FollowerRequest, OwedAnswer};
use crate::proto::replication::types::ReplicateAnswer;

impl FollowerLog {
    pub(super) fn decide_status(&mut self, request: &FollowerRequest, confirm: bool) {
        if confirm {
            self.confirmed = Some((request.generation, request.connection));
            if self.match_mark() == Some(self.at.tail) {
                // Stands for Raft's no-op entry without taking an offset: from here on this log
                // outranks every suffix of an older leader.
                self.begin_if_first(request);
            }
        }
        let answer = ReplicateAnswer::Status(self.at.status());
        self.owe(request, OwedAnswer::Fixed(answer));
    }

    /// Whether the sender's name was confirmed on a later connection. A leader dials again only
    /// once it has left its connection, so whoever reads the refusal is a second process.
    pub(super) fn is_displaced(&self, request: &FollowerRequest) -> bool {
        self.confirmed.is_some_and(|(generation, connection)| {
            generation == request.generation && request.connection < connection
        })
    }
}
