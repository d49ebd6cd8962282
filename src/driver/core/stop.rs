//! The end of a core: when nothing is owed any more, or all that is left is cut and named.

use super::EventLoop;
use crate::driver::core::host::{Host, Storage};

impl<H: Host> EventLoop<H> {
    /// Nothing accepted is unanswered.
    pub(crate) fn is_idle(&self) -> bool {
        self.appends.is_empty()
            && self.bulk.is_empty()
            && self.lane_appends.is_empty()
            && self.lane_caches.is_empty()
            && self.cache_reads.is_empty()
            && self.groups.is_settled()
            && self.group_asks.is_empty()
            && self.forwards.is_empty()
            && self.replicate_waiters.is_empty()
            && self.follower_requests() == 0
            && self.shipping.waiting() == 0
            && self
                .lane_backlog
                .iter()
                .all(std::collections::VecDeque::is_empty)
    }

    /// The core was cut, or has drained.
    pub(crate) fn is_finished(&self) -> bool {
        self.must_cut || (self.is_draining && self.is_idle())
    }

    /// The shards whose log holds records that are not on disk yet, with the first and the last.
    fn undurable_records(&self) -> Vec<(String, u64, u64)> {
        let logs = self.logs.iter().map(|(shard, open)| {
            let (durable, tail) = (
                self.storage.durable_tail(open.log),
                self.storage.tail(open.log),
            );
            (shard.to_string(), durable, tail)
        });
        logs.filter(|(_, durable, tail)| durable < tail)
            .map(|(shard, durable, tail)| (shard, durable, tail - 1))
            .collect()
    }

    /// What would be cut if the core stopped now, one line for each kind.
    pub(crate) fn unfinished(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (count, what) in [
            (self.appends.len(), "appends not durable yet"),
            (self.bulk.len(), "large batches not appended whole"),
            (self.lane_appends.len(), "appends handed to other cores"),
            (
                self.lane_caches.len(),
                "cache operations handed to other cores",
            ),
            (self.cache_reads.len(), "cache reads not finished"),
            (self.groups.asks(), "group requests without an answer"),
            (self.forwards.len(), "forwarded requests without an answer"),
            (
                self.replicate_waiters.len(),
                "batches of leaders without an answer",
            ),
            (self.shipping.waiting(), "writes without a majority"),
        ] {
            if count > 0 {
                lines.push(format!("{count} {what}"));
            }
        }
        for (shard, from, to) in self.undurable_records() {
            lines.push(format!("{shard}: records {from} to {to} not durable"));
        }
        lines
    }
}
