//! The end of a core: when nothing is owed any more, or all that is left is cut and named.

use felix_uring_protocol::machines::replication::types::log_word;

use super::EventLoop;
use crate::event_loop::host::{Host, Storage};

impl<H: Host> EventLoop<H> {
    /// Nothing accepted is unanswered.
    pub fn is_idle(&self) -> bool {
        self.pending().iter().all(|(count, _)| *count == 0) && !self.cx.has_backlog()
    }

    fn pending(&self) -> [(usize, &'static str); 9] {
        [
            (self.cx.pending_writes(), "appends not durable yet"),
            (
                self.logs.pending_batches(),
                "large batches not appended whole",
            ),
            (
                self.cx.pending_requests() + self.cx.due_runs() + self.clients.unsent_answers(),
                "requests to shards without an answer",
            ),
            (self.caches.pending_reads(), "cache reads not finished"),
            (
                self.groups.pending_requests(),
                "group requests without an answer",
            ),
            (self.forwards.len(), "forwarded requests without an answer"),
            (
                self.follower.pending_requests(),
                "batches of leaders without an answer",
            ),
            (
                self.leader.held_requests()
                    + self.logs.waiting_stream_requests()
                    + self.cx.deferred_requests(),
                "requests that wait for their shard",
            ),
            (self.leader.uncommitted(), "writes without a majority"),
        ]
    }

    /// The core was cut, or has drained and left its in-sync replicas with all that it has acknowledged.
    pub fn is_finished(&self) -> bool {
        let is_replicated = || self.leader.unreplicated().next().is_none();
        self.must_cut || (self.cx.is_draining && self.is_idle() && is_replicated())
    }

    /// What would be cut if the core stopped now, one line for each kind.
    pub fn unfinished(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (count, what) in self.pending() {
            if count > 0 {
                lines.push(format!("{count} {what}"));
            }
        }
        for (shard, log) in self.cx.main_logs() {
            let (from, end) = (self.cx.storage.durable_tail(log), self.cx.storage.tail(log));
            if from < end {
                let to = end - 1;
                lines.push(format!("{shard}: records {from} to {to} not durable"));
            }
        }
        for (shard, log, offsets) in self.leader.unreplicated() {
            let (log, first, last) = (log_word(log), offsets.start, offsets.end - 1);
            lines.push(format!(
                "{shard}: acknowledged records {first} to {last} of its {log} log have not reached an in-sync replica, \
                 and are lost if another replica takes over; save them with `felix-uring log dump` before this broker starts again"
            ));
        }
        lines
    }
}
