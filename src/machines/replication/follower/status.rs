//! Answers status requests, and detects a second process that leads under the same node id.

use felix_uring_protocol::ids::Generation;

use super::{FollowerLog, FollowerRequest, OwedAnswer};
use crate::replication::types::{ReplicateAnswer, ReplicateBody};

impl FollowerLog {
    pub(super) fn decide_status(&mut self, request: &FollowerRequest, confirm: bool) {
        if confirm {
            self.confirmed = Some((request.generation, request.connection));
            if self.match_offset() == Some(self.at.tail) {
                // The follower's whole log equals the leader's, so add the leader's generation to the follower's
                // generation history. As with Raft's no-op entry, a later leader then ranks this log above any that
                // ends in an older generation.
                self.begin_if_first(request, request.generation);
            }
        }
        let answer = ReplicateAnswer::Status(self.at.status());
        self.owe(request, OwedAnswer::Fixed(answer));
    }

    /// Notes the request's connection. Returns whether the request would discard the log although its leader has gone on
    /// over a newer connection, where it may have refilled this replica and reported it as in sync.
    ///
    /// Only a leader that sends status requests is known to use one connection at a time.
    pub(super) fn is_late_discard(&mut self, request: &FollowerRequest) -> bool {
        use ReplicateBody::{Bootstrap, Rebuild, Status};
        let known = self
            .newest_connection
            .filter(|it| it.0 == request.generation);
        let newest = match (&request.body, known) {
            (Status { .. }, _) => known.map_or(0, |it| it.1),
            (_, Some((_, newest))) => newest.max(request.connection),
            (_, None) => return false,
        };
        self.newest_connection = Some((request.generation, newest));
        request.connection < newest && matches!(request.body, Rebuild { .. } | Bootstrap { .. })
    }

    /// Whether a request came on an older connection than the one on which its generation's leader last sent a status
    /// request with `confirm` set. A leader abandons a connection before it redials, so refusing such requests affects
    /// only a second process with the leader's node id.
    #[inline]
    pub(super) fn is_displaced(&self, generation: Generation, connection: u64) -> bool {
        self.confirmed
            .is_some_and(|(of, confirmed)| of == generation && connection < confirmed)
    }
}
