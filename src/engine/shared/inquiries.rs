//! Questions about single shards, which their cores answer with their next report.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use felix_uring_protocol::ids::ShardId;
use serde_json::Value;

/// Beyond this the oldest question is dropped, and its asker's next request repeats it.
const MAX_INQUIRIES: usize = 64;
const FRESH_FOR: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Inquiries(VecDeque<(ShardId, Option<(Value, Instant)>)>);

impl Inquiries {
    /// `None` until the core has answered.
    pub fn ask(&mut self, shard: ShardId) -> Option<Value> {
        self.0.retain(|(_, answer)| {
            answer
                .as_ref()
                .is_none_or(|(_, at)| at.elapsed() < FRESH_FOR)
        });
        if let Some((_, answer)) = self.0.iter().find(|(asked, _)| *asked == shard) {
            return answer.as_ref().map(|(value, _)| value.clone());
        }
        self.0.truncate(MAX_INQUIRIES - 1);
        self.0.push_front((shard, None));
        None
    }

    /// `describe` returns `None` for another core's shard.
    pub fn answer(&mut self, mut describe: impl FnMut(&ShardId) -> Option<Value>) {
        for (shard, answer) in self.0.iter_mut().filter(|(_, answer)| answer.is_none()) {
            *answer = describe(shard).map(|value| (value, Instant::now()));
        }
    }
}
